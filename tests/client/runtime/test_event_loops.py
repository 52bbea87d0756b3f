"""One client serves a web application and its tests: on many event loops, and over many lifespans."""

from __future__ import annotations

import asyncio
import gc
import threading
import weakref
from collections.abc import Iterator

import anyio
import pytest

import raftstate
from raftstate._util import sync_wrapper
from raftstate.engines.embedded import open_node, transport
from raftstate.server.storage.directory import DataDirectory
from raftstate.supervisor import LocalCluster


@pytest.fixture(params=["folder", pytest.param("node", marks=pytest.mark.gate)])
def url(request, tmp_path) -> Iterator[str]:
    if request.param == "folder":
        yield f"embedded:{tmp_path}"
    else:
        with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
            yield cluster.url


@pytest.mark.gate
def test_a_client_and_its_models_work_on_one_loop_after_the_other(url):
    store = raftstate.connect_async(url, timeout=60)
    chat = store.conversation("chat")
    follower = chat.follow()

    async def request(number):
        await asyncio.gather(chat.append(f"{number}a"), chat.append(f"{number}b"))
        return [(await follower.next(60)).data.content for _ in range(2)]

    assert [asyncio.run(request(number)) for number in range(5)] == [[f"{n}a", f"{n}b"] for n in range(5)]
    assert len(store._connections) <= 3  # those of ended loops don't pile up
    asyncio.run(store.close())


@pytest.mark.gate
def test_each_lifespan_opens_the_client_again(url):
    store = raftstate.connect_async(url, timeout=60)

    async def lifespan():
        async with store:
            await store.put("k", b"")
        with pytest.raises(raftstate.ClosedError):
            await store.get("k")
        async with store:
            await store.put("k", b"")

    asyncio.run(lifespan())
    asyncio.run(lifespan())
    assert asyncio.run(store.get("k")).version == 4  # a test without a lifespan
    asyncio.run(store.close())
    with pytest.raises(raftstate.ClosedError):
        asyncio.run(lifespan())


@pytest.mark.gate
def test_a_sync_client_can_be_entered_again_unless_it_was_closed(url):
    store = raftstate.connect(url, timeout=60)
    chat = store.conversation("chat")
    for position in (1, 2):
        with store:
            assert chat.append("hi").position == position
    store.close()
    with pytest.raises(raftstate.ClosedError), store:
        pass


@pytest.mark.gate
async def test_a_test_s_loop_and_the_application_s_use_a_client_at_the_same_time(url):
    async def application():
        async with store:
            await store.put("k", b"1")

    async with raftstate.connect_async(url, timeout=60) as store, store.watch("k") as watch:
        await asyncio.to_thread(asyncio.run, application())
        await store.put("k", b"2")
        assert [(await watch.next(60)).value for _ in range(2)] == [b"1", b"2"]


@pytest.mark.gate
@pytest.mark.parametrize("kind", ["follow", "sse", "watch"])
def test_a_reader_that_has_left_frees_its_thread(tmp_path, kind, monkeypatch):
    monkeypatch.setattr(sync_wrapper, "CHECK_S", 0.01)
    began = threading.Event()
    with raftstate.connect(f"embedded:{tmp_path}") as store:
        follower = store.conversation("chat").follow()
        updates = {"follow": follower, "sse": follower.sse(3_600), "watch": store.watch("k")}[kind]

        def read():
            began.set()
            list(updates)

        async def serve():
            async with anyio.create_task_group() as group:  # waits for the thread
                group.start_soon(anyio.to_thread.run_sync, read)
                await anyio.to_thread.run_sync(began.wait)
                group.cancel_scope.cancel()

        asyncio.run(serve())
        store.conversation("chat").append("hi")
        assert follower.next(60).data.content == "hi"


@pytest.mark.gate
def test_server_sent_events_have_keep_alives_between_the_updates(tmp_path):
    async def of_asyncio():
        async with raftstate.connect_async(f"embedded:{tmp_path}") as store:
            events = store.conversation("chat").follow().sse(0.01)
            while (first := await anext(events)).startswith(":"):
                pass
            rest = await anext(events)
            await events.aclose()
            return [first, rest]

    with raftstate.connect(f"embedded:{tmp_path}") as store:
        chat = store.conversation("chat")
        chat.append("hi")
        wanted = [chat.follow().next(60).sse(), ": keep-alive\n\n"]
        follower = chat.follow()
        events = follower.sse(0.01)
        assert [next(each for each in events if not each.startswith(":")), next(events)] == wanted
        follower.close()
        assert list(events) == []
        assert asyncio.run(of_asyncio()) == wanted


def test_a_sync_client_can_be_entered_again_after_blocks_that_overlapped(tmp_path):
    store = raftstate.connect(f"embedded:{tmp_path}", timeout=60)
    with store, store:
        pass
    with store:
        store.put("k", b"")


def test_closing_frees_a_folder_that_was_opened_for_a_loop_that_has_ended(tmp_path, monkeypatch):
    store = raftstate.connect_async(f"embedded:{tmp_path}", timeout=60)
    began, may_open, opened = threading.Event(), threading.Event(), threading.Event()

    def open_late(url, keys):
        began.set()
        may_open.wait(60)
        try:
            return open_node(url, keys)
        finally:
            opened.set()

    async def give_up():
        reading = asyncio.create_task(store.get("k"))
        await asyncio.to_thread(began.wait, 60)
        reading.cancel()

    monkeypatch.setattr(transport, "open_node", open_late)
    asyncio.run(give_up())
    may_open.set()
    opened.wait(60)
    asyncio.run(store.close())
    DataDirectory.open(tmp_path / "data").close()


def test_a_cancelled_close_still_frees_the_folder(tmp_path):
    store = raftstate.connect_async(f"embedded:{tmp_path}", timeout=60)
    asyncio.run(store.put("k", b""))
    node, may_go_on = open_node(f"embedded:{tmp_path}"), threading.Event()
    node.release()
    node.loop.call_soon_threadsafe(may_go_on.wait, 60)  # a busy node

    async def close_twice():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(store.close(), 0.05)
        may_go_on.set()
        await store.close()

    asyncio.run(close_twice())
    DataDirectory.open(tmp_path / "data").close()


@pytest.mark.gate
@pytest.mark.parametrize("url", ["node"], indirect=True)
def test_grpc_lets_go_of_a_loop_that_has_ended_although_another_client_stays(url):
    loops = weakref.WeakSet()

    async def visit() -> None:
        loops.add(asyncio.get_running_loop())
        async with raftstate.connect_async(url, timeout=60) as visitor:
            await visitor.put("key", b"")

    with raftstate.connect(url, timeout=60) as staying:
        staying.put("key", b"")
        for _ in range(6):
            asyncio.run(visit())
        gc.collect()
        assert len(loops) <= 2
