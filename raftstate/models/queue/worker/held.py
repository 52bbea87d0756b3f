"""Lets a worker replay each held job once, because its code may be the one that the job needs.

The worker claims such a job directly from its hold. So it is never among the ready jobs, where workers would
take it again and again.
"""

from __future__ import annotations

from raftstate.errors import RaftstateError
from raftstate.models.base.records import id_component
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row
from raftstate.models.queue.stored.limits import QueueLimits, Usage
from raftstate.models.queue.stored.record import WHOLE_QUEUE, JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_record import HELD

_TRIED_KEPT = 1_000
"""Above this many replayed holds, a worker forgets those of jobs that are no longer held. One of them may
be running just now. Then it is replayed once more, which does no harm.
"""


class HeldJobs:
    """The held jobs of one queue that this worker has yet to replay."""

    is_busy = False
    """Whether held jobs are listed, or are being claimed. The queue then only seems to be empty."""
    is_outdated = False
    """Whether a worker has left since the last listing."""

    def __init__(self, rows: JobRows) -> None:
        self._rows = rows
        self._listed: list[Row] = []
        self._behind: dict[bytes, list[Row]] = {}
        """The held jobs whose key has no free slot under `limit_per_key`, by the key's hash."""
        self._tried: set[tuple[str, int]] = set()
        """The holds that this worker has replayed, as (job id, start of the hold)."""
        self._offered: set[tuple[str, int]] = set()
        """The holds that `take` has returned, but that the worker has not claimed, as when a rate forbids it.
        """

    @property
    def has_leftovers(self) -> bool:
        """Whether the worker has not claimed a job that `take` has returned."""
        return bool(self._offered)

    async def look(self, have_workers_changed: bool) -> None:
        """List the held jobs if a worker has joined or left, as in a rollback, or if one is left over."""
        is_due = have_workers_changed or self.is_outdated or self.has_leftovers
        self.is_outdated = False
        if is_due:
            span = self._rows.span("parked on", id_component(HELD, "message", "topic"))
            try:
                self._listed = [row async for row in scan(self._rows.store, *span, keys_only=True)]
            except RaftstateError:
                self.is_outdated = True
                raise
            self._behind = {}
            self._offered = set()
            if len(self._tried) > _TRIED_KEPT:
                ids = {self._rows.elements(row.key)[-1] for row in self._listed}
                self._tried = {hold for hold in self._tried if id_component(hold[0], "job") in ids}
            self.is_busy = self.is_busy or bool(self._listed)

    async def take(self, count: int) -> list[JobRecord]:
        """Return up to `count` jobs to claim. The claims of the previous ones must have ended."""
        found: list[JobRecord] = []
        if self.is_outdated:
            await self.look(have_workers_changed=True)
        if self._listed or self._behind:
            if self._rows.limits.limit_per_key:
                count = 1  # so that only one key's slots need a check
            count = int(min(count, await self._slots(WHOLE_QUEUE)))
        if count > 0:
            await self._list_unblocked_job()
        while count > 0 and self._listed and not found:  # skip the jobs that were replayed, or have no slot
            listed = self._listed
            jobs = await self._rows.of(listed[-count:])
            found = [job for job in jobs if job.hold is not None and _hold_of(job) not in self._tried]
            if found and found[0].key_hash and await self._slots(found[0].key_hash) <= 0:
                self._behind.setdefault(found[0].key_hash, []).extend(listed[-count:])
                found = []
            del listed[-count:]  # only now, because an outage must not lose them
        self._offered.update(map(_hold_of, found))
        self.is_busy = bool(found or self._listed or self._behind)
        return found

    async def _list_unblocked_job(self) -> None:
        """If no job is listed, list one whose key has a free slot by now."""
        for key_hash, behind in list(self._behind.items()):
            if not self._listed and await self._slots(key_hash) > 0:
                self._listed.append(behind.pop())
                if not behind:
                    self._behind.pop(key_hash, None)

    async def _slots(self, key_hash: bytes) -> float:
        """Return how many slots are free. Rates don't count: other jobs would wait behind all replays."""
        limits = QueueLimits(self._rows.limits.limit, limit_per_key=self._rows.limits.limit_per_key)
        return (await Usage(self._rows, limits, key_hash).read()).room

    def note_claimed(self, job: JobRecord) -> None:
        """Take note that this worker has claimed a job."""
        if job.hold is not None:
            self._tried.add(_hold_of(job))
            self._offered.discard(_hold_of(job))


def _hold_of(job: JobRecord) -> tuple[str, int]:
    assert job.hold is not None
    return job.id, job.hold.since_ms
