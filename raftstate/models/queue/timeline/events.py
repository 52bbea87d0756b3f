"""The timeline of a job: its tries, steps, failed attempts, waits and children, in order of time.

Its rows only name results and waits, which have rows of their own. The tries come from the job's record.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, Literal, cast

import msgspec
from msgspec.structs import replace

from raftstate.errors import DataLossError
from raftstate.models.base.failures import Failure
from raftstate.models.base.filters import time_of
from raftstate.models.base.follow import numbers_in, position_of
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Timeout
from raftstate.models.base.tuples import unpack
from raftstate.models.codec import codec
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stored.wait_record import (
    NEVER_MS,
    ChildOutcome,
    JobLink,
    RunningRecord,
    RunningStep,
    Wait,
    WaitRecord,
)

_Position = tuple[int, ...]
"""An event's sort key, from which its id is made. For a stored row: (time in ms, token, counter)."""

ROW_OF = {"step": StepRow.RESULT, "wait": StepRow.WAIT, "child": StepRow.CHILD_OUTCOME}
"""The kinds of entries whose results have a row of their own, and the kind of that row."""


class JobEvent(msgspec.Struct, frozen=True):
    """Something in the timeline of a job.

    Attributes:
        id: give it as `after` for the next page.
        kind: "try", "step", "attempt" (a failed call of a step's function), "wait", "child", "cancel" (the
            call that has raised a tidy cancel), "message" (the job has ended without reading it), "retry"
            (from the step that it names), "changed" (a replay has not come to the call that it names, so the
            code has changed), "held" (the job was put on hold before that call), or "warning" (some steps
            may not have been undone; after a cancel, it names the call that raised that).
        name: that of the call; for a try, its worker; for a message, its topic.
        status: "done" or "failed". A try or a child can also be "running" or "cancelled", a try "lost", a
            child "dead", "deleted" or "replaced", and a wait "waiting", "timed out" or "cancelled". A message
            is "unread", or "failed" when it is set aside; see `AsyncQueue.send_or_add`.
        started_at: when it began.
        ended_at: when it ended; None: it has not, or it is a child.
        number: that of a try or an attempt, from 1.
        result: that of a step or a child, or the data of a message.
        error: why it has failed; for "changed", "held" and "warning", what has happened.
        traceback: that of the error. Of the tries, only the last that has failed has one.
        wait: what a wait is for.
        child: where a child is.
        arguments: what a failed attempt was called with, if its definition has `show_arguments=True`. The
            text is made after the failure, and has 1,000 characters at most.
        running: for the try that runs, up to 25 steps that have been running for about half a second or more.
        is_dropped: a retry from a step has dropped it, so its result no longer counts.
    """

    id: str
    kind: Literal[
        "try", "step", "attempt", "wait", "child", "cancel", "message", "retry", "changed", "held", "warning"
    ]
    name: str
    status: str
    started_at: datetime
    ended_at: datetime | None
    number: int | None = None
    result: Any = None
    error: str | None = None
    traceback: str | None = None
    wait: Wait | None = None
    child: JobLink | None = None
    arguments: str | None = None
    running: tuple[RunningStep, ...] = ()
    is_dropped: bool = False


class TimelineRow(msgspec.Struct, frozen=True, omit_defaults=True):
    """A row of the timeline. Its key has the time at which it was written."""

    kind: Literal["step", "attempt", "wait", "child", "cancel", "message", "retry"]
    name: str
    seconds: float | None = None
    number: int | None = None
    failure: Failure | None = None
    child: JobLink | None = None
    arguments: str | None = None
    began: int | None = None
    """The run's counter when the call began. `call_order` writes this field and the next six."""
    outer: str | None = None
    """The step that the call runs in."""
    further_out: tuple[str, ...] = ()
    """The steps around that one. It has no entry that could name them until it ends."""
    joined: tuple[str, ...] | None = None
    """The children of a join; None: they are not known."""
    beside: dict[str, int] = {}
    """Other steps that have begun, with the counter at that time."""
    after: dict[str, int] = {}
    """Waits that have ended, with the counter at that time."""
    follows_loss: bool = False
    """Whether the call came first after a lost try, and no earlier run has recorded it."""
    precedes_losses: bool = False
    """For a cancel: whether it has landed before any try was lost."""
    dropped_by: int = 0
    """The number of the retry that has dropped the call."""
    dropped_row: bytes | None = None
    """What the row of the dropped step, wait, child or message held."""
    is_keyless: bool = False
    """For a step or an attempt: whether it is known not to have asked for its idempotency key."""
    is_stray: bool = False
    """For these: whether a task has begun it after the end of its outer step. No replay need come to it."""
    contains: tuple[str, ...] = ()
    """For these: the earlier payments that a deploy has moved into the step."""
    is_change: bool = False
    remark: tuple[Literal["held", "warning"], str] | None = None
    """The kind and the text of an event. The row's own `kind` has no meaning then."""

    @classmethod
    def of_change(cls, name: str) -> TimelineRow:
        """Return the entry for changed code."""
        return cls("message", name, is_change=True)

    @classmethod
    def of_remark(cls, kind: Literal["held", "warning"], name: str, text: str) -> TimelineRow:
        """Return the entry for something that a person should read. `name`: the call that it is about."""
        return cls("message", name, remark=(kind, text))


