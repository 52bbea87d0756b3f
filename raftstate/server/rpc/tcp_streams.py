"""Serves streams over plain TCP besides gRPC; see `framing` for the format.

This is for the Python client, for which gRPC itself takes most of the time of a message. Everything else is
the same: handlers, limits, refusals and metrics.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Iterable, Mapping

from google.protobuf.message import Message
from grpc import StatusCode

from raftstate._util import tls_listener
from raftstate._util.tasks import Tasks
from raftstate._util.tls_listener import Acceptor, Security
from raftstate.protocol.framing import HEAD_BYTES, Frames, FrameTooLongError, Kind, opened_by
from raftstate.server.rpc.access import Caller, Gate, Proof
from raftstate.server.rpc.meter import Meter
from raftstate.server.rpc.methods import Method, StreamMethod, serve
from raftstate.server.rpc.port.serving import kind_of
from raftstate.server.rpc.refusals import Refusal, RefusedError

OPEN_S = 5.0
"""Connections without a request are closed after this time."""
CLOSE_S = 1.0
"""How long a client may take to close the connection after its stream has ended."""
BACKLOG = 4_096
"""Connections that may wait to be accepted. A further one waits a second for TCP to try again."""


class FrameServer(ABC):
    """Serves connections that carry frames. Subclasses listen, and decide who may call what.

    Args:
        meter: counts the calls.
        body_bytes_max: the maximum size of a message.
    """

    def __init__(self, meter: Meter, body_bytes_max: int) -> None:
        self._meter = meter
        self._body_bytes_max = body_bytes_max
        self._servers: list[asyncio.Server | Acceptor] = []
        self._serving = Tasks()

    def stop_accepting(self) -> None:
        """Accept no more streams. Open ones go on."""
        for server in self._servers:
            server.close()
        self._servers.clear()

    async def stop(self, grace_s: float) -> None:
        """Accept no more streams, wait up to `grace_s` seconds for the open ones, and cancel the rest."""
        self.stop_accepting()
        await self._serving.wait(grace_s)
        await self._serving.stop()

    def _connected(self) -> Frames:
        frames = Frames(self._body_bytes_max, is_admitted=False)
        serving = self._serving.start(self._serve(frames), name="raftstate-stream")
        # As with gRPC, the handler is cancelled when its client disconnects.
        frames.closed.add_done_callback(lambda _: serving.cancel())
        return frames

    async def _serve(self, frames: Frames) -> None:
        try:
            with contextlib.suppress(TimeoutError, FrameTooLongError, ValueError):
                async with asyncio.timeout(OPEN_S):
                    opening = await frames.receive()
                if opening is not None and opening.kind == Kind.OPEN:
                    await self._serve_opened(frames, *opened_by(opening.body))
        finally:
            frames.close()

    @abstractmethod
    async def _serve_opened(self, frames: Frames, token: int, name: str, user_token: str) -> None:
        """Serve a connection, which has named a method. Returning without an answer refuses it."""

    async def _serve_stream(self, frames: Frames, method: StreamMethod, caller: Caller) -> None:
        with contextlib.closing(caller):
            await self._answer(
                frames, method, serve(method, ServedStream(frames, self._meter, caller), caller)
            )

    async def _answer(self, frames: Frames, method: Method, serving: Awaitable[None]) -> None:
        frames.send(Kind.OPENED)
        kind = kind_of(method)
        status = StatusCode.CANCELLED
        began_s = time.perf_counter()
        self._meter.started[kind] += 1
        try:
            await serving
            frames.send(Kind.END)
            status = StatusCode.OK
        except RefusedError as error:
            status = error.refusal.status
            frames.send(Kind.REFUSED, _encode_refusal(error.refusal))
        except FrameTooLongError:
            status = StatusCode.RESOURCE_EXHAUSTED
            raise
        except ConnectionResetError:
            pass  # the client has gone
        finally:
            self._meter.count_ended(kind, status.name, time.perf_counter() - began_s)
        await frames.ignore_rest(CLOSE_S)


class StreamServer(FrameServer):
    """A node's port for these streams.

    Args:
        methods: the node's methods.
        meter: counts the calls.
        gate: knows who may make calls.
        body_bytes_max: the maximum size of a message.
        security: the port's security requirements; None: the port is plain.
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        meter: Meter,
        gate: Gate,
        body_bytes_max: int,
        security: Security | None = None,
    ) -> None:
        super().__init__(meter, body_bytes_max)
        self.token = secrets.randbits(64)
        """Identifies this run of the node, because another process may use its port later."""
        self._methods = methods
        self._gate = gate
        gate.files.count_streams = self._count_connections
        self._security = security
        self.port = -1
        """Negative until it listens."""

    async def start(self, addresses: Iterable[str], port: int) -> int:
        """Listen on the same port of all these IP addresses, and return it. 0 lets the system choose.

        Raises `OSError`, and then listens nowhere.
        """
        try:
            for address in addresses:
                listener = listen(address, port)
                port = listener.getsockname()[1]
                self.port = port
                # uvloop's own server would accept only one connection in each turn of the loop.
                self._servers.append(
                    await tls_listener.serve(
                        self._connected, [listener], self._security, has_room=self._has_room
                    )
                )
        except OSError:
            self.stop_accepting()
            raise
        return port

    def _has_room(self) -> bool:
        return self._count_connections() < self._gate.files.streams_max

    def _count_connections(self) -> int:
        return len(self._serving) + sum(each.pending for each in self._servers if isinstance(each, Acceptor))

    async def _serve_opened(self, frames: Frames, token: int, name: str, user_token: str) -> None:
        method = self._methods.get(name)
        # After a refusal the client uses gRPC, which reports the problem.
        if token == self.token and isinstance(method, StreamMethod):
            proof = Proof(user_token, frames.certificate_name, frames.peer)
            caller = Caller(self._gate, proof, frames.abort)
            await self._serve_stream(frames, method, caller)


