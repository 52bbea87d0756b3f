"""The Watch service: changes to keys as they happen, over one stream for any number of watches.

    read ──> create, cancel, progress, in the order they came ──┐
                                                                ├──> the node's watches of this stream
    write <── their events and news, one message at a time <────┘

Nothing is queued here except the message being written. `Watches` limits the memory for a slow client,
and disconnects the client if others need that memory. If the creation of a watch is refused, the answer takes
the place of the watch and the stream continues. A malformed request ends the stream.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import closing
from itertools import chain, takewhile

from google.protobuf.message import Message

from raftstate.errors import ClosedError, InvalidArgumentError, NoLeaderError
from raftstate.pb.v1 import watch_pb2
from raftstate.server.machine.types import covers
from raftstate.server.machine.users import Need, Rights
from raftstate.server.node.eager import need_task
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.service import TIMEOUT_S_DEFAULT, WatchNews, WatchSpec
from raftstate.server.node.watch.stream import Watches
from raftstate.server.rpc.access import Caller, current_caller, missing_right
from raftstate.server.rpc.conversion import canceled_message, watch_message
from raftstate.server.rpc.required_rights import METHODS
from raftstate.server.rpc.stream import Stream
from raftstate.server.rpc.validation import check_known, check_watch, decode

LEADER_SILENT_MS_MAX = 2_000
"""A node that has heard no leader for this long is cut off, as the Python client also decides from the node's
status. These are five default election timeouts, so an ordinary election ends no watch.
"""
HEARTBEAT_S = 2.5
"""If a client has asked for heartbeats, its stream is silent for at most this long, and one `_SWEEP_S`."""
_SWEEP_S = 0.125
"""One timer sends the heartbeats of all streams, because waking the process for each would cost more."""


class WatchHandlers:
    """Answers for one node."""

    def __init__(self, service: LocalService) -> None:
        self.service = service
        self.heartbeats = _Heartbeats()
        self.messages = _Messages(service)

    async def watch(self, stream: Stream) -> None:
        """Serve a stream until the client has finished and no watch is left.

        Raises `InvalidArgumentError` if a request is malformed, and `ClosedError` if the node stops.
        """
        with closing(self.service.watches()) as watches:
            try:
                await _WatchStream(self, watches, stream).serve()
            finally:
                self.heartbeats.remove(watches)


def _hears_leader(service: LocalService) -> bool:
    return (
        service.leader_id != 0 and service.leader_silent_ms <= LEADER_SILENT_MS_MAX * service.timing.stretch
    )


class _Messages:
    """Converts news. In a fleet, many streams get the same news at once, and share a message."""

    def __init__(self, service: LocalService) -> None:
        self._service = service
        self._last: tuple[WatchNews, watch_pb2.WatchResponse] | None = None

    def of(self, news: WatchNews) -> watch_pb2.WatchResponse:
        if self._last is None:
            asyncio.get_running_loop().call_soon(self._forget)
        elif self._last[0] == news:
            return self._last[1]
        message = watch_message(self._service, news)
        message.hears_leader = _hears_leader(self._service)
        self._last = news, message
        return message

    def _forget(self) -> None:
        self._last = None


class _Heartbeats:
    """Sends progress notes on silent streams, so that their clients need not ask whether the node lives."""

    def __init__(self) -> None:
        self._due_at: dict[Watches, float] = {}
        """The earliest comes first."""
        self._timer: asyncio.TimerHandle | None = None

    def postpone(self, watches: Watches, loop: asyncio.AbstractEventLoop) -> None:
        """Let a stream's next heartbeat be due in `HEARTBEAT_S`."""
        self._due_at.pop(watches, None)
        self._due_at[watches] = loop.time() + HEARTBEAT_S
        if self._timer is None:
            self._timer = loop.call_later(HEARTBEAT_S, self._send_due)

    def remove(self, watches: Watches) -> None:
        self._due_at.pop(watches, None)

    def _send_due(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        self._timer = None
        for watches in list(takewhile(lambda each: self._due_at[each] <= now, self._due_at)):
            self.remove(watches)
            watches.heartbeat()
        if self._due_at:
            wait_s = next(iter(self._due_at.values())) - now
            self._timer = loop.call_later(max(wait_s, _SWEEP_S), self._send_due)


class WatchRights:
    """Ends a stream if its caller loses the right to one of its watches."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._needs: dict[int, Sequence[Need]] = {}
        """The rights that each watch requires, by watch id."""
        self._rights: Rights | None = None
        """The rights against which `_needs` were last checked."""
        if not caller.is_program:
            caller.recheck = self.check

    def add(self, watch_id: int, create: Message) -> None:
        """Take note of a watch, given its request."""
        self._needs[watch_id] = tuple(METHODS["Watch/Watch"](create))
        self._rights = None  # they may have changed since the request was checked

    def remove(self, watch_id: int) -> None:
        """Take note that a watch has ended."""
        self._needs.pop(watch_id, None)

    async def check(self) -> None:
        """Check that the caller may still watch these keys.

        Raises `UnauthenticatedError` if it is no user any more. If only some watches are now forbidden,
        raises `NoLeaderError`: the client then creates all of them again, and only the forbidden ones are
        refused.
        """
        # If an election or a slow leader ended the streams, all their clients would connect again.
        rights = await self._caller.rights(confirm_s=LEADER_SILENT_MS_MAX / 1_000)
        if rights is self._rights or rights is None:
            return
        fault = missing_right(rights, chain.from_iterable(self._needs.values()))
        if fault is not None:
            raise NoLeaderError(f"rights have changed: {fault.message}")
        self._rights = rights


class _WatchStream:
    """One stream: a reader and a writer."""

    def __init__(self, handlers: WatchHandlers, watches: Watches, stream: Stream) -> None:
        self._heartbeats = handlers.heartbeats
        self._messages = handlers.messages
        self._loop = asyncio.get_running_loop()
        self._wants_heartbeats = False
        self._service = handlers.service
        self._watches = watches
        self._stream = stream
        self._writing = asyncio.Lock()
        self._open = 0
        """The number of active watches."""
        self._all_read = False
        self._caller = current_caller.get()
        self._rights = WatchRights(self._caller)
        self._require_leader: set[int] = set()
        """The ids of the watches that end when this node is cut off."""
        self._checks_leader = False

    async def serve(self) -> None:
        await need_task()
        try:
            async with asyncio.TaskGroup() as tasks:
                watched = tasks.create_task(self._watches.until_given_up())
                writer = tasks.create_task(self._write_news())
                writer.add_done_callback(lambda _: watched.cancel())
                await self._read_requests()
                self._all_read = True
                if not (self._open or self._writing.locked()):  # a message must count until it has left
                    writer.cancel()
        except ExceptionGroup as group:
            # The first failure cancelled all other tasks. Usually the client has disconnected.
            raise group.exceptions[0] from None

    async def _read_requests(self) -> None:
        while (raw := await self._stream.read()) is not None:
            await self._handle(decode(watch_pb2.WatchRequest, raw))
            del raw  # an idle stream must not keep its last request

    async def _handle(self, request: watch_pb2.WatchRequest) -> None:
        kind = request.WhichOneof("request")
        if kind == "create":
            await self._create(request)
            return
        check_known(request)
        if kind == "cancel":
            self._watches.cancel(request.cancel.watch_id)
        elif kind == "progress" and request.progress.repeat:
            self._wants_heartbeats = True
            self._watches.heartbeat()
        elif kind == "progress":
            self._watches.request_progress()
        else:
            raise InvalidArgumentError(
                "a request must hold create, cancel or progress, got none of them", field="request"
            )

    async def _create(self, request: watch_pb2.WatchRequest) -> None:
        """Add a watch, or answer why that is refused."""
        create = request.create
        self._open += 1
        try:
            check_known(request)
            check_watch(create)
            await self._caller.require("Watch/Watch", create)
            start, end = covers(create.key, create.range_end)
            spec = WatchSpec(
                watch_id=create.watch_id,
                start=start,
                end=end,
                start_revision=create.start_revision,
                prev_kv=create.prev_kv,
                progress_notify=create.progress_notify,
                no_put=create.no_put,
                no_delete=create.no_delete,
            )
            await self._watches.create(spec, timeout_s=TIMEOUT_S_DEFAULT)
            # Not earlier: if the id is taken, `create` raises, and the needs of the other watch must stay.
            self._rights.add(create.watch_id, create)
            if create.require_leader:
                self._require_leader.add(create.watch_id)
                if not self._checks_leader:
                    self._check_leader()
        except ClosedError:
            raise
        except Exception as error:  # noqa: BLE001 - becomes the answer, which logs unexpected errors
            self._open -= 1
            refused = canceled_message(self._service, create.watch_id, error)
            refused.hears_leader = _hears_leader(self._service)
            await self._write(refused)

    def _check_leader(self) -> None:
        """If this node is cut off, end the watches that require a leader. Otherwise check again in time."""
        if self._watches.is_closed:
            return
        silent_ms = self._service.leader_silent_ms
        left_ms = LEADER_SILENT_MS_MAX * self._service.timing.stretch - silent_ms
        self._checks_leader = left_ms > 0
        if self._checks_leader:
            asyncio.get_running_loop().call_later(left_ms / 1e3, self._check_leader)
            return
        message = f"this node has heard no leader for {silent_ms} ms; continue the watch at another node"
        error = NoLeaderError(message, detail={"term": self._service.term, "leader_silent_ms": silent_ms})
        for watch_id in self._require_leader:
            self._watches.cancel(watch_id, error)

    async def _write_news(self) -> None:
        while not self._all_read or self._open:
            news = await self._watches.next()
            for end in news.ended:  # before any wait, after which another watch may have the id
                self._rights.remove(end.watch_id)
                self._require_leader.discard(end.watch_id)
            if not self._service.users.is_open:
                await self._rights.check()
            self._open -= len(news.ended)
            writing = self._write(self._messages.of(news))
            del news  # the message has a copy of them while it is written
            await writing

    async def _write(self, message: watch_pb2.WatchResponse) -> None:
        if self._wants_heartbeats:
            self._heartbeats.postpone(self._watches, self._loop)
        await self._writing.acquire()  # `async with` takes twice as long
        try:
            await self._stream.write(message)
        finally:
            self._writing.release()
