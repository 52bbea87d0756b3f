"""A wait's timeout says whether the awaited thing did not happen, or the store did not answer."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

import raftstate
from raftstate import DeadlineError, WaitTimeoutError
from raftstate.protocol import waiting
from raftstate.supervisor import LocalCluster
from tests.models import engines

shared_url = engines.shared_url
Waits = dict[str, Callable[[float], Awaitable[object]]]


@pytest.fixture
def slow_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "CONFIRM_S", 60.0)


@asynccontextmanager
async def waits_in_vain(store: raftstate.AsyncClient) -> AsyncIterator[Waits]:
    """Return all calls that wait, each for something that never happens."""

    async def claim(timeout: float) -> None:
        async with store.workflow("taken").claim(timeout=timeout):
            pass

    async def campaign(timeout: float) -> None:
        await store.election("won", ttl=600).campaign(b"", timeout=timeout)

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(store.workflow("taken").claim(ttl=600))
        await stack.enter_async_context(store.lock("held", ttl=600))
        await stack.enter_async_context(store.election("won", ttl=600).campaign(b""))
        watch = await stack.enter_async_context(store.watch("quiet"))
        job = await store.queue("without workers").add()
        yield {
            "result": job.result,
            "claim": claim,
            "lock": store.lock("held", ttl=600).acquire,
            "election": campaign,
            "follower": store.conversation("quiet").follow().next,
            "watch": watch.next,
        }


async def errors_of(waits: Waits, timeout: float) -> dict[str, type]:
    errors = await asyncio.gather(*(wait(timeout) for wait in waits.values()), return_exceptions=True)
    return dict(zip(waits, map(type, errors), strict=True))


@pytest.mark.gate
@engines.with_seeds
@pytest.mark.usefixtures("slow_machine")
async def test_a_store_that_answers_gives_a_wait_timeout(shared_url: str, seeds: range) -> None:
    async with raftstate.connect_async(shared_url, timeout=60) as store, waits_in_vain(store) as waits:
        assert await errors_of(waits, 1) == dict.fromkeys(waits, WaitTimeoutError)
        del waits["watch"]  # its timeout is above 0
        assert await errors_of(waits, 0) == dict.fromkeys(waits, WaitTimeoutError)


@pytest.mark.gate
@pytest.mark.processes
async def test_a_store_that_stalls_during_a_wait_gives_a_plain_deadline_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
        async with (
            raftstate.connect_async(cluster.url, timeout=3_600) as store,
            waits_in_vain(store) as waits,
        ):
            [node], watch, watching = cluster.nodes, store.watch, asyncio.Semaphore(0)
            monkeypatch.setattr(
                store, "watch", lambda *args, **named: watching.release() or watch(*args, **named)
            )
            errors = asyncio.ensure_future(errors_of(waits, 12))
            for _ in waits.keys() - {"watch"}:
                await watching.acquire()
            await store.put("after the last reads of the waits", b"")
            os.kill(node.pid, signal.SIGSTOP)
            try:
                assert await errors == dict.fromkeys(waits, DeadlineError)
            finally:
                os.kill(node.pid, signal.SIGCONT)


@pytest.mark.usefixtures("slow_machine")
async def test_a_wait_whose_watch_is_silent_still_finds_what_has_happened(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with raftstate.connect_async(url, timeout=60) as store, AsyncExitStack() as held:
        watch, watching = store.watch, asyncio.Semaphore(0)

        def silent(*_: object, start_revision: int | None = None, **__: object) -> raftstate.AsyncWatch:
            watching.release()
            return watch("another key", start_revision=start_revision)

        job, chat = await store.queue("q").add(), store.conversation("c")
        await held.enter_async_context(store.workflow("w").claim(ttl=600))
        await held.enter_async_context(store.lock("l", ttl=600))
        monkeypatch.setattr(store, "watch", silent)

        async def claim() -> None:
            async with store.workflow("w").claim(timeout=1):
                pass

        waits = asyncio.gather(
            job.result(1), chat.follow().next(1), claim(), store.lock("l").acquire(1), return_exceptions=True
        )
        for _ in range(4):
            await watching.acquire()
        await asyncio.gather(job.cancel(), chat.append("hi"), held.aclose())
        kinds = [raftstate.JobFailedError, raftstate.models.Update, type(None), raftstate.AsyncLock]
        assert [type(each) for each in await waits] == kinds


@pytest.mark.usefixtures("slow_machine")
def test_a_watch_for_threads_gives_a_wait_timeout(url: str) -> None:
    with raftstate.connect(url, timeout=60) as store, store.watch("quiet") as watch:
        store.put("other", b"")
        with pytest.raises(WaitTimeoutError, match="no event came within"):
            watch.next(0.01)


def test_the_pages_call_a_wait_timeout_a_deadline_error() -> None:
    failures = pytest.importorskip("raftstate.ui.failures")
    late = failures.failure_of(WaitTimeoutError("late"))
    assert (late.error, late.status) == ("DeadlineError", failures.failure_of(DeadlineError("late")).status)
    assert late.outcome == "unknown", "what it has waited for may still happen"


@pytest.mark.gate
@pytest.mark.usefixtures("slow_machine")
@pytest.mark.parametrize("url", ["embedded"], indirect=True)
@pytest.mark.parametrize("timeout", [1e-9, 0])
async def test_a_short_timeout_gets_its_look(
    store: raftstate.AsyncClient, timeout: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    def noting(timeout: float | None) -> float:
        allowed_s.add(timeout_s(timeout))
        return timeout_s(timeout)

    job = await store.queue("q").add()
    await store.queue("q").work(lambda job: asyncio.sleep(0, 7), until_empty=True)
    timeout_s, allowed_s = store._timeout_s, set[float]()
    monkeypatch.setattr(store, "_timeout_s", noting)
    async with (
        store.workflow("w").claim(ttl=3_600, timeout=timeout),
        store.lock("l", ttl=3_600, timeout=timeout),
    ):
        assert await job.result(timeout) == 7
    assert allowed_s == {60}


@pytest.mark.gate
@pytest.mark.parametrize("url", ["embedded"], indirect=True)
async def test_the_start_of_a_folder_is_no_outage(store: raftstate.AsyncClient) -> None:
    with waiting.limiting_requests(1e-6):
        assert store._timeout_s(None) == store.timeout_s
        await store.get("a", timeout=60)
        assert store._timeout_s(None) == 1e-6


async def test_the_limit_for_requests_ends_with_its_block_also_in_tasks() -> None:
    async def later() -> float:
        return waiting.request_timeout_s(5)

    with waiting.limiting_requests(3):
        with waiting.limiting_requests(2):
            inner, task = waiting.request_timeout_s(5), asyncio.create_task(later())
        outer, shorter = waiting.request_timeout_s(5), waiting.request_timeout_s(1)
    assert (inner, outer, shorter, await task, await later()) == (2, 3, 1, 5, 5)


@pytest.mark.gate
async def test_calls_do_not_wait_out_each_others_timeouts_for_the_encryption_keys(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_slowly(timeout: float) -> None:
        began_after.append(len(failed))
        await asyncio.sleep(timeout)
        failed.append(timeout)
        raise raftstate.NoLeaderError("down")

    began_after, failed = list[int](), list[float]()
    async with raftstate.connect_async(url, keys=raftstate.Keyring(lambda name: bytes(32), "k")) as store:
        monkeypatch.setattr("raftstate.encryption.keys._TURN_S_MAX", 0.05)
        monkeypatch.setattr(store.encryption, "refresh", fail_slowly)
        calls = (store.put("a", b"", timeout=0.01) for _ in range(30))
        errors = await asyncio.gather(*calls, return_exceptions=True)
    assert set(map(type, errors)) == {raftstate.NoLeaderError}
    assert began_after != list(range(30))  # that is one after the other
