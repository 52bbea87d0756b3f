"""A job, as the program that has added it and its worker see it."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from datetime import datetime
from functools import cached_property
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftstate.errors import (
    ConflictError,
    DeadlineError,
    FailedPreconditionError,
    InvalidArgumentError,
    JobFailedError,
    OutOfRangeError,
)
from raftstate.models.base.arguments import check_seconds
from raftstate.models.base.change import Change
from raftstate.models.base.filters import time_of
from raftstate.models.base.follow import AsyncFollower
from raftstate.models.base.records import id_component, now_ms
from raftstate.models.base.scan import scan
from raftstate.models.codec import codec
from raftstate.models.queue.failures import exception_of
from raftstate.models.queue.follow import follow
from raftstate.models.queue.log import LogLine, encode_line, line_of
from raftstate.models.queue.record import ENDED, Attempt, JobRecord, Status, queued_us
from raftstate.models.queue.rows import JobRows
from raftstate.protocol.operations import Put


class Rules(NamedTuple):
    """How a queue treats its jobs; see `AsyncClient.queue`."""

    name: str
    retries: int
    wait_s: float
    timeout_s: float | None
    keep_s: float
    keep_dead_s: float


class AsyncJob:
    """A job. Its attributes are as of the moment when it was read; see `refresh`.

    Only the worker that runs it may call `log`, `progress` and `step`. They raise `ConflictError` once the
    job has been taken from that worker.
    """

    def __init__(self, rows: JobRows, rules: Rules, record: JobRecord, data: bytes) -> None:
        self._rows = rows
        self._rules = rules
        self._record = record
        self._data = data
        self._lines = 0
        self._steps: set[str] = set()
        self.id = record.id
        self.new = False
        """Whether the `add` that returned this has added it. False: there was a job with this id already."""
        self.token = 0
        """For its worker: a number that grows with each try. Pass it to other systems that the job writes to.
        """
        self._is_stopped = False
        self._knows_of_stop = False
        """Whether its function may have ended early, because it has seen `is_stopped`."""

    def __repr__(self) -> str:
        return f"<{self._what}: {self.status}>"

    @property
    def _what(self) -> str:
        return f"job {self.id!r:.80} of queue {self._rules.name!r:.80}"

    @property
    def is_stopped(self) -> bool:
        """For its worker: whether the job was cancelled, has taken too long, or went back to the queue. A
        function on a thread can't be interrupted, so a long one should look at this now and then.
        """
        is_stopped = self._is_stopped
        self._knows_of_stop |= is_stopped
        return is_stopped

    @is_stopped.setter
    def is_stopped(self, value: bool) -> None:
        self._is_stopped = value

    @cached_property
    def data(self) -> Any:
        """What `add` was given. Raises `DataLossError` if this release can't read it."""
        return codec.decode(self._data)

    @property
    def status(self) -> Status:
        """One of "waiting", "running", "done", "dead" and "cancelled"; "scheduled" for a schedule."""
        return self._record.status

    @property
    def tries(self) -> int:
        """How often it has begun."""
        return self._record.tries

    @property
    def error(self) -> str | None:
        """Why its last try has failed; None: it has not."""
        return None if self._record.failure is None else self._record.failure.text

    @property
    def error_type(self) -> str | None:
        """The class of that error with its module, if it was an exception."""
        failure = self._record.failure
        return f"{failure.module}.{failure.name}" if failure is not None and failure.name else None

    @property
    def traceback(self) -> str | None:
        """The traceback of that error, if it was an exception."""
        return (self._record.failure and self._record.failure.traceback) or None

    @property
    def priority(self) -> int:
        """See `AsyncQueue.add`."""
        return self._record.priority

    @property
    def group(self) -> str | None:
        """See `AsyncQueue.add`."""
        return self._record.group

    @property
    def owner(self) -> str | None:
        """See `AsyncQueue.add`."""
        return self._record.owner

    @property
    def key(self) -> str | None:
        """See `AsyncQueue.add`."""
        return self._record.key

    @property
    def cron(self) -> str | None:
        """The times of a schedule; None: it is no schedule."""
        return self._record.cron

    @property
    def created_at(self) -> datetime:
        """When it was added."""
        return time_of(self._record.created_ms)

    @property
    def due_at(self) -> datetime | None:
        """It does not begin before this time; None: it has no delay."""
        due_ms = self._record.due_ms or self._record.was_due_ms
        return time_of(due_ms) if due_ms else None

    @property
    def started_at(self) -> datetime | None:
        """When its last try began."""
        return time_of(self._record.started_ms) if self._record.started_ms else None

    @property
    def ended_at(self) -> datetime | None:
        """When it was done, died or was cancelled."""
        return time_of(self._record.ended_ms) if self._record.ended_ms else None

    # ---- for everybody

    async def refresh(self, *, timeout: float | None = None) -> None:
        """Read the job again. Raises `OutOfRangeError` if it was deleted or has expired."""
        data = await self._rows.data_of(await self._read(timeout), timeout)
        if data is not None and data != self._data:  # it was replaced
            self._data = data
            self.__dict__.pop("data", None)

    async def _read(self, timeout: float | None) -> JobRecord:
        record = await self._rows.get(self.id, timeout=timeout)
        if record is None:
            raise OutOfRangeError(f"{self._what} was deleted, or has outlived `keep`", field="id")
        self._record = record
        return record

    async def result(self, timeout: float | None = None) -> Any:
        """Wait until the job has ended, and return what its function has returned.

        Args:
            timeout: how long to wait, in seconds; None: for ever.

        Raises:
            Exception: what the function raised in the last try, if the job is dead.
            JobFailedError: it was cancelled, or it is dead and this process can't make that exception again.
            DeadlineError: it has not ended in time, and goes on.
            OutOfRangeError: it was deleted, or has expired.
        """
        if timeout is not None:
            check_seconds(timeout, "timeout")
        end = None if timeout is None else asyncio.get_running_loop().time() + timeout
        key = self._rows.key_of(self.id)
        while True:
            page = await self._rows.store.range(key, key + b"\x00", limit=1, skip_count=True)
            found = [self._rows.decode(row.value, row.mod_revision) for row in page.kvs]
            record = self._record = found[0] if found and not found[0].has_expired else await self._read(None)
            if record.status == "scheduled":
                raise FailedPreconditionError(f"{self._what} is a schedule; only the jobs that it adds end")
            ended = record if record.status in ENDED else await self._until_ended(page.revision, end)
            if ended is not None:
                return self._outcome(ended)

    async def _until_ended(self, revision: int, end: float | None) -> JobRecord | None:
        """Return the job when it ends after this revision; None: it must be read again."""
        key, limit = self._rows.key_of(self.id), asyncio.timeout_at(end)
        try:
            async with limit, self._rows.store.watch(key, start_revision=revision + 1) as watch:
                async for event in watch:
                    if event.kind == "delete":
                        break
                    self._record = self._rows.decode(event.value, event.revision)
                    if self.status in ENDED:
                        return self._record
        except OutOfRangeError:
            return None  # compacted
        except TimeoutError:
            if not limit.expired():
                raise  # the store's
            hint = "; does a worker run?" if self.status == "waiting" and not self.tries else ""
            raise DeadlineError(f"{self._what} has not ended in time: it is {self.status}{hint}") from None
        return None

    def _outcome(self, record: JobRecord) -> Any:
        if record.status == "done":
            return codec.decode(record.result)
        if record.status == "dead" and record.failure is not None:
            raise exception_of(record.failure, self._what)
        raise JobFailedError(f"{self._what} was cancelled")

    async def cancel(self, *, timeout: float | None = None) -> bool:
        """End a job that waits or runs, or a schedule. Its worker stops it. Return False if it had ended."""
        return await self._cancel(lambda job: job.status not in ENDED, timeout)

    async def _cancel(self, is_meant: Callable[[JobRecord], bool], timeout: float | None) -> bool:
        while is_meant(job := await self._read(timeout)):
            noted = job.noted("cancelled") if job.status == "running" else job
            cancelled = noted.ended("cancelled", self._rules.keep_s)
            if await self._rows.move(job, cancelled, self._rows.taken_from_worker(job), timeout):
                self._record = cancelled
                return True
        return False

    async def retry(self, *, timeout: float | None = None) -> bool:
        """Let a job that has ended run again, with all its tries. It keeps its steps, its log and its
        `attempts`, and goes to the end of its group. Return False if it has not ended.
        """
        return await self._retry(lambda job: job.status in ENDED, timeout)

    async def _retry(self, is_meant: Callable[[JobRecord], bool], timeout: float | None) -> bool:
        while is_meant(job := await self._read(timeout)):
            if job.cron is not None:
                raise FailedPreconditionError(f"{self._what} was a schedule; add it again")
            again = replace(job, status="waiting", queued_us=queued_us(), tries=0, result=b"", failure=None)
            again = replace(again, due_ms=0, was_due_ms=0, started_ms=0, ended_ms=0, until_ms=0)
            again = replace(again, attempts=job.history, excused=0)
            if await self._rows.move(job, again, None, timeout):
                self._record = again
                return True
        return False

    async def wake(self, *, timeout: float | None = None) -> bool:
        """End the delay of a job, or its wait for a retry. Return False if it has none."""
        while (job := await self._read(timeout)).status == "waiting" and job.due_ms > now_ms():
            ready = job.made_ready()
            if await self._rows.move(job, ready, None, timeout):
                self._record = ready
                return True
        return False

    async def attempts(self, *, timeout: float | None = None) -> list[Attempt]:
        """Return its last 20 tries with their workers, times and errors, the oldest first."""
        return list((await self._read(timeout)).history)

    async def delete(self, *, timeout: float | None = None) -> None:
        """Delete the job with all that belongs to it, whatever its status. Its id is free again."""
        while (job := await self._rows.stored(self.id, timeout=timeout)) is not None:
            if await self._rows.move(job, None, self._rows.taken_from_worker(job), timeout):
                return

    async def logs(self, *, timeout: float | None = None) -> list[LogLine]:
        """Return what its workers have logged, in order."""
        start = self._rows.key_in(self.id, "log")
        rows = scan(self._rows.store, start, start + b"\xff", timeout=timeout)
        return [line_of(row.value) async for row in rows]

    def follow(self, *, after: str | None = None) -> AsyncFollower:
        """Return what happens to the job, until it has ended.

        The kinds of updates: "log" with a `LogLine`, "progress" with its value, "status" with a `JobStatus`,
        and "deleted". Every line is told. Of progress and status, a slow reader gets only the newest.

        Args:
            after: the id of the last update that you have; None: from the beginning.
        """
        return follow(self._rows, self.id, after)

    async def last_progress(self, *, timeout: float | None = None) -> Any:
        """Return what a worker has last given to `progress`; None: nothing."""
        row = await self._rows.store.get(self._rows.key_in(self.id, "progress"), timeout=timeout)
        return None if row is None else codec.decode(row.value)

    # ---- for its worker

    async def log(self, message: str, *, level: str = "info", type: str = "") -> None:
        """Add a line to the job's log. `level` and `type` are yours to choose."""
        self._lines += 1
        line = encode_line(message, level, type, self.tries)
        await self._write(self._rows.key_in(self.id, "log", self.token, self._lines), line)

    async def progress(self, value: object) -> None:
        """Store how far the job has come: plain data, such as 0.4. See `last_progress`."""
        await self._write(self._rows.key_in(self.id, "progress"), codec.encode(value, "value"))

    async def step(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function once for this job, and return its result. Later tries get the stored result.

        If the worker dies before the result is stored, the next try calls the function again.

        Args:
            name: the step's name. A try may use it once.
            function: a coroutine function or a plain one. It must return plain data.
            args: its arguments.
            kwargs: its keyword arguments.
        """
        if kept := await self.begin_step(name):
            return kept[0]
        try:
            result = function(*args, **kwargs)
            return await self.end_step(name, await result if inspect.isawaitable(result) else result)
        except BaseException:
            self.forget_step(name)
            raise

    async def begin_step(self, name: str) -> list[Any]:
        """Return a list with the stored result of a step; empty: it is still to be done."""
        self._require_worker()
        key = self._step_key(name)
        if name in self._steps:
            raise InvalidArgumentError(
                f"step {name!r:.80} was used before in this try; give each step a name of its own",
                field="name",
            )
        self._steps.add(name)
        row = await self._rows.store.get(key)
        return [] if row is None else [codec.decode(row.value)]

    async def end_step(self, name: str, result: object) -> Any:
        """Store the result of a step, and return it as later tries get it."""
        encoded = codec.encode(result, "result")
        await self._write(self._step_key(name), encoded)
        return codec.decode(encoded)

    def forget_step(self, name: str) -> None:
        """Let this try use the name of a step again, because the step has failed."""
        self._steps.discard(name)

    def _step_key(self, name: str) -> bytes:
        return self._rows.key_in(self.id, "step", id_component(name, "step", "name"))

    async def _write(self, key: bytes, value: bytes) -> None:
        self._require_worker()
        held = self._rows.unmoved(replace(self._record, revision=self.token))
        if not await self._rows.commit(Change((held,), (Put(key, value, owner=self._record.sealed_for),))):
            self.is_stopped = True
            self._require_worker()

    def _require_worker(self) -> None:
        if not self.token:
            raise FailedPreconditionError(f"only the worker that runs {self._what} can write to it")
        if self.is_stopped:
            raise ConflictError(f"{self._what} is no longer with this worker; nothing was written")
