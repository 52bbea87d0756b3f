"""Tests the HTTP port of a real node in this process: when it is open, and what it reports."""

from __future__ import annotations

import asyncio
import re
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftstate.config.settings import ClusterConfig, MemberConfig, NodeSettings
from raftstate.errors import ConfigError
from raftstate.pb.v1 import kv_pb2
from raftstate.server.app import Node, Stores
from raftstate.server.app.stores import is_waiting, make_data, open_directory
from raftstate.server.metrics.http import Query, Response
from raftstate.server.metrics.metrics import METRICS
from raftstate.server.metrics.server import OpsServer
from raftstate.server.rpc.methods import call, methods_of
from raftstate.server.storage import replacement
from raftstate.supervisor import free_ports
from tests.support.waiting import until_async


def settings_in(
    folder: Path, listen_metrics: str | None, client_port: int = 7001, members: int = 1
) -> NodeSettings:
    everyone = tuple(
        MemberConfig(
            id=id,
            name=f"n{id}",
            peer_address=f"127.0.0.1:{id}",
            client_address=f"127.0.0.1:{client_port + id - 1}",
        )
        for id in range(1, members + 1)
    )
    return NodeSettings(
        name="n1",
        cluster=ClusterConfig(cluster_id=5, members=everyone),
        data_dir=folder / "data",
        bootstrap=True,
        listen_metrics=listen_metrics,
        log_map_bytes=16 << 20,
        state_map_bytes=64 << 20,
    )


@asynccontextmanager
async def running(settings: NodeSettings, *, default_metrics: bool = True) -> AsyncIterator[Node]:
    """Run a node whose only port is the one for metrics."""
    directory = open_directory(settings)
    if is_waiting(directory):  # a cluster of several members waits until all are up
        replacement.begin_first(directory)
        replacement.finish(directory, lambda path: make_data(settings, path))
    directory.close()
    stores = Stores(settings)
    try:
        node = Node(
            settings,
            stores,
            lambda: None,
            listen_clients=False,
            listen_peers=False,
            default_metrics=default_metrics,
        )
        try:
            await node.start()
            yield node
        finally:
            await node.stop()
    finally:
        stores.close()


async def get(address: str, path: str) -> tuple[int, str]:
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(f"GET {path} HTTP/1.1\r\n\r\n".encode())
    head, _, body = (await asyncio.wait_for(reader.read(), 10)).decode().partition("\r\n\r\n")
    writer.close()
    await writer.wait_closed()
    return int(head.split()[1]), body


async def put(node: Node, key: bytes) -> None:
    method = methods_of(node.service)["KV/Put"]
    await call(method, kv_pb2.PutRequest(key=key, value=b"v"), 5.0)  # type: ignore[arg-type]


async def test_a_scrape_returns_every_metric(tmp_path: Path) -> None:
    async with running(settings_in(tmp_path, "127.0.0.1:0")) as node:
        await until_async(lambda: node.driver.applied.birth is not None)  # the node writes the first command
        for number in range(3):
            await put(node, b"k%d" % number)
        status, text = await get(node.service.metrics_address, "/metrics")
        assert status == 200
        typed = set(re.findall(r"^# TYPE (\S+) \w+$", text, re.MULTILINE))
        assert {metric.name for metric in METRICS} <= typed
        for line in (
            "raftstate_server_has_leader 1.0",
            "raftstate_server_is_leader 1.0",
            "raftstate_debugging_mvcc_keys_total 3.0",
            "raftstate_server_commands_applied_total 4.0",
            "raftstate_server_commit_duration_seconds_count 3.0",
            'raftstate_server_members{role="voter"} 1.0',
            'raftstate_server_proposals_failed_total{outcome="unknown"} 0.0',
        ):
            assert f"\n{line}\n" in text
        assert "process_resident_memory_bytes" in text


async def test_an_alarm_has_a_metric_and_makes_the_node_unready(tmp_path: Path) -> None:
    async with running(settings_in(tmp_path, "127.0.0.1:0")) as node:
        address = node.service.metrics_address
        await put(node, b"k")  # the node leads once it has answered
        assert await get(address, "/readyz") == (200, "ok\n")
        node.driver.health.limit("state", "the state is damaged", may_read=False)
        _, text = await get(address, "/metrics")
        assert '\nraftstate_server_alarms{kind="state"} 1.0\n' in text
        assert "\nraftstate_server_may_read 0.0\n" in text
        status, told = await get(address, "/readyz")
        assert (status, told.splitlines()) == (
            503,
            [
                "[+]running ok",
                "[+]leader ok",
                "[+]applied ok",
                "[-]readable failed: the state is damaged",
                "[+]joined ok",
                "readyz check failed",
            ],
        )
        assert await get(address, "/livez") == (200, "ok\n")
        node.driver.health.lift("state")
        assert (await get(address, "/readyz"))[0] == 200


