"""Yields the entries of a log as they are appended; see `base.follow`.

A reader's position has the number of an entry, and a *generation*, which comes from the log's branch. It
shows whether the log was deleted and created again since. A restore may take a log back, and keeps its
branch. So the position also has a checksum of that entry's id. A position without one is accepted, too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from raftstate.models.base.follow import (
    AsyncFollower,
    FoundUpdate,
    News,
    checksum_of,
    numbers_in,
    position_of,
)
from raftstate.models.base.log.log import Log, LogEntry
from raftstate.models.base.log.rows import BRANCH_RANDOM_BYTES, LogHead
from raftstate.models.base.store import Store

PAGE = 100
DELETED = News([FoundUpdate("0", "deleted")], more=True)
"""The object that the reader has followed was deleted. It goes on with the next one of the same name."""


def generation_of(branch: bytes) -> int:
    """Return a short number that distinguishes a log from an earlier one of the same name. It is never 0."""
    return int.from_bytes(branch[-BRANCH_RANDOM_BYTES:][:4]) + 1


async def is_gone(log: Log, head: LogHead | None, position: int, generation: int, last: int) -> bool:
    """Return whether a reader has seen another log than this one. `generation` 0: unknown.

    `last`: the checksum of its last entry's id; 0: don't check it. That takes a read, so only the position
    that a reader comes back with is checked.
    """
    if head is None:
        return bool(position or generation)
    if position > head.length or generation not in (0, generation_of(head.branch)):
        return True
    entries = await log.read(head, position, position, None) if last and position >= head.first else []
    return any(checksum_of(each.id) != last for each in entries)


async def entries_after(log: Log, head: LogHead, position: int) -> tuple[list[LogEntry], bool]:
    """Return the next entries that the log still has, and whether there are more."""
    first = max(position + 1, head.first)
    while True:
        last = min(head.length, first + PAGE - 1)
        entries = await log.read(head, first, last, None)
        if entries or last >= head.length:
            return entries, last < head.length
        first = last + 1  # their owner was forgotten


def follow_log(
    store: Store,
    log: Log,
    after: str | int | None,
    kind: str,
    to_data: Callable[[LogEntry], Any],
    has_expired: Callable[[], Awaitable[bool]],
    owner: str | None = None,
) -> AsyncFollower:
    """Return an iterator over the entries of a log.

    Args:
        store: the store that holds the log.
        log: the log.
        after: the id of an update, or the position of an entry; None: from the first entry.
        kind: the kind of the updates.
        to_data: converts an entry to the data of its update.
        has_expired: returns whether readers must treat the log as deleted.
        owner: the owner that `has_expired` requires. Readers that name another one share no reads.
    """

    async def read_news(at: str, revision: int) -> News:
        position, generation, last = numbers_in(at, 3)
        head = None if await has_expired() else await log.head()
        if await is_gone(log, head, position, generation, last if at == after else 0):
            return DELETED
        if head is None:
            return News()
        entries, more = await entries_after(log, head, position)
        ids = {
            f"{each.position}-{generation_of(head.branch)}-{checksum_of(each.id)}": each for each in entries
        }
        return News([FoundUpdate(id, kind, partial(to_data, each)) for id, each in ids.items()], more)

    position = position_of(after, partial(numbers_in, count=3))
    return AsyncFollower(store, [log.head_key], read_news, position, owner)
