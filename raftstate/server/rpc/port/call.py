"""The interface of a call for the port's handlers. gRPC's core carries it, or etcd's JSON gateway."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

import grpc

Metadata = Sequence[tuple[str, str | bytes]]


class PortCall(Protocol):
    """One call of a client. It is open until its status is sent, or either side cancels it."""

    path: str
    """The method, as in "/raftstate.v1.KV/Put"."""
    peer: str
    """The client's address. Calls over one connection have the same."""
    metadata: Metadata
    on_closed: Callable[[bool], object]
    """Called once the call is closed, with whether it was cancelled."""

    @property
    def is_open(self) -> bool:
        """Whether the client may still get an answer."""

    def remaining_s(self) -> float | None:
        """Return how many more seconds the client waits; None: it has set no deadline."""

    def until_spent_s(self, fraction: float, /) -> float:
        """Return in how many seconds the call will have spent this fraction of its time at this node.
        Negative: it has spent more. Without a deadline, this is many years.
        """

    def has_tls(self) -> bool:
        """Return whether the call's connection is encrypted."""

    def certificate_name(self) -> str:
        """Return the common name in the client's certificate; empty: it has shown none."""

    async def read(self) -> bytes | None:
        """Return the client's next message; None: it sends no more. Raises `ConnectionResetError`."""

    async def send_headers(self) -> None:
        """Tell the client that the call has begun. Raises `ConnectionResetError`."""

    async def write(self, message: bytes) -> None:
        """Send a message, and wait until another can be sent. Raises `ConnectionResetError`."""

    def finish(
        self,
        status: grpc.StatusCode = grpc.StatusCode.OK,
        details: str = "",
        trailers: Metadata = (),
        /,
        *,
        message: bytes | None = None,
    ) -> None:
        """End the call with a status, after a last message if there is one. A closed call is left alone."""

    def cancel(self) -> None:
        """End the call without an answer."""

    def abort(self, status: grpc.StatusCode, details: str, /) -> None:
        """Do the same as `cancel`, but send this status if that is still possible."""
