"""Sends writes. It keeps a stream to one node, sends batches on it, and recovers when either is lost.

One task (`_run`) finds that node, opens a session and a stream, and starts over when the stream is finished.
On a stream, a sender takes batches from the ledger, and a receiver passes it the answers. The stream ends
when

- it breaks;
- its node refuses writes because there is no leader, or the client has chosen another node. Then nothing more
  is sent, and the batches in flight are answered first;
- answers stop, and another node is better (`connection.silence`). A node behind a load balancer can't be
  asked, so it gets a time that grows with each attempt;
- it runs over gRPC, and the node's faster port has turned out to work;
- there has been nothing to write for some seconds.

The ledger decides which writes may be resent, and what their callers are told.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterable
from typing import Any

from raftstate._util.tasks import Tasks, mark_error_seen
from raftstate.client.batching.hedging import hedge
from raftstate.client.batching.ledger import BATCHES_EAGER, LESS_AT_ONCE, LINGER_S, Advice, Ledger, Write
from raftstate.client.connection.backoff import SLOW_FACTOR, backoff_s, jitter
from raftstate.client.connection.balancers import SILENT_S
from raftstate.client.connection.choice import AT_FOLLOWER, AT_LEADER, News
from raftstate.client.connection.engine import engine_of
from raftstate.client.connection.errors import (
    SIZE_ADVICE,
    RpcFailure,
    as_error,
    error_of_ended,
    is_over_limit,
    is_retryable,
)
from raftstate.client.connection.leader import LATE_S, LeaderTracker
from raftstate.client.connection.methods import CLOSE, REGISTER, WRITE
from raftstate.client.connection.silence import BUSY_S, wait_until_lost
from raftstate.client.connection.tcp_streams import should_reopen
from raftstate.client.connection.transport import Stream, Transport
from raftstate.errors import (
    ClosedError,
    DeadlineError,
    RaftstateError,
    ResourceExhaustedError,
    SessionExpiredError,
)
from raftstate.pb.v1 import common_pb2, pipeline_pb2, session_pb2
from raftstate.protocol.operations import Operation, RenewLease
from raftstate.protocol.waiting import wait_for_event

STALL_S = 0.25
"""If a stream has open writes and no answer for this long, check its node. This is less than an election
takes, so writes only wait for the new leader, not for this client to notice the change. The time is longer
after slow answers, and if only renewals wait.
"""
SUSPECT_S = 10.0
"""A cluster's silent node is checked for this long, even if all callers have given up. A check takes seconds,
so writes with short timeouts would otherwise never leave the node.
"""
IDLE_S = 5.0
"""A stream is closed after this long without writes. While it is open, gRPC sends keepalive pings, and
servers with gRPC's default limits disconnect clients that send nothing else.
"""
RENEWING_IDLE_S = 120.0
"""The same for a cluster's stream that has carried a renewal. The next one will come, and a new connection
costs a node far more than an idle one.
"""
CROWDED_S = 1.0
"""How long to wait before resending a copy that a node had no room for, because large ones fill the
connection.
"""

BYTES_PER_S = 1 << 20
"""A node behind a balancer gets time to receive the open writes at this rate."""

REGISTER_S = 2.0
"""If a node does not open a session within this time, another node is tried."""
REGISTER_S_MAX = 32.0
"""That time doubles up to this while the same leader stays too slow, because its disks may need longer."""
CLOSE_SESSION_S = 0.5
"""How long `close` waits for the session to be closed. The session would also expire by itself."""

CATCH_UP_S = 1.0
"""How much longer writes have if the event loop was blocked when they were due."""
EXPIRY_RESOLUTION_S = 0.01
"""The resolution of deadlines, because one timer serves all writes."""

_TIMER_STEP_S = 0.001
"""uvloop's timers may fire this much too early."""

_WriteStream = Stream[pipeline_pb2.CommandBatch, pipeline_pb2.BatchReply]


