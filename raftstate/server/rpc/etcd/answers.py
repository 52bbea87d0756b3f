"""Builds answers in pieces, and limits the memory of large ones.

etcd answers a range in one message, and so does a watch with a revision. Such a message may have hundreds of
thousands of pairs. Serialized protobuf messages can be appended to each other, so it grows over many turns of
the loop.

A node builds one large answer at a time, and begins it only while few others are on their way to clients.
"""

from __future__ import annotations

import asyncio
import io
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

from google.protobuf.message import Message

from raftstate._util.logs import get_logger
from raftstate.errors import ResourceExhaustedError
from raftstate.server.node.watch.turns import WAIT_NS_MAX
from raftstate.server.rpc.access import Caller
from raftstate.server.rpc.etcd.wire import LENGTH_DELIMITED

SMALL_BYTES_MAX = 1 << 20
ANSWER_BYTES_MAX = 128 << 20
"""gRPC copies a message in one turn of the loop. A larger one could delay heartbeats for too long."""
MEMORY_SHARE = 8
"""An answer may have this part of `client_memory_bytes`. Two such answers may be on their way, and each has
two copies. So large answers take at most half of that memory.
"""
_LENGTH_BYTES = 4

log = get_logger("raftstate.server.rpc")


class TooLargeError(ResourceExhaustedError):
    """An answer has outgrown its buffer."""


class Buffer:
    """A serialized message that grows up to `bytes_max`."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._data = io.BytesIO()

    def add(self, piece: Message | bytes) -> None:
        """Append the fields of a message. Raises `TooLargeError`."""
        self._data.write(serialized(piece))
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


def serialized(message: Message | bytes) -> bytes:
    """Return a message's bytes."""
    return message if isinstance(message, bytes) else message.SerializeToString()


class LargeAnswers:
    """The large answers of one node. `memory_bytes`: its setting `client_memory_bytes`."""

    def __init__(self, memory_bytes: int) -> None:
        self.bytes_max = min(ANSWER_BYTES_MAX, memory_bytes // MEMORY_SHARE)
        self._building = asyncio.Lock()
        self._sending: dict[Caller, tuple[int, float]] = {}
        """The size of each answer that is on its way, and since when. The oldest comes first."""
        self._sent = asyncio.Event()

    async def build(self, fill: Callable[[Buffer], Awaitable[None]]) -> bytes:
        """Return the answer that `fill` writes. If it turns out large, `fill` begins again in its turn."""
        with suppress(TooLargeError):
            buffer = Buffer(SMALL_BYTES_MAX)
            await fill(buffer)
            return buffer.value()
        del buffer  # any number of calls may wait
        async with self.turn() as buffer:
            await fill(buffer)
            return buffer.value()

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[Buffer]:
        """Wait for the turn to build a large answer. Don't wait for a client within this context."""
        async with self._building:
            while sum(size for size, _ in self._sending.values()) > self.bytes_max:
                await self._wait_for_room()
            yield Buffer(self.bytes_max)

    async def _wait_for_room(self) -> None:
        oldest, (size, since_s) = next(iter(self._sending.items()))
        left_s = since_s + WAIT_NS_MAX / 1e9 - time.monotonic()
        if left_s > 0:
            self._sent.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._sent.wait(), left_s)
            return
        log.warning(
            "a client reads a large answer too slowly while others wait, so its call is ended",
            client=oldest.address,
            held_bytes=size,
        )
        del self._sending[oldest]
        oldest.memory.break_stream()

    @contextmanager
    def sending(self, caller: Caller, size_bytes: int) -> Iterator[None]:
        """Count a large answer while it is on its way."""
        self._sending[caller] = size_bytes, time.monotonic()
        caller.memory.add(size_bytes)  # gRPC's copy; the stream counts ours
        try:
            yield
        finally:
            caller.memory.add(-size_bytes)
            self._sending.pop(caller, None)
            self._sent.set()
