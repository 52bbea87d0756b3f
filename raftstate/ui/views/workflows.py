"""Workflows: their steps, checkpoints and events."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Annotated, Any, ClassVar, Literal

import msgspec
from msgspec import Meta
from typing_extensions import override

from raftstate.errors import ConflictError, NotFoundError
from raftstate.models import AsyncWorkflow, Checkpoint, Event, Restored, Run, Step
from raftstate.models.base.arguments import plain_owner
from raftstate.models.base.filters import Period
from raftstate.models.base.index.rows import CLAIMED, OUTCOME, TIME, IndexEntry
from raftstate.models.base.log.rows import OPEN, family_prefix
from raftstate.models.base.tuples import Element, pack, prefix_range
from raftstate.models.codec.diff import differences, path_text
from raftstate.models.workflow.checkpoints import is_checkpoint_id
from raftstate.models.workflow.expiry import WorkflowExpiry, workflow_index
from raftstate.models.workflow.keys import claim_key
from raftstate.models.workflow.lists import Status, Wanted, WorkflowSummary, newest_of, summary_of
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.runs import Outcome
from raftstate.models.workflow.steps import get_step, result_in, step_key, steps_with_rows
from raftstate.ui.arguments import Input
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span, span_of
from raftstate.ui.views import indexed, lists, picture
from raftstate.ui.views.actions import Action
from raftstate.ui.views.audit_log import Subject, notes_about, span_about
from raftstate.ui.views.lists import LIMIT, After, Limit, Name, Owner, Page, Prefix, Since, Until
from raftstate.ui.views.picture import ROWS, Picture, Rows
from raftstate.ui.views.timeline import Entry, timeline

KEYS = lists.named("workflow")
_EVENT_LOGS = span_of(pack(("log", family_prefix(("workflow",))))[:-1])
_CHOICES_MAX = 100
_BY_TIME: list[tuple[Element, ...]] = [(TIME,)]
_GONE_WRONG: list[tuple[Element, ...]] = [(OUTCOME, "failed"), (OUTCOME, "abandoned"), (CLAIMED,)]
"""A claim ends without a write, so a workflow whose worker has died may still be listed as claimed."""

Which = Annotated[str, Meta(description="The id or tag of a checkpoint; empty: the newest.")]


class WorkflowLine(msgspec.Struct, frozen=True):
    """A workflow in a list.

    `worker`: who has claimed it. `checkpoint`, `metadata`: of the newest checkpoint. `active_at`: the time of
    its last checkpoint, step or event. `outcome`, `error`: of its last run.
    """

    name: str
    status: Status
    worker: str | None
    checkpoint: str | None
    metadata: Any
    active_at: datetime | None
    owner: str | None
    outcome: Outcome | None
    error: str | None


class Workflow(msgspec.Struct, frozen=True):
    """A workflow. `checkpoints`: those in the timeline. `next`: give it as `before` for older entries.

    `outcome`: that of its last run. `picture`: null if it has neither steps nor runs.
    """

    name: str
    status: Status
    worker: str | None
    timeline: list[Entry]
    checkpoints: list[Checkpoint]
    next: datetime | None
    owner: str | None
    outcome: Outcome | None
    picture: Picture | None


class State(msgspec.Struct, frozen=True):
    """A checkpoint with its state."""

    checkpoint: Checkpoint
    state: Any


class Difference(msgspec.Struct, frozen=True):
    """A part of a state that differs. `path`: such as `files[3].name`."""

    path: str
    kind: Literal["added", "removed", "changed"]
    old: Any
    new: Any


class Comparison(msgspec.Struct, frozen=True):
    """Two checkpoints side by side. `choices`: the newest checkpoints of the workflow."""

    old: State
    new: State
    differences: list[Difference]
    choices: list[Checkpoint]


class StepResult(msgspec.Struct, frozen=True):
    """The result of a step. If `error` names the class of an exception, `result` is its message."""

    done_at: datetime
    result: Any
    error: str | None


async def workflows(
    visitor: Visitor,
    *,
    prefix: Prefix = "",
    status: Status | None = None,
    outcome: Annotated[Outcome | None, Meta(description="Only those whose last run has ended so.")] = None,
    owner: Owner = "",
    order: Literal["name", "newest", "failed"] = "name",
    since: Since = "",
    until: Until = "",
    after: After = "",
    limit: Limit = LIMIT,
) -> Page[WorkflowLine]:
    """List workflows by name, the newest first, or the failed and the running ones before the newest.

    With `prefix`, they come by name. Otherwise, with `owner` or `outcome`, the newest come first.
    """
    await lists.prepare_owner(visitor, owner)
    wanted = Wanted(status, outcome, owner or None, lists.period_of(since, until))
    listed = _BY_TIME
    if prefix or (order == "name" and not owner and not outcome):
        listed = []
    elif owner:
        listed = [workflow_index(visitor.store).rows.of_owner(owner)]
    elif status == "running":
        listed = [(CLAIMED,)]
    elif outcome:
        listed = [(OUTCOME, outcome), *([(CLAIMED,)] if outcome == "abandoned" else [])]
    elif order == "failed":
        listed = [*_GONE_WRONG, *_BY_TIME]
    return await _page(visitor, prefix, listed, wanted, wanted.has, after, limit)


async def gone_wrong(visitor: Visitor, since: str, limit: int) -> Page[WorkflowLine]:
    """List the workflows whose last run has failed or was abandoned."""
    wanted = Wanted(period=lists.period_of(since, ""))

    def fits(found: WorkflowSummary) -> bool:
        return found.outcome in ("failed", "abandoned") and wanted.has(found)

    return await _page(visitor, "", _GONE_WRONG, wanted, fits, "", limit)


async def _page(
    visitor: Visitor,
    prefix: str,
    listed: list[tuple[Element, ...]],
    wanted: Wanted,
    fits: Callable[[WorkflowSummary], bool],
    after: str,
    limit: int,
) -> Page[WorkflowLine]:
    store = visitor.store

    async def shown(name: str, entry: IndexEntry | None) -> WorkflowLine | None:
        rows = CheckpointRows(store, name)
        if wanted.status == "running" and await store.get(claim_key(rows.prefix)) is None:
            return None  # most are idle, and this takes one read
        item = await summary_of(store, name, entry, reads_owner=wanted.owner is not None)
        if item is None or not fits(item):
            return None
        newest = await newest_of(rows)
        id, metadata = (None, None) if newest is None else (newest.id, newest.metadata)
        return WorkflowLine(
            name,
            item.status,
            item.worker,
            id,
            metadata,
            item.updated_at,
            item.owner,
            item.outcome,
            item.error,
        )

    by_name = lists.named("workflow", prefix=prefix)
    index = workflow_index(store)
    return await indexed.page(visitor, by_name, index, listed, wanted.period, shown, after, limit)


async def workflow(
    visitor: Visitor,
    *,
    name: Name,
    before: Annotated[str, Meta(description="Only entries from before this time.")] = "",
    limit: Limit = LIMIT,
    rows: Rows = ROWS,
) -> Workflow:
    """Show the picture of a workflow's runs, and its steps, checkpoints and events, the newest first."""
    opened = visitor.client.workflow(name)
    period = Period(None, lists.moment_in(before, "before"))
    has_events = visitor.readable(opened.events.interval) and visitor.readable(_EVENT_LOGS)
    stored = CheckpointRows(visitor.store, name)
    expiry = WorkflowExpiry(visitor.store, name)
    worker, owner, has_expired = await asyncio.gather(
        opened.owner(), expiry.owner.stored(None), expiry.has_expired(None)
    )
    steps_and_rows, attempts, checkpoints, events, notes, runs = await asyncio.gather(
        steps_with_rows(stored, None),
        opened.failed_attempts(),
        opened.list(limit + 1, until=period.until),
        opened.events.list(before=OPEN, limit=limit + 1, until=period.until) if has_events else _no_events(),
        notes_about(visitor, _subject(name)),
        opened.runs(limit),
    )
    steps_and_rows = [] if has_expired else steps_and_rows
    steps = [each for each, _ in steps_and_rows]
    if not (worker or steps or checkpoints or events or runs or before):
        raise NotFoundError(f"there is no workflow {name!r:.80}", field="name")
    entries = [
        each for each in timeline(_entries(steps, checkpoints, events, runs), notes) if period.has(each.at)
    ]
    # Entries of one moment stay on one page, or the next page would miss some.
    shown = (
        entries if len(entries) <= limit else [each for each in entries if each.at >= entries[limit - 1].at]
    )
    ids = {each.id for each in shown if each.kind == "checkpoint"}
    older = shown[-1].at if len(shown) < len(entries) else None
    return Workflow(
        *(name, _status(worker), worker, shown, [each for each in checkpoints if each.id in ids], older),
        owner=plain_owner(owner),
        outcome=runs[0].outcome if runs else None,
        picture=await picture.of_workflow(stored, steps_and_rows, attempts, runs, rows),
    )


