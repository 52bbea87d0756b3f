"""Messages over a plain connection: the fast path between the Python client and a node, and the only one
between the processes that share a folder.

A frame consists of a kind (1 byte), the length of its body (4 bytes, big-endian) and the body. One connection
carries one stream, so TCP's flow control applies to the stream:

    client                        node
    OPEN  token, method,
          user's token      ->
                            <-    OPENED
    MESSAGE                 <->   MESSAGE        any number, either way
                            <-    END | REFUSED  status, error

A client ends a stream by closing the connection. The token is a random number that the node draws when it
starts, and only reveals on its client port. So this port is useless to anybody who can't reach the client
port, and a client notices if another node now uses the port.

A folder's socket needs no token, and also carries unary calls. Each is a stream with one message each way;
the request begins with its timeout. Opening the method `HAND_OVER` there asks the node to leave the folder to
the caller. The answer is an END with the reason for a refusal, or an empty one.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import struct
from collections import deque
from collections.abc import Awaitable, Callable
from enum import IntEnum
from typing import cast

import msgspec
from typing_extensions import override

from raftstate._util.address import join_socket_address
from raftstate._util.inherited import leave_to_parent
from raftstate._util.tls import name_of

_HEAD = struct.Struct("!BI")
HEAD_BYTES = _HEAD.size
_TOKEN = struct.Struct("!Q")
_TIMEOUT = struct.Struct("!d")
HAND_OVER = "Folder/HandOver"
_READ_AHEAD_BYTES = 1 << 20
"""The maximum size of received frames that nobody has taken yet. Then the connection is not read further."""
LARGE_BYTES = (1 << 20) + (64 << 10)
"""A larger frame may have to wait for its memory: see `Frames.before_large`. A full batch is smaller."""
_TURN_BYTES = 16 << 10
"""A sender gives other tasks a turn after this many bytes, because a fast reader would never make it wait."""
_TURN_FRAMES = 8
"""It also does so after this many frames."""
OPENING_BYTES_MAX = 16 << 10
"""The maximum size of the frame that opens a stream. gRPC accepts no longer tokens, either."""
_SILENT_S = 10
"""After this much silence, the system checks whether the connection is still alive."""
_ANSWER_S = 5
"""How long the answer to that check may take."""
_STUCK_MS = 15_000
"""How long sent data may remain unacknowledged. A program that does not read for a moment is not a broken
connection.
"""


class Kind(IntEnum):
    """The kind of a frame."""

    OPEN = 1
    OPENED = 2
    MESSAGE = 3
    END = 4
    REFUSED = 5


class Frame(msgspec.Struct, frozen=True):
    """A received frame."""

    kind: int
    body: bytes


def opening(token: int, method: str, user_token: str = "") -> bytes:
    """Return the body of the frame that opens a stream. `user_token`: the user's token; empty: none."""
    return _TOKEN.pack(token) + "\0".join((method, user_token) if user_token else (method,)).encode()


def opened_by(body: bytes) -> tuple[int, str, str]:
    """Return the token, the method and the user's token. This is the inverse of `opening`. Raises
    `ValueError` if the body is malformed.
    """
    if len(body) < _TOKEN.size:
        raise ValueError(f"{len(body)} bytes open no stream")
    method, _, user_token = body[_TOKEN.size :].decode().partition("\0")
    return _TOKEN.unpack_from(body)[0], method, user_token


def with_timeout(timeout_s: float, request: bytes) -> bytes:
    """Return the body of a unary call's request."""
    return _TIMEOUT.pack(timeout_s) + request


def timed_request(body: bytes) -> tuple[float, bytes]:
    """Return the timeout and the request. This is the inverse of `with_timeout`."""
    return _TIMEOUT.unpack_from(body)[0], body[_TIMEOUT.size :]


class FrameTooLongError(Exception):
    """The other end sent a frame over the limit, or speaks another protocol."""


