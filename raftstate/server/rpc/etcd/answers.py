"""Builds answers in pieces, and limits the memory of large ones.

etcd answers a range in one message, and so does a watch with a revision. Such a message may have hundreds of
thousands of pairs. Serialized protobuf messages can be appended to each other, so it grows over many turns of
the loop.

Its size is unknown at first. So it begins in little memory, and begins again if that is not enough. A node
builds one large answer at a time, in memory that is reserved for the largest.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

from google.protobuf.message import Message

from raftstate.errors import ResourceExhaustedError
from raftstate.server.machine.rows.tables import LargeValueError
from raftstate.server.rpc.access import current_caller
from raftstate.server.rpc.etcd.wire import LENGTH_DELIMITED

SMALL_BYTES_MAX = 1 << 20
"""A larger answer waits for its turn to be built."""
ANSWER_BYTES_MAX = 128 << 20
"""gRPC copies a message in one turn of the loop. A larger one could delay heartbeats for too long."""
MEMORY_SHARE = 8
"""An answer may have this part of `client_memory_bytes`. With its copies, that fits into the share that large
answers may reserve (`budgets.reservations`).
"""
_LENGTH_BYTES = 4


class TooLargeError(ResourceExhaustedError):
    """An answer has outgrown its buffer."""


class Buffer:
    """A serialized message that grows up to `bytes_max`."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._data = io.BytesIO()

    def add(self, piece: Message | bytes) -> None:
        """Append the fields of a message. Raises `TooLargeError`."""
        self._data.write(piece if isinstance(piece, bytes) else piece.SerializeToString())
        if self._data.tell() > self.bytes_max:
            raise self.too_large()

    def too_large(self) -> TooLargeError:
        """Return the error for an answer that doesn't fit."""
        return TooLargeError(
            f"the answer has more than {self.bytes_max:,} bytes, this node's limit; give a range a limit, or"
            " let a watch ask for fragments"
        )

    @contextmanager
    def field(self, number: int) -> Iterator[None]:
        """Within this context, pieces go into the message in a field. Its number must be below 16."""
        self._data.write(bytes([number << 3 | LENGTH_DELIMITED]) + bytes(_LENGTH_BYTES))
        start = self._data.tell()
        yield
        length = self._data.tell() - start
        # The length was unknown when its room was reserved, so this varint is padded with zeros.
        *low, high = (length >> 7 * at & 0x7F for at in range(_LENGTH_BYTES))
        self._data.seek(start - _LENGTH_BYTES)
        self._data.write(bytes([*(each | 0x80 for each in low), high]))
        self._data.seek(0, io.SEEK_END)

    def value(self) -> bytes:
        """Return the message, without a copy."""
        return self._data.getvalue()


class LargeAnswers:
    """The large answers of one node. `memory_bytes`: its setting `client_memory_bytes`."""

    def __init__(self, memory_bytes: int) -> None:
        self.bytes_max = min(ANSWER_BYTES_MAX, memory_bytes // MEMORY_SHARE)
        self._building = asyncio.Lock()

    async def build(self, fill: Callable[[Buffer], Awaitable[None]]) -> bytes:
        """Return the answer that `fill` writes. If it turns out large, `fill` begins again in its turn.

        The answer counts as the current caller's.
        """
        answer = current_caller.get().answer
        raw = await _fill_if_fits(fill, answer.take_up_to(SMALL_BYTES_MAX))
        if raw is None:
            async with self.turn() as buffer:
                await fill(buffer)
                raw = buffer.value()
        answer.hold(len(raw))
        return raw

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[Buffer]:
        """Wait for the turn and the memory to build a large answer for the current caller. Don't wait for a
        client within this context.
        """
        answer = current_caller.get().answer
        answer.release()
        await answer.wait(self.bytes_max, None)  # first, because it may wait for its own slow client
        async with self._building:
            yield Buffer(self.bytes_max)


async def _fill_if_fits(fill: Callable[[Buffer], Awaitable[None]], bytes_max: int) -> bytes | None:
    buffer = Buffer(bytes_max)
    try:
        await fill(buffer)
    except (TooLargeError, LargeValueError):
        return None
    return buffer.value()
