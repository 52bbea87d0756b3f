"""Finds jobs for a tool that pages through the lists itself, and gives the line that it shows for each.

Unlike `AsyncQueue.jobs`, this spans several queues, and reads no job's data.
"""

from __future__ import annotations

from datetime import datetime
from typing import Literal, NamedTuple

import msgspec

from raftstate.models.base.filters import Period, time_of
from raftstate.models.base.store import Row, Store
from raftstate.models.queue.diagnosis.held import hold_reason
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.queue import AsyncQueue
from raftstate.models.queue.stored.labels import Labels, read_labels, searched_hashes
from raftstate.models.queue.stored.record import JobRecord, Status, lists_of, owner_hashes
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_record import NEVER_MS, Wait, WaitingFor

Concern = Literal["held", "warning"]
Spans = list[tuple[bytes, bytes]]

_STATUSES: tuple[Status, ...] = ("dead", "running", "waiting", "scheduled", "done", "cancelled")
"""In the order of lists: those that need somebody come first."""


class JobLine(msgspec.Struct, frozen=True):
    """A job in a list.

    `active_at`: when it was added, began or ended, whichever was last. `due_at`: when its delay ends, or when
    a schedule adds its next job. `zone`: that of `cron`. `wait`: what its function waits for; of several
    waits, one with a question. `held`: why it is on hold. `warning`: the steps that may not have been
    undone.
    """

    id: str
    status: Status
    tries: int
    group: str | None
    error: str | None
    active_at: datetime
    queue: str
    owner: str | None
    due_at: datetime | None
    cron: str | None
    zone: str | None
    wait: Wait | None
    added_at: datetime
    held: str | None
    warning: str | None


class JobFilter(NamedTuple):
    """The jobs that a list shows. None or an empty value means any. `period` is about `JobLine.active_at`."""

    status: Status | None
    group: str
    owner: str
    labels: Labels
    waiting_for: WaitingFor | None
    concern: Concern | None
    period: Period

    def lists(self, queues: list[AsyncQueue]) -> Spans:
        """Return the lists for its concern, or else for its wait, or else for its status."""
        rows = [queue._rows for queue in queues]
        if self.concern:
            return [each.held if self.concern == "held" else each.warned for each in rows]
        if self.waiting_for:
            return [each.span("parked", self.waiting_for) for each in rows]
        statuses = [self.status] if self.status else _STATUSES
        return [span for status in statuses for each in rows for span in each.spans_of(status)]

    async def indexes(self, store: Store, queues: list[AsyncQueue]) -> list[Spans]:
        """Return an index for its owner, and one for each label. Each of them has all wanted jobs."""
        indexes = []
        if self.owner:
            hashes = await owner_hashes(store, self.owner, None)
            indexes.append([queue._rows.span("owner", hashed) for queue in queues for hashed in hashes])
        for name, value in self.labels.items():
            hashes = await searched_hashes(store, name, value, None)
            indexes.append([queue._rows.span("label", hashed) for queue in queues for hashed in hashes])
        return indexes

    async def read(self, store: Store, queue: str, row: Row, revision: int) -> JobLine | None:
        """Return the job of a list's row, which was read at `revision`; None: it is gone or not wanted."""
        rows = JobRows(store, queue)
        for job in await rows.of([row], read_at=revision, strict=True):
            line = _line(queue, job)
            if self._fits(job) and not job.is_expired(store) and self.period.has(line.active_at):
                labels = await read_labels(rows, job.id) if self.labels else {}
                return line if self.labels.items() <= labels.items() else None
        return None

    def _fits(self, job: JobRecord) -> bool:
        if self.waiting_for == "question" and job.hold is not None:
            return False
        return (
            self.status in (None, job.status)
            and self.group in ("", job.group)
            and self.owner in ("", job.owner)
            and (self.waiting_for is None or ("parked", self.waiting_for, job.created_ms) in lists_of(job))
            and (self.concern is None or bool(job.hold if self.concern == "held" else job.warning))
        )


async def newest_dead(queue: AsyncQueue) -> JobLine | None:
    """Return the job of a queue that has died last."""
    rows = queue._rows
    first = await rows.store.range(*rows.kept("dead"), limit=1, skip_count=True)
    return next((_line(queue.name, job) for job in await rows.of(first.kvs)), None)


def line_of(job: AsyncJob) -> JobLine:
    """Return a job as a list shows it."""
    return _line(job.queue, job._record)


def _line(queue: str, job: JobRecord) -> JobLine:
    wait = max(job.waits, key=lambda each: bool(each.question), default=None)
    is_due = 0 < job.due_ms < NEVER_MS and job.status in ("waiting", "scheduled")
    return JobLine(
        *(job.id, job.status, job.tries, job.group),
        error=None if job.failure is None else job.failure.text,
        active_at=time_of(max(job.added_ms, job.started_ms, job.ended_ms)),
        queue=queue,
        owner=job.owner,
        due_at=time_of(job.due_ms) if is_due else None,
        cron=job.cron,
        zone=job.cron and job.zone,
        wait=None if wait is None else wait.to_public(),
        added_at=time_of(job.added_ms),
        held=hold_reason(job),
        warning=job.warning or None,
    )
