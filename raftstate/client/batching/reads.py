"""Reads: unary calls that are retried on other nodes until the deadline, because a read changes nothing.

If thousands of reads are issued at once, only some are sent, and the others wait for their turn. If all were
sent, a node would need longer for the last ones than an attempt may take. They would be retried, and be late
again. While a read waits for its turn, each answer to another read restarts its timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol, TypeVar, cast

from raftstate.client.connection.backoff import backoff_s
from raftstate.client.connection.choice import News
from raftstate.client.connection.errors import RpcFailure, StatusCode, is_retryable
from raftstate.client.connection.leader import LATE_S, LeaderTracker
from raftstate.client.connection.many_reads import ReadMany, read_many
from raftstate.client.connection.status_calls import ANSWER_S_MAX
from raftstate.client.connection.transport import Method, Transport
from raftstate.errors import DeadlineError, NoLeaderError
from raftstate.pb.v1 import common_pb2
from raftstate.protocol.types import IfStale

READS_MAX = 256
"""The maximum number of a client's concurrent reads: two full batches (`shared_reads.READS_MAX`)."""
READS_PER_S = 1_000
"""Even a busy client begins and finishes more than this. While it begins thousands at once, its event loop is
blocked, and none is answered.
"""

_SILENT_S_MIN = 1.0
_SILENT_DIVISOR = 5
"""A silent node gets a fifth of the timeout, at least 1 s. Then another node is asked, with twice the time.
So even a slow node can answer in the end.
"""


_DAMAGE_ATTEMPTS = 8
"""How many nodes are asked, some repeatedly, if each reports that its copy is damaged. A leader hands over
within a second.
"""


class _Answered(Protocol):
    @property
    def header(self) -> common_pb2.ResponseHeader: ...


ReadRequest = TypeVar("ReadRequest")
ReadReply = TypeVar("ReadReply", bound=_Answered)


