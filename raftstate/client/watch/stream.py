"""Receives the events of all of a client's watches over one stream to one node.

One task (`_run`) keeps a stream to the tracker's home node while there are watches. If the stream breaks or
the client leaves its node, every watch is created again on the next node, from its own resume point
(`inbox`). Each creation has its own id, so late events for an earlier creation are not mistaken for
current ones.

A node sends heartbeats on a quiet stream, and each message says whether the node hears a leader. So the
client asks a healthy node nothing. Other engines are asked for their status instead.

The client leaves a node in these cases:

- it has been quiet, and does not answer a status request;
- it has not heard from a leader for some time, so it misses new commits;
- it applies nothing, although the client has seen later commits elsewhere;
- its stream does not even carry progress notifications.

Behind a load balancer, a status may come from any node, so only the stream counts. The next stream may reach
the same bad node, so it gets a single check.

If far more watches were ended than are left, the client does not send a message for each. It opens another
stream to the node, and the old stream takes the ended watches with it.

If nobody takes a watch's events, the watch is parked: it is ended at the node, and created again after its
events were taken. So it uses little memory on both sides, and does not block the stream's other watches.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Callable, Iterable

from raftstate.client.connection.backoff import OUTAGE_FRACTION, SLOW_S_MAX, backoff_s, jitter
from raftstate.client.connection.errors import (
    RpcFailure,
    StatusCode,
    as_error,
    detail_of,
    error_of_ended,
    is_retryable,
)
from raftstate.client.connection.leader import LeaderTracker
from raftstate.client.connection.methods import WATCH
from raftstate.client.connection.tcp_streams import should_reopen
from raftstate.client.connection.transport import Stream, Transport
from raftstate.client.watch.inbox import Inbox, decode
from raftstate.errors import ClosedError, DeadlineError, NoLeaderError, OutOfRangeError, RaftstateError
from raftstate.pb.v1 import cluster_pb2, common_pb2, watch_pb2
from raftstate.protocol.waiting import wait_for_event

FIRST_S = 1.0
"""If a node is silent on a new stream for this long, it is asked whether it is alive."""
QUIET_S = 3.0
"""The same after this long without an event or a heartbeat."""
LATE_HEARTBEAT_S = 0.5
"""A heartbeat is due after 2.5 s. It gets this much more than `QUIET_S`, because a late node is busy."""
ASK_S = 2.0
"""A live node answers within this time."""
LEADERLESS_CHECKS_MAX = 2
"""If a node hears no leader in this many checks in a row, the client leaves it. By then, an election is
over.
"""
QUICK_ATTEMPTS = 8
"""How many bad streams in a row get a single check. After that, all nodes seem to be bad."""
SILENT_S = 15.0
"""Three times a node's interval between progress notifications (5 s)."""

REQUESTS_MAX = 100
"""The maximum number of waiting requests, besides two for each watch. Beyond that, a new stream is
cheaper.
"""
STREAM_ENDS_S = 2.0
"""After a stream is closed, its node may still count the stream's watches for this long."""

_SILENT_MS_MAX = 2_000
"""A leader that a node has not heard from for this long no longer counts as its leader. This is several
default election timeouts. With rare heartbeats, the limit is five of them.
"""

DECODE_EVENTS = 256
"""The number of events decoded in one go. In between, waiting tasks get their turn."""

_WatchStream = Stream[watch_pb2.WatchRequest, watch_pb2.WatchResponse]


