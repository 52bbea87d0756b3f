"""The thread that the sync clients of a process share."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import raftstate
from raftstate._util.loop_calls import Call
from raftstate.client.runtime import loop_thread
from tests.client.fake_cluster import hold
from tests.support.waiting import until_async

HANG_S = 60


def threads_of_clients() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "raftstate-client"]


@pytest.mark.gate
async def test_many_clients_need_few_more_threads_than_one(node):
    def use() -> None:
        clients = [raftstate.connect(node.url, timeout=HANG_S) for _ in range(60)]
        counts = []
        for client in clients:
            client.get("k", consistency="local")
            counts.append(len(list(Path("/proc/self/task").iterdir())))
        assert counts[-1] <= counts[0] + 10  # gRPC has a pool of its own
        assert len(threads_of_clients()) == 1
        for client in clients:
            client.close()
        assert node.machine.session_count == 0

    await asyncio.to_thread(use)


async def test_closing_a_client_ends_its_own_calls_and_not_those_of_others(node):
    closed, other = (raftstate.connect(node.url, timeout=HANG_S) for _ in range(2))
    release = asyncio.Event()
    writes = []
    for client in (closed, other):
        arrived = asyncio.Event()
        node.faults.append(hold(arrived, release))
        writes.append(asyncio.create_task(asyncio.to_thread(client.put, "k", b"1")))
        await arrived.wait()
    await asyncio.to_thread(closed.close)
    with pytest.raises(raftstate.IndefiniteError):
        await writes[0]
    assert not writes[1].done()
    release.set()
    assert (await writes[1]).revision > 0
    await asyncio.to_thread(other.close)


@pytest.mark.parametrize("kind", ["embedded", "cluster"])
async def test_closing_a_client_does_not_wait_for_an_interrupted_call_of_another(
    kind, node, tmp_path, monkeypatch
):
    monkeypatch.setattr(loop_thread, "DRAIN_S", 3_600)
    url = node.url if kind == "cluster" else f"embedded:{tmp_path / 's'}"
    interrupted, may_end = threading.Event(), threading.Event()

    async def take_back_slowly() -> None:
        try:
            await asyncio.sleep(0)
            interrupted.set()
            await asyncio.sleep(3_600)
        finally:
            await until_async(may_end.is_set)

    def use() -> None:
        with raftstate.connect(url) as busy, raftstate.connect(url) as other:
            other.put("k", b"1")
            call = Call(take_back_slowly())
            busy._begin(call)
            assert interrupted.wait(HANG_S)
            call.cancel()
            closing = threading.Thread(target=other.close)
            closing.start()
            closing.join(10)
            has_waited = closing.is_alive()
            may_end.set()
            closing.join()
            assert not has_waited

    await asyncio.to_thread(use)


@pytest.mark.gate
async def test_clients_can_be_opened_and_closed_on_many_threads_at_once(node):
    def use(number: int) -> None:
        with raftstate.connect(node.url, timeout=HANG_S) as store:
            store.put(f"k{number}", b"")

    def use_all() -> None:
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(use, range(100)))
        for thread in threads_of_clients():
            thread.join(HANG_S)

    await asyncio.to_thread(use_all)
    assert len(node.executed) == 100
    assert node.machine.session_count == 0
    assert threads_of_clients() == []
