"""Transcripts of LangGraph: lists of messages that checkpoints share.

A checkpoint names a transcript, and how many of its entries are the list. The next one appends to it. To
change an entry, LangGraph forks: it begins a transcript that shares the entries before that one.

Each checkpoint that adds entries stores one row. Its key has the position of the last of them, so that one
compare shows whether anybody has appended after a position. The first row of a transcript says where it
forks off. LangGraph documents the rules in its class `_TranscriptWrite`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from langgraph.checkpoint import base
from langgraph.checkpoint.serde import types

import raftstate
from raftstate._util.private_names import PrivateNames, require
from raftstate.integrations.langgraph.rows import (
    TRANSCRIPT,
    Namespace,
    Pointer,
    span,
    transcript_name,
    write_row,
)
from raftstate.integrations.langgraph.transcript_rows import Entries, Segment, bad_transcript, read_segment
from raftstate.integrations.langgraph.values import Splitter, names_in, pack_leaf, unpack_tree
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store

TRANSCRIPTS = PrivateNames(
    "langgraph-checkpoint",
    "langgraph.checkpoint.serde.types",
    "_TranscriptEntry.seq _TranscriptEntry.message_id _TranscriptEntry.value"
    " _TranscriptRef.transcript_id _TranscriptRef.head _TranscriptWrite.transcript_id _TranscriptWrite.base"
    " _TranscriptWrite.head _TranscriptWrite.entries _TranscriptWrite.parent_transcript_id"
    " _TranscriptWrite.fork_seq _Transcript.transcript_id _Transcript.entries _Transcript.has_later_entries",
    since="4.4.0",
)


class Addition(NamedTuple):
    """The entries that a checkpoint adds to a transcript, or its pointer to an unchanged transcript.

    Attributes:
        channel: of the graph, whose value the transcript is.
        is_written: whether the channel has changed since the checkpoint before.
        base: how many entries there were.
        pointer: the transcript, and how many entries there are.
        entries: the new ones.
        fork: the transcript that this one forks off, and how many entries they share; None: not said.
    """

    channel: str
    is_written: bool
    base: int
    pointer: Pointer
    entries: Entries
    fork: Pointer | None


class Plan(NamedTuple):
    """The compares and puts that store additions. `must_be_empty`: ranges [start, end) without keys."""

    compares: list[raftstate.Compare]
    puts: list[raftstate.Put]
    must_be_empty: list[tuple[bytes, bytes]]


def additions_of(values: Mapping[str, Any], new_versions: Mapping[str, Any], serde: Any) -> list[Addition]:
    """Return the transcript additions in the values of a checkpoint's channels.

    Raises InvalidArgumentError if one breaks a rule that doesn't depend on stored data.
    """
    if not require(TRANSCRIPTS):  # this version of LangGraph has no transcripts
        return []
    found: list[Addition] = []
    for channel, value in values.items():
        write = value
        if isinstance(value, types._TranscriptRef):
            write = types._TranscriptWrite(value.transcript_id, value.head, value.head)
        if not isinstance(write, types._TranscriptWrite):
            continue
        name = write.transcript_id
        if any(each.pointer[0] == name for each in found):
            raise bad_transcript(name, "a checkpoint can write it once, and two channels do")
        if write.entries and channel not in new_versions:
            raise bad_transcript(name, f"there are new entries, but no new version of channel {channel!r}")
        if (write.parent_transcript_id is None) != (write.fork_seq is None):
            raise bad_transcript(name, "parent_transcript_id and fork_seq go together")
        positions = [each.seq for each in write.entries]
        if not 0 <= write.base <= write.head or positions != list(range(write.base + 1, write.head + 1)):
            raise bad_transcript(
                name, f"new entries must be {write.base + 1} to {write.head}, got {positions}"
            )
        if not all(isinstance(each.message_id, str) and each.message_id for each in write.entries):
            raise bad_transcript(name, "each entry needs a message_id")
        fork = None if write.fork_seq is None else (write.parent_transcript_id, write.fork_seq)
        entries = tuple((each.message_id, pack_leaf(each.value, serde)) for each in write.entries)
        pointer = (name, write.head)
        found.append(Addition(channel, channel in new_versions, write.base, pointer, entries, fork))
    return found


async def plan_additions(
    store: Store,
    namespace: Namespace,
    additions: Iterable[Addition],
    before: Mapping[str, Pointer],
    splitter: Splitter,
) -> Plan:
    """Return the compares and puts that store additions.

    Args:
        store: has the transcripts.
        namespace: their thread and namespace.
        additions: of a checkpoint.
        before: pointers of the checkpoint that it follows, by channels.
        cutter: cuts the entries.

    Raises:
        InvalidArgumentError: they don't fit to what is stored.
    """
    plan = Plan([], [], [])
    heads = dict(before[each.channel] for each in additions if each.channel in before)
    for each in additions:
        name, head = each.pointer
        parent_head = heads.get(name)
        needs_first = parent_head is None or each.fork is not None
        first = await _read_first_segment(store, namespace, name) if needs_first else None
        start, end = namespace.transcript_span(name)
        is_new = parent_head is None and first is None
        if first is not None and each.fork not in (None, first.fork):
            raise bad_transcript(name, f"it forks off {first.fork}, not {each.fork}")
        if not each.is_written:
            if head != parent_head:
                plan.compares.append(await _compare_exists(store, namespace, each.pointer))
            continue
        if is_new:
            if each.fork is not None and heads.get(each.fork[0], -1) < each.fork[1]:
                raise bad_transcript(name, f"the checkpoint before has no {each.fork}, where it forks off")
            parent_head = 0 if each.fork is None else each.fork[1]
        elif parent_head is None:
            raise bad_transcript(name, "the checkpoint before does not have it, and it is there already")
        if each.base != parent_head:
            raise bad_transcript(name, f"new entries must follow number {parent_head}, got base {each.base}")
        if not is_new:
            if not each.entries:
                continue
            start = namespace.transcript_key(name, parent_head + 1)
            plan.must_be_empty.append((start, end))
        plan.compares.append(raftstate.where(start, range_end=end).missing())
        values = splitter.cut([value for _, value in each.entries])
        ids = (message_id for message_id, _ in each.entries)
        segment = Segment(each.fork if is_new else None, tuple(zip(ids, values, strict=True)))
        key = namespace.transcript_key(name, head)
        plan.puts.append(raftstate.Put(key, write_row(segment, "what a checkpoint adds to a transcript")))
    return plan


async def check_free(store: Store, must_be_empty: Iterable[tuple[bytes, bytes]]) -> None:
    """Raise LangGraph's TranscriptConflictError if there are keys. LangGraph then forks, and tries again."""
    for start, end in must_be_empty:
        rows = await store.range(start, end, limit=1, keys_only=True, skip_count=True)
        if rows.kvs:
            name = transcript_name(rows.kvs[0])
            raise base.TranscriptConflictError(f"another run has appended to transcript {name}")