def listen(address: str, port: int) -> socket.socket:
    """Return a listening socket. As with gRPC, :: includes all IPv4 addresses."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    is_dual = address == "::" and socket.has_dualstack_ipv6()
    return socket.create_server((address, port), family=family, dualstack_ipv6=is_dual, backlog=BACKLOG)


def _encode_refusal(refusal: Refusal) -> bytes:
    number: int = refusal.status.value[0]
    return bytes((number,)) + refusal.error.SerializeToString()


class ServedStream:
    """The node's side of a stream over plain TCP. Handlers use it as a `stream.Stream`."""

    def __init__(self, frames: Frames, meter: Meter, caller: Caller) -> None:
        self._frames = frames
        self._caller = caller
        self._memory = caller.memory
        self._meter = meter

    async def read(self) -> bytes:
        """Return the client's next message, serialized. It counts towards the client's memory."""
        if self._frames.on_received is None:
            self._memory.add(self._frames.buffered_bytes)
            self._frames.on_received = self._memory.add
            self._frames.before_large = self._reserve
            self._frames.admit()  # a handler runs only after its caller has shown a valid token
        if self._caller.upload is not None:  # the handler has not taken it over
            self._caller.upload.release()
        frame = await self._frames.receive()
        if frame is None or frame.kind != Kind.MESSAGE:
            raise ConnectionResetError("the client has gone")
        self._meter.received_bytes += len(frame.body)
        self._memory.add(-HEAD_BYTES - len(frame.body))
        if self._caller.upload is not None:
            self._caller.upload.end_transfer()
        return frame.body

    async def _reserve(self, size_bytes: int) -> None:
        upload = self._caller.upload or self._caller.new_upload()
        self._caller.upload = upload
        await upload.wait(size_bytes, None)
        upload.begin_transfer()

    async def write(self, message: Message) -> None:
        """Send a message. Raises `ConnectionResetError` if the client has gone."""
        if not self._frames.is_open:
            raise ConnectionResetError("the client has gone")
        body: bytes = message.SerializeToString()
        self._meter.sent_bytes += len(body)
        self._frames.send(Kind.MESSAGE, body)
        if self._frames.must_drain:
            self._memory.add(len(body))
            await self._frames.drain()
            self._memory.add(-len(body))