class Frames(asyncio.Protocol):
    """One end of a connection. Only one task may receive, but any may send.

    Args:
        body_bytes_max: the maximum body size of received frames.
        is_admitted: whether this end trusts the other one from the start. If not, it reads only one frame of
            up to `OPENING_BYTES_MAX`, until `admit` is called.
    """

    def __init__(self, body_bytes_max: int, *, is_admitted: bool = True) -> None:
        self._body_bytes_max = body_bytes_max
        self._is_admitted = is_admitted
        self._is_ignored = False
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._frames: deque[Frame] = deque()
        self._waiting_bytes = 0
        self._turn_bytes = 0
        self._is_paused = False
        self._reader: asyncio.Future[None] | None = None
        self._writable: asyncio.Future[None] | None = None
        self._too_long: FrameTooLongError | None = None
        self.on_received: Callable[[int], None] | None = None
        """Called with the size of the data that arrive."""
        self.before_large: Callable[[int], Awaitable[None]] | None = None
        """If set, the rest of a large frame is read only after this returns. It gets the frame's size."""
        self._large_bytes = 0
        """The size of the frame that waits for that; 0: none."""
        self._takes_large = False
        self._loop = asyncio.get_running_loop()
        self.closed = self._loop.create_future()
        """Done when the connection has ended, whichever end closed it."""

    # ---- for users of the connection

    @property
    def is_open(self) -> bool:
        """Whether sent data can still arrive."""
        return self._transport is not None and not self._transport.is_closing()

    @property
    def peer(self) -> str:
        """The other end's host:port."""
        return join_socket_address(
            None if self._transport is None else self._transport.get_extra_info("peername")
        )

    @property
    def certificate_name(self) -> str:
        """The common name in the other end's certificate; empty: it has shown none."""
        return name_of(None if self._transport is None else self._transport.get_extra_info("peercert"))

    @property
    def buffered_bytes(self) -> int:
        """The size of the data that have arrived, and that `receive` has not returned yet."""
        return len(self._received) + self._waiting_bytes

    async def receive(self) -> Frame | None:
        """Return the next frame; None: the connection has ended. Raises `FrameTooLongError`."""
        if self._frames:
            # Thousands of frames may be waiting. Let other tasks run between them, as if each had just
            # arrived.
            await asyncio.sleep(0)
        while not self._frames:
            if self._too_long is not None:
                raise self._too_long
            if self.closed.done():
                return None
            if self._large_bytes and self.before_large is not None:
                await self.before_large(self._large_bytes)
                # The frame may have become whole meanwhile. Then the next one must ask again.
                self._takes_large = self._large_bytes > 0
                self._large_bytes = 0
                self._resume_reading()
                continue
            self._reader = self._loop.create_future()
            await self._reader
        frame = self._frames.popleft()
        self._waiting_bytes -= _HEAD.size + len(frame.body)
        if (
            self._is_paused
            and self._is_admitted
            and self._waiting_bytes < _READ_AHEAD_BYTES
            and not self._large_bytes
        ):
            self._resume_reading()
        return frame

    def admit(self) -> None:
        """Read on after the first frame, because the other end has shown who it is."""
        if not self._is_admitted:
            self._is_admitted = True
            self._resume_reading()
            self.data_received(b"")  # some data may have arrived together with the first frame

    async def ignore_rest(self, timeout_s: float) -> None:
        """Drop everything that the other end still sends, until it closes the connection. If this end closed
        it with unread data, the system might discard what was sent last.
        """
        self._is_ignored = True
        self._received.clear()
        self._resume_reading()
        await asyncio.wait([self.closed], timeout=timeout_s)

    def send(self, kind: Kind, body: bytes = b"") -> None:
        """Send a frame. If the connection has ended, this does nothing; `receive` reports it."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(_HEAD.pack(kind, len(body)) + body)
            self._turn_bytes += max(len(body), _TURN_BYTES // _TURN_FRAMES)

    @property
    def must_drain(self) -> bool:
        """Whether `drain` would wait."""
        return self._turn_bytes >= _TURN_BYTES or self._writable is not None

    async def drain(self) -> None:
        """Wait while the other end accepts no more."""
        if self._turn_bytes >= _TURN_BYTES:
            self._turn_bytes = 0
            await asyncio.sleep(0)
        while self._writable is not None:
            await asyncio.shield(self._writable)

    def close(self) -> None:
        """Close the connection once all sent data has left."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close the connection at once, and drop what has arrived of the next frame."""
        self._is_ignored = True
        self._received = bytearray()
        if self._transport is not None:
            self._transport.abort()

    # ---- for asyncio

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        connection = transport.get_extra_info("socket")
        leave_to_parent(connection)
        if connection.family in (socket.AF_INET, socket.AF_INET6):
            _enable_keepalive(connection)

    @override
    def data_received(self, data: bytes) -> None:
        if self._is_ignored:
            return
        if self.on_received is not None:
            self.on_received(len(data))
            if self._is_ignored:  # that has ended the connection
                return
        received = self._received
        received += data
        start = 0
        end = len(received)
        bytes_max = self._body_bytes_max if self._is_admitted else OPENING_BYTES_MAX
        while end - start >= _HEAD.size:
            kind, length = _HEAD.unpack_from(received, start)
            if length > bytes_max:
                self._too_long = FrameTooLongError(
                    f"a message of {length:,} bytes; the limit is {bytes_max:,}"
                )
                self._stop_reading()
                break
            body = start + _HEAD.size
            if end < body + length:
                if length > LARGE_BYTES and self.before_large is not None and not self._takes_large:
                    self._large_bytes = length
                    self._stop_reading()
                break
            start = body + length
            self._takes_large = False
            self._large_bytes = 0
            self._frames.append(Frame(kind, bytes(received[body:start])))
            self._waiting_bytes += _HEAD.size + length
            if not self._is_admitted:
                self._stop_reading()
                break
        if start:
            del received[:start]
        if self._waiting_bytes >= _READ_AHEAD_BYTES:
            self._stop_reading()
        self._wake()

    @override
    def connection_lost(self, error: Exception | None) -> None:
        if not self.closed.done():
            self.closed.set_result(None)
        self._received = bytearray()  # the rest of that frame won't come
        self._wake()
        self.resume_writing()

    @override
    def pause_writing(self) -> None:
        self._writable = self._loop.create_future()

    @override
    def resume_writing(self) -> None:
        writable, self._writable = self._writable, None
        if writable is not None and not writable.done():
            writable.set_result(None)

    def _stop_reading(self) -> None:
        if not self._is_paused and self._transport is not None:
            self._is_paused = True
            self._transport.pause_reading()

    def _resume_reading(self) -> None:
        if self._is_paused and self._transport is not None:
            self._is_paused = False
            self._transport.resume_reading()

    def _wake(self) -> None:
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)


def _enable_keepalive(connection: socket.socket) -> None:
    """Make the system notice if the other end disappears, as gRPC does on its connections."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # Each system has only some of these constants.
    for name, value in (
        ("TCP_KEEPIDLE", _SILENT_S),
        ("TCP_KEEPALIVE", _SILENT_S),
        ("TCP_KEEPINTVL", _ANSWER_S),
        ("TCP_KEEPCNT", 1),
        ("TCP_USER_TIMEOUT", _STUCK_MS),
    ):
        option = getattr(socket, name, None)
        if option is not None:
            try:
                connection.setsockopt(socket.IPPROTO_TCP, option, value)
            except OSError as error:
                if error.errno != errno.ENOPROTOOPT:  # Python knows the option, but Wine does not
                    raise
