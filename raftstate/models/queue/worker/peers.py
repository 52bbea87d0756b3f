"""Follows the other workers of a queue, and does the work that they share.

That work is to put back the jobs of dead workers, and to delete expired jobs. The first few workers are *on
duty*, and do it after each death and once in a TTL. The others learn from a watch who joins and leaves, and
read nothing. Ids are random, so the workers on duty seldom share a machine. If one dies, the next moves up.

Those on duty may lack a right. So each of the others does a round now and then, too. Together they do
about one in a TTL.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from raftstate.errors import LeaseNotFoundError, OutOfRangeError, PermissionDeniedError
from raftstate.migrations.jobs import mend_lists, migrate_queue
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.scan import ListReader, has_keys, scan
from raftstate.models.base.store import Event, Row
from raftstate.models.queue.cancelling import cancel, finish_cancels
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.stored.leftovers import clear_few_queues
from raftstate.models.queue.stored.record import JobRecord, Rules
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.worker.finder import ON_DUTY, JobFinder
from raftstate.models.queue.worker.held import HeldJobs
from raftstate.models.queue.worker.job_try import stop_unless_among
from raftstate.models.queue.worker.slots import RunningJob

_WORKERS_PER_PAGE = 1_000


class Peers:
    """One worker's view of the others.

    Args:
        rows: the queue.
        finder: the worker's finder, whose list of workers this keeps current.
        held: its held jobs.
        tries: the jobs that it runs.
        ttl_s: the time to live of its lease.
        recover: puts back the job of a dead worker.
    """

    def __init__(
        self,
        rows: JobRows,
        finder: JobFinder,
        held: HeldJobs,
        tries: Mapping[str, RunningJob],
        ttl_s: float,
        recover: Callable[[JobRecord], Awaitable[None]],
    ) -> None:
        self._rows = rows
        self._finder = finder
        self._id = finder.worker
        self._held = held
        self._tries = tries
        self._ttl_s = ttl_s
        self._recover = recover
        self._updating = asyncio.Lock()
        """Keeps a listing of the workers from replacing what a later event has told."""
        self._cleaning = asyncio.Lock()
        self.listed = asyncio.Event()
        """Set by the first listing. Until then, the worker takes itself for the only one."""
        self.check_count = 0
        """How often this has begun to look for jobs that were taken from this worker."""
        self.cancel_count = 0
        """The same for tidy cancels."""

    async def follow(self) -> None:
        """Put back the jobs of dead workers, and stop jobs that were taken from this one."""
        rows = self._rows
        while True:
            with suppress(OutOfRangeError):  # after a compaction, start over
                async with rows.store.watch(prefix=rows.key("workers")) as watch:
                    checked_at = await self.check()
                    await self._end_cancelled_tries()
                    async for event in watch:
                        if event.kind == "put" and event.key == rows.look_key:
                            await self._end_cancelled_tries()
                        if event.revision > checked_at and await self._note(event):
                            checked_at = await self.check()

    async def _note(self, event: Event) -> bool:
        """Handle an event. Return whether it takes a whole `check`."""
        finder = self._finder
        name = self._rows.elements(event.key)[1]
        if name == self._id:
            return event.kind == "delete"
        if isinstance(name, int):
            async with self._updating:
                others = [each for each in finder.workers if each != name]
                finder.workers = sorted([*others, name]) if event.kind == "put" else others
            if event.kind == "put":
                return False
            self._held.is_outdated = True
            finder.note_worker_left(event.revision)
            # More workers look, because those on duty may have died a moment later.
            return finder.is_on_duty or finder.rank(event.key) < ON_DUTY
        if name == "look" and event.kind == "delete":
            return False
        if finder.is_on_duty:
            return True
        if name == "limits":
            await finder.read_limits()
        else:
            await self._check_own_tries()
        return False

    async def check(self) -> int:
        """Read the workers, the limits and the claims, and act on them. Return the revision of the start."""
        rows = self._rows
        tries = list(self._tries.values())
        finder = self._finder
        self.check_count += 1
        async with self._updating:
            reading = ListReader(rows.store).pages(*rows.span("workers"), _WORKERS_PER_PAGE, keys_only=True)
            pages = [page async for page in reading]
            listed = [rows.elements(row.key)[1] for page in pages for row in page.kvs]
            workers = {worker for worker in listed if isinstance(worker, int)}
            if self._id not in workers:
                raise LeaseNotFoundError(
                    f"it was not renewed within {self._ttl_s:g} s: the process stood still, a job has blocked"
                    " its event loop, or the store was out of reach"
                )
            await self._held.look(have_workers_changed=not workers.issuperset(finder.workers))
            finder.workers = sorted(workers)
        self.listed.set()
        if rows.limits_revision or "limits" in listed:
            await finder.read_limits()
        running = await self.claims()
        # Check only the tries from before these reads. A later claim may be missing from `running`.
        stop_unless_among(tries, [row for row in running if rows.elements(row.key)[1] == self._id])
        dead_claims = [row for row in running if rows.elements(row.key)[1] not in workers]
        orphans = await rows.of(dead_claims)
        await asyncio.gather(*map(self._recover, orphans))
        if len(orphans) < len(dead_claims):
            await rows.repair(row.key for row in dead_claims)
        return pages[0].revision

    async def _end_cancelled_tries(self) -> None:
        self.cancel_count += 1
        await gather_in_batches(self.end_if_cancelled, list(self._tries.values()))

    async def end_if_cancelled(self, running: RunningJob) -> None:
        """End a job that has a tidy cancel, and has made no call that could raise it.

        The child of a cancelled job finishes, as a step would, so that the handler knows what it has done.
        """
        rows = self._rows
        job = running.job
        if not running.may_interrupt or _may_have_calls(job):
            return
        keys = rows.keys_of(job._record)
        if await rows.store.get(keys.tidy) is None or await has_keys(rows.store, *keys.steps, None):
            return
        parent = job._record.parent
        if parent is not None:
            with suppress(PermissionDeniedError):
                if await rows.store.get(rows.of_queue(parent.queue).keys_of(parent).tidy) is None:
                    parent = None
        if parent is None and not _may_have_calls(job):  # a later call sees the cancel, and begins nothing
            await cancel(rows, job._record, True, job._rules.keep_s, None, has_no_calls=True)

    async def _check_own_tries(self) -> None:
        self.check_count += 1
        if self._tries:
            await self.stop_if_taken(*self._tries.values())

    async def stop_if_taken(self, *tries: RunningJob) -> None:
        """Stop those of some tries whose claims are gone."""
        stop_unless_among(tries, await self.claims(self._id))

    async def claims(self, worker: int | None = None) -> list[Row]:
        """Return the rows that list the running jobs of a worker, or of all."""
        rows = self._rows
        spans = rows.spans_of("running") if worker is None else [rows.span("with", worker)]
        return [row for span in spans async for row in scan(rows.store, *span, keys_only=True)]

    async def clean_up(self, rules: Rules) -> None:
        """Do a round of the shared work."""
        async with self._cleaning:
            await finish_cancels(self._rows)
            await migrate_queue(self._rows, rules)
            await self._rows.clear()

    async def clean_up_periodically(self, rules: Rules) -> None:
        """Do a round of the shared work whenever it is this worker's turn."""
        has_mended = False
        while True:
            await asyncio.sleep(self._ttl_s)
            if not self.draw_turn():
                await self._check_own_tries()
                continue
            await self.check()  # a restore silently brings claims of dead workers back
            await self.clean_up(rules)
            self._finder.turns.needs_repair.set()
            if not has_mended and self._finder.workers[0] == self._id:  # it counts all jobs, so only once
                await mend_lists(self._rows)
                has_mended = True

    async def clear_other_queues(self) -> None:
        """Clear a few queues that have no workers, if this is the first worker of its own."""
        await self.listed.wait()
        if self._finder.workers == [self._id]:
            await clear_few_queues(self._rows)

    def draw_turn(self) -> bool:
        """Return whether this worker does periodic work in this TTL."""
        finder = self._finder
        return finder.is_on_duty or self._held.has_leftovers or random.random() * len(finder.workers) < 1


def _may_have_calls(job: AsyncJob) -> bool:
    record = job._record
    return (
        job._run.has_calls
        or job._run.has_calls_in_process
        or record.has_lost_try
        or (record.generation > 0 and not record.is_keyless)
    )