class Reads:
    """All reads of a client.

    Args:
        transport: the transport to the nodes.
        tracker: knows which node to ask.
    """

    def __init__(self, transport: Transport, tracker: LeaderTracker) -> None:
        self._transport = transport
        self._tracker = tracker
        self._loop = asyncio.get_running_loop()
        self._turns = asyncio.Semaphore(READS_MAX)
        self._open = 0
        """Unanswered reads, including those that wait for their turn."""
        self._answered_at = float("-inf")
        """When a read was last answered."""

    async def read(
        self,
        method: Method[ReadRequest, ReadReply],
        request: ReadRequest,
        timeout_s: float,
        *,
        extends: bool = False,
        if_stale: IfStale = "forward",
    ) -> ReadReply:
        """Return the reply to a read.

        A linearizable read goes where writes go. Other reads go to the client's home.

        Args:
            method: the method to call.
            request: the request.
            timeout_s: the caller's timeout.
            extends: extend the timeout while it waits for its turn and others are answered.
            if_stale: what to do if a node can't prove that a bounded read is fresh enough.

        Raises `NoLeaderError` or `DeadlineError` after the timeout, and a node's definite errors at once.
        """
        loop = self._loop
        deadline = loop.time() + timeout_s + (self._open / READS_PER_S if extends else 0)
        extension_s = timeout_s if extends else 0.0
        self._open += 1
        try:
            if self._turns.locked():
                await self._wait_for_turn(timeout_s, deadline, extension_s)
                deadline = max(deadline, self._answered_at + extension_s)
            else:
                await self._turns.acquire()  # no waiting reads, so this takes no time
            try:
                reply = await self._retrying_read(method, request, timeout_s, deadline, if_stale)
            except (DeadlineError, NoLeaderError):
                if not extends or loop.time() < deadline + LATE_S:
                    raise
                # The loop was blocked when the answer came.
                reply = await self._retrying_read(
                    method, request, timeout_s, loop.time() + timeout_s, if_stale
                )
            finally:
                self._turns.release()
            self._answered_at = loop.time()
        finally:
            self._open -= 1
        return reply

    async def _wait_for_turn(self, timeout_s: float, deadline: float, extension_s: float) -> None:
        """Wait for a turn, until the deadline and for `extension_s` after each answer to another read. Raises
        `DeadlineError`.
        """
        loop = self._loop
        limit = asyncio.timeout(None)
        timer: asyncio.TimerHandle
        is_catching_up = False

        def check_deadline(at_s: float) -> None:
            """`at_s`: when the timer was due. For a time that is near, uvloop's handle has no `when`."""
            nonlocal timer, is_catching_up
            now = loop.time()
            due = max(deadline, self._answered_at + extension_s)
            is_catching_up = now > at_s + LATE_S and not is_catching_up
            if is_catching_up:
                due = max(due, now + extension_s)
            if now < due:
                timer = loop.call_at(due, check_deadline, due)
            else:
                limit.reschedule(due)

        timer = loop.call_at(deadline, check_deadline, deadline)
        try:
            async with limit:
                await self._turns.acquire()
        except TimeoutError:
            raise DeadlineError(
                f"the read was not sent within {timeout_s:g} s: this client has {self._open:,} reads under"
                " way. Issue fewer together, or give them more time (timeout=)"
            ) from None
        finally:
            timer.cancel()

    async def _retrying_read(
        self,
        method: Method[ReadRequest, ReadReply],
        request: ReadRequest,
        timeout_s: float,
        deadline: float,
        if_stale: IfStale,
    ) -> ReadReply:
        loop = self._loop
        tracker = self._tracker
        # Requests without this field, such as the list of members, are always linearizable.
        consistency = getattr(request, "consistency", common_pb2.CONSISTENCY_LINEARIZABLE)
        linearizable = consistency == common_pb2.CONSISTENCY_LINEARIZABLE
        if linearizable:
            tracker.note_call(loop.time(), timeout_s)
        part_s = timeout_s / _SILENT_DIVISOR
        if tracker.balancers.are_possible:  # each attempt may reach the same bad node, so more must fit in
            part_s = min(part_s, _SILENT_S_MIN if tracker.balancers.are_known else ANSWER_S_MAX)
        silent_s = tracker.latency.extend(max(_SILENT_S_MIN, part_s), timeout_s)
        attempt = 0
        previous: RpcFailure | None = None
        ruled_out: set[str] = set()
        too_far: dict[str, common_pb2.Error] = {}
        while True:
            if linearizable:
                address = tracker.choice.node
                find = tracker.find
            else:
                address = tracker.home
                find = tracker.find_home
            address = address or await _find_node(find, deadline, timeout_s, tracker, previous)
            if address in too_far:
                address = _try_another(tracker, ruled_out, too_far)
            asked_at = loop.time()
            left_s = deadline - asked_at
            seen_index = tracker.applied_index if linearizable else 0
            try:
                reply = await self._send(address, method, request, left_s, min(left_s, silent_s))
                tracker.observe(address, reply.header, seen_index=seen_index)
            except RpcFailure as failure:
                if not _is_retryable(failure) and not (_is_damage(failure) and attempt < _DAMAGE_ATTEMPTS):
                    raise failure.as_error(write=False) from failure
                too_old = _why_too_old(failure)
                if too_old and if_stale == "fail":
                    raise DeadlineError(f"{address}: {too_old}", field="max_lag_ms") from failure
                had_no_chance = left_s < LATE_S and failure.status is StatusCode.DEADLINE_EXCEEDED
                if had_no_chance and previous is not None:
                    raise _timeout_error(tracker, previous, timeout_s) from previous
                previous = failure
                tracker.note_failure(address, failure.text)
                ruled_out.add(address)
                if if_stale == "forward" and failure.error is not None and failure.error.least_staleness_ms:
                    too_far[address] = failure.error  # the node is fine for other calls
                    continue
                if not failure.is_down:
                    # This node is not down, so it may answer next time. And the leader may move meanwhile.
                    ruled_out.clear()
                    too_far.clear()
                if linearizable and not attempt and _lacks_leader(failure):
                    tracker.hear(address, News.REFUSES)
                    tracker.balancers.leave(address, asked_at)
                elif not too_old or if_stale == "forward":
                    tracker.forget(address)
                    if not failure.is_down:
                        tracker.balancers.leave(address, asked_at)
                if linearizable and attempt and failure.status is StatusCode.DEADLINE_EXCEEDED:
                    tracker.choice.need_leader(loop.time())  # all followers may be behind
                pause_s = backoff_s(attempt)
                if loop.time() + pause_s >= deadline:
                    raise _timeout_error(tracker, failure, timeout_s) from failure
            else:
                return reply
            await asyncio.sleep(pause_s)
            attempt += 1
            if not tracker.balancers.are_possible or loop.time() > asked_at + silent_s / 2:
                silent_s *= 2

    def _send(
        self,
        address: str,
        method: Method[ReadRequest, ReadReply],
        request: ReadRequest,
        timeout_s: float,
        silent_s: float,
    ) -> Awaitable[ReadReply]:
        if isinstance(request, ReadMany):
            answer = read_many(self._transport, address, request, timeout_s, silent_s)
            return cast(Awaitable[ReadReply], answer)
        return self._transport.unary(address, method, request, timeout_s, silent_s)


