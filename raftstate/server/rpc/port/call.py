"""The interface of a call for the port's handlers. gRPC's core carries it, or etcd's JSON gateway."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol

import grpc

from raftstate.server.node.eager import Waiter

Metadata = Sequence[tuple[str, str | bytes]]
Received = bytes | Exception | None
"""A message, or an error such as `ConnectionResetError`. None: the client sends no more."""


class PortCall(Protocol):
    """One call of a client. It is open until its status is sent, or either side cancels it."""

    path: str
    """The method, as in "/raftstate.v1.KV/Put"."""
    peer: str
    """The client's address. Calls over one connection have the same."""
    metadata: Metadata
    may_be_cancelled: bool
    """Its requests have ended. gRPC reports a cancel in the same way, until the call is closed."""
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

    def receive(self, done: Callable[[Received], None], /) -> None:
        """Ask for the client's next message, and call `done` once. Only one may be asked for at a time."""

    def watch(self) -> None:
        """Report a cancel at once. Otherwise that may take a moment, which saves work for short calls."""

    def send_headers(self, *, at_once: bool = True) -> None:
        """Tell the client that the call has begun. Raises `ConnectionResetError`.

        `at_once` False: the headers may wait a moment, to leave together with the first message.
        """

    def write(self, message: bytes) -> Awaitable[None]:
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
        """End the call with a status, after a last message if there is one. Only the first end counts."""

    def cancel(self, status: tuple[grpc.StatusCode, str] | None = None, /) -> None:
        """End the call without an answer. Send this status and its text, if that is still possible."""


def read(call: PortCall) -> Awaitable[bytes | None]:
    """Return a call's next message, or raise. See `Received`."""
    waiter: Waiter[bytes | None] = Waiter()
    call.receive(partial(waiter.resolve, at_once=True))
    return waiter
