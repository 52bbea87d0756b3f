"""Lists workflows by filters, and finds or lists the checkpoints of one workflow.

The index yields the candidates for an outcome, a claim, an owner or a time; see `base.index`. Each candidate
is then verified, because a claim can end without a write. Tags and metadata have no index.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import aclosing, suppress
from datetime import datetime
from functools import partial
from typing import Any, Literal, NamedTuple

import msgspec

from raftstate.errors import DataLossError, InvalidArgumentError, NotFoundError
from raftstate.models.base.arguments import Choice, check_whole, name_component, owner_component, plain_owner
from raftstate.models.base.filters import (
    MICROSECOND,
    Period,
    has_metadata,
    microseconds,
    moment_of,
    wanted_metadata,
)
from raftstate.models.base.index.lists import REFUSED_REPAIR, Index
from raftstate.models.base.index.rows import CLAIMED, OUTCOME, TIME, IndexEntry
from raftstate.models.base.merging import batched
from raftstate.models.base.names import map_in_batches, names, visible_names
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.tuples import Element, pack
from raftstate.models.workflow.checkpoints import Checkpoint
from raftstate.models.workflow.expiry import WorkflowExpiry, active_at, workflow_index
from raftstate.models.workflow.keys import claim_key, prefix_of
from raftstate.models.workflow.rows import TOGETHER, CheckpointRows
from raftstate.models.workflow.runs import OUTCOMES, Outcome, Runs, read_runs

Status = Literal["running", "idle"]

_STALE_MS = 60_000
"""In a large store, `recent` may miss writes past the index for this long. That is accepted because the
web UI calls it repeatedly.
"""


class WorkflowSummary(msgspec.Struct, frozen=True):
    """A workflow in a list.

    Attributes:
        name: its name.
        updated_at: the time of its last checkpoint, step or event, or of its last run if that went wrong
            later.
            None: it has only a claim.
        owner: whose it is, or None.
        status: "running" while a worker has claimed it, and else "idle".
        worker: who has claimed it, or None.
        outcome: that of its last run; see `Run`. None: that still runs, or there is none.
        error: that of its last run, or None.
    """

    name: str
    updated_at: datetime | None
    owner: str | None
    status: Status
    worker: str | None
    outcome: Outcome | None
    error: str | None


class Wanted(NamedTuple):
    """The filters of a list that the index serves. None: any value matches."""

    status: Status | None = None
    outcome: Outcome | None = None
    owner: str | None = None
    period: Period = Period()

    def checked(self) -> Wanted:
        """Validate the filters, and return them. Raises InvalidArgumentError."""
        if self.status not in (None, "running", "idle"):
            raise InvalidArgumentError(
                f"status must be 'running' or 'idle', got {self.status!r:.80}; outcome= finds how runs have"
                " ended. To find a status of your own, save it as metadata, and ask for that",
                field="status",
            )
        if self.outcome not in (None, *OUTCOMES):
            raise InvalidArgumentError(
                f"outcome must be 'done', 'failed' or 'abandoned', got {self.outcome!r:.80}", field="outcome"
            )
        if self.owner is not None:
            owner_component(self.owner, "workflow")
        self.period.checked()
        return self

    def has(self, found: WorkflowSummary) -> bool:
        """Return whether a workflow passes the filters."""
        return (
            self.status in (None, found.status)
            and self.outcome in (None, found.outcome)
            and self.owner in (None, found.owner)
            and (self.period.is_open or (found.updated_at is not None and self.period.has(found.updated_at)))
        )


def workflows(
    store: Store,
    wanted: Wanted,
    tag: str | None,
    metadata: Mapping[Any, Any] | None,
    newest_first: bool,
    *,
    only_visible: bool = False,
) -> AsyncIterator[str]:
    """Return the names of workflows; see `AsyncClient.workflows`. Raises InvalidArgumentError at once.

    `only_visible`: leave out those that the user may not read, instead of failing.
    """
    wanted.checked()
    store = batched(store)
    read_names = partial(visible_names if only_visible else names, store, "workflow")
    if tag is not None:
        name_component(tag, "tag")
    wanted_pairs = wanted_metadata(metadata)

    async def matches(name: str) -> bool:
        rows = CheckpointRows(store, name)
        if tag is not None and await rows.tagged(tag, None) is None:
            return False
        newest = await newest_of(rows) if wanted_pairs else None
        return has_metadata(None if newest is None else newest.metadata, wanted_pairs)

    async def is_listed(name: str) -> bool:
        """Check a workflow without the index, which saves nothing if nearly all workflows match."""
        if wanted.status and await store.get(claim_key(prefix_of(name))) is not None:
            return False
        return not await WorkflowExpiry(store, name).has_expired(None)

    async def candidates() -> AsyncIterator[str]:
        if newest_first:
            async for each in _newest(store, wanted, read_names):
                yield each.name
        elif wanted in (Wanted(), Wanted("idle")):
            async for name, passes in map_in_batches(read_names(), is_listed):
                if passes:
                    yield name
        else:
            found = [each.name async for each in _newest(store, wanted, read_names)]
            for name in sorted(found, key=lambda name: pack((name_component(name),))):
                yield name

    return (name async for name, passes in map_in_batches(candidates(), matches) if passes)


async def recent(store: Store, wanted: Wanted, limit: int) -> list[WorkflowSummary]:
    """Return the newest workflows; see `AsyncClient.recent_workflows`."""
    check_whole(limit, "limit", 1)
    found: list[WorkflowSummary] = []
    read_names = partial(visible_names, store, "workflow")
    async with aclosing(_newest(store, wanted.checked(), read_names, _STALE_MS, limit)) as summaries:
        while len(found) < limit and (each := await anext(summaries, None)) is not None:
            found.append(each)
    return found


async def _newest(
    store: Store,
    wanted: Wanted,
    read_names: Callable[[], AsyncIterator[str]],
    stale_ms: int = 0,
    first_page: int = 100,
) -> AsyncGenerator[WorkflowSummary]:
    """Yield the workflows that match, the newest first. `read_names` is for a list without the index."""
    summarize = partial(summary_of, batched(store), reads_owner=wanted.owner is not None)

    async def matching(pages: AsyncIterator[list[IndexEntry]]) -> AsyncIterator[WorkflowSummary]:
        async for page in pages:
            for found in await asyncio.gather(*(summarize(each.name, each) for each in page)):
                if found is not None and wanted.has(found):
                    yield found

    index = workflow_index(store)
    unindexed: list[WorkflowSummary] = []
    list_name: tuple[Element, ...] | None = None
    if not await index.is_usable(stale_ms):
        summaries = map_in_batches(read_names(), summarize)
        unindexed = [each async for _, each in summaries if each is not None and wanted.has(each)]
    else:
        # A claim ends without a write, so its workflow is not yet in the list of the abandoned.
        if wanted.status == "running" or wanted.outcome == "abandoned":
            unindexed = [each async for each in matching(index.entries((CLAIMED,)))]
        list_name = None if wanted.status == "running" else _list_of(index, wanted)
    # Merge those that were found apart from the index's list into it, by time.
    unindexed.sort(key=_time_us)
    seen_names = {each.name for each in unindexed}
    if list_name is not None:
        async for each in matching(index.entries(list_name, wanted.period, first_page)):
            while unindexed and _time_us(unindexed[-1]) > _time_us(each):
                yield unindexed.pop()
            if each.name not in seen_names:
                yield each
    while unindexed:
        yield unindexed.pop()


def _list_of(index: Index, wanted: Wanted) -> tuple[Element, ...]:
    """Return the shortest list that has all wanted workflows."""
    if wanted.owner is not None:
        return index.rows.of_owner(wanted.owner)
    return (TIME,) if wanted.outcome is None else (OUTCOME, wanted.outcome)


def _time_us(found: WorkflowSummary) -> int:
    return 0 if found.updated_at is None else microseconds(found.updated_at)


async def summary_of(
    store: Store, name: str, entry: IndexEntry | None = None, *, reads_owner: bool = False
) -> WorkflowSummary | None:
    """Return a workflow as a list shows it; None: it does not exist, or has expired.

    `entry`: the workflow's index entry. It supplies the time and the owner, and is repaired if it is out of
    date. `reads_owner`: read the owner from the workflow's rows instead.
    """
    rows = CheckpointRows(store, name)
    expiry = WorkflowExpiry(store, name)
    exists, has_expired, runs = await asyncio.gather(rows.exists(None), expiry.has_expired(None), _runs(rows))
    outcome, error = (None, None) if runs.last is None else (runs.last.outcome, runs.last.error)
    owner = plain_owner(await expiry.owner.stored(None)) if entry is None or reads_owner else entry.owner
    actual = exists, runs.worker is not None, outcome, owner
    if entry is not None and actual != (True, entry.is_claimed, entry.outcome, entry.owner):
        with suppress(*REFUSED_REPAIR):
            await expiry.repair(None)
        entry = None
    if has_expired or not exists:
        return None
    if entry is None:
        at = await active_at(rows, runs.last)
    else:
        at = moment_of(entry.at_us) if entry.at_us else None
    status: Status = "idle" if runs.worker is None else "running"
    return WorkflowSummary(name, at, owner, status, runs.worker, outcome, error)


async def _runs(rows: CheckpointRows) -> Runs:
    """Return the claim and the last run. A damaged run must not end the list."""
    try:
        return await read_runs(rows, 1, None)
    except DataLossError:
        claim = await rows.store.get(claim_key(rows.prefix))
        return Runs(None if claim is None else claim.value.decode(errors="replace"), [])


async def newest_of(rows: CheckpointRows) -> Checkpoint | None:
    """Return a workflow's newest checkpoint; None: it has none."""
    newest = await rows.newest(None, None)
    row = None if newest is None else await rows.store.get(rows.key(newest))
    return None if row is None else rows.read(row)[0]


