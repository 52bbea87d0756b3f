"""Follows a workflow's steps and checkpoints; see `AsyncWorkflow.follow` and `base.follow`.

A position names the last row that the reader got: the revision that created it, and its number among the rows
of that revision. Revisions start anew in another store, so two more numbers describe the rows up to there: a
checksum of the steps' keys, and the highest sequence of a checkpoint. A prune doesn't contradict either.
A position with only the first two numbers is accepted, too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from itertools import groupby
from typing import NamedTuple

from raftstate.errors import ConflictError
from raftstate.models.base.follow import (
    AsyncFollower,
    FoundUpdate,
    News,
    checksum_of,
    numbers_in,
    position_of,
)
from raftstate.models.base.log.follow import DELETED, PAGE
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.models.workflow.checkpoints import id_of_key, parse_id
from raftstate.models.workflow.expiry import WorkflowExpiry
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.steps import step_of


class _Position(NamedTuple):
    created: int
    rows: int
    steps: int
    sequence: int

    def covers(self, other: _Position) -> bool:
        """Return whether a reader at this position has passed another. `rows` 0: all of its revision."""
        return (other.created, other.rows) <= (self.created, self.rows or other.rows)


def _positions(stored: list[Row]) -> Iterator[tuple[_Position, bytes]]:
    """Yield the keys of rows in the order of their creation, each with the position behind it."""
    steps = checksum_of()
    sequence = 0
    in_order = sorted(stored, key=lambda row: row.create_revision)
    for created, group in groupby(in_order, lambda row: row.create_revision):
        for number, row in enumerate(group, 1):
            if unpack(row.key)[2] == "step":
                steps = checksum_of(steps, row.key)
            else:
                sequence = max(sequence, parse_id(id_of_key(row.key))[0])
            yield _Position(created, number, steps, sequence), row.key


def follow(rows: CheckpointRows, expiry: WorkflowExpiry, after: str | int | None) -> AsyncFollower:
    """Return an iterator over the updates of a workflow."""

    async def list_keys(kind: str, revision: int) -> list[Row]:
        span = prefix_range((*rows.prefix, kind))
        keys = [row async for row in scan(rows.store, *span, keys_only=True, revision=revision)]
        return keys[::-1] if kind == "checkpoint" else keys  # the newest checkpoint has the first key

    async def read_update(id: str, key: bytes, revision: int) -> FoundUpdate:
        row = await rows.store.get(key, revision=revision)
        if row is None:
            raise ConflictError("its owner was forgotten while it was read")
        if unpack(key)[2] == "step":
            return FoundUpdate(id, "step", partial(step_of, row))
        return FoundUpdate(id, "checkpoint", lambda: rows.read(row)[0])

    async def is_usable(reader: _Position, last: _Position, revision: int) -> bool:
        """Return whether a reader's position is one in these rows. `last`: of the last row that it covers."""
        if reader.steps and (last.steps != reader.steps or last.sequence > reader.sequence):
            return False
        if not reader.rows or last.created == reader.created:
            return reader.created <= revision
        # The reader's last row is gone. Without a prune since, this is another workflow or another store.
        pruned = await rows.store.get(rows.pruned_key, revision=revision)
        return pruned is not None and pruned.mod_revision > reader.created

    async def read_news(at: str, revision: int) -> News:
        reader = _Position(*numbers_in(at, 4))
        kinds = () if await expiry.has_expired(None) else ("step", "checkpoint")
        stored = [*_positions([row for kind in kinds for row in await list_keys(kind, revision)])]
        seen = [each for each, _ in stored if reader.covers(each)]
        last = seen[-1] if seen else _Position(0, 0, checksum_of(), 0)
        if reader.created and not (stored and await is_usable(reader, last, revision)):
            return DELETED
        new = [("-".join(map(str, each)), key) for each, key in stored[len(seen) :]]
        page = await asyncio.gather(*(read_update(id, key, revision) for id, key in new[:PAGE]))
        return News(page, more=len(new) > PAGE)

    position = position_of(after, partial(numbers_in, count=4))
    return AsyncFollower(rows.store, [pack(rows.prefix)], read_news, position, expiry.owner.given)