async def timeline(
    rows: JobRows, job: JobRecord, after: str | None, limit: int, timeout: Timeout
) -> list[JobEvent]:
    """Return a page of a job's timeline; see `AsyncJob.timeline`."""
    keys = rows.keys_of(job)
    last = tuple(numbers_in(position_of(after, lambda text: numbers_in(text, 3)), 3))
    start = keys.of_run("timeline", *last) + b"\x00"
    end = below(keys.of_run("timeline"))[1]
    page = await rows.store.range(start, end, limit=limit, skip_count=True, timeout=timeout)
    positions = [cast(_Position, unpack(row.key)[-3:]) for row in page.kvs]
    reads = (event_in(rows, job, row, timeout) for row in page.kvs)
    found = dict(zip(positions, await asyncio.gather(*reads), strict=True))
    found |= {position: event for position, event in _try_events(job).items() if position > last}
    if job.round_warned_ms and (position := (0, 0, 1)) > last:  # that round's timeline may be gone
        at = time_of(job.round_warned_ms)
        found[position] = JobEvent(
            _event_id(position), "warning", "an earlier round", "done", at, at, error=job.warning
        )
    if page.more:  # the store may cut a page short, and later tries must not overtake the rest
        limit = min(limit, sorted(found).index(positions[-1]) + 1)
    elif job.until_ms:  # it has ended, and this is no earlier round
        found |= await _unread_events(rows, job, last, limit, timeout)
    return await _with_running(rows, job, [found[position] for position in sorted(found)[:limit]], timeout)


async def tries_of(rows: JobRows, job: JobRecord) -> list[JobEvent]:
    """Return the events of a job's tries."""
    tries = _try_events(job)
    return await _with_running(rows, job, [tries[position] for position in sorted(tries)], None)


async def unread_of(rows: JobRows, job: JobRecord, limit: int) -> list[JobEvent]:
    """Return the events of the first messages that a job has ended without reading."""
    return list((await _unread_events(rows, job, (), limit, None)).values()) if job.until_ms else []


async def _with_running(
    rows: JobRows, job: JobRecord, events: list[JobEvent], timeout: Timeout
) -> list[JobEvent]:
    if events and (events[-1].kind, events[-1].status) == ("try", "running"):
        # Running steps are not separate events, because a cursor past them would skip their results.
        running = await running_steps(rows, job, timeout, job.revision)
        events[-1] = replace(events[-1], running=tuple(running.values()))
    return events


async def running_steps(
    rows: JobRows, job: JobRecord, timeout: Timeout, *token: int
) -> dict[bytes, RunningStep]:
    """Return the slow steps of one try, or those that any have left, by their keys; see `slow_steps`."""
    records = await running_records(rows, job, timeout, *token)
    return {key: each.to_public() for key, each in records.items()}


async def running_records(
    rows: JobRows, job: JobRecord, timeout: Timeout, *token: int
) -> dict[bytes, RunningRecord]:
    """Return `running_steps` as they are stored."""
    found = {}
    with suppress(DataLossError):  # a job can go on without these rows
        async for row in scan(rows.store, *below(rows.keys_of(job).running(*token)), timeout=timeout):
            found[row.key] = codec.decode_row(row.value, RunningRecord, "a running step")
    return found


async def _unread_events(
    rows: JobRows, job: JobRecord, after: _Position, limit: int, timeout: Timeout
) -> dict[_Position, JobEvent]:
    """Return the messages that an ended job has not read. They come last, in the order of their sending."""
    span = below(rows.keys_of(job).messages)
    at = time_of(job.ended_ms)
    found: dict[_Position, JobEvent] = {}
    listed = scan(rows.store, *span, keys_only=True, timeout=timeout)
    keys = {(NEVER_MS, NEVER_MS, cast(int, unpack(row.key)[-1])): row.key async for row in listed}
    for position in sorted(position for position in keys if position > after)[:limit]:
        if (row := await rows.store.get(keys[position], timeout=timeout)) is not None:
            topic = unpack(row.key)[-2]
            name = topic if isinstance(topic, str) else "(a long topic)"
            data = codec.decode(row.value)
            found[position] = JobEvent(_event_id(position), "message", name, "unread", at, at, result=data)
    return found


def _event_id(position: _Position) -> str:
    return "-".join(map(str, position))


