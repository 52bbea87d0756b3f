"""Watches for threads."""

from __future__ import annotations

import asyncio
import gc
import inspect
import threading
from typing import cast

import pytest

import raftstate
from raftstate.client.watch import inbox
from raftstate.client.watch.sync import Watch
from raftstate.client.watch.watch import AsyncWatch
from raftstate.errors import ClosedError, DeadlineError, InvalidArgumentError
from tests.support.waiting import until_async


@pytest.mark.parametrize("name", ["watch", "lock", "election"])
def test_sync_methods_take_the_same_arguments_as_async_ones(name: str) -> None:
    here, there = (
        inspect.signature(getattr(kind, name)) for kind in (raftstate.Client, raftstate.AsyncClient)
    )
    assert here.parameters == there.parameters


async def test_a_thread_iterates_over_events(node):
    def use() -> None:
        with raftstate.connect(node.url, timeout=60) as store:
            with store.watch(prefix="k") as watch:
                store.put("k1", b"1")
                store.put("k2", b"2")
                store.delete("k1")
                got = [next(watch) for _ in range(3)]
                assert [(event.kind, event.key) for event in got] == [
                    ("put", b"k1"),
                    ("put", b"k2"),
                    ("delete", b"k1"),
                ]
                assert watch.revision == got[-1].revision - 1
                with pytest.raises(DeadlineError):
                    watch.next(timeout=0.05)
            assert list(watch) == []
            with pytest.raises(ClosedError):
                watch.next()
            for event in store.watch("k2", start_revision=1, kinds="put"):
                assert event.value == b"2"
                break
            with pytest.raises(InvalidArgumentError):
                store.watch("")

    await asyncio.to_thread(use)


async def test_a_closed_watch_has_the_last_revision_that_was_handed_out(node):
    def use() -> None:
        with raftstate.connect(node.url, timeout=60) as store:
            with store.watch(prefix="k") as watch:
                results = store.put_many((f"k{number}", b"") for number in range(5))
                assert watch.next().revision == results[0].revision
                arrived.wait(5)
            assert watch.revision == results[0].revision

    arrived = threading.Event()
    using = asyncio.create_task(asyncio.to_thread(use))
    await until_async(lambda: len(node.executed) == 5)
    arrived.set()
    await using


class Contended:
    """A watch whose events another thread always takes first. Each event takes 4 s to arrive."""

    _has_start = True

    def __init__(self, clock: list[float]) -> None:
        self.clock = clock
        self.waited_s: list[float] = []

    def _take(self) -> None:
        return None

    async def _arrival(self, timeout: float, waited_s: float, confirms: bool = True) -> None:
        self.waited_s.append(waited_s)
        if waited_s + 4 > timeout:
            raise DeadlineError("no event came")
        self.clock[0] += 4


def test_a_thread_whose_events_others_take_waits_no_longer_than_its_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = [1_000.0]
    monkeypatch.setattr("raftstate.client.watch.sync.monotonic", lambda: clock[0])
    inner = Contended(clock)
    with pytest.raises(DeadlineError):
        Watch(cast(AsyncWatch, inner), asyncio.run).next(timeout=10)
    assert inner.waited_s == [0, 4, 8]


async def test_a_watch_waits_only_for_the_rest_of_its_time(node):
    async with node.connect() as store, store.watch("k") as watch:
        with pytest.raises(DeadlineError, match="no event came within 1000 s"):
            await watch._arrival(1_000, 1_000)


async def test_closing_from_another_thread_ends_a_blocked_iteration(node):
    store = raftstate.connect(node.url, timeout=60)
    watch = await asyncio.to_thread(store.watch, "k")
    reading = asyncio.create_task(asyncio.to_thread(list, watch))
    await until_async(lambda: node.watched_keys())
    await asyncio.to_thread(watch.close)
    assert await reading == []
    other = asyncio.create_task(asyncio.to_thread(list, await asyncio.to_thread(store.watch, "k")))
    await until_async(lambda: node.watched_keys())
    await asyncio.to_thread(store.close)
    with pytest.raises(ClosedError):
        await other


@pytest.mark.gate
async def test_threads_can_share_a_watch_that_is_parked_now_and_then(node, monkeypatch):
    monkeypatch.setattr(inbox, "BYTES_MAX", 8 * inbox.EVENT_BYTES)
    got: list[int] = []
    done = threading.Event()

    def read(watch: raftstate.Watch) -> None:
        for event in watch:
            got.append(event.revision)
            if len(got) == 600:
                done.set()

    def write(store: raftstate.Client) -> None:
        store.put("k", b"")
        got.append(watch.next().revision)
        store.put_many([(f"k{number}", b"") for number in range(599)])

    with raftstate.connect(node.url, timeout=60) as store:
        watch = store.watch(prefix="k", start_revision=1)
        await asyncio.to_thread(write, store)
        await until_async(lambda: watch._async._inbox.parked)
        readers = [asyncio.create_task(asyncio.to_thread(read, watch)) for _ in range(3)]
        await asyncio.to_thread(done.wait, 20)
        assert sorted(got) == list(range(2, 602))
        assert watch.revision >= 600
        await asyncio.to_thread(watch.close)
        await asyncio.gather(*readers)
        assert len(node.watch_streams[0].creates) > 1
        await asyncio.to_thread(store.close)


async def test_a_watch_that_is_garbage_collected_ends_at_its_node(node):
    def use(store: raftstate.Client) -> None:
        store.put("k", b"")
        for _ in store.watch("k", start_revision=1):
            break

    with raftstate.connect(node.url, timeout=60) as store:
        await asyncio.to_thread(use, store)
        gc.collect()
        await until_async(lambda: node.watch_streams[0].cancels == [1])
        await asyncio.to_thread(store.close)
