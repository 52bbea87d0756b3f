"""A client's connections and background tasks on one event loop."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any, TypeVar

from raftstate._util.loop_calls import Call
from raftstate._util.tasks import Tasks
from raftstate._util.tls import Certificates
from raftstate.client.batching.pipeline import Pipeline
from raftstate.client.batching.reads import Reads
from raftstate.client.batching.shared_reads import SharedReads
from raftstate.client.connection.clock_check import ClockCheck
from raftstate.client.connection.leader import LeaderTracker
from raftstate.client.connection.tcp_streams import TcpStreams
from raftstate.client.connection.token import NO_TOKEN, Token
from raftstate.client.connection.transport import Transport
from raftstate.client.shared.writer import Writers
from raftstate.client.watch.checks import Checks
from raftstate.client.watch.stream import Watcher
from raftstate.protocol.clocks import Clocks

T = TypeVar("T")

FINISH_S = 1.0
"""How long `close` waits for work that passes a lock or leadership on, so that others need not wait for the
lease to expire.
"""

_POLL_S = 0.01
"""How often to check whether another event loop still runs. Loops don't announce their end."""

HOLDERS_WATCHED_MAX = 10
"""How many watches a client uses to notice that somebody has deleted the key of a lock that it holds. That is
rare, and the end of the lock's lease is noticed without a watch.
"""
WAITING_WATCHES_MAX = 100
"""How many watches a client uses to wait for locks."""
REGISTRATIONS_WATCHED_MAX = 10
"""How many watches a client uses for its registrations. The others poll."""

EXPIRING_PUTS_MAX = 500
"""Further puts with a TTL wait without a lease. In a longer queue, leases would end before their puts."""


class Connections:
    """The transport, the leader tracker, the pipeline of writes, the watches and the background tasks."""

    def __init__(
        self,
        endpoints: tuple[str, ...],
        loop: asyncio.AbstractEventLoop,
        transport: Transport,
        clocks: Clocks,
        cluster_id: int,
        timeout_s: float,
    ) -> None:
        self.loop = loop
        self.transport = transport
        self.tracker = LeaderTracker(endpoints, self.transport, cluster_id)
        self.clock_check = ClockCheck(clocks, self.tracker, self.transport, self.spawn)
        self.pipeline = Pipeline(self.transport, self.tracker)
        self.reads = Reads(self.transport, self.tracker)
        self.watcher = Watcher(self.transport, self.tracker, timeout_s)
        self.mirror_checks = Checks()
        self.writers = Writers()
        self.expiring_puts = asyncio.Semaphore(EXPIRING_PUTS_MAX)
        self.holder_watches = asyncio.Semaphore(HOLDERS_WATCHED_MAX)
        self.waiter_watches = asyncio.Semaphore(WAITING_WATCHES_MAX)
        self.registration_watches = asyncio.Semaphore(REGISTRATIONS_WATCHED_MAX)
        self._background = Tasks()
        self._finishing = Tasks()
        self._closing: asyncio.Task[None] | None = None

    def spawn(self, work: Coroutine[Any, Any, T], name: str, *, finishes: bool = False) -> asyncio.Task[T]:
        """Run a coroutine in the background. Closing the client cancels it; with `finishes`, only after
        `FINISH_S`.
        """
        tasks = self._finishing if finishes else self._background
        return tasks.keep(self.loop.create_task(work, name=name))

    async def close_from_any_loop(self) -> None:
        """Close everything once. If cancelled, that continues, and another call waits for it."""
        if self.loop is not asyncio.get_running_loop():
            if not await self._close_on_own_loop():
                await self.transport.close()
            return
        closing = self._closing
        if closing is None or closing.cancelled():  # perhaps before it began
            closing = asyncio.create_task(self.close(), name="raftstate-close")
            self._closing = closing
        if not closing.done():
            await asyncio.wait([closing])
        if not closing.cancelled():
            closing.result()

    async def _close_on_own_loop(self) -> bool:
        """Return False if that loop has ended, or ends before everything is closed."""
        closing = Call(self.close_from_any_loop())
        closing.post(self.loop, closing.begin)
        while not closing.is_known:
            if not self.loop.is_running():
                closing.cancel()
                return False
            await asyncio.sleep(_POLL_S)
        try:
            closing.result()
        except asyncio.CancelledError:  # the loop is ending
            return False
        return True

    async def close(self) -> None:
        """Close everything, in an order that allows closing the session. Errors or a cancellation in one part
        don't keep the others from being closed.
        """
        async with contextlib.AsyncExitStack() as parts:
            for part in (self.tracker, self.transport, self.pipeline, self.watcher):
                parts.push_async_callback(part.close)
            await self._finishing.wait(FINISH_S)
            await Tasks(self._background | self._finishing).stop()


def to_nodes(certificates: Certificates | None = None, token: Token = NO_TOKEN) -> Transport:
    """Return a transport to the nodes of a cluster. With certificates, it uses TLS."""
    from raftstate.client.connection.channels import Channels  # only a cluster needs gRPC

    channels = Channels(certificates, token)
    streams = TcpStreams(channels, certificates, token)
    channels.on_move = streams.disconnect
    return SharedReads(streams)
