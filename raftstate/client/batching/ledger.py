"""Keeps track of one client's writes: which are waiting, which were sent, and what is known about them. It
has no I/O and no clock.

A write gets a serial when it is first sent, and no serial is used twice. From then on the write is open
until it is answered or given up:

    queued --next_batch--> in flight --answer--> settled
      ^                       |
      +---- refused, for now -+   (every copy sent so far was refused: not applied, sent again)
      +---- stream broken ----+   (a copy is *lost*: its fate is unknown, sent again under the same serial)
      +---- crowded out ------+   (a node had no room for the copy after a lost one: sent again in a while)

If a write ends while a copy of it is lost or in flight, it ends with `IndefiniteError`, unless there is an
answer: the server runs a serial only once, and gives every copy the first answer. A new session ends the
writes with a lost copy, because there they would run again.

The floor of a batch is the lowest open serial. Higher serials that nobody waits for any more are sent as
given up, so that late copies of them don't run.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from itertools import islice
from typing import Any

from raftstate._util.logs import get_logger
from raftstate.client.connection.errors import (
    as_error,
    as_indefinite,
    detail_of,
    is_crowded_out,
    is_not_applied,
    is_retryable,
)
from raftstate.errors import DeadlineError, IndefiniteError, NoLeaderError, RaftstateError
from raftstate.pb.v1 import common_pb2, pipeline_pb2
from raftstate.protocol.limits import BATCH_BYTES_MAX, BATCH_COMMANDS_MAX, SESSION_WINDOW
from raftstate.protocol.operations import Operation, RenewLease

log = get_logger("raftstate.client")

_CODES = {number: name.removeprefix("ERROR_CODE_") for name, number in common_pb2.ErrorCode.items()}
BATCHES_EAGER = 2
"""While fewer batches are in flight, waiting writes are sent at once, so a single write is not delayed."""

BATCHES_MAX = SESSION_WINDOW // BATCH_COMMANDS_MAX
"""From BATCHES_EAGER up to this number, only full batches are sent. That keeps long connections busy, and
gives short ones large batches.
"""

SMALL_BATCHES_MAX = 48
"""The same limit if the node asks for smaller batches. Together they have no more bytes than BATCHES_MAX full
ones. A node reads 64 batches of a stream at a time, and renewals need some of those.
"""

LINGER_S = 0.01
"""While fewer than BATCHES_MAX writes are open, the next ones wait only this long after the last batch, also
if the cluster is slow or far away. A client with more writes does wait for answers: its many small batches
would slow a busy cluster further.
"""

BATCH_S = 1.0
"""How long three nodes that share two cores may take for a batch, of 512 commands or a value of 8 MiB."""

RESEND_S_MIN = 0.05
"""Don't resend a refused write with less time left than this.

If a copy were still in flight at the deadline, the certain "not applied" would become "unknown".
"""

SESSION_REFRESH_S = 120.0
"""Renewals in the background use the session only this often, which is a fifth of its time to live. They may
run twice, and without it a node stores no answers for them, and lets them wait longer for others.
"""

LESS_AT_ONCE = "write less at once, or give it more time (timeout=)"

_NO_ADVICE = 1 << 29
_HEADER_BYTES = 128
_SERIAL_BYTES = 10
_TIMEOUT_MS_MAX = (1 << 32) - 1
_ANSWER_FRACTION = 0.9
"""The fraction of the remaining time that a node may use, so that its answer arrives before the deadline."""


class Advice(Enum):
    """The pipeline's next action if a node has refused writes."""

    MOVE = auto()  # this node can't handle writes now, so find the leader
    RENEW = auto()  # the session is gone, so open another


class Batch:
    """Commands that are sent together. `open`: the number of unanswered ones."""

    __slots__ = ("message", "needs_session", "open", "size_bytes")

    def __init__(self, message: pipeline_pb2.CommandBatch) -> None:
        self.message = message
        self.needs_session = False
        self.open = 0
        self.size_bytes = 0


