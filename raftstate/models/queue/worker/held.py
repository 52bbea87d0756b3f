"""Lets a worker replay each held job once, because its code may be the one that the job needs.

The worker claims such a job directly from its hold. So it is never among the ready jobs, where a worker of an
earlier release would take it, and go on without the check.
"""

from __future__ import annotations

from raftstate.models.base.records import id_component
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_record import HELD


class HeldJobs:
    """The held jobs of one queue that this worker has yet to replay."""

    is_busy = False
    """Whether some are listed, or are being claimed. The queue then only seems to be empty."""

    def __init__(self, rows: JobRows) -> None:
        self._rows = rows
        self._listed: list[Row] = []
        self._tried: set[tuple[str, int]] = set()
        """The ids of the jobs that it has replayed, each with the beginning of its hold."""
        self._offered: set[tuple[str, int]] = set()
        """Those that it has wanted to claim, but has not, as under a limit."""

    async def look(self, have_workers_changed: bool) -> None:
        """List the held jobs if a worker has joined or left, as in a rollback, or if one is left over."""
        if (have_workers_changed or self._offered) and self._rows.limits_revision:  # else no job has waited
            span = self._rows.span("parked on", id_component(HELD, "message", "topic"))
            self._listed = [row async for row in scan(self._rows.store, *span, keys_only=True)]
            self._offered, self.is_busy = set(), self.is_busy or bool(self._listed)

    async def take(self, count: int) -> list[JobRecord]:
        """Return up to so many jobs to claim. The claims of the last ones must be over."""
        found: list[JobRecord] = []
        while self._listed and not found:
            listed = self._listed
            jobs = await self._rows.of(listed[-count:])
            del listed[-count:]  # only now, because an outage must not lose them
            found = [job for job in jobs if job.hold is not None and _hold_of(job) not in self._tried]
        self._offered.update(map(_hold_of, found))
        self.is_busy = bool(found)
        return found

    def note_claimed(self, job: JobRecord) -> None:
        """Take note that this worker has claimed a job."""
        if job.hold is not None:
            self._tried.add(_hold_of(job))
            self._offered.discard(_hold_of(job))


def _hold_of(job: JobRecord) -> tuple[str, int]:
    assert job.hold is not None
    return job.id, job.hold.since_ms