async def _find_node(
    find: Callable[[float, float], Awaitable[str]],
    deadline: float,
    timeout_s: float,
    tracker: LeaderTracker,
    previous: RpcFailure | None,
) -> str:
    """Find a node to ask. If the time runs out after an attempt, the error is about that attempt."""
    try:
        return await find(deadline, timeout_s)
    except NoLeaderError as error:
        if previous is None:
            raise
        raise _timeout_error(tracker, previous, timeout_s) from error


def _try_another(tracker: LeaderTracker, ruled_out: set[str], too_far: dict[str, common_pb2.Error]) -> str:
    """Return the next node for a bounded read, after some have said that they are too far from the others.
    Raises `DeadlineError` if all are too far or down, because waiting brings no node nearer.
    """
    for address in tracker.endpoints:
        if address not in ruled_out:
            tracker.set_home(address)
            return address
    nearest = min(too_far, key=lambda each: too_far[each].least_staleness_ms)
    raise DeadlineError(f"{nearest}: {too_far[nearest].message}", field="max_lag_ms")


def _is_retryable(failure: RpcFailure) -> bool:
    if failure.error is not None:
        return is_retryable(failure.error)
    return failure.status in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED)


def _lacks_leader(failure: RpcFailure) -> bool:
    return failure.error is not None and failure.error.code == common_pb2.ERROR_CODE_NO_LEADER


def _is_damage(failure: RpcFailure) -> bool:
    """Whether the node's own copy is damaged. Other nodes have their own copies."""
    return failure.error is not None and failure.error.code == common_pb2.ERROR_CODE_DATA_LOSS


def _why_too_old(failure: RpcFailure) -> str:
    """Return a node's explanation if its data was not fresh enough for a bounded read; empty: another
    problem.
    """
    error = failure.error
    return error.message if error is not None and error.field == "max_staleness_ms" else ""


def _timeout_error(tracker: LeaderTracker, failure: RpcFailure, timeout_s: float) -> Exception:
    """Return the error for a read that timed out, based on its last attempt."""
    if _is_damage(failure):
        return failure.as_error(write=False)
    if failure.status is StatusCode.UNAVAILABLE and not _why_too_old(failure):
        return tracker.no_leader(timeout_s, "nothing was read")
    return DeadlineError(
        f"the read was not answered within {timeout_s:g} s; {failure.address} was asked last: {failure.text}"
    )