class Write:
    """A write in progress.

    `deadline`: on the loop's clock. `timeout_s`: the caller's timeout. `extends`: the timeout restarts
    whenever the cluster finishes another write. `future`: receives the operation's result.
    """

    __slots__ = (
        "batch",
        "deadline",
        "extends",
        "future",
        "lost",
        "operation",
        "refusal",
        "serial",
        "timeout_s",
    )

    def __init__(
        self,
        future: asyncio.Future[Any],
        operation: Operation[Any],
        deadline: float,
        timeout_s: float,
        *,
        extends: bool = False,
    ) -> None:
        self.future = future
        self.operation = operation
        self.deadline = deadline
        self.timeout_s = timeout_s
        self.extends = extends
        self.serial = 0
        self.batch: Batch | None = None
        self.lost = False
        self.refusal: common_pb2.Error | None = None

    def resolve(self, result: object) -> None:
        """Pass the result to the caller, unless it is gone."""
        if not self.future.done():
            self.future.set_result(result)

    def fail(self, error: RaftstateError) -> None:
        """Pass an error to the caller, unless it is gone."""
        if not self.future.done():
            self.future.set_exception(error)

    def end(self, definite: RaftstateError) -> None:
        """Fail without an answer. If no copy can still be applied, raise `definite`; otherwise an indefinite
        error with the same reason.
        """
        if self.lost or self.batch is not None:
            message = f"the write was sent, and its outcome is unknown: {definite.message}"
            self.fail(IndefiniteError(message, detail=definite.detail))
        else:
            self.fail(definite)


