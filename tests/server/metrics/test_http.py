"""Tests the HTTP server with valid, invalid, slow and missing requests."""

from __future__ import annotations

import asyncio
import http
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from raftstate.errors import ConfigError
from raftstate.server.metrics import http as ops_http
from raftstate.server.metrics.http import HttpServer, Query, Response
from tests.support.waiting import until_async


async def hello(query: Query) -> Response:
    return Response(http.HTTPStatus.OK, f"hello {query.get('name')}\n".encode())


async def broken(query: Query) -> Response:
    raise RuntimeError("secret")


@pytest_asyncio.fixture
async def port() -> AsyncIterator[int]:
    server = HttpServer({"/hello": hello, "/broken": broken})
    port = await server.start("127.0.0.1", 0)
    yield port
    await server.close()


async def exchange(port: int, request: bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(request)
    answer = await asyncio.wait_for(reader.read(), 10)
    writer.close()
    await writer.wait_closed()
    return answer


def asked(method: str, target: str) -> bytes:
    return f"{method} {target} HTTP/1.1\r\nHost: x\r\n\r\n".encode()


async def test_a_get_is_answered_and_the_connection_closed(port: int) -> None:
    head, _, body = (await exchange(port, asked("GET", "/hello?name=a&verbose"))).partition(b"\r\n\r\n")
    assert head.split(b"\r\n") == [
        b"HTTP/1.1 200 OK",
        b"Content-Type: text/plain; charset=utf-8",
        b"Content-Length: 12",
        b"Cache-Control: no-store",
        b"X-Content-Type-Options: nosniff",
        b"Connection: close",
    ]
    assert body == b"hello ['a']\n"


@pytest.mark.parametrize(
    "request_",
    [
        b"GET /hello HTTP/1.0",
        b"GET /hello HTTP/1.1",
        b"get /hello HTTP/1.1",
        b"GET http://x/hello HTTP/1.1",
        b"\r\nGET /hello HTTP/1.1",
    ],
)
async def test_a_probe_needs_no_header(port: int, request_: bytes) -> None:
    assert (await exchange(port, request_ + b"\r\n\r\n")).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(
    "header",
    [b"Host: a\r\nHost: b", b"Host : a", b"a b: c", b"Content-Length:", b"Transfer-Encoding: identity"],
)
async def test_a_probe_may_have_a_malformed_header(port: int, header: bytes) -> None:
    assert (await exchange(port, b"GET /hello HTTP/1.1\r\n%b\r\n\r\n" % header)).startswith(b"HTTP/1.1 200")


async def test_a_request_that_is_cut_off_gets_an_error(port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /hello HTTP/1.1\r\nHost")
    writer.write_eof()
    assert (await reader.read()).startswith(b"HTTP/1.1 400 ")
    writer.close()


async def test_a_head_has_the_length_and_no_body(port: int) -> None:
    answer = await exchange(port, asked("HEAD", "/hello"))
    assert answer.startswith(b"HTTP/1.1 200 OK\r\n")
    assert b"Content-Length: 11\r\n" in answer
    assert answer.endswith(b"\r\n\r\n")


@pytest.mark.parametrize(
    ("request_", "status", "told"),
    [
        (asked("GET", "/"), b"404 Not Found", b"not found; available: /hello, /broken"),
        (asked("GET", "//hello/"), b"404 Not Found", b"not found; available"),
        (asked("POST", "/hello"), b"405 Method Not Allowed", b"Allow: GET, HEAD"),
        (asked("POST", "/other"), b"404 Not Found", b"not found; available"),
        (b"GET x:80 HTTP/1.1\r\n\r\n", b"400 Bad Request", b"only HTTP/1"),
        (b"GET /hello HTTP/2\r\n\r\n", b"400 Bad Request", b"only HTTP/1"),
        (b"\xff\xfe\r\n\r\n", b"400 Bad Request", b"not an HTTP request"),
        (b"GET\r\n\r\n", b"400 Bad Request", b"not an HTTP request"),
        (asked("GET", "/hello?" + "a&" * 40), b"400 Bad Request", b"not a valid URL"),
        (asked("GET", "//["), b"400 Bad Request", b"not a valid URL"),
        (b"GET /hello HTTP/1.1\r\nX: " + b"y" * 9_000 + b"\r\n\r\n", b"431 ", b"longer than 8192 bytes"),
    ],
)
async def test_a_bad_request_gets_an_error_that_names_the_cause(
    port: int, request_: bytes, status: bytes, told: bytes
) -> None:
    answer = await exchange(port, request_)
    assert answer.startswith(b"HTTP/1.1 " + status)
    assert told in answer
    assert (await exchange(port, asked("GET", "/hello"))).startswith(b"HTTP/1.1 200")


async def test_the_cause_of_a_handler_s_failure_is_logged_and_not_sent_to_the_client(
    port: int, caplog: pytest.LogCaptureFixture
) -> None:
    answer = await exchange(port, asked("GET", "/broken"))
    assert answer.startswith(b"HTTP/1.1 500 ")
    assert b"secret" not in answer
    assert "a scrape or probe failed" in caplog.text


async def test_a_client_that_sends_no_complete_request_is_disconnected(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ops_http, "HEAD_S_MAX", 0.05)
    assert (await exchange(port, b"GET /hel")).startswith(b"HTTP/1.1 408 ")


async def test_a_client_that_disconnects_without_a_request_is_no_error(
    port: int, caplog: pytest.LogCaptureFixture
) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.close()
    await writer.wait_closed()
    assert (await exchange(port, asked("GET", "/hello"))).startswith(b"HTTP/1.1 200")
    assert caplog.records == []


@pytest.mark.gate
async def test_a_client_that_does_not_read_the_answer_is_disconnected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def large(query: Query) -> Response:
        return Response(http.HTTPStatus.OK, bytes(64 << 20))

    monkeypatch.setattr(ops_http, "ANSWER_S_MAX", 0.05)
    server = HttpServer({"/large": large})
    port = await server.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1 << 10)
    writer.write(asked("GET", "/large"))
    # The reader buffers twice its limit, and then receives nothing more until `read` is called.
    await until_async(lambda: len(server._connections) == 1)
    await until_async(lambda: len(server._connections) == 0)
    try:
        assert len(await reader.read()) < 64 << 20
    except ConnectionResetError:
        pass
    finally:
        writer.close()
        await server.close()


async def test_silent_connections_make_room_for_new_ones(
    port: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(ops_http, "CONNECTIONS_MAX", 2)
    waiting = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
    for _, writer in waiting:
        writer.write(b"GET ")  # the server has accepted this connection before the next one
    assert (await exchange(port, asked("GET", "/hello"))).startswith(b"HTTP/1.1 200")
    first, second = (reader for reader, _ in waiting)
    with pytest.raises((ConnectionResetError, AssertionError)):
        assert await first.read(1)
    assert not second.at_eof()
    for _, writer in waiting:
        writer.close()
    assert caplog.records == []


async def test_at_the_limit_new_connections_are_closed_while_all_others_have_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    free = asyncio.Event()

    async def slow(query: Query) -> Response:
        await free.wait()
        return Response(http.HTTPStatus.OK, b"slow\n")

    monkeypatch.setattr(ops_http, "CONNECTIONS_MAX", 2)
    server = HttpServer({"/slow": slow})
    port = await server.start("127.0.0.1", 0)
    slow_ones = [asyncio.create_task(exchange(port, asked("GET", "/slow"))) for _ in range(2)]
    await until_async(lambda: len(server._connections) == 2 and not server._silent)
    with pytest.raises((ConnectionResetError, AssertionError)):
        assert await exchange(port, asked("GET", "/slow"))
    free.set()
    assert all(answer.endswith(b"slow\n") for answer in await asyncio.gather(*slow_ones))
    await server.close()


async def test_the_error_about_a_used_port_names_the_address_and_the_setting(port: int) -> None:
    with pytest.raises(ConfigError, match=f"can't listen for metrics on 127.0.0.1:{port}") as refused:
        await HttpServer({}).start("127.0.0.1", port)
    assert refused.value.field == "listen_metrics"


async def test_a_path_with_a_token_requires_it() -> None:
    server = HttpServer({"/hello": hello, "/open": hello}, tokens={"/hello": lambda: "s3cret"})
    port = await server.start("127.0.0.1", 0)

    async def status(path: str, *headers: str) -> bytes:
        head = "\r\n".join((f"GET {path} HTTP/1.1", *headers))
        return (await exchange(port, f"{head}\r\n\r\n".encode())).split(b"\r\n")[0]

    try:
        assert await status("/open") == b"HTTP/1.1 200 OK"
        assert await status("/hello", "authorization:  bearer s3cret ") == b"HTTP/1.1 200 OK"
        assert await status("/hello", "Authorization : Bearer s3cret") == b"HTTP/1.1 200 OK"
        assert await status("/hello HTTP/1.0\nX: Bearer s3cret\n") == b"HTTP/1.1 400 Bad Request"
        for wrong in (
            "Authorization: Bearer s3cret\nHost: a",
            "X: s3cret",
            "Authorization: s3cret",
            "Authorization: Bearer s3cre",
            "Authorization: Bearer",
        ):
            assert await status("/hello", wrong) == b"HTTP/1.1 401 Unauthorized"
        assert b"\r\nWWW-Authenticate: Bearer\r\n" in await exchange(port, asked("GET", "/hello"))
    finally:
        await server.close()
