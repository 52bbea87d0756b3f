"""Connects the product's client with its services. Messages take time, and connections break.

It replaces gRPC. Messages on a stream arrive in order. A stream ends when its node crashes, and sometimes
without a reason in the middle of a transfer.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Generic, cast

from google.protobuf.message import Message
from typing_extensions import override

from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.transport import Method, Request, Response, Stream, Transport
from raftstate.server.rpc.access import Caller, Gate
from raftstate.server.rpc.methods import StreamMethod, UnaryMethod, call, serve
from raftstate.server.rpc.refusals import RefusedError, status_text

if TYPE_CHECKING:
    from chaos.sim.run.simulation import Simulation
    from chaos.sim.world.serving import Serving

BREAKS = 0.04
"""Share of messages after which a stream breaks, while they are being answered."""
BREAKS_WITHIN_S = 0.01
LATE_S = 0.01
"""How long a node may continue a call after it has learned that the caller is gone."""
ANSWER_FRACTION = 0.9
"""Share of a call's timeout after which the node answers, so that the answer arrives before the deadline."""


class SimWire(Transport):
    """Implements `client.transport.Transport`. `random`: the random numbers of its client."""

    def __init__(self, sim: Simulation, random: random.Random) -> None:
        self._sim = sim
        self.random = random
        self._streams: list[_Call] = []
        self._packet_ns: int | None = None
        self.redirected: dict[str, str] = {}
        """Addresses of removed nodes that now lead to another address, as by a changed DNS record."""

    @contextmanager
    def in_one_packet(self) -> Iterator[None]:
        """Let all messages in this context take the same time, so that they can arrive together."""
        self._packet_ns = self.delay_ns()
        try:
            yield
        finally:
            self._packet_ns = None

    @override
    async def unary(
        self,
        address: str,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        silent_s: float | None = None,
    ) -> Response:
        timeout_s = min(timeout_s, silent_s or timeout_s)
        one = _Call(self, address)
        raw = cast(Message, request).SerializeToString()
        answered: asyncio.Future[Response] = asyncio.get_running_loop().create_future()

        def answer(response: Message | RpcFailure) -> None:
            if answered.done():
                return
            if isinstance(response, RpcFailure):
                answered.set_exception(response)
            else:
                answered.set_result(cast(Response, response))

        async def work(serving: Serving) -> None:
            known = cast(UnaryMethod, serving.methods[method.name])
            response = await call(known, raw, timeout_s * ANSWER_FRACTION, Caller(Gate(serving.service)))
            one.tell(lambda: answer(response))

        one.begin(work, answer)
        try:
            async with asyncio.timeout(timeout_s):
                return await answered
        except TimeoutError:
            status = StatusCode.DEADLINE_EXCEEDED
            raise RpcFailure(address, status, f"no answer within {timeout_s:g} s", None) from None
        finally:
            one.end()

    @override
    def stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        stream = _ClientStream(self, address, method.name)
        self._streams = [each for each in self._streams if not each.is_over]
        self._streams.append(stream.call)
        return stream

    def reset(self) -> None:
        """Break all streams."""
        for each in self._streams:
            if not each.is_over:
                each.reset("reset")

    @override
    async def close(self) -> None:
        """Calls end with their callers here."""

    # -- for the calls

    def delay_ns(self) -> int:
        """Return how long the next message takes."""
        return self._packet_ns or int(self.random.uniform(1e5, 3e6))

    def now_ns(self) -> int:
        """Return the simulated time."""
        return self._sim.now_ns

    def later(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Call back after this many simulated seconds."""
        self._sim.later(delay_s, callback)

    def serving(self, address: str) -> Serving | None:
        """Return the node that serves an address; None: there is none."""
        for node in self._sim.cluster.nodes.values():
            if node.addresses[1] == self.redirected.get(address, address) and node.running:
                return node.serving
        return None


class _Way:
    """One direction of a call. Messages arrive in the order of sending."""

    def __init__(self, wire: SimWire) -> None:
        self._wire = wire
        self._last_ns = 0

    def send(self, arrive: Callable[[], None]) -> None:
        now_ns = self._wire.now_ns()
        self._last_ns = max(now_ns + self._wire.delay_ns(), self._last_ns + 1_000)
        self._wire.later((self._last_ns - now_ns) / 1e9, arrive)


class _Call:
    """The common part of unary calls and streams: the node may die, and the caller may leave."""

    def __init__(self, wire: SimWire, address: str) -> None:
        self._wire = wire
        self._address = address
        self._there, self._back = _Way(wire), _Way(wire)
        self._serving: Serving | None = None
        self._task: asyncio.Task[None] | None = None
        self.is_over = False
        """Whether no more answers come."""

    def begin(
        self,
        work: Callable[[Serving], Coroutine[Any, Any, None]],
        failed: Callable[[RpcFailure], None],
    ) -> None:
        """Start the node's part. `failed` is called with the error if it fails."""
        self._failed = failed

        async def watched(serving: Serving) -> None:
            try:
                await work(serving)
            except RefusedError as error:
                status, told = error.refusal
                failure = RpcFailure(self._address, status, status_text(told), told)
                self.tell(lambda: failed(failure))
            finally:
                serving.disconnect(self)

        def arrive() -> None:
            serving = self._serving = self._wire.serving(self._address)
            if serving is None:
                self.reset("refused")
                return
            serving.connect(self, lambda: self.reset("reset by peer"))
            serving.arrive(lambda: begin(serving))

        def begin(serving: Serving) -> None:
            # A node that was paused reads the messages in its sockets, even if the caller has gone.
            self._task = serving.serve(watched(serving))

        self._there.send(arrive)

    def send(self, arrive: Callable[[], None]) -> None:
        """Send something to the node."""

        def arrived() -> None:
            if self._serving is not None:
                self._serving.arrive(arrive)

        self._there.send(arrived)

    def tell(self, arrive: Callable[[], None]) -> None:
        """Send something back to the caller."""
        self._back.send(lambda: None if self.is_over else arrive())

    def reset(self, why: str) -> None:
        """Break the connection. Answers that are already on their way arrive before the caller learns of
        it.
        """
        failure = RpcFailure(self._address, StatusCode.UNAVAILABLE, f"connection {why}", None)

        def fail() -> None:
            self.is_over = True
            self._failed(failure)

        self.tell(fail)
        self._leave_node()

    def end(self) -> None:
        """The caller has left, or has everything that it wanted."""
        self.is_over = True
        self._leave_node()

    def _leave_node(self) -> None:
        def leave() -> None:
            if self._serving is not None:
                self._serving.disconnect(self)
                self._wire.later(self._wire.random.uniform(0, LATE_S), cancel)

        def cancel() -> None:
            if self._task is not None:
                self._task.cancel()

        self.send(leave)


class _NodeStream:
    """The node's side of a stream: `rpc.stream.Stream`."""

    def __init__(self, call: _Call, requests: asyncio.Queue[bytes], replies: asyncio.Queue[Message]) -> None:
        self.call = call
        self._requests, self._replies = requests, replies

    async def read(self) -> bytes | None:
        return await self._requests.get()

    async def write(self, message: Message) -> None:
        self.call.tell(lambda: self._replies.put_nowait(message))


class _ClientStream(Generic[Request, Response]):
    """The client's side of a stream: `client.transport.Stream`. Writers never have to wait here."""

    def __init__(self, wire: SimWire, address: str, name: str) -> None:
        self._requests: asyncio.Queue[bytes] = asyncio.Queue()
        self._replies: asyncio.Queue[Message | None] = asyncio.Queue()
        self._failure: RpcFailure | None = None
        self.call = _Call(wire, address)

        async def work(serving: Serving) -> None:
            stream = _NodeStream(self.call, self._requests, cast("asyncio.Queue[Message]", self._replies))
            await serve(cast(StreamMethod, serving.methods[name]), stream)
            self.call.tell(lambda: self._replies.put_nowait(None))

        self._wire = wire
        self.call.begin(work, self._fail)

    def _fail(self, failure: RpcFailure) -> None:
        self._failure = failure
        self._replies.put_nowait(None)

    async def write(self, message: Request) -> None:
        if self._failure is not None:
            raise self._failure
        raw = cast(Message, message).SerializeToString()
        self.call.send(lambda: self._requests.put_nowait(raw))
        drawn = self._wire.random
        if drawn.random() < BREAKS:
            self._wire.later(drawn.uniform(0, BREAKS_WITHIN_S), lambda: self.call.reset("reset"))

    async def read(self) -> Response | None:
        message = await self._replies.get()
        if message is None:
            self._replies.put_nowait(None)  # for further reads
            if self._failure is not None:
                raise self._failure
        return cast("Response | None", message)

    def cancel(self) -> None:
        self.call.end()