class Pipeline:
    """The writes of one client on one event loop."""

    def __init__(self, transport: Transport, tracker: LeaderTracker) -> None:
        self._transport = transport
        self._tracker = tracker
        self._loop = asyncio.get_running_loop()
        self._ledger = Ledger(engine_of(tracker.endpoints).session_window, has_nodes=tracker.is_cluster)
        self._session: common_pb2.SessionId | None = None
        self._register_s: dict[tuple[str, int], float] = {}
        """The time for the next registration, for the leader and term in which the last one was too slow."""
        self._work = asyncio.Event()
        self._draining = False
        self._term = 0
        """The term in which the stream's node was last known to lead or to forward writes."""
        self._leader: tuple[str, int] | None = None
        """The stream's node and its term, if it was last known to lead."""
        self._is_waiting = False
        """Whether the stream's node owes an answer. That stays so if the callers give up."""
        self._silent_since = 0.0
        """The time of the last answer, or of the first batch after all were answered."""
        self._slack_s = 0.0
        """The least `RenewLease.slack_s` of the open writes; 0: some are no renewals."""
        self._keep_open_until = 0.0
        self._changed = asyncio.Event()
        """Wakes the task that supervises the stream. Most batches don't need to."""
        tracker.on_move = self._changed.set
        self._is_idle = False
        """Whether that task has no timer for a stall, so that the next batch must wake it."""
        self._check: asyncio.Task[None] | None = None
        """Checks the node of a stalled stream."""
        self._silent_s_max = SILENT_S
        """How long a node behind a balancer may be silent."""
        self._failures = 0
        """How many streams and registrations have failed since the last good answer."""
        self._began_at = 0.0
        """When the last of them began."""
        self._late_leader: str | None = None
        """A node that has not finished its writes in time, until the next search has ended."""
        self._task: asyncio.Task[None] | None = None
        self._hedging = Tasks()
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._expiry_at = float("inf")
        self._is_catching_up = False
        """Whether the event loop was blocked when writes were due, and no answer has come since."""
        self._no_expiry_until = 0.0
        """No write times out before this, so that the loop can catch up."""
        self._resend_timer: asyncio.TimerHandle | None = None
        self._closed = False

    def submit(
        self, operation: Operation[Any], timeout_s: float, *, extends: bool = False, first: bool = False
    ) -> Write:
        """Accept a write. Its future receives the outcome.

        Args:
            operation: the write.
            timeout_s: the caller's timeout.
            extends: extend the timeout while the cluster finishes other writes of this client.
            first: send it before writes that are already waiting.

        Raises `ClosedError`.
        """
        if self._closed:
            raise ClosedError("the client is closed")
        loop = self._loop
        deadline = loop.time() + timeout_s
        write = Write(loop.create_future(), operation, deadline, timeout_s, extends=extends)
        if not (first and isinstance(operation, RenewLease) and operation.slack_s):
            self._tracker.note_call(deadline - timeout_s, timeout_s)
        elif operation.is_hedged and self._tracker.balancers.are_possible:
            self._hedging.start(self._hedge(write, operation.id), name="raftstate-hedge")
        if first or self._slack_s:
            self._note_slack(operation)
        if first:
            self._ledger.add_first(write)
        else:
            self._ledger.add(write)
        if write.deadline < self._expiry_at:
            self._schedule_expiry(write.deadline)
        self._work.set()
        if self._task is None:
            self._task = asyncio.create_task(self._run(), name="raftstate-pipeline")
            self._task.add_done_callback(self._on_task_end)
        return write

    async def _hedge(self, write: Write, lease_id: int) -> None:
        if address := await hedge(self._transport, self._tracker, write, lease_id):
            self.give_up(write)
            if not self._ledger.batches_in_flight:  # otherwise large writes may have held the renewal up
                if self._tracker.choice.node not in (None, address):
                    self._tracker.choice.move(AT_FOLLOWER, address)
                self._draining = True
                self._changed.set()

    def _note_slack(self, operation: Operation[Any]) -> None:
        slack_s = operation.slack_s if isinstance(operation, RenewLease) and self._tracker.is_cluster else 0.0
        if slack_s:
            self._keep_open_until = self._loop.time() + RENEWING_IDLE_S
        if slack_s < self._slack_s:
            self._slack_s = slack_s
            self._changed.set()
        elif not self._ledger.batches_in_flight and not self._ledger.has_work:
            self._slack_s = slack_s

    def give_up(self, write: Write) -> None:
        """Forget a write, because its caller no longer waits."""
        self._ledger.give_up(write)
        if self._ledger.has_work:
            self._work.set()

    async def close(self) -> None:
        """End the remaining writes, with `ClosedError` or, if they were sent, as indefinite. Then close the
        session.
        """
        if self._closed:
            return
        self._closed = True
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        if self._resend_timer is not None:
            self._resend_timer.cancel()
        self._ledger.end_all(ClosedError("the client was closed"))
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task, *self._hedging])
        if self._session is not None and self._tracker.choice.node is not None:
            await self._close_session(self._session, self._tracker.choice.node)

    # ---- from stream to stream

    async def _run(self) -> None:
        attempt = 0
        while True:
            while not self._ledger.has_work:
                self._work.clear()
                await self._work.wait()
            answers = self._ledger.answers
            try:
                await self._write_on_one_stream()
            except RpcFailure as failure:
                self._tracker.note_failure(failure.address, failure.text)
                self._forget(failure.address)
            except RaftstateError as error:
                self._ledger.end_all(error)
            attempt = 0 if self._ledger.answers != answers else attempt + 1
            await asyncio.sleep(backoff_s(attempt))
            if attempt and self._slack_s:
                self._changed.clear()
                await wait_for_event(self._changed, jitter(self._slack_s / 2))

    def _forget(self, address: str, *, has_refused: bool = False) -> None:
        """Try another node next time. One failure is usual at an election, and not worth a new connection."""
        if has_refused and not self._failures:
            self._tracker.hear(address, News.REFUSES)
        else:
            self._tracker.forget(address)
        self._failures += 1
        if self._failures > 1:
            self._tracker.balancers.leave(address, self._began_at)

    def _on_task_end(self, task: asyncio.Task[None]) -> None:
        """Report the end of the task at once, so that callers need not wait for their deadlines."""
        self._task = None
        if not self._closed:
            self._ledger.end_all(error_of_ended(task, "pipeline"))
            self._work.clear()

    async def _write_on_one_stream(self) -> None:
        """Find a node and write to it until the stream ends. Raises `RpcFailure`, `WrongClusterError`."""
        try:
            address = self._tracker.choice.node or await self._tracker.locate(self._expiry_at)
        finally:
            self._late_leader = None
        if address is None:
            return
        self._began_at = self._loop.time()
        if self._session is None:
            self._session = await self._register(address)
        self._draining = False
        self._term = self._tracker.term
        answers = self._ledger.answers
        stream = self._transport.stream(address, WRITE)
        tasks = (
            asyncio.create_task(self._send(stream, self._session, address)),
            asyncio.create_task(self._receive(stream, address)),
        )
        try:
            await self._until_done(tasks, address)
            if self._ledger.answers == answers:
                await self._pass_on_refusal(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            self._cancel_check()
            stream.cancel()
            size_bytes = self._ledger.bytes_in_flight
            unanswered = self._ledger.stream_broken()
            if self._ledger.has_work:
                self._schedule_expiry(self._loop.time())  # they have less time now
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        self._end_of_stream(outcomes, address)
        was_reset = any(isinstance(each, RpcFailure) and each.error is None for each in outcomes)
        if was_reset and unanswered and self._ledger.answers == answers and self._tracker.is_cluster:
            await self._check_size(address, unanswered, size_bytes)

    async def _check_size(self, address: str, writes: list[Write], size_bytes: int) -> None:
        """Find out whether a proxy has reset a new stream for the size of its first writes."""
        if await self._tracker.balancers.refuses_size(address, size_bytes):
            message = f"a proxy at {address} refuses {size_bytes:,} bytes with HTTP 413; {SIZE_ADVICE}"
            self._ledger.too_large(writes, size_bytes, ResourceExhaustedError(message))

    async def _until_done(self, tasks: tuple[asyncio.Task[None], ...], address: str) -> None:
        """Wait until a task of the stream ends, the stream is idle, or it is stalled while another node
        leads.
        """
        ledger = self._ledger
        loop = self._loop
        changed = self._changed
        for task in tasks:
            task.add_done_callback(lambda _: changed.set())
        self._is_waiting = False
        self._silent_since = loop.time()
        while not any(task.done() for task in tasks):
            changed.clear()
            silent_s = loop.time() - self._silent_since
            is_suspect = self._is_waiting and self._tracker.is_cluster and silent_s < SUSPECT_S
            self._is_idle = not ledger.batches_in_flight and (self._draining or not is_suspect)
            if self._is_idle:
                self._cancel_check()
                keep_until = 0.0 if self._is_waiting else self._keep_open_until
                left_s = max(self._silent_since + IDLE_S, keep_until) - loop.time()
                if self._draining or (left_s <= 0 and not ledger.has_work):
                    self._draining = True  # it is finished, which is no reason to look for another leader
                    return
            else:
                left_s = max(STALL_S, self._slack_s) - silent_s
                if left_s <= 0:
                    stall_s = self._tracker.latency.extend(STALL_S, ledger.least_timeout_s())
                    left_s = min(STALL_S, stall_s - silent_s)  # a write with less time may come meanwhile
                if left_s <= 0 and self._is_lost(address, silent_s):
                    self._tracker.note_failure(address, f"gave no answer for {silent_s:.2f} s")
                    return
            await wait_for_event(changed, left_s + _TIMER_STEP_S if left_s > 0 else STALL_S)

    def _is_lost(self, address: str, silent_s: float) -> bool:
        """Return whether to leave the node of a stalled stream. Begin to check it, if that is not known."""
        tracker = self._tracker
        timeout_s = self._ledger.least_timeout_s()
        if self._draining or (tracker.term > self._term and tracker.choice.node not in (None, address)):
            return True
        overdue_s = silent_s - self._silent_s_max - self._slack_s - self._ledger.bytes_in_flight / BYTES_PER_S
        if tracker.balancers.is_balancer(address):
            self._cancel_check()
            if overdue_s >= 0:
                self._silent_s_max = min(REGISTER_S_MAX, 1.5 * self._silent_s_max)
            return overdue_s >= 0
        # A follower passes each check if it hears a leader that doesn't hear it. On a new connection, the
        # check may show that this is a balancer. Until then the stream stays, because it may only be slow.
        if overdue_s >= BUSY_S and self._tracker.balancers.leave(address):
            self._silent_s_max += BUSY_S
        if self._check is None:
            self._check = asyncio.create_task(
                wait_until_lost(tracker, address, self._term, timeout_s, self._failures)
            )
            self._check.add_done_callback(lambda _: self._changed.set())
            self._check.add_done_callback(mark_error_seen)
        if self._check.done():
            self._check.result()
        return self._check.done()

    def _cancel_check(self) -> None:
        if self._check is not None:
            self._check.cancel()
            self._check = None

    async def _pass_on_refusal(self, sending: asyncio.Task[None], receiving: asyncio.Task[None]) -> None:
        """If a node had no room for a new stream, fail its writes. The node has read none of them."""
        if sending.done():  # only the receiver learns why the stream has ended
            await asyncio.wait([receiving], timeout=STALL_S)
        failure = receiving.exception() if receiving.done() and not receiving.cancelled() else None
        if isinstance(failure, RpcFailure) and failure.error is not None and is_over_limit(failure.error):
            self._ledger.stream_refused(failure.error)

    def _end_of_stream(self, outcomes: Iterable[BaseException | None], address: str) -> None:
        """React to the end of a stream's tasks: raise final errors, and forget a node that is gone."""
        for outcome in outcomes:
            if isinstance(outcome, RpcFailure):
                self._tracker.note_failure(address, outcome.text)
            elif outcome is not None and not isinstance(outcome, asyncio.CancelledError):
                raise outcome
        if not self._draining:
            self._forget(address)

    def _has_moved(self, address: str) -> bool:
        """Return whether the client has left the stream's node.

        A read that times out makes it search. Open writes stay at their leader meanwhile, or a slow one would
        get them again and again.
        """
        tracker = self._tracker
        choice = self._tracker.choice
        if choice.node == address:
            self._leader = (address, tracker.term) if choice.state is AT_LEADER else None
            return False
        is_at_leader = choice.node is None and self._leader == (address, tracker.term)
        return not (is_at_leader and self._ledger.batches_in_flight)

    async def _send(self, stream: _WriteStream, session: common_pb2.SessionId, address: str) -> None:
        ledger = self._ledger
        tracker = self._tracker
        work = self._work
        loop = self._loop
        while True:
            if self._has_moved(address) and ledger.has_work:
                self._draining = True
                self._changed.set()
            batch = None if self._draining else ledger.next_batch(session, tracker.cluster_id, loop.time())
            if batch is None:
                work.clear()
                await work.wait()
            else:
                if not self._is_waiting:
                    self._is_waiting = True
                    self._silent_since = loop.time()
                if self._is_idle:
                    self._changed.set()
                if ledger.batches_in_flight >= BATCHES_EAGER and ledger.is_light:
                    loop.call_later(LINGER_S + _TIMER_STEP_S, work.set)
                await stream.write(batch.message)

    async def _receive(self, stream: _WriteStream, address: str) -> None:
        ledger = self._ledger
        tracker = self._tracker
        while True:
            reply = await stream.read()
            if reply is None:
                return
            tracker.observe(address, reply.header)
            if self._has_moved(address) or should_reopen(stream):
                self._draining = True
            self._term = reply.header.term
            now = self._loop.time()
            advice = ledger.accept(reply, now)
            if self._is_waiting and advice is None:
                tracker.latency.note(self._silent_since, now)
                self._failures = 0
                self._silent_s_max = max(SILENT_S, SLOW_FACTOR * (now - self._silent_since))
            self._is_waiting = ledger.batches_in_flight > 0
            self._silent_since = now
            self._cancel_check()
            self._is_catching_up = False
            if advice is not None:
                self._apply_advice(advice, address)
            if ledger.crowded_out and self._resend_timer is None:
                self._resend_timer = self._loop.call_later(CROWDED_S, self._send_crowded_out)
            if self._draining and not ledger.batches_in_flight:
                return
            if ledger.has_work:
                self._work.set()

    def _send_crowded_out(self) -> None:
        self._resend_timer = None
        self._ledger.send_crowded_out()
        self._work.set()

    def _apply_advice(self, advice: tuple[Advice, common_pb2.Error], address: str) -> None:
        action, error = advice
        self._draining = True
        if action is Advice.RENEW:
            self._session = None
        else:
            self._late_leader = address if error.outcome == common_pb2.OUTCOME_UNKNOWN else None
            self._tracker.note_failure(address, error.message)
            if self._late_leader and self._failures:
                # The leader is slow. Going from follower to follower would only send it more copies.
                self._tracker.choice.need_leader(self._loop.time())
            self._forget(address, has_refused=True)

    # ---- the session

    async def _register(self, address: str) -> common_pb2.SessionId:
        """Open a session.

        A random nonce makes it this process's own session: another client's session may have the same index,
        but not the same nonce.
        """
        request = session_pb2.RegisterRequest(nonce=secrets.randbits(64), cluster_id=self._tracker.cluster_id)
        seen_index = self._tracker.applied_index
        # In a cluster, each node would wait for the same leader.
        leader = ("" if self._tracker.is_cluster else address, self._tracker.term)
        began = self._loop.time()
        timeout_s = self._register_s.pop(leader, REGISTER_S) + self._tracker.latency.extend(0)
        try:
            reply = await self._transport.unary(address, REGISTER, request, timeout_s)
        except RpcFailure as failure:
            if self._loop.time() - began > timeout_s / 2:  # a node gives up before the caller's deadline
                self._register_s = {leader: min(2 * timeout_s, REGISTER_S_MAX)}
            error = failure.error
            # If the node belongs to another cluster by now, treat it like one that is gone.
            if error is None or is_retryable(error) or error.code == common_pb2.ERROR_CODE_WRONG_CLUSTER:
                raise
            raise as_error(error) from failure
        self._tracker.latency.note(began, self._loop.time())
        # Batches need no such check, because a node that has started over does not know their session.
        self._tracker.observe(address, reply.header, seen_index=seen_index)
        self._ledger.session_lost(SessionExpiredError("its session has ended"))
        return reply.session

    async def _close_session(self, session: common_pb2.SessionId, address: str) -> None:
        request = session_pb2.CloseRequest(session=session, cluster_id=self._tracker.cluster_id)
        try:
            await self._transport.unary(address, CLOSE, request, CLOSE_SESSION_S)
        except (RpcFailure, RaftstateError):
            return  # it expires by itself, and nobody is left to be told

    # ---- deadlines

    def _schedule_expiry(self, deadline: float) -> None:
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_at = max(deadline, self._loop.time() + EXPIRY_RESOLUTION_S)
        self._expiry_timer = self._loop.call_at(self._expiry_at, self._expire)

    def _expire(self) -> None:
        now = self._loop.time()
        due = self._expiry_at
        self._expiry_timer = None
        self._expiry_at = float("inf")
        is_late = now > due + LATE_S and self._ledger.next_deadline() is not None
        if is_late and not self._is_catching_up:
            self._is_catching_up = True
            self._no_expiry_until = now + CATCH_UP_S
        if now < self._no_expiry_until:
            self._schedule_expiry(self._no_expiry_until)
            return
        self._is_catching_up = False
        self._ledger.expire(now, self.unsent_error, self._tracker.advice)
        earliest = self._ledger.next_deadline()
        if earliest is not None:
            self._schedule_expiry(earliest)
        self._work.set()

    def unsent_error(self, waited_s: float) -> RaftstateError:
        """Return the error for a write that was never sent."""
        leader = self._tracker.choice.node or self._late_leader
        if leader is None:
            return self._tracker.no_leader(waited_s, "the write was not sent")
        if self._session is None:
            why = "has not opened a session; `raftstate doctor` shows whether a majority can write"
        else:
            why = f"has not answered those before; {LESS_AT_ONCE}"
        role = "leads" if self._tracker.choice.state is AT_LEADER or self._late_leader else "forwards writes"
        return DeadlineError(f"the write was not sent within {waited_s:g} s: {leader} {role}, but {why}")
