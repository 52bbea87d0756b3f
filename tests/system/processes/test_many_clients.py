"""A real node with many clients: its limit of open files, and reads that arrive together."""

import asyncio
import gc
import resource
import shutil
import socket
import sys
import urllib.request
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import pytest

import raftstate
from raftstate._util.address import split_address
from raftstate.admin.doctor.cluster import judge_clients
from raftstate.admin.doctor.finding import Verdict
from raftstate.cli.cluster import certs
from raftstate.server.rpc.budgets.rlimit import as_count
from raftstate.supervisor import SERVE_COMMAND, LocalCluster
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]


def node_with(folder, ulimit, tls=None):
    shell = "sh", "-c", f'ulimit {ulimit}; exec "$@"', "sh"
    return LocalCluster(folder, nodes=1, port=0, command=(*shell, *SERVE_COMMAND), tls=tls)


def open_files(cluster):
    return len(list(Path(f"/proc/{cluster.nodes[0].pid}/fd").iterdir()))


@pytest.mark.gate
def test_a_node_raises_its_soft_limit(tmp_path):
    with node_with(tmp_path, "-Sn 200") as cluster:
        soft, hard = resource.prlimit(cluster.nodes[0].pid, resource.RLIMIT_NOFILE)
    assert soft == as_count(hard)


@pytest.mark.gate
def test_clients_beyond_the_limit_are_told_so_and_the_others_go_on(tmp_path):
    async def main(url):
        served, errors = [], []
        async with AsyncExitStack() as stack:
            for number in range(120):
                store = await stack.enter_async_context(raftstate.connect_async(url, timeout=30))
                try:
                    await store.put(f"k/{number}", b"")
                    served.append(store)
                except raftstate.ResourceExhaustedError as error:
                    errors.append(error)
            [status] = await store.status()
            assert status.clients_max - 10 <= len(served) <= status.clients_max + 5
            assert {(each.definite, "limit of 200 open files" in each.message) for each in errors} == {
                (True, True)
            }
            assert errors[0].message.startswith("n1 has ")
            assert judge_clients([status]).verdict is Verdict.WARNING
            for each in served:
                assert len(await each.range(prefix="k/")) == len(served)
            for each in served[:20]:
                await each.close()
            while (await store.status())[0].clients > status.clients_max - 5:
                gc.collect()  # gRPC keeps a connection for as long as the objects of its streams exist
                await asyncio.sleep(0.05)
            await store.put("late", b"")
        return status, len(errors)

    with node_with(tmp_path, "-n 200") as cluster:
        cluster.wait_for_leader()
        status, refused = asyncio.run(main(cluster.url))
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{status.metrics_address}/metrics") as answer:
            assert (
                f'raftstate_server_clients_refused_total{{limit="open_files"}} {refused}.0'
                in answer.read().decode()
            )


@pytest.mark.gate
@pytest.mark.parametrize("call", [lambda store: store.get("k"), lambda store: store.watch("k").__aenter__()])
def test_readers_and_watchers_beyond_the_limit_are_told_so_too(tmp_path, call):
    async def main(url):
        watches, errors = [], []
        async with AsyncExitStack() as stack:
            while len(errors) < 30:
                store = await stack.enter_async_context(raftstate.connect_async(url, timeout=10))
                try:
                    watches.append(await (call(store) if errors else store.watch("k").__aenter__()))
                except raftstate.ResourceExhaustedError as error:
                    errors.append(error)
            assert {each.field for each in errors} == {"open_files"}
            # The first answer must not close the connection under the other calls.
            answers = await asyncio.gather(*(store.status() for _ in range(20)))
            assert all(status.clients_max for [status] in answers)

    with node_with(tmp_path, "-n 200") as cluster:
        cluster.wait_for_leader()
        asyncio.run(main(cluster.url))


@pytest.mark.gate
def test_renewed_certificates_take_no_further_connections(tmp_path, monkeypatch):
    monkeypatch.setattr("raftstate._util.tls.LOOK_S", 0)
    folder = tmp_path / "certs"
    certs.init(folder)
    certs.issue("n1", ["127.0.0.1"], folder)
    own = shutil.copytree(folder / "n1", tmp_path / "own")
    with (
        node_with(tmp_path / "c", "-n 200", folder / "n1") as cluster,
        raftstate.connect(cluster.endpoints[0], tls=own, timeout=30) as store,
    ):
        store.put("k", b"")
        before = open_files(cluster)
        for number in range(10):
            certs.issue(f"c{number}", [], folder)
            shutil.copytree(folder / f"c{number}", own, dirs_exist_ok=True)
            store.status()
        until(lambda: open_files(cluster) < before + 4)


@pytest.mark.gate
def test_silent_connections_leave_the_node_its_own_files_and_give_their_share_back(tmp_path):
    with node_with(tmp_path, "-n 200") as cluster, raftstate.connect(cluster.url, timeout=30) as store:
        store.put("k", b"")
        host, port = split_address(cluster.endpoints[0])
        before = open_files(cluster)
        with ExitStack() as stack:
            for each in (port, store.status()[0].stream_port):
                for _ in range(200):
                    stack.enter_context(socket.create_connection((host, each)))
            until(lambda: open_files(cluster) > before + 70)
            store.defragment("n1")
            store.put("k", b"2")
            assert open_files(cluster) < 170
        until(lambda: open_files(cluster) < before + 10)
        with raftstate.connect(cluster.url, timeout=30) as other:
            assert other.get("k").value == b"2"
        assert "Too many open files" not in cluster.nodes[0].log.read_text()


@pytest.mark.gate
def test_clients_that_have_left_and_peers_do_not_count(tmp_path):
    with LocalCluster(tmp_path, port=0) as cluster, raftstate.connect(cluster.url, timeout=30) as store:
        for _ in range(20):
            with raftstate.connect(cluster.url, timeout=30) as other:
                other.put("k", b"")
        until(lambda: all(not node.error and node.clients <= 3 for node in store.status()))


@pytest.mark.gate
async def test_reads_wait_for_a_reader_slot(tmp_path, monkeypatch):
    monkeypatch.setattr("raftstate.server.node.readers.OPEN_READS_MAX", 1)
    async with raftstate.connect_async(f"embedded:{tmp_path}", timeout=30) as store:
        await store.put_many((f"k{number}", b"") for number in range(600))
        pages = await asyncio.gather(*(store.range(prefix="k") for _ in range(8)))
    assert [len(page) for page in pages] == [600] * 8
