"""Numbers the *lives* of a name, so that a workflow which begins anew gets new idempotency keys.

    ("workflow life", name)       the number for the next life. A delete leaves it, and `upkeep` removes it
    ("workflow", name, "life")    the number of this life, which its first claim has copied from there

A first life has no number. The copy is one of the workflow's own rows, so it lasts as long as they do, and
goes wherever they go.

A number is the time of the delete, in ms. A count would start again at 1 after `upkeep` or a restore, and so
give out old keys.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

import msgspec

from raftstate.errors import PermissionDeniedError
from raftstate.models.base import records
from raftstate.models.base.change import Change, commit_all, unmoved
from raftstate.models.base.scan import PAGE_ROWS, ListReader, has_keys
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.tuples import pack, prefix_range
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.workflow.keys import Prefix, claim_key, steps_and_attempts
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put

PREFIX = "workflow life"
KEPT_MS = 30 * 86_400_000
"""How long a deleted workflow's name is remembered. Services forget their keys sooner."""


class Life(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of both rows. `owner`: that of the deleted workflow, for `forget`."""

    workflow: str
    number: int
    owner: str | None = None


def own_key(prefix: Prefix) -> bytes:
    """Return the key of this life's number."""
    return pack((*prefix, "life"))


def next_key(prefix: Prefix) -> bytes:
    """Return the key of the next life's number."""
    return pack((PREFIX, *prefix[1:]))


def life_in(row: Row) -> Life:
    """Decode a row. Raises DataLossError."""
    return decode_row(row.value, Life, "the number of a workflow's life")


async def read_life(store: Store, key: bytes, timeout: Timeout = None) -> Life | None:
    """Return what one of the two rows holds, or None."""
    row = await store.get(key, timeout=timeout)
    return None if row is None else life_in(row)


def put_own(prefix: Prefix, life: Life) -> Put:
    """Return the put that gives a workflow its number."""
    return Put(own_key(prefix), encode_row(Life(life.workflow, life.number)))


async def life_of(store: Store, prefix: Prefix, timeout: Timeout = None) -> tuple[Life | None, bool]:
    """Return a workflow's life, and whether `put_own` must still store it. None: it is the first.

    Raises PermissionDeniedError if this user can't tell.
    """
    own, left = await asyncio.gather(
        read_life(store, own_key(prefix), timeout),
        read_life(store, next_key(prefix), timeout),
        return_exceptions=True,
    )
    if isinstance(own, BaseException):
        raise own
    if own is not None:
        return own, False
    if isinstance(left, BaseException):
        raise left
    # A first life that a restore or an import has brought back must keep its keys.
    if left is None or await _has_rows(store, _spans_of_runs(prefix), timeout):
        return None, False
    return left, True


async def prepare_end(
    store: Store, prefix: Prefix, name: str, owner: str | None, timeout: Timeout
) -> tuple[Life | None, Change]:
    """Return the next life, and the change that leaves its number. It belongs in the delete's commit.

    None: the workflow can't have given out a key, because nobody has claimed it. Or this user may not read
    the number, and so gets no keys.
    """
    try:
        left, own = await asyncio.gather(
            read_life(store, next_key(prefix), timeout), read_life(store, own_key(prefix), timeout)
        )
    except PermissionDeniedError:
        return None, Change()
    spans = [(claim_key(prefix), claim_key(prefix) + b"\x00"), *_spans_of_runs(prefix)]
    if own is None and not await _has_rows(store, spans, timeout):
        return None, Change(tuple(where(start, range_end=end).missing() for start, end in spans))
    number = max([records.later_ms(store), *(each.number + 1 for each in (left, own) if each)])
    life = Life(name, number, owner)
    return life, Change((), (Put(next_key(prefix), encode_row(life)),))


async def delete_left(store: Store, is_chosen: Callable[[Life], bool], timeout: Timeout) -> None:
    """Remove some of the numbers that deleted workflows have left."""
    async for page in ListReader(store, timeout).pages(*prefix_range((PREFIX,)), PAGE_ROWS):
        chosen = [row for row in page.kvs if is_chosen(life_in(row))]
        deletes = [Change((unmoved(row.key, row),), (Delete(row.key),)) for row in chosen]
        if not await commit_all(store, deletes, timeout=timeout):
            for each in deletes:  # one of them has a new number
                await commit_all(store, [each], timeout=timeout)


async def clear_lives(store: Store, timeout: Timeout) -> None:
    """Remove the numbers that were left more than 30 days ago."""
    due_ms = records.earlier_ms(store) - KEPT_MS
    with suppress(PermissionDeniedError):  # such a user has left none
        await delete_left(store, lambda life: life.number <= due_ms, timeout)


def _spans_of_runs(prefix: Prefix) -> list[tuple[bytes, bytes]]:
    return [prefix_range((*prefix, "run")), steps_and_attempts(prefix)]


async def _has_rows(store: Store, spans: list[tuple[bytes, bytes]], timeout: Timeout) -> bool:
    return any(await asyncio.gather(*(has_keys(store, *span, timeout) for span in spans)))
