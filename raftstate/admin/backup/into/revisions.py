"""Keeps revisions rising when a whole store is copied into another.

Programs remember revisions, as lock tokens and as the positions of watches. If the new store began at 1, its
tokens would be refused as outdated, and a resumed watch would wait in silence for a revision in the future.
"""

from __future__ import annotations

from raftstate.client import AsyncClient
from raftstate.client.connection.engine import POSTGRES, SQLITE, engine_of
from raftstate.engines.sql.changes import RAISED_REVISION_MAX
from raftstate.errors import (
    FailedPreconditionError,
    PermissionDeniedError,
    UnimplementedError,
)
from raftstate.protocol.operations import RaiseRevision

MARGIN = 10**9
"""The source may have gone on after its backup, or may go on during the copy."""


async def raise_revision(client: AsyncClient, source_revision: int) -> None:
    """Make a store's next revisions higher than the source's. Calling this again is safe.

    Raises `FailedPreconditionError` if the store can't, and as `AsyncClient.put` if it doesn't answer.
    """
    margin = MARGIN
    if engine_of(client.endpoints) in (SQLITE, POSTGRES) and source_revision < RAISED_REVISION_MAX:
        margin = min(MARGIN, (RAISED_REVISION_MAX - source_revision + 1) // 2)  # the rest is for new writes
    try:
        revision = (await client.range(limit=1, keys_only=True, skip_count=True)).revision
        if revision >= source_revision:  # as when a copy is resumed
            return
        if revision > 1:
            raise FailedPreconditionError("it has had keys already")
        await client._execute(RaiseRevision(source_revision + margin), None)
    except (FailedPreconditionError, PermissionDeniedError, UnimplementedError) as error:
        raise FailedPreconditionError(
            f"nothing was copied, because the store's revision can't be raised above the source's:"
            f" {error.message.removesuffix('.')}. With --keep-revisions-low, revisions and lock tokens start"
            " lower; then reset those that programs remember"
        ) from error
