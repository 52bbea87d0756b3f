"""A worker's work under one lease: it claims jobs, runs them, and records what came of them.

Each claim is a transaction of its own. They travel together, and a lost race costs no other job.

A job that the store lists with this worker, and that does not run here, goes back to the queue without losing
a try. That covers a claim whose answer was lost, and a job that was stopped.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import socket
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from raftstate.errors import (
    DeadlineError,
    IndefiniteError,
    InvalidArgumentError,
    LeaseNotFoundError,
    NoLeaderError,
    OutOfRangeError,
    RaftstateError,
    ResourceExhaustedError,
    SessionExpiredError,
)
from raftstate.models.base.change import Change
from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Lease
from raftstate.models.codec import codec
from raftstate.models.queue.failures import Failure, failure_of
from raftstate.models.queue.finder import JobFinder
from raftstate.models.queue.job import AsyncJob, Rules
from raftstate.models.queue.rows import JobRecord, JobRows
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Put

log = logging.getLogger("raftstate.queue")

OUTAGES = NoLeaderError, DeadlineError, IndefiniteError, ResourceExhaustedError, SessionExpiredError
"""Errors after which a worker tries again. All others end it."""
AGAIN_S = 0.2
RESULT_BYTES_MAX = 1_000_000
"""A result must fit into a transaction of any store."""
_PAUSE_S_MAX = 3_600.0
_EMPTY_S = 0.1
"""How often a worker that ends with its queue checks whether the queue is empty."""

Function = Callable[[AsyncJob], Awaitable[object]]


class _Attempt:
    """A job that runs here, in `task`."""

    task: asyncio.Task[None]

    def __init__(self, job: AsyncJob) -> None:
        self.job = job
        self.may_interrupt = True
        """False once it was interrupted, or its function has ended."""

    def stop(self) -> None:
        """Interrupt the function, unless it has ended."""
        self.job.is_stopped = True
        if self.may_interrupt:
            self.may_interrupt = False
            self.task.cancel()


class JobRunner:
    """Works on a queue until it is ended, or its lease is.

    Args:
        rows: the queue.
        rules: how to treat its jobs.
        function: does a job.
        size: how many jobs may run at once.
        ttl_s: the time to live of the lease.
    """

    def __init__(self, rows: JobRows, rules: Rules, function: Function, size: int, ttl_s: float) -> None:
        self._rows = rows
        self._rules = rules
        self._function = function
        self._size = size
        self._ttl_s = ttl_s
        self._lease: Lease = rows.store.lease(ttl_s)
        self._loop = asyncio.get_running_loop()
        self._tries: dict[str, _Attempt] = {}
        self._only_to_record: set[str] = set()
        """The ids of tries that are done, and have made room for the next jobs."""
        self._fatal: set[str] = set()
        """The ids of jobs that have ended the program. If they went back for free, they would end all
        workers.
        """
        self._try_ended = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._taking: asyncio.Task[None] | None = None
        self._is_out = False
        self._looks = 0
        """How often it has begun to look for jobs that were taken from it."""
        self.over: asyncio.Future[Exception | None] = self._loop.create_future()
        """Gets the error after which the runner can't continue; None: the queue is empty."""

    async def begin(self, until_empty: bool) -> None:
        """Join the queue's workers, and begin to take jobs. Call `end` afterwards, even if this fails."""
        await self._lease.__aenter__()
        self._id = self._lease.id
        self._key = self._rows.key("workers", self._id)
        self._finder = JobFinder(self._rows, self._id)
        await self._sign()
        self._taking = self._spawn(self._retrying(lambda: self._take_jobs(until_empty)))
        for work in (self._follow_workers, self._clear_expired):
            self._spawn(self._retrying(work))
        self._spawn(self._monitor_lease(self._taking))

    async def _sign(self) -> None:
        name = f"process {os.getpid()} on {socket.gethostname()}".encode()
        await self._rows.commit(Change((), (Put(self._key, name, lease=self._id),)))

    async def end(self, grace_s: float) -> None:
        """Take no more jobs, give those that run `grace_s` seconds, and put the rest back."""
        try:
            if self._taking is not None:
                self._taking.cancel()
                await asyncio.wait([self._taking])
                await self._until_none_runs(grace_s)
                for each in self._tries.values():
                    each.stop()
                await self._until_none_runs(self._ttl_s)
                with suppress(RaftstateError):  # then others put them back, when the lease has ended
                    await self._requeue_all()
        finally:
            for task in self._tasks:
                task.cancel()
            with suppress(RaftstateError):  # without renewals, it ends by itself
                await self._lease.__aexit__(None, None, None)

    async def _until_none_runs(self, timeout_s: float | None) -> None:
        # Not `asyncio.timeout`: before Python 3.11.3, it raises CancelledError in a task that was cancelled.
        if self._tries:
            await asyncio.wait([each.task for each in self._tries.values()], timeout=timeout_s)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work, name="raftstate-worker")
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception) and not self.over.done():
            self.over.set_result(error)

    async def _retrying(self, work: Callable[[], Awaitable[object]]) -> None:
        """Do some work, and retry it during an outage of the store."""
        while True:
            try:
                await work()
            except OUTAGES as error:
                if not self._is_out:
                    log.warning("queue %r: waiting for the store: %s", self._rules.name, error)
                self._is_out = True
                await asyncio.sleep(AGAIN_S)
            else:
                self._is_out = False
                return

    # ---- taking jobs

    async def _take_jobs(self, until_empty: bool) -> None:
        """Claim jobs whenever there is room. After an outage, this begins again."""
        check_s = 0.0
        while True:
            if self._loop.time() >= check_s:
                check_s = self._loop.time() + self._ttl_s
                await self._requeue()
            room = self._size - len(self._tries) + min(len(self._only_to_record), self._size)
            if room <= 0:
                self._try_ended.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(check_s):
                        await self._try_ended.wait()
                continue
            jobs = await self._finder.poll(room)
            if not jobs and until_empty and not self._tries and await self._rows.is_empty():
                if not self.over.done():
                    self.over.set_result(None)
                return
            jobs = jobs or await self._finder.wait(self._loop.time() + _EMPTY_S if until_empty else check_s)
            # All claims must have ended before an error leads to `_requeue`.
            for outcome in await asyncio.gather(*map(self._claim, jobs), return_exceptions=True):
                if outcome is not None:
                    raise outcome

    async def _claim(self, job: JobRecord) -> None:
        if job.status == "scheduled":
            await self._rows.fire(job)
            return
        if (earlier := self._tries.get(job.id)) is not None:  # it is still being stopped or recorded
            earlier.stop()
            await asyncio.wait([earlier.task], timeout=AGAIN_S)
            if job.id in self._tries:
                return
        data = await self._rows.data_of(job)
        mine = replace(job, status="running", worker=self._id, tries=job.tries + 1, started_ms=now_ms())
        looks = self._looks
        if data is not None and (revision := await self._move_while_alive(job, mine)) and self._has_lease():
            mine = replace(mine, revision=revision)
            each = self._tries[job.id] = _Attempt(AsyncJob(self._rows, self._rules, mine, data))
            each.job.token = revision
            each.task = self._spawn(self._run(each, mine))
            each.task.add_done_callback(lambda _: self._forget(job.id))
            if self._looks != looks:  # that look did not know of this job
                self._spawn(self._retrying(lambda: self._stop_if_taken(each)))

    def _has_lease(self) -> bool:
        """Return False if the lease may have ended, as after a pause of this process."""
        try:
            self._lease.check()
        except LeaseNotFoundError:
            return False
        return True

    async def _stop_if_taken(self, each: _Attempt) -> None:
        job = await self._rows.stored(each.job.id)
        if job is None or job.revision != each.job.token:
            each.stop()

    async def _move_while_alive(self, old: JobRecord, new: JobRecord) -> int:
        """Take a job or give it back, unless this worker's lease has ended. Return the revision, or 0."""
        return await self._rows.commit(self._rows.change(old, new) + Change((where(self._key).exists(),)))

    def _forget(self, id: str) -> None:
        del self._tries[id]
        self._only_to_record.discard(id)
        self._try_ended.set()

    async def _requeue(self) -> None:
        """Put back the jobs that the store lists with this worker, and that don't run here."""
        running = {*self._tries, *self._fatal}  # as of before the read, which then sees how all others ended
        async for job in self._rows.listed(*self._rows.span("with", self._id)):
            if job.id not in running:
                await self._move_while_alive(
                    job, replace(job, status="waiting", worker=0, tries=job.tries - 1)
                )

    async def _requeue_all(self) -> None:
        # A claim that was cut off may still be on its way. It can't come after a later write.
        await self._sign()
        await self._requeue()

    # ---- running a job

    async def _run(self, each: _Attempt, job: JobRecord) -> None:
        limit = asyncio.timeout(self._rules.timeout_s)
        try:
            async with limit:
                result = await self._function(each.job)
        except SystemExit:  # it may come from a signal's handler, so it must go on
            self._fatal.add(job.id)
            raise
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # noqa: BLE001 - it is recorded
            # `cancelling` alone says nothing: before Python 3.13, a task group that fails leaves it set.
            is_cancelled = isinstance(error, asyncio.CancelledError) and each.task.cancelling()
            if each.job.is_stopped or (is_cancelled and not limit.expired()):
                return
            late = Failure(f"it took longer than {self._rules.timeout_s} s")
            after = self._failed(job, late if limit.expired() else failure_of(error))
        else:
            if each.job.is_stopped:
                return  # it may have left its work half done
            after = self._done(job, result)
        each.job.is_stopped, each.may_interrupt = True, False
        self._log_failure(after)
        if after.status == "done" and after.group is None:
            # This end can't change which job is next, so the next claim need not wait for it.
            self._only_to_record.add(job.id)
            self._try_ended.set()
        # Nobody else takes the job of a worker that is alive.
        await self._retrying(lambda: self._rows.move(job, after))

    def _done(self, job: JobRecord, result: object) -> JobRecord:
        try:
            encoded = codec.encode(result, "result")
            if len(encoded) > RESULT_BYTES_MAX:
                raise InvalidArgumentError(
                    f"the result takes {len(encoded):,} bytes; the limit is {RESULT_BYTES_MAX:,}. Write it to"
                    " store.file(), and return the name"
                )
        except InvalidArgumentError as error:
            return self._failed(job, failure_of(error), is_final=True)  # its work must not be repeated
        return replace(job.ended("done", self._rules.keep_s), result=encoded, failure=None)

    def _failed(self, job: JobRecord, failure: Failure, *, is_final: bool = False) -> JobRecord:
        """Return a job as it goes on after a failed try: again later, or dead."""
        rules, job = self._rules, replace(job, failure=failure)
        if is_final or job.tries > rules.retries:
            return job.ended("dead", rules.keep_dead_s)
        pause_s = min(rules.wait_s * 2.0 ** min(job.tries - 1, 60), max(rules.wait_s, _PAUSE_S_MAX))
        # Jobs that have failed together should not all come back together.
        due_ms = now_ms() + int(pause_s * random.uniform(1_000, 1_250)) if pause_s else 0
        return replace(job, status="waiting", worker=0, due_ms=due_ms)

    def _log_failure(self, job: JobRecord) -> None:
        if (failure := job.failure) is None:
            return
        told = self._rules.name, job.id, job.tries
        if job.status == "dead":
            log.error(
                "queue %r: job %r is dead after try %d: %s", *told, failure.traceback.rstrip() or failure.text
            )
        else:
            log.warning("queue %r: job %r has failed in try %d, and will run again: %s", *told, failure.text)

    # ---- in the background

    async def _follow_workers(self) -> None:
        """Put back the jobs of dead workers, and stop jobs that were taken from this one."""
        rows = self._rows
        while True:
            with suppress(OutOfRangeError):  # after a compaction, start over
                async with rows.store.watch(prefix=rows.key("workers")) as watch:
                    while True:
                        await self._check_workers()
                        await anext(watch)

    async def _check_workers(self) -> None:
        rows, tries = self._rows, list(self._tries.values())
        self._looks += 1
        listed = [rows.elements(row.key)[1] async for row in scan(rows.store, *rows.span("workers"))]
        workers = [worker for worker in listed if isinstance(worker, int)]
        if self._id not in workers:
            raise LeaseNotFoundError(
                f"it was not renewed within {self._ttl_s:g} s: the process stood still, a job has blocked its"
                " event loop, or the store was out of reach"
            )
        self._finder.workers = workers
        running = [row async for row in scan(rows.store, *rows.span("with"))]
        # Look at each claim itself: one that came after these reads is not in them.
        claims = {row.mod_revision for row in running if rows.elements(row.key)[1] == self._id}
        for each in tries:
            if each.job.token not in claims:
                each.stop()
        orphans = await rows.of([row for row in running if rows.elements(row.key)[1] not in workers])
        await asyncio.gather(*map(self._put_back, orphans))

    async def _put_back(self, job: JobRecord) -> None:
        """Let the job of a dead worker run again at once, unless that was its last try."""
        rows = self._rows
        # The worker may have begun after the list of workers was read. One that is gone never comes back.
        if await rows.store.get(rows.key("workers", job.worker)) is None:
            after = self._failed(job, Failure("its worker died, or lost its lease"))
            if await rows.move(job, replace(after, due_ms=0)):  # all workers try
                self._log_failure(after)

    async def _monitor_lease(self, taking: asyncio.Task[None]) -> None:
        """Stop the runner as soon as the lease may have ended, because it is not renewed after that.

        Jobs of groups are stopped, since the next ones may begin. The others go on: if the whole cluster is
        out, nobody takes them.
        """
        error = await self._lease.wait_ended()
        taking.cancel()
        for each in self._tries.values():
            if each.job.group is not None:
                each.stop()
        await self._until_none_runs(None)
        await self._retrying(self._requeue_all)
        raise error

    async def _clear_expired(self) -> None:
        while True:
            await self._rows.clear()
            await asyncio.sleep(self._ttl_s)
