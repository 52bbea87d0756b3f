"""A member's status has its time of day, if its port tells it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftstate._util.tls import Certificates
from raftstate.cli.cluster import certs
from raftstate.client.connection.methods import STATUS
from raftstate.engines.etcd import clocks, transport
from raftstate.engines.etcd.clocks import MemberClocks
from raftstate.pb.v1.cluster_pb2 import StatusRequest
from tests.support.etcd_server import EtcdServer, needs_etcd
from tests.support.waiting import until_async

DATE_MS = 1_000_000_000_000
ANSWER = b"HTTP/1.1 200 OK\r\ndate: Sun, 09 Sep 2001 01:46:40 GMT\r\n\r\n"


@asynccontextmanager
async def port(answer: bytes) -> AsyncIterator[tuple[str, list[bytes]]]:
    """Yield the address of a port that sends an answer and stays open, and the requests that it gets."""
    requests: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            requests.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(answer)
            await asyncio.gather(reader.read(), return_exceptions=True)
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"etcd://127.0.0.1:{server.sockets[0].getsockname()[1]}", requests


@pytest.mark.gate
@needs_etcd
@pytest.mark.processes
@pytest.mark.parametrize("has_tls", [False, True])
async def test_a_status_has_the_time_of_day_and_etcd_logs_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_tls: bool
) -> None:
    monkeypatch.setattr(transport, "CLOCK_WAIT_S", 60)
    certs.init(tmp_path)
    certs.issue("node", ["127.0.0.1"], tmp_path)
    tls = tmp_path / "node" if has_tls else None
    with EtcdServer(tmp_path, options={"host-whitelist": "other"}, tls=tls) as server:
        calls = transport.EtcdStore(tls and Certificates(tls))()
        before_ms = time.time() * 1_000
        status = await calls.unary(server.url, STATUS, StatusRequest(), 60)
        await calls.close()
        assert before_ms - 501 <= status.wall_clock_ms <= time.time() * 1_000 + 501
        assert "reject" not in server.log


async def test_a_reading_is_used_until_this_machine_has_slept_or_the_member_has_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    members = MemberClocks(None)
    async with port(ANSWER) as (address, requests):
        for _ in range(3):
            assert DATE_MS <= await members.time_ms(address, 60) < DATE_MS + 60_000
        assert len(requests) == 1
        monkeypatch.setattr(clocks, "system_time_s", lambda: time.time() + 3_600)
        assert await members.time_ms(address, 60)
        assert len(requests) == 2
        members.forget(address)
        assert await members.time_ms(address, 60)
        assert len(requests) == 3


@pytest.mark.parametrize(
    "answer",
    [b"\x00\x00\x00\x04\x00\x00\x00\x00\x00", b"HTTP/1.1 200 OK\r\n\r\n", b"HTTP/1.1 200\r\nDate: x\r\n\r\n"],
)
async def test_a_port_that_tells_no_time_is_asked_once(answer: bytes) -> None:
    members = MemberClocks(None)
    async with port(answer) as (address, requests):
        assert [await members.time_ms(address, 60) for _ in range(3)] == [0, 0, 0]
        assert len(requests) == 1


async def test_a_call_that_may_wait_longer_gets_the_answer_that_the_first_has_missed() -> None:
    members = MemberClocks(None)
    async with port(ANSWER) as (address, requests):
        assert await members.time_ms(address, 0) == 0
        assert await members.time_ms(address, 60) >= DATE_MS
        assert len(requests) == 1


async def test_calls_share_the_request_to_a_silent_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clocks, "ASK_S", 3_600)
    members = MemberClocks(None)
    async with port(b"") as (address, requests):
        assert await members.time_ms(address, 0.01) == 0
        assert await members.time_ms(address, 0.01) == 0
        await until_async(lambda: requests)
        await members.close()
        assert len(requests) == 1