class Ledger:
    """The writes of one client. Only one thread may use it. `window`: see `Engine.session_window`.
    `has_nodes`: whether the store takes batches without a session.
    """

    def __init__(self, window: int = SESSION_WINDOW, *, has_nodes: bool = True) -> None:
        self._window = window
        self._has_nodes = has_nodes
        self._session_used_at = float("-inf")
        self.queue: deque[Write] = deque()
        self.batches_in_flight = 0
        self.bytes_in_flight = 0
        self._operations_max = _NO_ADVICE
        """A batch ends at this size, as the node has advised: see `BatchReply.batch_operations`."""
        self._proxy_bytes = 0
        """The most bytes to have in flight, after a proxy has refused more; 0: none has."""
        self.answers = 0
        self._open: dict[int, Write] = {}
        self._given_up: set[int] = set()
        self._to_resend: list[Write] = []
        self.crowded_out: list[Write] = []
        """Writes to resend once a node may have room; see `send_crowded_out`."""
        self._serial = 0
        self._sent_at = float("-inf")
        self._settled_at = float("-inf")
        """When the cluster last finished a write."""

    @property
    def has_work(self) -> bool:
        """Whether writes are waiting to be sent or resent."""
        return bool(self.queue or self._to_resend)

    @property
    def is_light(self) -> bool:
        """Whether so few writes are open that `LINGER_S` applies."""
        return len(self._open) < BATCHES_MAX

    def add(self, write: Write) -> None:
        """Queue a write."""
        self.queue.append(write)

    def add_first(self, write: Write) -> None:
        """Queue an urgent write, such as the renewal of a lease, before others.

        Writes that already have a serial still come first, because a full window may be waiting for them.
        """
        sent = 0
        for other in self.queue:
            if not other.serial:
                break
            sent += 1
        self.queue.insert(sent, write)

    @property
    def floor(self) -> int:
        """The lowest serial that is still needed, or the next one.

        Open writes are ordered by serial.
        """
        return next(iter(self._open), self._serial + 1)

    # ---- sending

    def next_batch(self, session: common_pb2.SessionId, cluster_id: int, now: float) -> Batch | None:
        """Take the next batch from the queue; None: there is nothing to send, or it is better to wait for
        answers.
        """
        self._queue_resends()
        count_max = self._commands_to_send(now) if self.queue else 0
        if not count_max:
            return None
        floor = self.floor
        self._given_up = {serial for serial in self._given_up if serial > floor}
        message = pipeline_pb2.CommandBatch(
            cluster_id=cluster_id, session=session, floor=floor, given_up=self._given_up
        )
        batch = Batch(message)
        deadline = self._fill(batch, count_max, floor + self._window, now)
        if not batch.open:
            return None
        if batch.needs_session or self._given_up or now - self._session_used_at >= SESSION_REFRESH_S:
            self._session_used_at = now
        elif self._has_nodes:
            message.ClearField("session")
        left_ms = int((deadline - now) * 1_000 * _ANSWER_FRACTION)
        message.timeout_ms = min(_TIMEOUT_MS_MAX, max(1, left_ms))
        self.batches_in_flight += 1
        self.bytes_in_flight += batch.size_bytes
        self._sent_at = now
        return batch

    def _commands_to_send(self, now: float) -> int:
        """Return how many of the queued writes may be sent now, at most."""
        if self._proxy_bytes and self.batches_in_flight:
            return 0
        if self.batches_in_flight < BATCHES_EAGER:
            return BATCH_COMMANDS_MAX
        # Renewals don't wait for answers to bulk writes. A batch of their own passes those at the node.
        renewals = 0
        for write in islice(self.queue, BATCH_COMMANDS_MAX):
            if not isinstance(write.operation, RenewLease):
                break
            renewals += 1
        is_advised = self._operations_max != _NO_ADVICE
        batches_max = SMALL_BATCHES_MAX if is_advised else BATCHES_MAX
        if renewals and self.batches_in_flight < batches_max + BATCHES_MAX:
            return renewals
        is_due = self.is_light and now - self._sent_at >= LINGER_S
        has_few_bytes = self.bytes_in_flight < (BATCHES_MAX - 1) * BATCH_BYTES_MAX
        has_room = self.batches_in_flight < (batches_max if has_few_bytes else BATCHES_MAX)
        return BATCH_COMMANDS_MAX if has_room and (is_due or self._fills_a_batch()) else 0

    def _queue_resends(self) -> None:
        """Put writes that were already sent before new ones, because the lowest serial blocks the window."""
        if self._to_resend:
            self._to_resend.sort(key=lambda write: write.serial, reverse=True)
            self.queue.extendleft(self._to_resend)
            self._to_resend.clear()

    def _fill(self, batch: Batch, count_max: int, ceiling: int, now: float) -> float:
        """Move up to `count_max` writes from the queue into a batch, and return their latest deadline.

        Serials stay below `ceiling`.
        """
        queue = self.queue
        opened = self._open
        add = batch.message.commands.add
        bytes_max = self._proxy_bytes or BATCH_BYTES_MAX
        free_bytes = bytes_max - _HEADER_BYTES - _SERIAL_BYTES * len(self._given_up)
        deadline = 0.0
        others_s = self._others_s()
        count = 0
        free_operations = self._operations_max
        while queue and count < count_max and free_operations > 0:
            write = queue[0]
            due = self._deadline_of(write, others_s)
            if write.refusal is not None and not write.lost and due - now < RESEND_S_MIN:
                write.end(_refusal_error(write, write.refusal))
                self.give_up(write)
            if write.future.done():
                queue.popleft()
                continue
            operation = write.operation
            size_bytes = operation.size_bytes
            if count and size_bytes > free_bytes:
                break
            serial = write.serial
            if not serial:
                serial = self._serial + 1
                if serial >= ceiling:
                    break
                self._serial = serial
                write.serial = serial
                opened[serial] = write
            queue.popleft()
            command = add()
            command.serial = serial
            operation._fill(command)
            write.batch = batch
            if not (type(operation) is RenewLease and operation.slack_s):
                batch.needs_session = True
            free_bytes -= size_bytes
            free_operations -= operation.weight
            count += 1
            if due > deadline:
                deadline = due
        batch.open = count
        batch.size_bytes = bytes_max - free_bytes
        return deadline

    def _fills_a_batch(self) -> bool:
        """Return whether a full batch is queued, and has room in the session's window."""
        count = len(self.queue)
        if not self.queue[0].serial:
            count = min(count, self.floor + self._window - 1 - self._serial)
        if count >= min(self._window // BATCHES_MAX, self._operations_max):
            return True
        total_bytes = 0
        operations = 0
        for write in islice(self.queue, count):
            total_bytes += write.operation.size_bytes
            operations += write.operation.weight
            if total_bytes >= BATCH_BYTES_MAX or operations >= self._operations_max:
                return True
        return False

    # ---- answers

    def accept(self, reply: pipeline_pb2.BatchReply, now: float) -> tuple[Advice, common_pb2.Error] | None:
        """Process the answers in a message. If the pipeline should react, return its advice and the error
        behind it.
        """
        self.answers += 1
        self._operations_max = reply.batch_operations or _NO_ADVICE
        open_before = len(self._open)
        take = self._open.pop
        for serial, revision in zip(reply.serials, reply.revisions, strict=False):
            write = take(serial, None)
            if write is None:
                continue
            batch = write.batch
            if batch is not None:
                batch.open -= 1
                if not batch.open:
                    self._end_batch(batch)
            future = write.future
            if not future.done():
                try:
                    future.set_result(write.operation._done(revision))
                except IndefiniteError as error:
                    future.set_exception(error)
        advice = None
        for answer in reply.answers:
            advice = self._settle(answer) or advice
        if len(self._open) < open_before:
            self._settled_at = now
        return advice

    def _settle(self, answer: pipeline_pb2.Answer) -> tuple[Advice, common_pb2.Error] | None:
        write = self._open.get(answer.serial)
        if write is None:
            return None
        self._leave_batch(write)
        if answer.HasField("error"):
            return self._refused(write, answer.error)
        del self._open[write.serial]
        try:
            write.resolve(write.operation._result(answer))
        except IndefiniteError as error:
            write.fail(error)
        return None

    def _refused(self, write: Write, error: common_pb2.Error) -> tuple[Advice, common_pb2.Error] | None:
        """Process the refusal of one copy: resend it if it may still succeed, otherwise end the write."""
        if is_not_applied(error):
            write.refusal = error
        else:
            write.lost = True
        code = error.code
        # The error's message is not logged, because it may contain a key.
        log.debug("write refused", serial=write.serial, code=_CODES.get(code, code))
        # The stream may have begun with a token that was replaced since. The next one takes the new token. If
        # that is refused, too, the search for the leader ends all writes.
        if is_retryable(error) or error.code == common_pb2.ERROR_CODE_UNAUTHENTICATED:
            self._to_resend.append(write)
            return Advice.MOVE, error
        if code == common_pb2.ERROR_CODE_WINDOW:
            # Stored answers fill the session until the floor has passed them. It will have moved by the next
            # batch.
            self._to_resend.append(write)
            return None
        if code == common_pb2.ERROR_CODE_SESSION_EXPIRED:
            self._to_resend.append(write)
            return Advice.RENEW, error
        if write.lost and is_crowded_out(error):
            # Only the session knows the outcome of the lost copy.
            self.crowded_out.append(write)
            return None
        del self._open[write.serial]
        # STALE: the server has forgotten the answer to a serial that is still needed. The write may well have
        # run.
        unknown = write.lost or code == common_pb2.ERROR_CODE_STALE
        # A needed key is only missed when a serial runs, so that answer holds for lost copies, too.
        is_final = code == common_pb2.ERROR_CODE_NEEDED_KEY_MISSING
        write.fail(as_indefinite(error) if unknown and not is_final else as_error(error))
        return None

    def send_crowded_out(self) -> None:
        """Queue the writes again that a node had no room for."""
        self._to_resend.extend(self.crowded_out)
        self.crowded_out.clear()

    # ---- writes that get no answer

    def stream_broken(self) -> list[Write]:
        """Queue everything again that was in flight on a broken stream, and record that the outcome of those
        copies is unknown. Return these writes.
        """
        unanswered = [write for write in self._open.values() if write.batch is not None]
        if unanswered:
            log.debug("stream broken, sending again", writes=len(unanswered))
        for write in unanswered:
            write.batch = None
            write.lost = True
        self._to_resend.extend(unanswered)
        self.batches_in_flight = 0
        self.bytes_in_flight = 0
        if not self.has_work:
            self._proxy_bytes = 0  # its limit may be raised some day
        return unanswered

    def too_large(self, writes: list[Write], size_bytes: int, error: RaftstateError) -> None:
        """React to a proxy that refuses these writes together: send less at once, or end the only one."""
        if len(writes) > 1:
            self._proxy_bytes = min(BATCH_BYTES_MAX, size_bytes // 2)
        else:
            writes[0].end(error)
            self.give_up(writes[0])

    def stream_refused(self, error: common_pb2.Error) -> None:
        """End the writes on a stream that a node has refused unread. Those with a lost copy stay, because
        only the session knows their outcome.
        """
        for write in self._unfinished():
            if not write.lost:
                write.fail(as_error(error))
                self.give_up(write)
        self.queue = deque(write for write in self.queue if not write.future.done())

    def session_lost(self, reason: RaftstateError) -> None:
        """Prepare for a new session, with nothing in flight. Writes that may have run under the old one must
        not run again.
        """
        log.debug("session lost", open_writes=len(self._open))
        self._queue_resends()
        for write in self._open.values():
            write.serial = 0
            if write.lost:
                write.end(reason)
        self._open.clear()
        self._given_up.clear()

    def give_up(self, write: Write) -> None:
        """Forget a write whose caller is gone. After the next batch, late copies of it don't run."""
        if write.serial and self._open.pop(write.serial, None) is not None:
            self._given_up.add(write.serial)
            self._session_used_at = float("-inf")  # a floor counts only with its session
            self._leave_batch(write)
        if not write.future.cancelled() and write.future.done():
            # The caller left just when this arrived, and nobody else will look at it.
            write.future.exception()

    def expire(self, now: float, unsent: Callable[[float], RaftstateError], advice: str = "") -> None:
        """End the writes whose deadline has passed.

        `unsent(timeout_s)`: returns the error for writes that were never sent. `advice`: for the
        errors of the others.
        """
        self._queue_resends()
        ahead = len(self._open)  # before this gives them up
        for write in self._unfinished():
            if self._deadline_of(write, self._others_s()) <= now and not write.future.done():
                write.end(self._timeout_error(write, ahead, unsent, advice))
                self.give_up(write)
        self.queue = deque(write for write in self.queue if not write.future.done())

    def next_deadline(self) -> float | None:
        """Return the earliest deadline; None: there are no writes."""
        others_s = self._others_s()
        return min(
            (self._deadline_of(write, others_s) for write in self._unfinished() if not write.future.done()),
            default=None,
        )

    def least_timeout_s(self) -> float:
        """Return the shortest timeout of the open writes; 0: there are none."""
        return min((write.timeout_s for write in self._open.values()), default=0.0)

    def _others_s(self) -> float:
        """Return the time that a write's deadline gains, because other batches are in flight before it."""
        return BATCH_S * max(0, min(self.batches_in_flight, BATCHES_MAX) - 1)

    def _deadline_of(self, write: Write, others_s: float) -> float:
        """Return when a write times out, unless the cluster finishes others before."""
        if not write.extends:
            return write.deadline
        return max(write.deadline, self._settled_at + write.timeout_s) + others_s

    def end_all(self, reason: RaftstateError) -> None:
        """End every write with the same reason."""
        for write in self._unfinished():
            write.end(type(reason)(reason.message, field=reason.field, detail=reason.detail))
            self.give_up(write)
        self.queue.clear()
        self._to_resend.clear()
        self.crowded_out.clear()

    def _unfinished(self) -> list[Write]:
        """All unfinished writes: open ones, and queued ones that were never sent."""
        return [*self._open.values(), *(write for write in self.queue if not write.serial)]

    def _timeout_error(
        self, write: Write, ahead: int, unsent: Callable[[float], RaftstateError], advice: str
    ) -> RaftstateError:
        """Return the reason for a timeout, assuming that the write was never sent or always refused.

        `ahead`: how many writes were sent before it.
        """
        if write.batch is not None or write.lost:
            message = f"no answer came within {write.timeout_s:g} s"
            if write.refusal is not None:
                message += f"; another copy was refused with: {write.refusal.message}"
            if not advice and ahead >= BATCH_COMMANDS_MAX:
                advice = f"{ahead:,} writes are under way; {LESS_AT_ONCE}"
            return DeadlineError(f"{message}; {advice}" if advice else message)
        if write.refusal is not None:
            return _refusal_error(write, write.refusal)
        if self.batches_in_flight or self._settled_at > write.deadline - write.timeout_s:
            advice = advice or LESS_AT_ONCE
            others = f"{ahead:,} others" if ahead else "earlier writes"  # those may have just ended
            return DeadlineError(
                f"the write waited {write.timeout_s:g} s behind {others} and was not sent; {advice}"
            )
        return unsent(write.timeout_s)

    def _leave_batch(self, write: Write) -> None:
        """Record that a write's copy is no longer in flight."""
        batch, write.batch = write.batch, None
        if batch is not None:
            batch.open -= 1
            if not batch.open:
                self._end_batch(batch)

    def _end_batch(self, batch: Batch) -> None:
        self.batches_in_flight -= 1
        self.bytes_in_flight -= batch.size_bytes


def _refusal_error(write: Write, error: common_pb2.Error) -> NoLeaderError:
    return NoLeaderError(
        f"every attempt within {write.timeout_s:g} s was refused, the last one with: {error.message}",
        field=error.field,
        detail=detail_of(error),
    )
