"""Finds due times that lie too far in the future, because the clock that set them was ahead.

Such a job is *pushed*: it waits much longer than its author meant.

A time that is far ahead proves nothing, because users ask for long delays. So each check looks for a stored
fact that a right clock can't have written, such as a try that has ended in the future.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from datetime import timedelta
from typing import Literal, NamedTuple, cast

from raftstate._util.shell import command
from raftstate.models.base.filters import ms_of, time_of
from raftstate.models.base.records import R, Records, now_ms
from raftstate.models.base.store import Row, Store
from raftstate.models.queue.stored.identity import schedule_id_in
from raftstate.models.queue.stored.limits import QueueLimits, latest_until_ms, rate_of, starts_in
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import WAITING, JobRows
from raftstate.models.queue.stored.schedules import AHEAD_MS, corrected_due_ms
from raftstate.models.queue.stored.wait_record import NEVER_MS

IF_RIGHT = "if this machine's clock is right"
"""Begins each advice. To a machine whose clock is behind, all recent times look pushed."""
_IDS_MAX = 20
"""How many jobs a command names."""

Cause = Literal["schedule", "retry", "delay", "wait"]
_ADVICE: dict[Cause, str] = {
    "schedule": "set it to its next time",
    "retry": "let it run now",
    "delay": "end the delay once it has really waited that long",
    "wait": "end the wait once it has really waited that long",
}


class Pushed(NamedTuple):
    """A job that is due too late. `fact`: the evidence, as a sentence for people."""

    job: JobRecord
    cause: Cause
    fact: str


def as_pushed(job: JobRecord) -> Pushed | None:
    """Return the evidence that a wrong clock has set a job's due time; None: there is none."""
    horizon_ms = now_ms() + AHEAD_MS
    if not horizon_ms < job.due_ms < NEVER_MS:
        return None
    due_ms = corrected_due_ms(job)
    if due_ms is not None:
        return Pushed(job, "schedule", f"its next time should be {moment(due_ms)}")
    if job.status != "waiting":
        return None

    cause: Cause = "delay"
    since_ms = job.started_ms or job.added_ms
    if job.waits:
        wait = min(job.waits, key=lambda each: each.until_ms)  # the one that `wake` ends
        if wait.until_ms != job.due_ms or (wait.is_datetime and not wait.overdue_ms):
            return None  # a message has made it due, or the job has named this time
        cause = "wait"
        since_ms = wait.since_ms
    elif job.started_ms:
        cause = "retry"
        last = job.attempts[-1] if job.attempts else None
        if last is not None and last.ended_at is not None and last.started_at == time_of(job.started_ms):
            since_ms = ms_of(last.ended_at)
    elif job.group == f"schedule {schedule_id_in(job.id)}":  # see `postpone_behind_strays`
        return Pushed(job, "retry", "a schedule's job has no delay")
    if since_ms <= horizon_ms:
        return None
    meant = timedelta(seconds=round(max(0, job.due_ms - since_ms) / 1_000))
    return Pushed(job, cause, f"it was to wait for {meant}, but from {moment(since_ms)} on")


async def pushed_jobs(rows: JobRows, section: Literal["cron", "later"], sample: int) -> list[Pushed]:
    """Return the pushed jobs in a sample of a queue's schedules, or of its delayed jobs."""
    found = [
        as_pushed(job)
        for family in WAITING
        async for job in sample_ahead(rows.store, rows, (family, section), sample)
    ]
    return list(filter(None, found))


async def sample_ahead(
    store: Store, rows: Records[R], name: tuple[str, ...], sample: int
) -> AsyncIterator[R]:
    """Yield some records of a list by time, from `AHEAD_MS` on.

    After each page of `sample` rows, it skips to twice the distance from now. So a few pages reach any time,
    and many jobs that are due soon can't hide one that is due in a year.
    """
    now = now_ms()
    ahead_ms = AHEAD_MS
    while now + ahead_ms < NEVER_MS:
        span = rows.key(*name, now + ahead_ms), rows.key(*name, NEVER_MS)
        page = await store.range(*span, limit=sample, skip_count=True)
        for record in await rows.of(page.kvs):
            yield record
        if not page.more:
            return
        ahead_ms = 2 * (cast(int, rows.elements(page.kvs[-1].key)[len(name)]) - now)


def explain_jobs(rows: JobRows, alike: Sequence[Pushed], subject: str) -> tuple[str, str]:
    """Return the finding and the advice for jobs with one cause. `subject`: the name of the first."""
    job, cause, fact = alike[0]
    ids = [each.job.id for each in alike[:_IDS_MAX]]
    found = f"{subject} is due at {moment(job.due_ms)}, because a clock was ahead: {fact}"
    if job.group is not None and cause != "schedule":
        found += f". The other jobs of group {job.group!r:.80} wait for it"
    if len(alike) > 1:
        found += f". The queue has at least {len(alike) - 1:,} more like it"
    return found, f"{IF_RIGHT}, {_ADVICE[cause]} ({command('queue wake', str(rows.name), *ids)})"


def explain_rate(rows: JobRows, limits: QueueLimits, starts: Sequence[Row]) -> tuple[str, str] | None:
    """Return the finding and the advice if a recorded start counts for longer than the rate's period."""
    for row in starts:
        rate = rate_of(limits, rows.elements(row.key)[1])
        until_ms = max((until_ms for until_ms, _ in starts_in(row)), default=0)
        if rate is not None and until_ms > latest_until_ms(rate[1]) + AHEAD_MS:
            found = (
                f"queue {rows.name!r:.80} has a rate per {rate[1]:g} s, but counts starts until"
                f" {moment(until_ms)}: a clock was ahead, or the rate had a longer period"
            )
            repair = command("queue limits --repair-rate", str(rows.name))
            return found, f"{IF_RIGHT}, let them count for only one more period ({repair})"
    return None


def moment(at_ms: int) -> str:
    """Return a time for people."""
    return f"{time_of(at_ms):%Y-%m-%d %H:%M} UTC"