async def _no_events() -> list[Event]:
    return []


def _entries(
    steps: list[Step], checkpoints: list[Checkpoint], events: list[Event], runs: list[Run]
) -> Iterator[Entry]:
    for step in steps:
        detail = "" if step.seconds is None else f"took {step.seconds:,.2f} s"
        detail = f"failed with {step.error}" if step.error else detail
        yield Entry(step.done_at, "step", step.name, detail, step.name, is_bad=step.error is not None)
    for event in events:
        yield Entry(event.at, "event", event.type, event.correlation_id or "", event.id, event.data)
    for each in reversed(checkpoints):
        origin = f"forked from {each.origin[0]}" if each.origin else ""
        yield Entry(each.created_at, "checkpoint", title_of(each), origin, each.id, each.metadata)
    for run in reversed(runs):
        if run.outcome is not None:
            yield Entry(
                run.at, "run", run.outcome, run.error or "", None, run.traceback, run.outcome != "done"
            )


def title_of(checkpoint: Checkpoint) -> str:
    """Return a checkpoint's name for people."""
    return f"#{checkpoint.id.partition('-')[0]} {checkpoint.tag or ''}".strip()


def workflow_keys(visitor: Visitor, arguments: Any) -> list[Span]:
    """Return the keys that `workflow` shows."""
    name = arguments.name
    rows = prefix_range(CheckpointRows(visitor.store, name).prefix)
    return [rows, visitor.client.workflow(name).events.interval, span_about(visitor, _subject(name))]