async def test_a_node_without_a_leader_is_live_but_not_ready(tmp_path: Path) -> None:
    async with running(settings_in(tmp_path, "127.0.0.1:0", members=3)) as node:
        address = node.service.metrics_address
        status, told = await get(address, "/readyz")
        assert (status, "[-]leader failed: node 1 " in told) == (503, True)
        assert (await get(address, "/livez?verbose"))[1].splitlines() == [
            "[+]driver ok",
            "[+]ticks ok",
            "livez check passed",
        ]


async def test_a_halted_node_is_not_live(tmp_path: Path) -> None:
    async with running(settings_in(tmp_path, "127.0.0.1:0")) as node:
        node.driver.halt(RuntimeError("the disk failed"))
        status, told = await get(node.service.metrics_address, "/livez")
        assert (status, told.splitlines()[0]) == (
            503,
            "[-]driver failed: the node has halted: the disk failed",
        )
        assert (await get(node.service.metrics_address, "/metrics"))[0] == 200


async def test_a_node_whose_driver_has_stopped_ticking_is_not_live(tmp_path: Path) -> None:
    async with running(settings_in(tmp_path, "127.0.0.1:0")) as node:
        node.driver.ticker.tick = lambda: None  # type: ignore[method-assign]
        for _ in range(3):
            await asyncio.sleep(0)  # let a tick pass that was already scheduled
        node.driver.ticked_ns -= 6_000_000_000
        status, told = await get(node.service.metrics_address, "/livez")
        assert (status, "[-]ticks failed: the driver last ticked 6." in told) == (503, True)


async def test_a_node_is_live_right_after_a_long_stall(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    livez = OpsServer._livez

    async def after_stall(server: OpsServer, query: Query) -> Response:
        node.driver.ticked_ns -= 6_000_000_000
        time.sleep(0.2)  # noqa: ASYNC251 - this is the stall, and it makes the next tick overdue
        return await livez(server, query)

    monkeypatch.setattr(OpsServer, "_livez", after_stall)
    async with running(settings_in(tmp_path, "127.0.0.1:0")) as node:
        assert await get(node.service.metrics_address, "/livez") == (200, "ok\n")


async def test_the_default_port_for_metrics_is_the_client_port_plus_200(tmp_path: Path) -> None:
    [port] = free_ports(1)
    async with running(settings_in(tmp_path, None, client_port=port - 200)) as node:
        assert node.service.metrics_address == f"127.0.0.1:{port}"
        assert node.service.status().metrics_address == f"127.0.0.1:{port}"
        assert (await get(f"127.0.0.1:{port}", "/livez"))[0] == 200


async def test_a_node_starts_if_the_default_port_is_used_but_not_if_a_configured_one_is(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        async with running(settings_in(tmp_path / "a", None, client_port=port - 200)) as node:
            assert node.service.metrics_address == ""
        assert "no metrics" in caplog.text
        with pytest.raises(ConfigError, match="can't listen for metrics on"):
            async with running(settings_in(tmp_path / "b", f"127.0.0.1:{port}")):
                pass


async def test_the_port_can_be_turned_off(tmp_path: Path) -> None:
    async with running(settings_in(tmp_path / "a", "off")) as node:
        assert node.service.metrics_address == ""
    async with running(settings_in(tmp_path / "b", None), default_metrics=False) as node:
        assert node.service.metrics_address == ""
    async with running(settings_in(tmp_path / "c", "127.0.0.1:0"), default_metrics=False) as node:
        assert node.service.metrics_address != ""


@pytest.mark.parametrize(("given", "pauses"), [({}, True), ({"contention_pause": False}, False)])
async def test_a_setting_switches_the_pause_for_contention_off(
    tmp_path: Path, given: dict[str, bool], pauses: bool
) -> None:
    async with running(settings_in(tmp_path, "off").model_copy(update=given)) as node:
        assert node.driver.lag_limit.is_on is pauses
