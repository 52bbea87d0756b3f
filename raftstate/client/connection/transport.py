"""The interface through which a client's messages reach a node.

`channels.Channels` implements it with gRPC. Another implementation reaches a node within this process without
a socket. In both, all failures are `RpcFailure`s.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar, runtime_checkable

from typing_extensions import override

Request = TypeVar("Request")
Response = TypeVar("Response")
Outgoing = TypeVar("Outgoing", contravariant=True)
Incoming = TypeVar("Incoming", covariant=True)
Metadata = tuple[tuple[str, str], ...]
"""The headers of a gRPC call."""


@dataclass(frozen=True, slots=True)
class Method(Generic[Request, Response]):
    """A method of the wire contract. `name`: the service's and the method's name, for example "KV/Get"."""

    name: str
    request: type[Request]
    response: type[Response]

    @property
    def path(self) -> str:
        """The method's full gRPC path."""
        return f"/raftstate.v1.{self.name}"


class Stream(Protocol[Outgoing, Incoming]):
    """A call with a stream of messages in both directions."""

    async def write(self, message: Outgoing) -> None:
        """Send a message. Waits while the node accepts no more. Raises `RpcFailure` if the call has ended."""

    async def read(self) -> Incoming | None:
        """Return the next message; None: the node has ended the call normally.

        Raises `RpcFailure` if it ended with an error.
        """

    def cancel(self) -> None:
        """End the call. Harmless if it has ended."""


class Transport(Protocol):
    """Calls to nodes by address. Belongs to one event loop."""

    async def unary(
        self,
        address: str,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        silent_s: float | None = None,
    ) -> Response:
        """Call a method and return its response.

        Args:
            address: the node's address.
            method: the method to call.
            request: the request.
            timeout_s: the timeout for the response.
            silent_s: how long the node may be completely silent, if there are others to ask; None: the whole
                timeout.

        Raises `RpcFailure`, `ClosedError` after `close`, and `FailedPreconditionError` if this process may
        not make calls.
        """

    def stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        """Begin a call of a streaming method. Raises the errors of `unary`, except `RpcFailure`."""

    async def close(self) -> None:
        """End everything for good. Open calls fail."""


@runtime_checkable
class Reconnecting(Protocol):
    """A transport whose connections may pass a load balancer."""

    def reconnect(self, address: str) -> None:
        """Use a new connection for later calls. Open calls go on."""


def reconnect(transport: Transport, address: str) -> None:
    """Call `Reconnecting.reconnect`, if the transport has it."""
    if isinstance(transport, Reconnecting):
        transport.reconnect(address)


@runtime_checkable
class Remembering(Protocol):
    """A transport that keeps something for each address."""

    def drop_address(self, address: str) -> None:
        """Let go of an address that is no member's any more. Open calls go on."""


def drop_address(transport: Transport, address: str) -> None:
    """Call `Remembering.drop_address`, if the transport has it."""
    if isinstance(transport, Remembering):
        transport.drop_address(address)


def has_tls(transport: Transport) -> bool:
    """Return whether a transport says that each new connection costs a node a handshake."""
    return getattr(transport, "has_tls", False)


class LazyStream(Stream[Request, Response]):
    """A `Stream` that is opened when first used. `open` raises the errors of that first use."""

    def __init__(self, open: Callable[[], Awaitable[Stream[Request, Response]]]) -> None:
        self._open = open
        self._opening = asyncio.Lock()
        self._stream: Stream[Request, Response] | None = None
        self._is_cancelled = False

    @override
    async def write(self, message: Request) -> None:
        await (self._stream or await self._opened()).write(message)

    @override
    async def read(self) -> Response | None:
        return await (self._stream or await self._opened()).read()

    @override
    def cancel(self) -> None:
        self._is_cancelled = True
        if self._stream is not None:
            self._stream.cancel()

    async def _opened(self) -> Stream[Request, Response]:
        async with self._opening:
            if self._stream is None:
                self._stream = await self._open()
                if self._is_cancelled:
                    self._stream.cancel()
            return self._stream
