"""One HTTP/1.1 connection of the JSON gateway. h11 parses it; this module limits its time and memory."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterable, Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any

import h11

from raftstate._util.address import join_socket_address
from raftstate._util.tls import name_of
from raftstate.errors import InvalidArgumentError
from raftstate.server.node.eager import need_task
from raftstate.server.rpc.budgets.memory import Account
from raftstate.server.rpc.etcd.errors import TOO_LARGE

SILENT_S = 5.0
"""The time for the head of a request, and for each part of its body."""
BODY_S = 60.0
IDLE_S = 120.0
"""The time between two requests. Common clients close their idle connections earlier."""
WRITE_S = 60.0
"""How long a client may read nothing."""
LINGER_S = 1.0
"""Closing a socket with unread data can drop the answer. So a refused request is read for this long."""
PROBE_S = 30
"""After this much silence, TCP asks whether the client is still there."""
PROBE_AGAIN_S = 5
"""Without an answer, it asks again at this interval."""
JSON = "application/json"
_READ_BYTES = 64 << 10


class HttpConnection:
    """The server's side. Its methods raise `ConnectionResetError` if the client has gone.

    `is_last`: returns whether the connection should end after the next response.
    """

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_last: Callable[[], bool]
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._is_last = is_last
        self._http = h11.Connection(h11.SERVER)
        self._announced_bytes = 0
        self._wants_body = True
        self.peer = join_socket_address(writer.get_extra_info("peername"))
        self.has_tls = writer.get_extra_info("ssl_object") is not None
        self.certificate_name = name_of(writer.get_extra_info("peercert"))
        self.memory = Account(self.abort)
        connection = writer.get_extra_info("socket")
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_KEEPIDLE"):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE_S)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_AGAIN_S)

    @property
    def is_answering(self) -> bool:
        """Whether the head of a response has been sent."""
        return self._http.our_state not in (h11.IDLE, h11.SEND_RESPONSE)

    def abort(self) -> None:
        """Close the connection, and drop its buffers."""
        self._writer.transport.abort()

    async def read_head(self) -> h11.Request:
        """Return the next request, without its body. Raises `InvalidArgumentError`."""
        request = await self._next_event(SILENT_S)
        if not isinstance(request, h11.Request):
            raise ConnectionResetError("the client has gone")
        self._announced_bytes = int(dict(request.headers).get(b"content-length", 0))
        self._wants_body = request.method != b"HEAD"
        return request

    async def read_body(self, bytes_max: int) -> bytearray:
        """Return the request's body, and add it to `memory`. Raises `RaftstateError`."""
        if self._announced_bytes > bytes_max:
            raise TOO_LARGE.error()
        if self._http.they_are_waiting_for_100_continue:
            await self._write(self._http.send(h11.InformationalResponse(status_code=100, headers=[])))
        body = bytearray()
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + BODY_S
        while isinstance(event := await self._next_event(min(SILENT_S, deadline_s - now_s())), h11.Data):
            if body:
                await asyncio.sleep(0)  # one read may bring thousands of chunks
            body += event.data
            self.memory.add(len(event.data))
            if len(body) > bytes_max:
                raise TOO_LARGE.error()
        return body

    async def _next_event(self, timeout_s: float) -> object:
        try:
            event = self._http.next_event()
            if event is h11.NEED_DATA:
                await need_task()
                async with asyncio.timeout(timeout_s):
                    while event is h11.NEED_DATA:
                        self._http.receive_data(await self._read())
                        event = self._http.next_event()
        except TimeoutError:
            raise InvalidArgumentError("the request has taken too long to arrive") from None
        except h11.RemoteProtocolError as error:
            raise InvalidArgumentError(f"the request is not valid HTTP/1.1: {error}") from error
        return event

    async def respond(self, status: int, body: bytes, content_type: str = JSON) -> None:
        """Send a whole response."""
        head = self._head(status, content_type, ("Content-Length", str(len(body))))
        data = self._http.send(h11.Data(body)) if self._wants_body else b""
        await self._write(head + data + self._http.send(h11.EndOfMessage()))

    async def send_chunk(self, chunk: bytes) -> None:
        """Send the next part of a response with status 200."""
        head = b"" if self.is_answering else self._head(HTTPStatus.OK)
        await self._write(head + self._http.send(h11.Data(chunk)))

    async def send_large_chunk(self, size_bytes: int, pieces: AsyncIterable[bytes]) -> None:
        """Do the same as `send_chunk`, without holding the chunk in memory."""
        if not self.is_answering:
            await self._write(self._head(HTTPStatus.OK))
        placeholder: Any = range(size_bytes)  # h11 only asks for its length
        for part in self._http.send_with_data_passthrough(h11.Data(placeholder)) or ():
            if part is placeholder:
                async for piece in pieces:
                    await self._write(piece)
            else:
                await self._write(part)

    async def end_response(self) -> None:
        """End a response that was sent in chunks."""
        if self._http.our_state is h11.SEND_BODY:
            await self._write(self._http.send(h11.EndOfMessage()))

    async def next_request(self) -> bool:
        """Wait for another request. Return whether one begins."""
        with suppress(TimeoutError):
            if self._http.our_state is h11.DONE and self._http.their_state is h11.DONE:
                self._http.start_next_cycle()
                self._wants_body = True
                await asyncio.sleep(0)  # one read may bring thousands of requests
                if not self._http.trailing_data[0]:
                    async with asyncio.timeout(IDLE_S):
                        self._http.receive_data(await self._read())
                return True
            async with asyncio.timeout(LINGER_S):
                while not self._has_read_all() and await self._read():
                    pass
        return False

    async def close(self) -> None:
        """Send what is left, and close the connection."""
        self._writer.close()
        with suppress(OSError):  # includes `TimeoutError`
            async with asyncio.timeout(SILENT_S):
                await self._writer.wait_closed()

    def _has_read_all(self) -> bool:
        return self._http.their_state not in (h11.IDLE, h11.SEND_BODY, h11.ERROR)

    def _head(self, status: int, content_type: str = JSON, *headers: tuple[str, str]) -> bytes:
        fields = [("Content-Type", content_type), *headers]
        if not self._has_read_all() or self._is_last():
            fields.append(("Connection", "close"))
        return self._http.send(
            h11.Response(status_code=status, reason=HTTPStatus(status).phrase, headers=fields)
        )

    async def _read(self) -> bytes:
        try:
            return await self._reader.read(_READ_BYTES)
        except OSError as error:
            raise ConnectionResetError("the client has gone") from error

    async def _write(self, data: bytes) -> None:
        if self._writer.is_closing():
            raise ConnectionResetError("the client has gone")
        self._writer.write(data)
        self.memory.add(len(data))
        try:
            await need_task()
            async with asyncio.timeout(WRITE_S):
                await self._writer.drain()
        except OSError as error:  # includes `TimeoutError`
            raise ConnectionResetError("the client reads nothing") from error
        finally:
            self.memory.add(-len(data))