async def find(rows: CheckpointRows, expiry: WorkflowExpiry, choice: Choice, timeout: Timeout) -> str | None:
    """Return the id of a checkpoint; None: the workflow has none (at that revision or moment). Raises
    NotFoundError for a tag that it doesn't have.
    """
    has_expired = await expiry.has_expired(timeout)
    if choice.id is not None:
        if has_expired:
            raise rows.missing(choice.id)
        return choice.id
    if choice.tag is not None:
        tagged = await rows.tagged(choice.tag, timeout)
        if tagged is None or has_expired:
            raise NotFoundError(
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
    timeout: Timeout,
) -> list[Checkpoint]:
    """Return up to `limit` checkpoints, newest first; see `AsyncWorkflow.list`."""
    if tag is None and not metadata and period.is_open:
        return await rows.list(limit, timeout)
    if tag is not None:
        tagged = await rows.tagged(tag, timeout)
        ids = [] if tagged is None else [tagged]
    else:
        ids = await rows.ids(timeout)
        if period.since is not None:
            ids = ids[: await rows.index_at(ids, period.since - MICROSECOND, timeout)]
        if period.until is not None:
            ids = ids[await rows.index_at(ids, period.until - MICROSECOND, timeout) :]
    found: list[Checkpoint] = []
    for start in range(0, len(ids), TOGETHER):
        batch = await _fetch(rows, ids[start : start + TOGETHER], timeout)
        found += (
            each for each in batch if period.has(each.created_at) and has_metadata(each.metadata, metadata)
        )
        if len(found) >= limit:
            break
    return await rows.with_current_tags(found[:limit], timeout)


async def _fetch(rows: CheckpointRows, ids: list[str], timeout: Timeout) -> list[Checkpoint]:
    found = await rows.store.get_many([*map(rows.key, ids)], timeout=timeout)
    return [rows.read(row)[0] for row in found if row is not None]
