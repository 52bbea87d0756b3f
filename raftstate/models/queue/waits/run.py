"""One run of a job's function: its claim, its stored rows, and how it ends."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property
from itertools import count
from typing import Any, NoReturn

import msgspec

from raftstate._util.loop_lock import LoopLock
from raftstate.errors import ConflictError, FailedPreconditionError, JobCancelledError
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.failures import Failure
from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import PART_KEYS
from raftstate.models.base.steps.stored import StoredRows
from raftstate.models.base.store import Row
from raftstate.models.codec import codec
from raftstate.models.queue.record import JobRecord
from raftstate.models.queue.rows import JobRows, log
from raftstate.models.queue.waits.caught import Caught
from raftstate.models.queue.waits.keys import JobKeys
from raftstate.models.queue.waits.record import Ending, Parked, Tidied
from raftstate.models.queue.waits.timeline import Entry
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put

_LINGER_S = 0.02
"""If tasks or threads share a job, it parks only when none of them has made a call for this long."""
_UNWIND_S = 1.0
"""If one of its tasks has failed, the function has this long to get to its next call or its end."""
_ERRORS_AT_ONCE = 25

in_step_of: ContextVar[JobRun | None] = ContextVar("raftstate_in_step_of", default=None)
"""The run within one of whose steps the current code is."""


class Suspended(BaseException):
    """Leaves the function of a job that waits. It is no `Exception`, so `except Exception` lets it pass."""

    outcome = "suspended"
    """For the span of the function."""


class JobRun:
    """A job while its function runs. Without a `token`, the job is not this process's to write to."""

    token = 0
    is_stopped = False
    knows_of_stop = False
    """Whether the function may have ended early, because it has seen `is_stopped`."""
    task: asyncio.Task[Any] | None = None
    """That of the function."""
    ending: Ending | None = None
    """Is set when `Suspended` is raised."""
    is_cancelled = False
    """Whether this run or an earlier one has got `JobCancelledError`."""
    _is_shared = False
    _is_loaded = False
    _cancelled_at: str | None = None

    def __init__(self, rows: JobRows, record: JobRecord) -> None:
        self.rows = rows
        self.record = record
        self.numbers = count(1)
        """Orders the lines of the log, and the timeline."""
        self._calls: list[None] = []
        """One item for each call that is under way. Threads can change a list without a lock."""
        self._caught: list[tuple[bytes, Exception]] = []
        self._tasks: set[asyncio.Task[Any]] = set()
        """The function's other tasks that have made a call, and have not ended."""
        self._task_errors: list[Exception] = []
        """What such tasks have ended with."""
        self._told: set[str] = set()
        """The calls that have raised `JobCancelledError`."""

    @property
    def what(self) -> str:
        """The job's name in messages."""
        return f"job {self.record.id!r:.80} of queue {self.rows.name!r:.80}"

    @cached_property
    def keys(self) -> JobKeys:
        """The keys of its rows."""
        return self.rows.keys_of(self.record)

    @cached_property
    def _stored(self) -> StoredRows:
        return StoredRows(self.keys.steps, is_only_writer=True)

    @cached_property
    def _loading(self) -> LoopLock:
        return LoopLock()

    @cached_property
    def _errors(self) -> Counter[str]:
        return Counter()

    # ---- the claim

    def require_claim(self) -> None:
        """Raise unless this is the job's worker, as far as it knows."""
        if not self.token:
            raise FailedPreconditionError(f"only the worker that runs {self.what} can write to it")
        if self.is_stopped:
            self.knows_of_stop = True
            raise ConflictError(f"{self.what} is no longer with this worker; nothing was written")

    async def commit(self, change: Change) -> bool:
        """Apply a change under the claim. Return False if one of its own compares has failed."""
        self.require_claim()
        key = self.rows.key_of(self.record.id)
        held = where(key).mod_revision == self.token
        if await self.rows.commit(Change((held,)) + change.owned_by(self.record.sealed_for)):
            return True
        row = await self.rows.store.get(key) if change.compares else None
        self.is_stopped |= row is None or row.mod_revision != self.token
        self.require_claim()
        return False

    async def write(self, *puts: Put) -> None:
        """Store rows under the claim."""
        await self.commit(Change((), puts))

    def entry(self, entry: Entry) -> Put:
        """Return the row that adds something to the timeline."""
        key = self.keys.of_run("timeline", now_ms(), self.token, next(self.numbers))
        return Put(key, msgspec.msgpack.encode(entry))

    # ---- what earlier runs have stored

    async def stored(self, key: bytes) -> Row | None:
        """Return a row that only this run can write while it lasts."""
        return await self._stored.get(self.rows.store, key)

    async def read_ahead(self) -> dict[bytes, Row]:
        """Return rows as they were when the run began. Some may be left out."""
        return await self._stored.ahead(self.rows.store)

    async def replay(self, name: str) -> None:
        """Raise what this call has raised in an earlier run, if the function has gone on from there."""
        if not self._is_loaded:
            await self._load()
        row = await self.stored(self.keys.named("step caught", name, self._errors[name]))
        if row is not None:
            self._errors[name] += 1
            error = codec.decode_row(row.value, Caught, f"an error of {self.what}").exception()
            if isinstance(error, JobCancelledError):
                self._told.add(name)
            raise error
        if name == self._cancelled_at:
            self._cancelled_at = None
            raise self._cancellation(name)

    async def _load(self) -> None:
        async with self._loading.here():
            if self._is_loaded:
                return
            if self.record.generation and not await self.read_ahead():
                await self._delete_earlier()
            row = await self.stored(self.keys.of_run("step cancelled"))
            if row is not None:
                self.is_cancelled, self._cancelled_at = True, codec.decode(row.value)
            self._is_loaded = True

    async def _delete_earlier(self) -> None:
        """Delete the rows from before `again`. They may be too many for the commit that began anew."""
        for start, end in self.keys.earlier:
            read = self.rows.store.range
            while rows := (await read(start, end, limit=PART_KEYS, keys_only=True, skip_count=True)).kvs:
                await self.commit(Change((), (Delete(start, range_end=rows[-1].key + b"\x00"),)))

    # ---- errors that the function catches

    def note_error(self, name: str, error: Exception) -> None:
        """Remember the error of a call. If the function gets to a wait afterwards, it has caught it."""
        self._caught.append((self.keys.named("step caught", name, self._errors[name]), error))
        self._errors[name] += 1

    @property
    def caught(self) -> list[tuple[bytes, Exception]]:
        """The errors that are not stored yet, with their keys."""
        return list(self._caught)

    async def store_caught(self, caught: list[tuple[bytes, Exception]]) -> None:
        """Store some of `caught`."""
        for at in range(0, len(caught), _ERRORS_AT_ONCE):
            some = caught[at : at + _ERRORS_AT_ONCE]
            await self.write(*(Put(key, msgspec.msgpack.encode(Caught.of(error))) for key, error in some))
            self._caught = [each for each in self._caught if each not in some]

    # ---- cancel(tidy=True)

    async def check_cancel(self, name: str) -> Change:
        """Raise `JobCancelledError` in a new call if that is due. Return compares that hold until it is."""
        if self.is_cancelled:
            return Change()
        if await self.rows.store.get(self.keys.tidy) is None:
            return Change((unmoved(self.keys.tidy, None),))
        key = self.keys.of_run("step cancelled")
        await self.store_caught(self.caught)
        puts = Put(key, codec.encode(name)), self.entry(Entry("cancel", name))
        is_first = await self.commit(Change((unmoved(key, None),), puts))
        self.is_cancelled = True
        if is_first:
            raise self._cancellation(name)
        return Change()

    async def cancel_earlier_wait(self, name: str, wait: Row) -> None:
        """Raise `JobCancelledError` in a wait that was open when another call got it. It might never end."""
        if not self.is_cancelled or name in self._told:
            return
        cancel = await self.rows.store.get(self.keys.of_run("step cancelled"))
        if cancel is not None and wait.create_revision < cancel.create_revision:
            self.note_error(name, error := self._cancellation(name))
            await self.store_caught(self.caught)
            raise error

    def _cancellation(self, name: str) -> JobCancelledError:
        self._told.add(name)
        return JobCancelledError(f"{self.what} was cancelled; it may still run steps that undo its work")

    # ---- suspending

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Return the block around a named call. The job does not park while one is under way."""
        if self.ending is not None:
            raise Suspended
        self.require_claim()
        self._is_shared |= bool(self._calls) and in_step_of.get() is not self
        if (task := self._other_task()) is not None and task not in self._tasks:
            self._is_shared = True  # in a child process, calls never overlap
            self._tasks.add(task)
            task.add_done_callback(self._task_ended)
        self._calls.append(None)
        try:
            yield
        finally:
            self._calls.pop()

    def _other_task(self) -> asyncio.Task[Any] | None:
        """Return the current task, if a coroutine function has started it outside its steps."""
        if self.task is None or in_step_of.get() is self:
            return None
        task = asyncio.current_task(self.task.get_loop())
        return None if task is self.task else task

    def _task_ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._task_errors.append(error)

    async def until_quiet(self) -> None:
        """Wait until no call is under way, so that other tasks of the job get as far as they can."""
        await asyncio.sleep(0)  # lets tasks begin that the function has just made
        is_quiet, quiet_s = not self._is_shared, 0.0
        while self.ending is None:
            # `gather` raises one task's error and leaves the others, so nobody may await this wait any more.
            may_be_left = self._task_errors and self._other_task() is not None and quiet_s < _UNWIND_S
            if self._calls or not is_quiet or may_be_left:
                is_quiet = not self._calls
                quiet_s = quiet_s + _LINGER_S if is_quiet else 0.0
                await asyncio.sleep(_LINGER_S)
                self.require_claim()
            elif self._caught:
                await self.store_caught(self.caught)
            else:
                return

    def suspend(self, ending: Ending) -> NoReturn:
        """Leave the function. From now on, all its named calls do the same."""
        if self.ending is None:
            self.ending = ending
        raise Suspended

    def left_with(self, error: BaseException) -> BaseException:
        """Note what the function has raised, and return the exception that counts."""
        if isinstance(self.ending, Parked) and any(error is each for each in self._task_errors):
            self.ending = None  # only a task that the function has left behind waits
        if isinstance(error, ExceptionGroup) and error.split(JobCancelledError)[1] is None:
            return self.left_with(error.exceptions[0])
        return error

    def outcome(self, of_function: bytes | Failure | Ending) -> bytes | Failure | Ending:
        """Return how the try has ended, given what the function has returned or raised."""
        if self.ending is not None:
            if isinstance(of_function, bytes):
                log.warning(
                    "%s has returned after a wait had suspended it; don't catch BaseException", self.what
                )
            return self.ending
        is_told = isinstance(of_function, Failure) and of_function.name == JobCancelledError.__name__
        return Tidied() if self.is_cancelled and (is_told or isinstance(of_function, bytes)) else of_function