class Watcher:
    """The watches of one client on one event loop. `timeout_s`: the client's."""

    def __init__(self, transport: Transport, tracker: LeaderTracker, timeout_s: float = math.inf) -> None:
        self._transport = transport
        self._timeout_s = timeout_s
        self._tracker = tracker
        self._loop = asyncio.get_running_loop()
        self._inboxes: dict[Inbox, None] = {}
        """The active watches."""
        self._live: dict[int, Inbox] = {}
        """The watches by the id of their creation on the current stream."""
        self._to_send: deque[watch_pb2.WatchRequest] = deque()
        self._work = asyncio.Event()
        self._added = asyncio.Event()
        self._last_id = 0
        self._streaming = False
        self._serving: str | None = None
        """The current stream's node, once it has sent something."""
        self._tried: dict[str, str] = {}
        self._opened_at = 0.0
        self._heard_at = 0.0
        self._stream_closed_at = -STREAM_ENDS_S
        """When a stream that may have had watches was last closed."""
        self._healthy_at = 0.0
        """When the node last sent an event, or said that it hears a leader."""
        self._hears_leader: bool | None = None
        """What the stream's last message said; None: this node doesn't say."""
        self._applied_index = 0
        """From the stream's last message."""
        self._bad_streams = 0
        self._task: asyncio.Task[None] | None = None
        self._closed = False

    # ---- for watches

    def add(self, inbox: Inbox) -> None:
        """Begin a watch. Raises `ClosedError`."""
        if self._closed:
            raise ClosedError("the client is closed; connect again")
        self._inboxes[inbox] = None
        self._added.set()
        if self._streaming:
            self._create(inbox)
        if self._task is None:
            self._task = asyncio.create_task(self._run(), name="raftstate-watcher")
            self._task.add_done_callback(self._on_task_end)

    def remove(self, inbox: Inbox) -> None:
        """End a watch. Harmless if it has ended."""
        if inbox in self._inboxes:
            del self._inboxes[inbox]
            self._cancel(inbox)

    def remove_soon(self, inbox: Inbox) -> None:
        """Like `remove`, but from any thread."""
        self._call_soon(self.remove, inbox)

    def end_all_soon(self, error: RaftstateError) -> None:
        """End all watches with an error. Any thread may call it."""

        def end(inbox: Inbox) -> None:
            self.remove(inbox)
            inbox.end(error)

        for inbox in list(self._inboxes):
            self._call_soon(end, inbox)

    def refill_soon(self, inbox: Inbox) -> None:
        """Make a parked watch receive events again. Any thread may call it."""
        self._call_soon(self._refill, inbox)

    def ask_for_progress(self) -> None:
        """Ask the node up to which revision it has sent all events of each watch."""
        if self._serving is not None and not self._to_send:
            self._enqueue(watch_pb2.WatchRequest(progress=watch_pb2.WatchProgress()))

    def timeout_error(self, timeout_s: float) -> NoLeaderError | DeadlineError:
        """Return the error for a watch that no node has created in time."""
        if self._serving is None:
            return self._tracker.no_leader(timeout_s, "the watch was not created")
        return DeadlineError(
            f"{self._serving} did not create the watch within {timeout_s:g} s; it is behind, or has no leader"
        )

    @property
    def status_text(self) -> str:
        """Describe the state of the stream for messages."""
        if self._serving is not None:
            return f"the watch is served by {self._serving}"
        tried = ", ".join(f"{address} ({reason})" for address, reason in self._tried.items())
        return f"no node serves the watch at present; tried {tried or 'none yet'}"

    async def close(self) -> None:
        """End all watches with `ClosedError`, and close the stream."""
        if self._closed:
            return
        self._closed = True
        self._end_all(ClosedError("the client was closed"))
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _call_soon(self, function: Callable[[Inbox], None], inbox: Inbox) -> None:
        # If the loop is closed, its client's watches have already ended.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(function, inbox)

    def _refill(self, inbox: Inbox) -> None:
        if inbox.parked and inbox in self._inboxes:
            inbox.parked = False
            self._create_unless_live(inbox)

    def _note_failure(self, address: str, reason: str) -> None:
        self._tried[address] = reason
        self._tracker.note_failure(address, reason)

    # ---- from stream to stream

    async def _run(self) -> None:
        attempt = 0
        served_at = self._loop.time()
        while self._inboxes:
            self._serving = None
            await self._watch_on_one_stream()
            attempt += 1
            if self._serving is not None:
                attempt = 0
                served_at = self._loop.time()
            self._serving = None
            await asyncio.sleep(backoff_s(attempt))
            # The caller of a new watch has a timeout, so it ends the longer pause.
            if attempt and self._tracker.is_cluster and all(inbox.created for inbox in self._inboxes):
                outage_s = self._loop.time() - served_at
                self._added.clear()
                await wait_for_event(self._added, jitter(min(SLOW_S_MAX, OUTAGE_FRACTION * outage_s)))
        # Do this here, not when the task is done, so that an `add` in between starts a new task.
        self._task = None

    def _on_task_end(self, task: asyncio.Task[None]) -> None:
        """If the task has failed, tell all waiting callers, so that they don't wait for ever."""
        if task is self._task and not self._closed:  # otherwise it ended as it should
            self._task = None
            self._end_all(error_of_ended(task, "watcher"))

    def _end_all(self, error: RaftstateError) -> None:
        self._end(list(self._inboxes), error)

    def _end(self, inboxes: Iterable[Inbox], error: RaftstateError) -> None:
        for inbox in inboxes:
            self._inboxes.pop(inbox, None)
            inbox.end(error)

    async def _watch_on_one_stream(self) -> None:
        """Find a node, and serve all watches from it until the stream ends."""
        address = None
        is_down = False
        try:
            if self._tracker.home is None:
                await self._tracker.locate(self._loop.time() + self._timeout_s)
            address = self._tracker.home
            if address is None:
                return
            if await self._tracker.has_answered(address):
                while await self._stream_from(address):
                    pass
            else:
                self._tried[address] = self._tracker.last_outcome(address)
        except RpcFailure as failure:
            self._note_failure(failure.address, failure.text)
            is_down = failure.is_down
            if _refuses_token(failure):
                await self._check_token(failure.address)
            elif failure.error is not None and not is_retryable(failure.error):
                # Watches that were never created get the error. The others continue elsewhere.
                new = [inbox for inbox in self._inboxes if not inbox.created]
                self._end(new, as_error(failure.error))
        except RaftstateError as error:
            self._end_all(error)
        if address is not None:
            (self._tracker.forget if is_down else self._tracker.leave_home)(address)
            if not is_down:
                self._tracker.balancers.leave(address, self._opened_at)

    async def _check_token(self, address: str) -> None:
        """End all watches if a node refuses the client's token. The stream that it has refused may have begun
        with one that was replaced since.
        """
        try:
            await self._tracker.ask(address, ASK_S)
        except RpcFailure as failure:
            if _refuses_token(failure):
                self._end_all(failure.as_error(write=False))

    async def _stream_from(self, address: str) -> bool:
        """Serve all watches over one stream. Return whether to open another one to the same node.

        Raises `RpcFailure`, `ClosedError`, `FailedPreconditionError`.
        """
        stream = self._transport.stream(address, WATCH)
        self._streaming = True
        self._hears_leader = None
        self._applied_index = 0
        self._opened_at = self._loop.time()
        self._heard_at = self._opened_at
        # New watches come last, because they need a leader, and the node may wait for one.
        for inbox in sorted(self._inboxes, key=lambda inbox: not inbox.revision):
            if not inbox.parked:
                self._create(inbox)
        tasks = (
            asyncio.create_task(self._send(stream)),
            asyncio.create_task(self._receive(stream, address)),
            asyncio.create_task(self._monitor_node(address)),
        )
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            stream.cancel()
            self._streaming = False
            self._stream_closed_at = self._loop.time()
            self._live.clear()
            self._to_send.clear()
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        failures = [
            outcome
            for outcome in outcomes
            if outcome is not None and not isinstance(outcome, asyncio.CancelledError)
        ]
        # An error of the node or the client is more important than a broken stream.
        if failures:
            raise min(failures, key=lambda failure: isinstance(failure, RpcFailure))
        return outcomes[0] is None  # `_send` has returned, so it wants a new stream

    async def _monitor_node(self, address: str) -> None:
        """Return when the client should leave the node. Raises `RpcFailure` if it does not answer."""
        loop = self._loop
        leaderless_checks = 0
        checked_at = loop.time()
        wait_s = self._tracker.latency.extend(FIRST_S)
        has_heartbeats = False
        progress = _Progress()
        while True:
            await asyncio.sleep(checked_at + wait_s - loop.time())
            wait_s = QUIET_S if self._serving else self._tracker.latency.extend(FIRST_S)
            if self._hears_leader is not None and not has_heartbeats:
                has_heartbeats = True
                self._ask_for_heartbeat()
            index = self._applied_index if has_heartbeats and self._live else 0  # else the node doesn't tell
            is_stuck = progress.is_stuck(index, self._tracker.applied_index, self._heard_at)
            if is_stuck and self._can_leave(address):
                self._note_failure(address, "stays behind another node")
                return
            if self._healthy_at > checked_at:
                checked_at = self._healthy_at
                leaderless_checks = 0
                self._bad_streams = 0
                wait_s += self._tracker.latency.extend(LATE_HEARTBEAT_S) if has_heartbeats else 0
                continue
            is_leaderless = await self._is_leaderless(address, checked_at)
            checked_at = loop.time()
            if all(inbox.parked for inbox in self._inboxes):
                self._heard_at = checked_at
                leaderless_checks = 0
                continue
            leaderless_checks = leaderless_checks + 1 if is_leaderless else 0
            if leaderless_checks and len(self._tracker.endpoints) == 1:
                self._tracker.ask_other_members()  # so that there is a node to move to
            if leaderless_checks >= self._checks_max(address) and self._can_leave(address):
                self._bad_streams += 1
                self._note_failure(address, "hears no leader")
                return
            if leaderless_checks and has_heartbeats and self._tracker.balancers.may_be_balancer(address):
                self._ask_for_heartbeat()  # decide sooner, because a move may take several attempts
                wait_s = self._tracker.latency.extend(FIRST_S) if not self._bad_streams else wait_s
            if self._loop.time() - self._heard_at > SILENT_S:
                self._note_failure(address, f"said nothing for {SILENT_S:g} s")
                return

    def _ask_for_heartbeat(self) -> None:
        self._enqueue(watch_pb2.WatchRequest(progress=watch_pb2.WatchProgress(repeat=True)))

    def _can_leave(self, address: str) -> bool:
        return len(self._tracker.endpoints) > 1 or self._tracker.balancers.may_be_balancer(address)

    def _checks_max(self, address: str) -> int:
        is_quick = self._healthy_at < self._opened_at and self._bad_streams < QUICK_ATTEMPTS
        return 1 if is_quick and self._tracker.balancers.may_be_balancer(address) else LEADERLESS_CHECKS_MAX

    async def _is_leaderless(self, address: str, since: float) -> bool:
        """Return whether a node hears no leader. Ask it, unless its stream has told that since this time."""
        if self._hears_leader is False and self._heard_at > since:
            return True
        owes_answer = self._hears_leader is not None or self._serving is None
        if owes_answer and self._tracker.balancers.is_balancer(address):
            return True
        # Ask even if all watches are parked. Otherwise gRPC's keepalive pings would be the only traffic, and
        # servers with gRPC's default limits disconnect clients that send nothing else.
        try:
            status = await self._tracker.ask(address, ASK_S + self._tracker.latency.extend(0))
        except RpcFailure:
            if self._healthy_at > since:
                return False  # it was busy sending
            raise
        if owes_answer and self._tracker.balancers.is_balancer(address):  # this status has shown it
            return self._healthy_at <= since
        return _hears_no_leader(status)

    # ---- one stream

    def _create(self, inbox: Inbox) -> None:
        self._last_id += 1
        self._live[self._last_id] = inbox
        self._enqueue(inbox.begin(self._last_id))

    def _create_unless_live(self, inbox: Inbox) -> None:
        if self._streaming and inbox in self._inboxes and not inbox.parked and not self._is_live(inbox):
            self._create(inbox)

    def _is_live(self, inbox: Inbox) -> bool:
        return self._live.get(inbox.watch_id) is inbox

    def _cancel(self, inbox: Inbox) -> None:
        if self._is_live(inbox):
            del self._live[inbox.watch_id]
            self._enqueue(watch_pb2.WatchRequest(cancel=watch_pb2.WatchCancel(watch_id=inbox.watch_id)))

    def _enqueue(self, request: watch_pb2.WatchRequest) -> None:
        self._to_send.append(request)
        self._work.set()

    async def _send(self, stream: _WatchStream) -> None:
        """Send requests. Return when a new stream is cheaper than this one. Raises `RpcFailure`."""
        while True:
            while self._to_send:
                if len(self._to_send) > REQUESTS_MAX + 2 * len(self._live):
                    return
                await stream.write(self._to_send.popleft())
            if should_reopen(stream):
                return
            self._work.clear()
            await self._work.wait()

    async def _receive(self, stream: _WatchStream, address: str) -> None:
        while (response := await stream.read()) is not None:
            self._tracker.observe(address, response.header)
            if self._serving is None and self._tried:
                self._tracker.close_unused()
            self._serving = address
            self._applied_index = response.header.applied_index
            self._heard_at = self._loop.time()
            if response.hears_leader:
                self._hears_leader = True
                self._healthy_at = self._heard_at
            elif response.HasField("hears_leader"):
                self._hears_leader = False
            if should_reopen(stream):
                self._work.set()
            # These are slices, because iterating over a field of protobuf ends with a costly exception.
            for created in response.created[:]:
                inbox = self._live.get(created.watch_id)
                if inbox is not None:
                    inbox.confirm(created.start_revision)
            for group in response.events[:]:
                await self._deliver(group)
            for watch_id in response.progress[:]:
                inbox = self._live.get(watch_id)
                if inbox is not None:
                    inbox.advance(response.header.revision)
            for canceled in response.canceled[:]:
                self._on_canceled(canceled, address)
        self._note_failure(address, "ended the stream of watches")

    async def _deliver(self, group: watch_pb2.WatchEvents) -> None:
        """Deliver events to their watches. Each event is decoded only once."""
        live = self._live
        watch_ids = group.watch_ids[:]
        events = group.events
        if live.keys().isdisjoint(watch_ids):
            return
        for start in range(0, len(events), DECODE_EVENTS):
            if start:
                await asyncio.sleep(0)
            batch = decode(events[start : start + DECODE_EVENTS])
            self._healthy_at = self._loop.time()
            for watch_id in watch_ids:
                inbox = live.get(watch_id)
                if inbox is None:
                    continue
                if inbox.is_full:
                    self._cancel(inbox)
                    inbox.parked = True
                else:
                    inbox.receive(batch)

    def _on_canceled(self, canceled: watch_pb2.WatchCanceled, address: str) -> None:
        """React to a watch ended by the node: end it here, or create it again if that may succeed later.

        Raises `RpcFailure` if the node refuses the token of the stream, or the client should leave it.
        """
        inbox = self._live.pop(canceled.watch_id, None)
        error = canceled.error
        # A node may hear a leader that doesn't answer it. That may only be slow, so running watches stay.
        is_unheard = error.code == common_pb2.ERROR_CODE_NO_LEADER and self._hears_leader
        may_leave = is_unheard and self._tracker.balancers.may_be_balancer(address)
        if may_leave and not any(each.created for each in self._inboxes):
            raise RpcFailure(address, StatusCode.UNAVAILABLE, error.message, error)
        if inbox is None:
            return  # the client has asked for it
        if error.code == common_pb2.ERROR_CODE_OUT_OF_RANGE:
            detail = {**detail_of(error), "compacted_revision": canceled.compacted_revision}
            self._end([inbox], OutOfRangeError(error.message, field=error.field, detail=detail))
            return
        if error.code == common_pb2.ERROR_CODE_UNAUTHENTICATED:
            raise RpcFailure(address, StatusCode.UNAUTHENTICATED, error.message, error)
        # If a limit is reached, a new watch gets the error. An existing one continues when there is room.
        is_limit = error.code == common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED
        may_retry = inbox.created or self._loop.time() < self._stream_closed_at + STREAM_ENDS_S
        if is_retryable(error) or (is_limit and may_retry):
            self._note_failure(address, error.message or "ended the watch")
            inbox.attempts += 1
            self._loop.call_later(backoff_s(inbox.attempts), self._create_unless_live, inbox)
            return
        self._end([inbox], as_error(error))


class _Progress:
    """Notices that a stream's node applies nothing, although another node is ahead."""

    def __init__(self) -> None:
        self._index = 0
        self._behind_since = math.inf

    def is_stuck(self, index: int, highest_index: int, heard_at: float) -> bool:
        """`index`: the node's applied index at the time `heard_at`; 0: unknown."""
        if index != self._index:
            self._index = index
            self._behind_since = math.inf
        if 0 < index < highest_index:
            self._behind_since = min(self._behind_since, asyncio.get_running_loop().time())
        return heard_at > self._behind_since + QUIET_S


def _refuses_token(failure: RpcFailure) -> bool:
    return failure.error is not None and failure.error.code == common_pb2.ERROR_CODE_UNAUTHENTICATED


def _hears_no_leader(status: cluster_pb2.StatusResponse) -> bool:
    return status.role != cluster_pb2.ROLE_LEADER and (
        not status.leader_id or status.leader_silent_ms > max(_SILENT_MS_MAX, 5 * status.heartbeat_ms)
    )
