"""Follows a workflow's steps and checkpoints; see `AsyncWorkflow.follow` and `base.follow`.

A position has two numbers: the revision that created the last row that the reader got, and how many rows of
that revision it got.
"""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import groupby

from raftstate.errors import ConflictError
from raftstate.models.base.follow import AsyncFollower, FoundUpdate, News, numbers_in, position_of
from raftstate.models.base.log.follow import DELETED, PAGE
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.models.workflow.expiry import WorkflowExpiry
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.steps import step_of


def follow(rows: CheckpointRows, expiry: WorkflowExpiry, after: str | int | None) -> AsyncFollower:
    """Return a follower of a workflow."""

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

    async def read_news(at: str, revision: int) -> News:
        created, count = numbers_in(at, 2)
        kinds = () if await expiry.has_expired(None) else ("step", "checkpoint")
        stored = [row for kind in kinds for row in await list_keys(kind, revision)]
        if created and not stored:
            return DELETED
        stored.sort(key=lambda row: row.create_revision)
        # If all rows that the reader has seen are gone without a prune, this is a new workflow.
        is_all_new = count and stored and stored[0].create_revision > created
        if is_all_new and await rows.store.get(rows.pruned_key, revision=revision) is None:
            return DELETED
        new = [
            (f"{created_at}-{number}", row.key)
            for created_at, group in groupby(stored, lambda row: row.create_revision)
            for number, row in enumerate(group, 1)
            if created_at > created or (created_at == created and 0 < count < number)
        ]
        page = await asyncio.gather(*(read_update(id, key, revision) for id, key in new[:PAGE]))
        return News(page, more=len(new) > PAGE)

    position = position_of(after, partial(numbers_in, count=2))
    return AsyncFollower(rows.store, [pack(rows.prefix)], read_news, position)
