"""A small HTTP server for scrapes and probes, on the node's event loop.

It runs on the event loop, not on a thread. So an answer proves that the loop turns, and reads a consistent
state without a lock. Only slow work, such as writing the text of a scrape, runs on a thread.

It answers one GET or HEAD per connection and closes it. A client can't tie it up: the request head is
limited in size and time, the answer in time, and the connections in number.
"""

from __future__ import annotations

import asyncio
import hmac
import re
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from types import MappingProxyType
from typing import NamedTuple
from urllib.parse import parse_qs, urlsplit

import h11

from raftstate._util import tls_listener
from raftstate._util.logs import get_logger
from raftstate._util.tasks import Tasks
from raftstate._util.tls_listener import Acceptor, Security
from raftstate.errors import ListenError

log = get_logger("raftstate.ops.http")

HEAD_BYTES_MAX = 8 << 10
"""Ten times what browsers and Prometheus send."""
HEAD_S_MAX = 5.0
"""The time limit for the request head, from the start of the connection."""
ANSWER_S_MAX = 10.0
"""The time limit for taking the answer. Prometheus has the same default timeout."""
CONNECTIONS_MAX = 32
"""More than a few scrapers and probes need. One more connection replaces the one that has been silent for
longest, so nobody can lock out a probe by connecting. If all connections are being answered, the new one is
closed.
"""

PLAIN = "text/plain; charset=utf-8"


_BEARER = re.compile(rb"authorization:\s*bearer ", re.IGNORECASE)
_WANTS_TLS = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\nthis port speaks HTTPS\n"


class Response(NamedTuple):
    """An HTTP response."""

    status: HTTPStatus
    body: bytes
    content_type: str = PLAIN


Query = Mapping[str, list[str]]
Handler = Callable[[Query], Awaitable[Response]]
"""Takes the query string of the URL."""


_NO_TOKENS: Mapping[str, str] = MappingProxyType({})


