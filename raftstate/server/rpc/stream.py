"""The interface of a stream for the streaming services, whatever carries it."""

from __future__ import annotations

from typing import Protocol

from google.protobuf.message import Message


class Stream(Protocol):
    """The node's side of a call with messages in both directions.

    Only one task may read, and one may write at a time. Both raise any exception if the call ends from
    outside, for instance because the client is gone. Handlers let it pass.
    """

    async def read(self) -> bytes | None:
        """Return the client's next message, serialized; None: the client has finished."""

    async def write(self, message: Message) -> None:
        """Send a message. The handler must not modify it afterwards. Waits while the client accepts no
        more.
        """
