"""The Gantt chart of a run: its tries, steps, waits and children on one axis of time.

Jobs and workflows store these in different ways, and both become the same tracks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from raftstate.admin.agent_steps import AgentSteps
from raftstate.errors import DataLossError
from raftstate.models import AsyncJob, FailedAttempt, JobEvent, JobLink, Run, Wait
from raftstate.models.base.filters import time_of
from raftstate.models.base.store import Row
from raftstate.models.interface.jobs import round_overview
from raftstate.models.queue.diagnosis.overview import Items
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.timeline.dialogue import ToolCall
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.steps import Step, result_in, whole_step
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import span_of

ROWS = 250
"""A picture shows so many of a run's last calls, unless somebody asks for more."""
ROWS_MAX = 10_000
Rows = Annotated[int, Meta(ge=1, le=ROWS_MAX, description="How many of its last calls the picture shows.")]
_RESULT_BYTES_MAX = 10_000
"""A workflow's step has a page of its own for a larger result."""
_BAD = ("failed", "dead", "lost", "abandoned")


class Bar(msgspec.Struct, frozen=True):
    """A stretch of time in a track: a try, an attempt of a step, a wait, or the life of a child.

    `ended_at`: null while it lasts. `number`: that of a try or a failed attempt. `worker`: that of a try.
    `arguments`: what a failed attempt was called with, if its job shows that. `try_number`: the try of a
    job in which an attempt has failed.
    """

    status: str
    started_at: datetime
    ended_at: datetime | None
    number: int | None = None
    worker: str | None = None
    error: str | None = None
    traceback: str | None = None
    arguments: str | None = None
    try_number: int | None = None

    @property
    def is_bad(self) -> bool:
        """Whether it has gone wrong."""
        return self.status in _BAD


class Track(msgspec.Struct, frozen=True):
    """A row of the picture. Its last bar has its current status.

    `result`: that of a step or a child, or the message that a wait has taken. `is_large`: the result is left
    out; /api/workflow/step has it. `is_dropped`: a retry from a step has dropped it. `items`: the children of
    a large `map`, which share this track. `call`: the model's call of a tool that it runs or asks about.
    `text`: the result of an agent's step, for people. The bars of "held" and "warning" have their text in
    `error`.
    """

    kind: Literal[
        "tries",
        "runs",
        "step",
        "wait",
        "child",
        "map",
        "cancel",
        "message",
        "retry",
        "changed",
        "held",
        "warning",
    ]
    name: str
    bars: list[Bar]
    result: Any = None
    is_large: bool = False
    wait: Wait | None = None
    child: JobLink | None = None
    is_dropped: bool = False
    items: Items | None = None
    call: ToolCall | None = None
    text: str | None = None


class Picture(msgspec.Struct, frozen=True):
    """A run. `left_out`: how many earlier calls are not in it. `culprit`: the position of the track in which
    the run has failed; null: it has not.
    """

    started_at: datetime
    ended_at: datetime
    tracks: list[Track]
    left_out: int
    culprit: int | None

    @property
    def seconds(self) -> float:
        """The length of its axis."""
        return max((self.ended_at - self.started_at).total_seconds(), 0.004)

    @property
    def more_rows(self) -> int:
        """The argument `rows` that shows the calls that are left out."""
        return min(ROWS_MAX, self.left_out + ROWS + sum(len(track.bars) for track in self.tracks))

    @property
    def running(self) -> list[Track]:
        """The steps that run now."""
        return [each for each in self.tracks if (each.kind, each.bars[-1].status) == ("step", "running")]

    def percent(self, at: datetime | None) -> str:
        """Return a moment's position on the axis; None: its end."""
        share = 1 if at is None else (at - self.started_at).total_seconds() / self.seconds
        return f"{min(1, max(0, share)):.2%}"


async def of_job(visitor: Visitor, job: AsyncJob, round: int, rows: int) -> Picture | None:
    """Return the picture of a job's round; None: it has not begun."""
    events, maps, left_out = await round_overview(job, round, rows)
    children = await asyncio.gather(*(_child_bar(visitor, each) for each in events if each.kind == "child"))
    bars = iter(children)
    steps = AgentSteps()
    tries = [replace(_bar(each), worker=each.name) for each in events if each.kind == "try"]
    calls = _without_joins(
        Track(
            "map" if each.id in maps else ("step" if each.kind == "attempt" else each.kind),
            each.name,
            [next(bars) if each.kind == "child" else _with_try(_bar(each), tries)],
            each.result,
            wait=each.wait,
            child=each.child,
            is_dropped=each.is_dropped,
            items=maps.get(each.id),
        )
        for each in events
        if each.kind != "try"
    )
    calls += [
        Track("step", item.name, [Bar("running", item.since, None)])
        for each in events
        for item in each.running
    ]
    for at, track in enumerate(calls):
        text = steps.read(track.name, track.result) if track.kind == "step" else None
        calls[at] = replace(track, call=steps.call_of(track.kind, track.name), text=text)
    has_failed = round == job.round and job.status in ("dead", "waiting") and not job.waiting_for
    return _picture(Track("tries", "", tries), calls, left_out, job.error if has_failed else None)


