"""Reads the rows of transcripts. `transcripts` writes them, and needs LangGraph for that."""

from __future__ import annotations

from typing import cast

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.integrations.langgraph.rows import Namespace, Pointer
from raftstate.integrations.langgraph.values import Tree, grow
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store
from raftstate.models.base.tuples import unpack
from raftstate.models.codec.codec import decode_row

Entries = tuple[tuple[str, Tree], ...]
"""Ids and values of messages."""


class Segment(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of a row: the entries that one checkpoint added. `fork`: set only in the first row."""

    fork: Pointer | None
    entries: Entries


async def read(store: Store, namespace: Namespace, pointer: Pointer) -> tuple[Entries, bool]:
    """Return a transcript's entries up to a pointer, and whether the transcript has later ones.

    Raises InvalidArgumentError when they are not there.
    """
    found: dict[int, tuple[str, Tree]] = {}
    has_later = False
    next_pointer: Pointer | None = pointer
    while next_pointer is not None:
        name, head = next_pointer
        next_pointer = None
        async for row in scan(store, *namespace.transcript_span(name)):
            segment, entries = read_segment(row)
            next_pointer = next_pointer or segment.fork
            found |= {position: entry for position, entry in entries.items() if position <= head}
            if any(position > head for position in entries):
                has_later = has_later or name == pointer[0]
                break
        if next_pointer is not None:
            parent, fork_position = next_pointer
            shared = min(head, fork_position)
            next_pointer = (parent, shared) if shared else None
    if len(found) != pointer[1]:
        raise bad_transcript(pointer[0], f"{pointer[1]} entries are wanted, and {len(found)} are there")
    return tuple(found[position] for position in sorted(found)), has_later


def read_segment(row: Row) -> tuple[Segment, dict[int, tuple[str, Tree]]]:
    """Return the content of a row, and its entries by their positions. Raises DataLossError."""
    last = cast(int, unpack(row.key)[-1])
    segment = decode_row(grow(row.value), Segment, f"the row of messages up to number {last}")
    return segment, dict(enumerate(segment.entries, last - len(segment.entries) + 1))


def bad_transcript(name: str, why: str) -> InvalidArgumentError:
    """Return the error for a transcript that breaks a rule."""
    return InvalidArgumentError(f"transcript {name}: {why}", field="channel_values")