async def check_again(
    store: Store, namespace: Namespace, additions: Iterable[Addition], stored: Mapping[str, Pointer]
) -> None:
    """Check the additions of a checkpoint that is put a second time. `stored`: its pointers by channel.

    Raises InvalidArgumentError if the pointers differ, and TranscriptConflictError if the messages do.
    """
    for each in additions:
        name, _ = each.pointer
        if stored.get(each.channel) != each.pointer:
            raise bad_transcript(name, f"the checkpoint is stored already, with {stored.get(each.channel)}")
        ids: dict[int, str] = {}
        async for row in scan(store, *namespace.transcript_span(name)):
            ids |= {position: message_id for position, (message_id, _) in read_segment(row)[1].items()}
        for position, (message_id, _) in enumerate(each.entries, each.base + 1):
            if ids.get(position) != message_id:
                raise base.TranscriptConflictError(
                    f"entry {position} of transcript {name} is another message"
                )


async def find_unused(
    store: Store, namespace: Namespace, pointers: Iterable[Pointer]
) -> tuple[list[Row], set[bytes]]:
    """Return the rows that no pointer needs, and the names of the chunks in all other rows."""
    rows: dict[str, list[Row]] = {}
    async for row in scan(store, *span(namespace.thread, TRANSCRIPT, namespace.name)):
        rows.setdefault(transcript_name(row), []).append(row)
    needed: dict[str, int] = {}
    to_visit = list(pointers)
    while to_visit:
        name, head = to_visit.pop()
        if needed.get(name, -1) < head and name in rows:
            needed[name] = head
            fork = read_segment(rows[name][0])[0].fork
            if fork is not None:
                to_visit.append((fork[0], min(head, fork[1])))
    unused: list[Row] = []
    used: set[bytes] = set()
    for name, segments in rows.items():
        for row in segments:
            _, entries = read_segment(row)
            is_first = row is segments[0]  # it says where the others are
            if name not in needed or (not is_first and min(entries) > needed[name]):
                unused.append(row)
            else:
                used.update(each for _, value in entries.values() for each in names_in(value))
    return unused, used


def transcript_of(pointer: Any, entries: Entries, has_later: bool, serde: Any) -> Any:
    """Return a transcript as LangGraph reads it."""
    found = [
        types._TranscriptEntry(position, message_id, unpack_tree(value, serde))
        for position, (message_id, value) in enumerate(entries, 1)
    ]
    return types._Transcript(pointer.transcript_id, found, has_later)


def pointers_of(stored: Mapping[str, Pointer]) -> dict[str, Any]:
    """Return the values of channels that are transcripts, as LangGraph reads them."""
    return {channel: types._TranscriptRef(*pointer) for channel, pointer in stored.items()}


async def _read_first_segment(store: Store, namespace: Namespace, name: str) -> Segment | None:
    rows = await store.range(*namespace.transcript_span(name), limit=1, skip_count=True)
    return read_segment(rows.kvs[0])[0] if rows.kvs else None


async def _compare_exists(store: Store, namespace: Namespace, pointer: Pointer) -> raftstate.Compare:
    """Return a compare that holds while all entries up to a pointer exist."""
    _, end = namespace.transcript_span(pointer[0])
    rows = await store.range(
        namespace.transcript_key(*pointer), end, limit=1, keys_only=True, skip_count=True
    )
    if not rows.kvs:
        raise bad_transcript(
            pointer[0], f"there is no entry {pointer[1]}, and its channel has no new version"
        )
    return raftstate.where(rows.kvs[0].key).exists()