def _without_joins(tracks: Iterable[Track]) -> list[Track]:
    """Drop the waits by which `call` and `map` join their children, unless they have timed out."""
    kept: list[Track] = []
    positions: dict[tuple[str, bool], int] = {}
    for track in tracks:
        key = (track.name, track.is_dropped)
        [bar] = track.bars
        if track.kind in ("child", "map"):
            positions[key] = len(kept)
        if track.kind != "wait" or key not in positions or bar.status == "timed out":
            kept.append(track)
        elif (map_track := kept[positions[key]]).kind == "map" and bar.status == "done":
            kept[positions[key]] = replace(
                map_track, bars=[replace(map_track.bars[0], ended_at=bar.ended_at)]
            )
    return kept


def _bar(event: JobEvent) -> Bar:
    # Only what still lasts reaches to the end of the axis.
    ended_at = event.ended_at or (None if event.status in ("running", "waiting") else event.started_at)
    bar = Bar(event.status, event.started_at, ended_at, event.number)
    return replace(bar, error=event.error, traceback=event.traceback, arguments=event.arguments)


def _with_try(bar: Bar, tries: list[Bar]) -> Bar:
    """Add the try to a failed attempt. Each try counts a step's attempts from 1."""
    if bar.number is None or len(tries) < 2:
        return bar
    began = [each.number for each in tries if each.started_at <= (bar.ended_at or bar.started_at)]
    return replace(bar, try_number=began[-1] if began else None)


async def _child_bar(visitor: Visitor, event: JobEvent) -> Bar:
    """Return a child's bar. Only its own record has its end, and that may be expired or unreadable."""
    if event.child is None or event.status == "running":
        return _bar(event)
    rows = JobRows(visitor.store, event.child.queue)
    try:
        child = (
            await rows.get(event.child.id) if visitor.readable(span_of(rows.key_of(event.child.id))) else None
        )
    except DataLossError:
        child = None  # its own page says so
    return _bar(replace(event, ended_at=time_of(child.ended_ms) if child and child.ended_ms else None))


async def of_workflow(
    rows: CheckpointRows,
    steps: list[tuple[Step, Row]],
    attempts: list[FailedAttempt],
    runs: list[Run],
    limit: int,
) -> Picture | None:
    """Return the picture of a workflow; None: it has neither steps nor runs. `runs`: the newest first."""
    stored: list[tuple[int, FailedAttempt | tuple[Step, Row]]] = [(each.revision, each) for each in attempts]
    stored += [(step.revision, (step, row)) for step, row in steps]
    stored.sort(key=lambda each: each[0])
    calls = [
        _attempt_track(each) if isinstance(each, FailedAttempt) else await _step_track(rows, *each)
        for _, each in stored[-limit:]
    ]
    bars = [_run_bar(run) for run in reversed(runs)]
    error = (bars[-1].error or bars[-1].status) if bars and bars[-1].is_bad else None
    return _picture(Track("runs", "", bars), calls, len(stored) - len(calls), error)


def _run_bar(run: Run) -> Bar:
    ended_at = run.at if run.outcome else None  # a worker that has died could not store its end
    status = run.outcome or "running"
    return Bar(status, run.started_at, ended_at, run.number, run.worker, run.error, run.traceback)


def _attempt_track(item: FailedAttempt) -> Track:
    bar = Bar("failed", item.started_at, item.ended_at, item.number, None, item.error, item.traceback or None)
    return Track("step", item.step, [bar])


async def _step_track(rows: CheckpointRows, step: Step, row: Row) -> Track:
    began = step.done_at - timedelta(seconds=step.seconds or 0)
    bar = Bar("done", began, step.done_at)
    result = None
    is_large = step.size > _RESULT_BYTES_MAX
    try:
        if not is_large and (record := await whole_step(rows, row, None)) is not None:
            result = result_in(record).value
    except DataLossError as error:
        bar = replace(bar, status="failed", error=f"this can't be read: {error}")
    if step.error is not None:
        bar = replace(bar, status="failed", error=f"{step.error}: {result or ''}")
        result = None
    return Track("step", step.name, [bar], result, is_large)


def _picture(tries: Track, calls: Iterable[Track], left_out: int, error: str | None) -> Picture | None:
    """Return a picture in which the attempts of a step share a track. `error`: why the run has failed."""
    named: dict[tuple[str, str, int | None], Track] = {}
    retries = 0
    for call in calls:
        retries += call.kind == "retry"
        key = call.kind, call.name, retries if call.is_dropped or call.kind == "retry" else None
        named[key] = _append_attempt(named[key], call) if key in named else call
    tracks = [*([tries] if tries.bars else []), *named.values()]
    bars = [bar for track in tracks for bar in track.bars]
    if not bars:
        return None
    now = datetime.now(UTC)
    ended_at = max(bar.ended_at or max(now, bar.started_at) for bar in bars)
    # The last track with the run's error is the most exact one. The first track stands for the whole run.
    bad = [at for at, item in enumerate(tracks) if item.bars[-1].is_bad and not item.is_dropped]
    same = [at for at in bad if tracks[at].bars[-1].error == error]
    culprit = None
    if error is not None:
        culprit = same[-1] if same else 0
    return Picture(min(bar.started_at for bar in bars), ended_at, tracks, left_out, culprit)


def _append_attempt(earlier: Track, call: Track) -> Track:
    """Add a bar to a step's track. Trim it: a step's time includes failed attempts, and would hide them."""
    [bar] = call.bars
    last = earlier.bars[-1]
    began = max(bar.started_at, last.ended_at or last.started_at)
    return replace(call, bars=[*earlier.bars, replace(bar, started_at=min(began, bar.ended_at or began))])