def _try_events(job: JobRecord) -> dict[_Position, JobEvent]:
    """Return the tries. Each is placed at its end time, after its steps."""
    found: dict[_Position, JobEvent] = {}
    trace = job.failure.traceback if job.failure is not None else ""
    for index, each in reversed(list(enumerate(job.history))):
        ended_ms = NEVER_MS if each.ended_at is None else round(each.ended_at.timestamp() * 1_000)
        position = (ended_ms, NEVER_MS, index)
        times = (each.started_at, each.ended_at)
        found[position] = JobEvent(_event_id(position), "try", each.worker, each.outcome, *times, each.number)
        if each.error is not None:
            found[position] = replace(found[position], error=each.error, traceback=trace or None)
            trace = ""
    return found


async def event_in(rows: JobRows, job: JobRecord, row: Row, timeout: Timeout) -> JobEvent:
    """Return the event for a row of the timeline."""
    position = cast(_Position, unpack(row.key)[-3:])
    at = time_of(position[0])
    event = JobEvent(_event_id(position), "step", "", "done", at, at)
    try:
        entry = codec.decode_row(row.value, TimelineRow, "an entry of a job's timeline")
        event = replace(event, kind=entry.kind, name=entry.name, number=entry.number, child=entry.child)
        event = replace(event, started_at=at - timedelta(seconds=entry.seconds or 0))
        event = replace(event, is_dropped=bool(entry.dropped_by))
        if entry.is_change:
            return replace(
                event, kind="changed", error="the code has changed: a replay has not come to this call"
            )
        if entry.remark is not None:
            return replace(event, kind=entry.remark[0], error=entry.remark[1])
        if entry.failure is not None:
            return _with_failure(replace(event, status="failed", arguments=entry.arguments), entry.failure)
        if entry.dropped_by:
            return _with_dropped_result(event, job, entry.dropped_row)
        if entry.kind not in ROW_OF:
            return event
        found = await rows.store.get(rows.keys_of(job).named(ROW_OF[entry.kind], entry.name), timeout=timeout)
        event = _with_result(event, job, None if found is None else found.value)
        if found is not None and event.status == "waiting":
            return await _with_waking_message(event, rows, job, found, timeout)
        return event
    except DataLossError as error:
        return replace(event, status="failed", error=f"this can't be read: {error}")


async def _with_waking_message(
    event: JobEvent, rows: JobRows, job: JobRecord, row: Row, timeout: Timeout
) -> JobEvent:
    """Return a wait as done if its message has come, although no run has taken that from the inbox yet."""
    wait = codec.decode_row(row.value, WaitRecord, "a wait")
    keys = rows.keys_of(job)
    if not wait.is_woken or wait.topic is None or wait.number is None:
        return event
    message = await rows.store.get(keys.message(wait.topic, wait.number), timeout=timeout)
    if message is None:
        return event
    woken_at = time_of(max(job.was_due_ms, wait.since_ms))
    return replace(event, status="done", ended_at=woken_at, result=codec.decode(message.value))


def _with_failure(event: JobEvent, failure: Failure | None) -> JobEvent:
    if failure is None:
        return event
    return replace(event, error=failure.text, traceback=failure.traceback or None)


def _with_dropped_result(event: JobEvent, job: JobRecord, raw: bytes | None) -> JobEvent:
    """Return a dropped event with its old result. Nothing of it runs or waits any more."""
    if event.kind == "message" and raw is not None:
        return replace(event, status="unread", result=codec.decode(raw))
    event = _with_result(event, job, raw)
    return replace(event, status="cancelled") if event.status in ("running", "waiting") else event


def _with_result(event: JobEvent, job: JobRecord, raw: bytes | None) -> JobEvent:
    """Return an event with what the row of its step, wait or child holds."""
    if raw is None:
        return replace(event, status="running", ended_at=None) if event.kind == "child" else event
    if event.kind == "step":
        return replace(event, result=codec.decode(raw))
    if event.kind == "child":
        outcome = codec.decode_row(raw, ChildOutcome, "the end of a child")
        result = codec.decode(outcome.result) if outcome.status == "done" else None
        event = replace(event, status=outcome.status, ended_at=None, result=result)
        return _with_failure(event, outcome.failure)
    wait = codec.decode_row(raw, WaitRecord, "a wait")
    event = replace(event, wait=wait.to_public(), started_at=time_of(wait.since_ms))
    if not wait.ended_ms:
        is_unknown = job.is_under_way and (not job.waits or job.hold is not None)
        is_open = is_unknown or any(each.name == wait.name for each in job.waits)
        return replace(event, status="waiting" if is_open else "cancelled", ended_at=None)
    status = "timed out" if wait.value is None and wait.kind != "sleep" else "done"
    result = codec.decode(wait.value) if wait.value is not None and wait.kind == "message" else None
    return replace(event, status=status, ended_at=time_of(wait.ended_ms), result=result)