async def checkpoint(visitor: Visitor, *, name: Name, id: Which = "") -> State:
    """Show the state of a checkpoint."""
    restored = await _restore(visitor.client.workflow(name), id)
    return State(restored.checkpoint, restored.state)


async def compare(visitor: Visitor, *, name: Name, old: Which = "", new: Which = "") -> Comparison:
    """Show two checkpoints of a workflow, and what differs between them."""
    left, right, choices = await asyncio.gather(
        checkpoint(visitor, name=name, id=old),
        checkpoint(visitor, name=name, id=new),
        visitor.client.workflow(name).list(_CHOICES_MAX),
    )
    found = [
        Difference(path_text(item.path), item.kind, item.old, item.new)
        for item in differences(left.state, right.state)
    ]
    return Comparison(left, right, found, choices)


async def step(visitor: Visitor, *, name: Name, step: Name) -> StepResult:
    """Show the stored result of a step."""
    rows = CheckpointRows(visitor.store, name)
    record = await get_step(rows, step_key(rows, step), None)
    if record is None or await WorkflowExpiry(visitor.store, name).has_expired(None):
        raise NotFoundError(f"workflow {name!r:.80} has no result of a step {step!r:.80}", field="step")
    return StepResult(record.done_at, result_in(record).value, record.error)


async def _restore(workflow: AsyncWorkflow, which: str) -> Restored[Any]:
    restored = await (
        workflow.restore(which) if is_checkpoint_id(which) else workflow.restore(tag=which or None)
    )
    if restored is None:
        raise NotFoundError(f"workflow {workflow.name!r:.80} has no checkpoint", field="name")
    return restored


def _status(worker: str | None) -> Status:
    return "idle" if worker is None else "running"


def _subject(name: str) -> Subject:
    return Subject("workflow", {"name": name})


class _OnCheckpoint(Action, frozen=True):
    name: Name
    checkpoint: Annotated[str, Meta(min_length=1, description="The id or tag of a checkpoint.")]

    @property
    def subject(self) -> Subject:
        return _subject(self.name)

    def owned_keys(self, visitor: Visitor) -> Span:
        return prefix_range(CheckpointRows(visitor.store, self.name).prefix)


class RestoreWorkflow(_OnCheckpoint, frozen=True):
    """Save the state of a checkpoint again, as the newest."""

    label: ClassVar = "Restore"

    @property
    @override
    def what(self) -> str:
        return f"restored checkpoint {self.checkpoint}"

    @override
    async def will(self, visitor: Visitor) -> str:
        opened = visitor.client.workflow(self.name)
        title = title_of((await _restore(opened, self.checkpoint)).checkpoint)
        if (worker := await opened.owner()) is not None:
            raise ConflictError(
                f"{worker} runs this workflow, and would write over the restored state. Stop it, or fork"
            )
        newest = "".join(map(title_of, await opened.list(1)))
        return (
            f"The state of checkpoint {title} will become the newest of “{self.name}”, and the next worker"
            f" will go on from it in place of {newest}. All checkpoints stay. Finished steps will not run"
            " again; to repeat them, fork."
        )

    @override
    async def do(self, visitor: Visitor) -> None:
        # A worker may have come since `will` has looked.
        async with visitor.client.workflow(self.name).claim(timeout=0, record=False) as run:
            await run.roll_back((await _restore(run, self.checkpoint)).checkpoint.id)


class ForkWorkflow(_OnCheckpoint, frozen=True):
    """Make another workflow that goes on from a checkpoint."""

    new_name: str = ""

    label: ClassVar = "Fork"
    inputs: ClassVar = (Input("new_name", "Name of the new workflow"),)

    @property
    @override
    def what(self) -> str:
        return f"forked checkpoint {self.checkpoint} to “{self.new_name}”"

    @property
    @override
    def then(self) -> Subject:
        return _subject(self.new_name)

    @override
    async def will(self, visitor: Visitor) -> str:
        title = title_of((await _restore(visitor.client.workflow(self.name), self.checkpoint)).checkpoint)
        return (
            f"A new workflow will begin with the state of checkpoint {title}, and with the steps and events"
            f" from before it. “{self.name}” stays as it is."
        )

    @override
    async def do(self, visitor: Visitor) -> None:
        opened = visitor.client.workflow(self.name)
        await opened.fork(self.new_name, (await _restore(opened, self.checkpoint)).checkpoint.id)