class HttpServer:
    """Serves handlers by path. Call `start`, then `close`.

    `security`: for HTTPS; None: plain HTTP. `tokens`: path -> the token that a request
    must send as `Authorization: Bearer TOKEN`.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        security: Security | None = None,
        tokens: Mapping[str, str] = _NO_TOKENS,
    ) -> None:
        self._handlers = dict(handlers)
        self._security = security
        self._tokens = tokens
        self._server: asyncio.Server | Acceptor | None = None
        self._connections = Tasks()
        self._silent: dict[asyncio.StreamWriter, None] = {}
        """Connections without a request so far, oldest first."""

    async def start(self, host: str, port: int) -> int:
        """Start listening and return the port. With `port` 0, the system chooses it.

        Raises `ListenError` if the address can't be bound.
        """
        try:
            if self._security is None:
                self._server = await asyncio.start_server(self._accept, host, port, limit=HEAD_BYTES_MAX)
            else:
                self._server = await tls_listener.serve(
                    self._protocol, await tls_listener.bound(host, port), self._security, refusal=_WANTS_TLS
                )
        except OSError as error:
            raise ListenError(
                f"can't listen for metrics on {host}:{port}: {error}; another process uses the port, or the "
                "address is not this machine's. Give listen_metrics another one",
                field="listen_metrics",
            ) from error
        bound: int = self._server.sockets[0].getsockname()[1]
        return bound

    async def close(self) -> None:
        """Stop listening, and end open connections."""
        if self._server is not None:
            self._server.close()
        await self._connections.stop()
        if self._server is not None:
            await self._server.wait_closed()

    def _protocol(self) -> asyncio.StreamReaderProtocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(limit=HEAD_BYTES_MAX), self._accept)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= CONNECTIONS_MAX:
            silent = next(iter(self._silent), writer)
            self._silent.pop(silent, None)
            silent.transport.abort()
            if silent is writer:
                return
        self._silent[writer] = None
        self._connections.start(self._serve(reader, writer))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one request and handle every error."""
        try:
            answer = await self._answer(reader, writer)
            if answer is not None:
                async with asyncio.timeout(ANSWER_S_MAX):
                    writer.write(answer)
                    await writer.drain()
                    writer.close()
                    await writer.wait_closed()
        except (OSError, TimeoutError) as error:
            log.debug("lost the connection to a metrics client", error=str(error) or type(error).__name__)
        finally:
            self._silent.pop(writer, None)
            # After a normal end, there is nothing left to abort.
            writer.transport.abort()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes | None:
        """Return the response, or None if the client sent no request."""
        request = None
        try:
            async with asyncio.timeout(HEAD_S_MAX):
                request = await _read_request(reader)
            self._silent.pop(writer, None)
            if request is None:
                return None
            response = await self._respond(request)
        except TimeoutError:
            response = _text_response(HTTPStatus.REQUEST_TIMEOUT, f"no request within {HEAD_S_MAX:g} s")
        except h11.RemoteProtocolError as error:
            response = _text_response(HTTPStatus(error.error_status_hint), f"not an HTTP request: {error}")
        except Exception:
            log.exception("a scrape or probe failed")
            response = _text_response(HTTPStatus.INTERNAL_SERVER_ERROR, "see the node's log")
        lines = [
            f"HTTP/1.1 {response.status.value} {response.status.phrase}",
            f"Content-Type: {response.content_type}",
            f"Content-Length: {len(response.body)}",
            "Cache-Control: no-store",
            "X-Content-Type-Options: nosniff",
            "Connection: close",
            *(["Allow: GET, HEAD"] if response.status is HTTPStatus.METHOD_NOT_ALLOWED else []),
        ]
        head = ("\r\n".join(lines) + "\r\n\r\n").encode("ascii")
        return head if request and request.method.upper() == b"HEAD" else head + response.body

    async def _respond(self, request: h11.Request) -> Response:
        try:
            url = urlsplit(request.target.decode())
            query = parse_qs(url.query, keep_blank_values=True, max_num_fields=16)
        except ValueError as error:
            return _text_response(HTTPStatus.BAD_REQUEST, f"not a valid URL: {error}")
        handler = self._handlers.get(url.path)
        if handler is None:
            return _text_response(HTTPStatus.NOT_FOUND, f"not found; available: {', '.join(self._handlers)}")
        token = self._tokens.get(url.path)
        if token and not hmac.compare_digest(_bearer_token(request), token.encode()):
            message = "a token is required; send Authorization: Bearer TOKEN"
            return _text_response(HTTPStatus.UNAUTHORIZED, message)
        if request.method.upper() not in (b"GET", b"HEAD"):
            return _text_response(HTTPStatus.METHOD_NOT_ALLOWED, "only GET and HEAD are allowed")
        return await handler(query)


def _text_response(status: HTTPStatus, what: str) -> Response:
    return Response(status, f"{what}\n".encode())


async def _read_request(reader: asyncio.StreamReader) -> h11.Request | None:
    """Return a request whose only headers are its tokens; None: the client has sent none.

    Raises `h11.RemoteProtocolError`.
    """
    try:
        head = await reader.readuntil(b"\r\n\r\n")
    except ConnectionError:
        return None
    except asyncio.LimitOverrunError:
        raise h11.RemoteProtocolError(f"its head is longer than {HEAD_BYTES_MAX} bytes", 431) from None
    except asyncio.IncompleteReadError as error:
        head = error.partial
    # People write balancers' probes by hand. So other headers may be malformed, and Host may be missing,
    # which h11 allows only for HTTP/1.0.
    first, *headers = head.replace(b" HTTP/1.1\r\n", b" HTTP/1.0\r\n", 1).split(b"\r\n")
    kept = [line for line in headers if not line or _BEARER.match(line)]
    parser = h11.Connection(h11.SERVER)
    parser.receive_data(b"\r\n".join([first, *kept]))
    parser.receive_data(b"")
    event = parser.next_event()
    return event if isinstance(event, h11.Request) else None


def _bearer_token(request: h11.Request) -> bytes:
    """Return a request's token; empty: there is none."""
    return request.headers[0][1].partition(b" ")[2].strip() if request.headers else b""
