"""`AsyncJob`, the handle on one job: it reads the job's state, awaits its result, cancels or retries it.

The program that adds a job and the worker that runs it use the same class. The methods that only the job's
own function may call, such as `step` and `sleep`, are inherited from `run.calls`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import cached_property
from typing import Any, Generic, TypeVar, overload

from raftstate.errors import FailedPreconditionError, JobFailedError, OutOfRangeError, WaitTimeoutError
from raftstate.models.base import telemetry
from raftstate.models.base.arguments import check_whole, duration_s
from raftstate.models.base.filters import time_of
from raftstate.models.base.follow import AsyncFollower
from raftstate.models.base.scan import get_with_revision, scan
from raftstate.models.base.store import Row, Timeout
from raftstate.models.codec import codec
from raftstate.models.queue import cancelling, inbox
from raftstate.models.queue.definition import In, Out, Topic
from raftstate.models.queue.diagnosis.hints import Hint, hints_for_hold, hints_for_job
from raftstate.models.queue.follow import follow
from raftstate.models.queue.retry.plan import RetryPlan
from raftstate.models.queue.retry.remedy import causes_of
from raftstate.models.queue.retry.requeue import Retry
from raftstate.models.queue.run.calls import WorkerCalls
from raftstate.models.queue.stored.failures import exception_of
from raftstate.models.queue.stored.labels import read_labels
from raftstate.models.queue.stored.log import LogLine, line_of
from raftstate.models.queue.stored.parents import link_in
from raftstate.models.queue.stored.record import ENDED, Attempt, JobRecord, Overlap, Rules, Status
from raftstate.models.queue.stored.rounds import Round, earlier_rounds, in_round
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.schedules import ScheduledRun, last_runs, run_now
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stored.wait_record import NEVER_MS, JobLink, Wait
from raftstate.models.queue.stream.follow import StreamEvent, events
from raftstate.models.queue.timeline.events import JobEvent, timeline
from raftstate.protocol.effects import WholeCall
from raftstate.protocol.limits import check_flag
from raftstate.protocol.waiting import CONFIRM_S, confirming, limiting_requests, look_s

T = TypeVar("T")


class AsyncJob(WorkerCalls, Generic[In, Out]):
    """A job. Its attributes are as of the moment when it was read; see `refresh`.

    Only the worker that runs it may call `log`, `progress`, `set_labels`, `step`, `sleep`, `receive`,
    `start`, `join` and `again`. They wait out an outage of the store. They raise `ConflictError` after a
    cancel or a timeout.

    Different jobs can have the same `token`, because a worker claims many in one transaction.
    """

    _message_count: Row | None = None
    """What the last `send` has left; see `inbox.send`."""

    def __init__(self, rows: JobRows, rules: Rules, record: JobRecord, data: bytes) -> None:
        super().__init__(rows, rules, record, data)
        self.id = record.id
        self.new = False
        """Whether the `add` that returned this has added it. False: there was a job with this id already."""
        self.cursor: str | None = None
        """Give it to `AsyncQueue.jobs` as `after` for the next page. None: `jobs` has not returned this."""

    def __repr__(self) -> str:
        return f"<{self._what}: {self.status}>"

    @property
    def _what(self) -> str:
        return self._run.claim.what

    @property
    def queue(self) -> str:
        """The name of its queue."""
        return self._rules.name

    @property
    def token(self) -> int:
        """For its worker: a number that grows with each try. Pass it to other systems that the job writes
        to.
        """
        return self._run.claim.token

    @token.setter
    def token(self, value: int) -> None:
        self._run.claim.token = value

    @property
    def is_stopped(self) -> bool:
        """For its worker: whether the job was cancelled, has taken too long, or went back to the queue. A
        function on a thread can't be interrupted, so a long one should look at this now and then.
        """
        is_stopped = self._run.claim.is_stopped
        self._run.claim.knows_of_stop |= is_stopped
        return is_stopped

    @is_stopped.setter
    def is_stopped(self, value: bool) -> None:
        self._run.claim.is_stopped = value

    @cached_property
    def data(self) -> In:
        """What `add` was given. Raises `DataLossError` if this release can't read it, and
        `InvalidArgumentError` if it does not fit the definition's class.
        """
        data: In = self._rules.data_shape.decode(self._data, f"the data of {self._what}")
        return data

    @property
    def status(self) -> Status:
        """One of "waiting", "running", "done", "dead" and "cancelled"; "scheduled" for a schedule."""
        return self._record.status

    @property
    def tries(self) -> int:
        """How often it has begun since its last wait."""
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
        failure = self._record.failure
        return failure.traceback if failure is not None and failure.traceback else None

    @property
    def priority(self) -> int:
        """Jobs with a higher priority begin first."""
        return self._record.priority

    @property
    def group(self) -> str | None:
        """The group whose jobs run one at a time, in the order of their adding; None: it has none."""
        return self._record.group

    @property
    def owner(self) -> str | None:
        """Whose job it is; None: it has no owner."""
        return self._record.owner

    @property
    def key(self) -> str | None:
        """The key that the job was added with; None: it has none."""
        return self._record.key

    @property
    def cron(self) -> str | None:
        """The times of a schedule; None: it is no schedule."""
        return self._record.cron

    @property
    def overlap(self) -> Overlap:
        """What a schedule does while its last job has not ended: "allow", "skip" or "queue"."""
        return self._record.overlap

    @property
    def round(self) -> int:
        """The number of its round, from 1. `again` begins the next one, and so may `send_or_add`."""
        return self._record.generation + 1

    @property
    def created_at(self) -> datetime:
        """When it was added."""
        return time_of(self._record.added_ms)

    @property
    def due_at(self) -> datetime | None:
        """It does not begin before this time; None: it has no delay, or waits without a timeout."""
        due_ms = self._record.due_ms or self._record.was_due_ms
        return time_of(due_ms) if 0 < due_ms < NEVER_MS else None

    @property
    def waiting_for(self) -> tuple[Wait, ...]:
        """What its function waits for, and until when: one `Wait`, or several if its tasks wait at once."""
        return tuple(each.to_public() for each in self._record.waits)

    @property
    def parent(self) -> JobLink | None:
        """The job that has started this one; None: it is no child."""
        parent = self._record.parent
        return None if parent is None else JobLink(parent.queue, parent.id, parent.name)

    @property
    def started_at(self) -> datetime | None:
        """When its last try began."""
        return time_of(self._record.started_ms) if self._record.started_ms else None

    @property
    def ended_at(self) -> datetime | None:
        """When it was done, died or was cancelled."""
        return time_of(self._record.ended_ms) if self._record.ended_ms else None

    # ---- for everybody

    async def refresh(self, *, timeout: Timeout = None) -> None:
        """Read the job again. Raises `NotFoundError` if it was deleted or has expired."""
        data = await self._rows.data_of(await self._read(timeout), timeout)
        if data is not None and data != self._data:  # it was replaced
            self._data = data
            self.__dict__.pop("data", None)

    async def _read(self, timeout: Timeout) -> JobRecord:
        record = await self._rows.get(self.id, timeout=timeout)
        if record is None:
            raise inbox.missing_error(self._rows, self._record)
        self._record = record
        return record

    async def result(self, timeout: float | timedelta | None = None) -> Out:
        """Wait until the job has ended, and return what its function has returned.

        Args:
            timeout: how long to wait: seconds, or a `timedelta`; None: for ever.

        Raises:
            Exception: what the function raised in the last try, if the job is dead.
            JobFailedError: it was cancelled, or it is dead and this process can't make that exception again.
            WaitTimeoutError: it has not ended in time, and goes on. Unless the timeout is 0, the message
                names missing workers and unread messages. A job can also die of this error; then `status` is
                "dead".
            DeadlineError: the store did not answer, so the job may have ended.
            NotFoundError: it was deleted, or has expired.
        """
        timeout_s = None if timeout is None else duration_s(timeout, "timeout")
        with WholeCall(has_effect=True):  # the job has run, or goes on
            return await self._wait_for_result(timeout_s)

    async def _wait_for_result(self, timeout_s: float | None) -> Out:
        end = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        key = self._rows.key_of(self.id)
        while True:
            with limiting_requests(look_s(timeout_s) if timeout_s else None):
                row, revision = await get_with_revision(self._rows.store, key)
                record = None if row is None else self._rows.decode(row.value, row.mod_revision)
                if record is None or record.is_expired(self._rows.store):
                    record = await self._read(None)
            self._record = record
            if record.status == "scheduled":
                raise FailedPreconditionError(f"{self._what} is a schedule; only the jobs that it adds end")
            if record.status not in ENDED and timeout_s == 0:
                # Programs poll this way, so skip the hints that need reads.
                raise self._timeout_error(hints_for_hold(self._rows, record, "it"))
            ended = record if record.status in ENDED else await self._until_ended(revision, end)
            if ended is not None:
                return self._result_of(ended)

    async def _until_ended(self, revision: int, end: float | None) -> JobRecord | None:
        """Return the job when it ends after this revision; None: it must be read again."""
        key = self._rows.key_of(self.id)
        limit = asyncio.timeout_at(end)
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
                raise  # a timeout of the store, not ours
        if not limit.expired():
            return None
        began_s = asyncio.get_running_loop().time()
        async with confirming(f"{self._what} has not ended in time"):
            record = await self._rows.get(self.id)
        self._record = record or self._record
        if record is not None and record.status not in ENDED:
            left_s = began_s + CONFIRM_S - asyncio.get_running_loop().time()
            raise self._timeout_error(await hints_for_job(self._rows, record, left_s))
        return record

    def _timeout_error(self, hints: list[Hint]) -> WaitTimeoutError:
        hint = "; does a worker run?" if self.status == "waiting" and not self.tries and not hints else ""
        if waits := self._record.waits:
            hint = f" for {waits[0].name!r:.80}"
        hint += "".join(f". {each}" for each in hints[:3])
        return WaitTimeoutError(f"{self._what} has not ended in time: it is {self.status}{hint}")

    def _result_of(self, record: JobRecord) -> Out:
        if record.status == "done":
            result: Out = self._rules.result_shape.decode(record.noted_result, f"the result of {self._what}")
            return result
        if record.status == "dead" and record.failure is not None:
            raise exception_of(record.failure, self._what)
        raise JobFailedError(f"{self._what} was cancelled")

    @overload
    async def send(
        self, topic: Topic[T], data: T, *, id: str | None = None, timeout: Timeout = None
    ) -> bool: ...
    @overload
    async def send(
        self, topic: str, data: object = None, *, id: str | None = None, timeout: Timeout = None
    ) -> bool: ...
    async def send(
        self, topic: Topic | str, data: object = None, *, id: str | None = None, timeout: Timeout = None
    ) -> bool:
        """Store a message for the job's `receive`, and wake the job if it waits for it.

        A message that comes after a timeout stays for the next `receive`. If no worker has handled the
        timeout yet, the message still counts. In a race against another wait, what came first wins, however
        late the worker is. If a job waits for a message, a message on any other topic also makes it replay,
        so that a deploy can rename a topic. When you rename one, keep the wait's name, as in
        `receive(NEW, name="old")`. Otherwise jobs that have already passed that wait would wait again.

        If a job ends with unread messages, its timeline lists them, and the logger `raftstate.queue` warns.
        `delete` and `replace=True` remove them with the job. To keep a job from finishing before it has read
        a message, use `AsyncQueue.send_or_add`.

        Args:
            topic: what `receive` names.
            data: up to 1 MB: a value of the topic's type, or plain data if `topic` is a str.
            id: the job takes one message with this id. So you can repeat the call after any error.
            timeout: seconds for each request to the store.

        Returns:
            False if a message with this id was sent before.

        Raises:
            FailedPreconditionError: the job has ended.
            NotFoundError: it was deleted, or has expired.
        """
        message = inbox.Message.of(topic, data, id)
        with telemetry.trace_signal(self.queue, self.id, message.topic, self._record.trace):
            count = await inbox.send(self._rows, self._record, message, timeout, self._message_count)
            self._message_count = count
        return count is not None

    async def cancel(self, *, tidy: bool = True, timeout: Timeout = None) -> bool:
        """End a job that waits or runs, with all jobs below it, or a schedule. Return False if it had ended.

        This also reaches the jobs below a child that has ended or expired. The next job of the group may
        start before the worker has stopped this one.

        A worker runs the function's handlers, so the job's status changes later. Running steps finish first.
        A join first waits for the children that have begun, and returns their results if they are done. The
        job ends as cancelled, or as done if it makes no further call.

        A job without a step or a child needs no worker, and is cancelled at once. The exception is one that
        waits in several tasks, or in a function that names the cancel's class.

        If no handler's call follows a payment, the job's timeline and the log name that payment.

        Args:
            tidy: let the functions undo their work. Each gets an error once, at its next new step or wait,
                and may run further ones. A typed job gets `JobCancelled`, and a plain one
                `JobCancelledError`. False: end them at once, as a stop button should.
            timeout: seconds for each request to the store.

        Raises:
            FailedPreconditionError: the job is held, so no handler can run. Free it, or pass `tidy=False`.
        """
        check_flag(tidy, "tidy")
        with WholeCall():
            is_cancelled = await self._cancel(lambda job: job.status not in ENDED, timeout, tidy)
        if not is_cancelled and self._record.hold is not None:
            raise FailedPreconditionError(
                f"{self._what} is held, so its handlers can't run. Free it first, or end it without them by"
                " tidy=False",
                field="tidy",
            )
        return is_cancelled

    async def _cancel(self, applies: Callable[[JobRecord], bool], timeout: Timeout, tidy: bool) -> bool:
        while applies(job := await self._read(timeout)) and not (tidy and job.hold is not None):
            after = await cancelling.cancel(self._rows, job, tidy, self._rules.keep_s, timeout)
            if after is not None:
                self._record = after
                return True
        return False

    async def retry(self, *, from_step: str | None = None, timeout: Timeout = None) -> bool:
        """Let a job that has ended run again, with all its tries. It keeps its steps, its log and its
        `attempts`, and goes to the end of its group. Return False if it has not ended.

        This clears the stored error or timeout that the job has died of, and retries the children that have
        caused it. An error stays if `keep_errors=` has stored it, or if the job has run another step after
        it. A warning in the log `raftstate.queue` then says so.

        A retry never builds on work that a handler may have undone. So it refuses a job that has run a step
        or a child after its cancel, and a child if a job above it has handled its error or a cancel. With
        `from_step`, it refuses to drop a handled cancel or error unless it drops the earlier payments, too.

        With `from_step`, the job may also be waiting. No handler runs then, and a cancel that no worker has
        seen is taken back. Earlier calls and the step's siblings stay. A dropped step loses its stored errors
        and its inner steps. If you name an inner step, the outer one runs again, too, but keeps its earlier
        inner steps. A dropped `receive` takes the unread messages of its topic along, and the ids of all
        these messages can be used again. On a topic of `send_or_add`, the job reads its messages again
        instead, and their ids stay taken. If the caller dies halfway, the job stays ended, and the next retry
        finishes the work.

        Args:
            from_step: drop this step, wait or child, and every call that began after it had ended. Dropped
                steps run again with new idempotency keys, waits begin again, and children are cancelled and
                started anew. Their old results stay in the timeline. `retry_plan` lists them first.
            timeout: seconds for each request to the store.

        Raises:
            InvalidArgumentError: the job has no call with the name `from_step`.
            FailedPreconditionError: its work may have been undone; then `field` is "undone". Or `from_step`
                is given, and the job is running. Or it is a cancelled schedule.
        """
        with WholeCall():
            if from_step is None:
                return await self._retry(lambda job: job.status in ENDED, None, timeout)
            await self._read(timeout)
            return await self._retry_from(from_step, timeout)

    async def _retry_from(self, from_step: str, timeout: Timeout) -> bool:
        # If it had ended and now waits, another caller has retried it. A second drop could pay again.
        had_ended = self.status in ENDED
        return await self._retry(lambda job: job.status in ENDED or not had_ended, from_step, timeout)

    def _retrier(self, timeout: Timeout) -> Retry:
        return Retry(self._rows, self.id, self._rules.keep_s, timeout)

    async def _retry(
        self, applies: Callable[[JobRecord], bool], from_step: str | None, timeout: Timeout
    ) -> bool:
        again = await self._retrier(timeout).run(lambda: self._read(timeout), applies, from_step)
        self._record = again or self._record
        return again is not None

    async def retry_plan(self, from_step: str | None = None, *, timeout: Timeout = None) -> RetryPlan:
        """Return what `retry` would do. This writes nothing.

        Raises:
            InvalidArgumentError: the job has no call with the name `from_step`.
            FailedPreconditionError: `retry` would refuse the job, or leave it as it is.
        """
        return await self._retrier(timeout).plan(await self._read(timeout), from_step)

    async def failed_step(self, *, timeout: Timeout = None) -> str | None:
        """Return the step, wait or join whose error has killed the job, as the job was last read.

        None: it is not dead, or it has died of something else, such as code outside its steps.
        """
        causes = await causes_of(self._rows, self._record, timeout)
        return causes[-1].name if causes else None

    async def wake(self, *, timeout: Timeout = None) -> bool:
        """End a job's delay, its sleep, the timeout of its wait, or its wait for a retry. Return False if it
        has none.

        If a clock that was ahead has made a schedule due too late, this sets it to its next time.
        """
        while woken := await inbox.wake(self._rows, await self._read(timeout), timeout):
            if isinstance(woken, JobRecord):
                self._record = woken
                return True
        return False

    async def run_now(self, *, timeout: Timeout = None) -> str:
        """Let a schedule add a job now, and return that job's id. The schedule's next time stays as it is.

        Unless `overlap` is "allow", the job begins once the schedule's last job has ended.
        `runs` lists only the jobs of the schedule's own times.

        Raises:
            FailedPreconditionError: this is no schedule, or it was cancelled. For a job, see `wake`.
        """
        while (record := await self._read(timeout)).status == "scheduled":
            if id := await run_now(self._rows, record, timeout):
                return id
        raise FailedPreconditionError(
            f"{self._what} is {record.status}, and only an active schedule can add a job now. Add a cancelled"
            " schedule again; to end a job's delay, use `wake`"
        )

    async def attempts(self, *, timeout: Timeout = None) -> list[Attempt]:
        """Return the last 20 tries of this round, with their workers, times and errors, the oldest first."""
        return list((await self._read(timeout)).history)

    async def timeline(
        self, *, after: str | None = None, limit: int = 100, round: int | None = None, timeout: Timeout = None
    ) -> list[JobEvent]:
        """Return the tries, steps, failed attempts, waits and children of a round, the oldest first.

        Args:
            after: the id of the last event that you have; None: from the beginning.
            limit: how many to return at most. An empty list is the end.
            round: the number of one of its `rounds`, which is shown as it was at its end. None: the present
                round.
            timeout: seconds for each request to the store.

        Raises:
            OutOfRangeError: that round is not kept.
        """
        check_whole(limit, "limit", 1)
        if round is not None:
            check_whole(round, "round", 1)
        job = await in_round(self._rows, await self._read(timeout), round, timeout)
        found = await timeline(self._rows, job, after, limit, timeout)
        if round is not None:  # the round may have been deleted halfway through the reads
            await in_round(self._rows, await self._read(timeout), round, timeout)
        return found

    async def rounds(self, *, timeout: Timeout = None) -> list[Round]:
        """Return the earlier rounds that it has kept, the oldest first; see `raftstate.job`."""
        return await earlier_rounds(self._rows, await self._read(timeout), timeout)

    async def runs(self, *, timeout: Timeout = None) -> list[ScheduledRun]:
        """Return the last ten times at which a schedule was due, the newest first. `due_at` is the next."""
        return await last_runs(self._rows, await self._read(timeout), timeout)

    async def labels(self, *, timeout: Timeout = None) -> dict[str, str]:
        """Return its labels as they are now; see `AsyncQueue.add`."""
        return await read_labels(self._rows, self.id, timeout)

    async def children(self, *, timeout: Timeout = None) -> list[JobLink]:
        """Return the jobs that it has started in this round, in that order. The items of one `map` may come
        in another order.
        """
        span = below(self._rows.keys_of(await self._read(timeout)).of_run(StepRow.CHILD))
        rows = [row async for row in scan(self._rows.store, *span, timeout=timeout)]
        return [link_in(row) for row in sorted(rows, key=lambda row: row.create_revision)]

    async def delete(self, *, timeout: Timeout = None) -> None:
        """Delete the job, whatever its status. Its id is free again. Its children stay, and go on."""
        with WholeCall():
            while (job := await self._rows.stored(self.id, timeout=timeout)) is not None:
                if await self._rows.move(job, None, self._rows.taken_from_worker(job), timeout):
                    return

    async def logs(self, *, timeout: Timeout = None) -> list[LogLine]:
        """Return what its workers have logged, in order."""
        start = self._rows.key_in(self.id, "log")
        rows = scan(self._rows.store, start, start + b"\xff", timeout=timeout)
        return [line_of(row.value) async for row in rows]

    def follow(self, *, after: str | None = None) -> AsyncFollower:
        """Return what happens to the job, until it has ended.

        The kinds of updates: "log" with a `LogLine`, "progress" with its value, "status" with a `JobStatus`,
        and "deleted". A reader gets every log line. A slow reader gets only the newest progress and status.
        "trimmed" says that `keep_rounds` has deleted lines that this reader has not got.

        Args:
            after: the id of the last update that you have; None: from the beginning.
        """
        return follow(self._rows, self.id, after)

    def events(self, *, after: str | None = None) -> AsyncFollower[StreamEvent]:
        """Return the stream of the job and its children, until the job has ended. `sse()` gives it to a
        browser.

        The kinds of events: those of `JobContext.emit`; "reset" and "token" of `JobContext.stream`;
        "progress"; "question" and "answered"; "retried"; "end" with a `JobStatus`; and "deleted". "trimmed"
        says that `keep_rounds` has deleted events that this reader has not got; the others follow. A plain
        job's `progress` and `receive` add no events.

        Events belong to the job's owner, and expire with the job at the top of the tree. A child's events go
        up 20 levels at most. `again` keeps the stream, so give an endless loop `keep_rounds`. A child's
        reader gets "deleted" when the parent is gone or calls `again`.

        Args:
            after: the id of the last event that you have, such as a browser's Last-Event-ID; None: from the
                beginning.
        """
        return events(self._rows, self.id, after)

    async def last_progress(self, *, timeout: Timeout = None) -> Any:
        """Return what a worker has last given to `progress`; None: nothing."""
        row = await self._rows.store.get(self._rows.key_in(self.id, "progress"), timeout=timeout)
        return None if row is None else codec.decode(row.value)
