"""Finds workflows, and checkpoints of a workflow. There is no index: filters apply while rows are read."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from datetime import UTC, datetime
from typing import Any, Literal

from raftstate.errors import InvalidArgumentError, OutOfRangeError
from raftstate.models.base.arguments import Choice, name_component, owner_component
from raftstate.models.base.filters import MICROSECOND, Period, Selection, has_metadata, wanted_metadata
from raftstate.models.base.names import asked, names
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import pack
from raftstate.models.workflow.checkpoints import Checkpoint
from raftstate.models.workflow.events import AsyncEvents
from raftstate.models.workflow.expiry import WorkflowExpiry
from raftstate.models.workflow.rows import TOGETHER, CheckpointRows, with_tag
from raftstate.models.workflow.steps import last_done_at

Status = Literal["running", "idle"]


def workflows(
    store: Store,
    status: Status | None,
    tag: str | None,
    metadata: Mapping[Any, Any] | None,
    selection: Selection,
    owner: str | None,
) -> AsyncIterator[str]:
    """Return the names of workflows; see `AsyncClient.workflows`. Raises InvalidArgumentError at once."""
    if status not in (None, "running", "idle"):
        raise InvalidArgumentError(
            f"status must be 'running' or 'idle', got {status!r:.80}; to find a status of your own, save it"
            " as metadata, and ask for that",
            field="status",
        )
    if tag is not None:
        name_component(tag, "tag")
    if owner is not None:
        owner_component(owner, "workflow")
    wanted = wanted_metadata(metadata)

    async def look(name: str) -> tuple[bool, datetime | None]:
        """Return whether a workflow passes the filters, and its time if that is needed."""
        rows, expiry = CheckpointRows(store, name), WorkflowExpiry(store, name)
        if owner is not None and await expiry.owner.stored(None) != owner:
            return False, None
        if status is not None:
            is_claimed = await store.get(pack((*rows.prefix, "owner"))) is not None
            if is_claimed != (status == "running"):
                return False, None
        if tag is not None and await rows.tagged(tag, None) is None:
            return False, None
        newest = await newest_of(rows) if wanted or selection.needs_times else None
        if not has_metadata(newest and newest.metadata, wanted):
            return False, None
        at = await written_at(rows, expiry, newest) if selection.needs_times else None
        return not await expiry.has_expired(None), at

    found = asked(names(store, "workflow"), look)
    return selection.among((name, at) async for name, (fits, at) in found if fits)


async def newest_of(rows: CheckpointRows) -> Checkpoint | None:
    """Return a workflow's newest checkpoint; None: it has none."""
    newest = await rows.newest(None, None)
    return None if newest is None else await _fetch(rows, newest, None)


async def written_at(
    rows: CheckpointRows, expiry: WorkflowExpiry, newest: Checkpoint | None
) -> datetime | None:
    """Return the time of a workflow's newest checkpoint, step or event; None: it has only a claim."""
    events = AsyncEvents(rows, lambda: datetime.now(UTC), expiry)
    times = [None if newest is None else newest.created_at, await last_done_at(rows), await events.last_at()]
    return max((at for at in times if at is not None), default=None)


async def find(
    rows: CheckpointRows, expiry: WorkflowExpiry, choice: Choice, timeout: float | None
) -> str | None:
    """Return the id of a checkpoint; None: the workflow has none (at that revision or moment). Raises
    OutOfRangeError for a tag that it doesn't have.
    """
    has_expired = await expiry.has_expired(timeout)
    if choice.id is not None:
        if has_expired:
            raise rows.missing(choice.id)
        return choice.id
    if choice.tag is not None:
        tagged = await rows.tagged(choice.tag, timeout)
        if tagged is None or has_expired:
            raise OutOfRangeError(
                f"workflow {rows.workflow!r} has no checkpoint with tag {choice.tag!r}", field="tag"
            )
        return tagged
    if has_expired:
        return None
    if choice.at is not None:
        ids = await rows.ids(timeout)
        return next(iter(ids[await rows.index_at(ids, choice.at, timeout) :]), None)
    return await rows.newest(choice.revision, timeout)


async def checkpoints(
    rows: CheckpointRows,
    limit: int,
    tag: str | None,
    metadata: Mapping[Any, Any],
    period: Period,
    timeout: float | None,
) -> list[Checkpoint]:
    """Return up to `limit` checkpoints, newest first; see `AsyncWorkflow.list`."""
    if tag is None and not metadata and period.is_open:
        return await rows.list(limit, timeout)
    if tag is not None:
        ids = [each for each in [await rows.tagged(tag, timeout)] if each is not None]
    else:
        ids = await rows.ids(timeout)
        if period.since is not None:
            ids = ids[: await rows.index_at(ids, period.since - MICROSECOND, timeout)]
        if period.until is not None:
            ids = ids[await rows.index_at(ids, period.until - MICROSECOND, timeout) :]
    found: list[Checkpoint] = []
    for start in range(0, len(ids), TOGETHER):
        some = await asyncio.gather(*(_fetch(rows, each, timeout) for each in ids[start : start + TOGETHER]))
        found += (
            each
            for each in some
            if each and period.has(each.created_at) and has_metadata(each.metadata, metadata)
        )
        if len(found) >= limit:
            break
    tags = await rows.tags(timeout) if any(each.tag is not None for each in found) else {}
    return [with_tag(each, tags.get(each.tag or "")) for each in found[:limit]]


async def _fetch(rows: CheckpointRows, checkpoint_id: str, timeout: float | None) -> Checkpoint | None:
    row = await rows.store.get(rows.key(checkpoint_id), timeout=timeout)
    return None if row is None else rows.read(row)[0]
