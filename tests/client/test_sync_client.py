"""The client for threads, also at the end of a process and after a fork."""

from __future__ import annotations

import asyncio
import gc
import importlib.metadata
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftstate
from tests.client.fake_cluster import FakeCluster, hold

TIMEOUT_S = 30
"""How long (s) the end of a session may take here. The product allows half a second, which can be too little
on a busy machine."""


def run(script: str, url: str) -> subprocess.CompletedProcess[str]:
    """Run a script with every warning as an error, and with `url` as its argument. Leave out asyncio's
    reports of slow steps, because any step can be slow on a busy machine."""
    done = subprocess.run(
        [sys.executable, "-X", "dev", "-W", "error", "-c", script, url],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    done.stderr = re.sub(r"^Executing .* took \S+ seconds\n", "", done.stderr, flags=re.MULTILINE)
    return done


async def test_a_sync_client_has_every_call(cluster: FakeCluster) -> None:
    def use() -> None:
        with raftstate.connect(cluster.url) as store:
            assert store.put("a", b"1") == raftstate.PutResult(2)
            assert [result.revision for result in store.put_many([("b", b"2"), ("c", b"3")])] == [3, 4]
            assert store.get("a") == raftstate.KeyValue(b"a", b"1", 2, 2, 1, 0)
            assert [kv.key for kv in store.range(start="b")] == [b"b", b"c"]
            assert store.delete("c").deleted == 1
            assert [node.name for node in store.status()] == ["n1", "n2", "n3"]
            assert store.transfer_leader("n3") == 3
        with pytest.raises(raftstate.ClosedError):
            store.get("a")

    await asyncio.to_thread(use)


@pytest.mark.gate
async def test_many_threads_share_a_client_and_a_session(node):
    def use() -> None:
        with raftstate.connect(node.url, timeout=60) as store, ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda number: store.put(f"k{number}", b""), range(200)))
            assert node.machine.session_count == 1

    await asyncio.to_thread(use)
    assert sorted(key for key, _ in node.executed) == sorted(f"k{number}".encode() for number in range(200))


async def test_a_close_from_another_thread_ends_waiting_calls(node):
    arrived = asyncio.Event()
    node.faults.append(hold(arrived, asyncio.Event()))
    store = raftstate.connect(node.url, timeout=60)
    write = asyncio.create_task(asyncio.to_thread(store.put, "k", b"1"))
    await arrived.wait()
    await asyncio.to_thread(store.close)
    with pytest.raises(raftstate.IndefiniteError):
        await write
    await asyncio.to_thread(store.close)


def test_an_unused_client_starts_no_thread() -> None:
    before = threading.active_count()
    with raftstate.connect("127.0.0.1:1"):
        assert threading.active_count() == before


@pytest.mark.gate
async def test_a_client_that_is_garbage_collected_ends_its_thread(node):
    def use() -> None:
        store = raftstate.connect(node.url, timeout=60)
        store.put("k", b"1")

    await asyncio.to_thread(use)
    [thread] = [each for each in threading.enumerate() if each.name == "raftstate-client"] or [None]
    gc.collect()
    if thread is not None:
        await asyncio.to_thread(thread.join, 20)
    assert "raftstate-client" not in {thread.name for thread in threading.enumerate()}
    assert node.machine.session_count == 0


@pytest.mark.gate
@pytest.mark.parametrize("end", ["", "del store", "store.close()"])
async def test_a_process_ends_cleanly_with_or_without_close(node, end):
    script = (
        "import sys, raftstate; from raftstate.client.batching import pipeline;"
        f"pipeline.CLOSE_SESSION_S = {TIMEOUT_S};"
        f"store = raftstate.connect(sys.argv[1], timeout={TIMEOUT_S}); store.put('k', b'1'); {end}"
    )
    done = await asyncio.to_thread(run, script, node.url)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    assert node.executed == [(b"k", b"1")]
    assert node.machine.session_count == 0


FORK_BEFORE_USE = """
import os, sys, raftstate
store = raftstate.connect(sys.argv[1])
child = os.fork()
store.put("child" if child == 0 else "parent", b"1")
store.close()
if child:
    assert os.waitpid(child, 0)[1] == 0
else:
    os._exit(0)
"""

FORK_AFTER_USE = """
import asyncio, os, sys, raftstate
store = raftstate.connect(sys.argv[1])
store.put("before", b"1")
child = os.fork()
if child == 0:
    store.put("child", b"1")
    store.close()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
store.put("after", b"1")
"""


FORK_IN_A_COROUTINE = """
import asyncio, os, raftstate
from raftstate.client.runtime import fork

async def main():
    client = raftstate.connect_async("127.0.0.1:1")
    links = client._connected()
    assert fork.may_use_grpc()
    child = os.fork()
    if child == 0:
        os._exit(1 if fork.may_use_grpc() else 2 if client._connections else 0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), client._connected() is links)
    await client.close()

asyncio.run(main())
"""


@pytest.mark.gate
@pytest.mark.case(74)
def test_a_child_forked_in_a_coroutine_shares_no_connections_and_does_without_grpcio() -> None:
    done = run(FORK_IN_A_COROUTINE, "")
    assert (done.stdout, done.stderr) == ("0 True\n", "")


@pytest.mark.gate
@pytest.mark.case(74)
async def test_a_child_forked_before_the_first_call_has_a_session_of_its_own(node):
    done = await asyncio.to_thread(run, FORK_BEFORE_USE, node.url)
    assert (done.returncode, done.stderr) == (0, "")
    assert sorted(node.executed) == [(b"child", b"1"), (b"parent", b"1")]
    assert len({batch.session.nonce for batch in node.batches}) == 2


@pytest.mark.gate
@pytest.mark.case(74)
async def test_a_child_forked_after_the_first_call_has_a_session_of_its_own_and_leaves_its_parent_s(node):
    done = await asyncio.to_thread(run, FORK_AFTER_USE, node.url)
    assert (done.returncode, done.stderr) == (0, "")
    assert node.executed == [(b"before", b"1"), (b"child", b"1"), (b"after", b"1")]
    assert len({batch.session.nonce for batch in node.batches}) == 2


@pytest.mark.gate
def test_importing_the_package_does_not_import_grpc() -> None:
    script = (
        "import sys, raftstate; raftstate.NoLeaderError; print('grpc' in sys.modules, raftstate.__version__)"
    )
    done = run(script, "")
    assert (done.stdout, done.stderr) == (f"False {importlib.metadata.version('raftstate')}\n", "")


def test_every_public_name_exists() -> None:
    assert all(hasattr(raftstate, name) for name in raftstate.__all__)
    assert set(raftstate.__all__) <= set(dir(raftstate))
    assert set(raftstate.client.__all__) <= set(raftstate.__all__)  # as type checkers see it
    with pytest.raises(AttributeError, match="has no attribute 'nothing'"):
        raftstate.nothing  # noqa: B018
