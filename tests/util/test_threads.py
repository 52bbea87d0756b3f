"""Tests the store's own threads. They work until the process ends. Where no thread can be started, the caller
does the work.
"""

from __future__ import annotations

import asyncio
import re
import threading
from pathlib import Path

import pytest

import raftstate
from raftstate._util.threads import GivenUpError, OwnThread, Workers, on_own_thread, to_thread

SOURCE = Path(raftstate.__file__).parent


def test_jobs_run_in_their_order_on_an_own_thread() -> None:
    workers = Workers("raftstate-test")
    done: list[int] = []
    for number in range(100):
        workers.submit(done.append, number)
    thread = workers.submit(lambda: (threading.current_thread().name, on_own_thread()))
    assert thread.result() == ("raftstate-test", True)
    assert done == list(range(100))
    workers.shutdown()
    with pytest.raises(RuntimeError, match="shut down"):
        workers.submit(done.clear)


def test_a_failed_job_raises_its_error_for_the_caller() -> None:
    workers = Workers("raftstate-test")
    with pytest.raises(ZeroDivisionError):
        workers.submit(lambda: 1 // 0).result()
    assert workers.submit(lambda: 1).result() == 1
    workers.shutdown()


@pytest.mark.parametrize("cancels", [False, True])
def test_a_shutdown_waits_for_all_jobs_or_cancels_those_that_did_not_begin(cancels: bool) -> None:
    workers = Workers("raftstate-test")
    begun, go_on = threading.Event(), threading.Event()
    first = workers.submit(lambda: (begun.set(), go_on.wait()))
    second = workers.submit(lambda: 2)
    begun.wait()
    workers.shutdown(wait=False, cancel_futures=cancels)
    go_on.set()
    workers.shutdown()
    assert first.done()
    assert second.cancelled() is cancels


async def test_where_no_thread_can_be_started_the_caller_does_the_work(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def start(_: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", start)
    with pytest.raises(raftstate.FailedPreconditionError, match="connect before"):
        OwnThread("raftstate-test", lambda: None).start()
    workers = Workers("raftstate-test")
    assert workers.submit(threading.get_ident).result() == threading.get_ident()
    workers.shutdown()


async def test_results_arrive_on_the_loop_in_order_and_before_the_end() -> None:
    workers = Workers("test")
    seen: list[object] = []
    error = ValueError("wrong")

    def fail(error: Exception) -> None:
        raise error

    for work in (lambda: 1, lambda: fail(error), lambda: fail(GivenUpError()), lambda: 2):
        workers.run(work, lambda result: seen.append((result, threading.current_thread())))
    await workers.end()
    here = threading.current_thread()
    assert seen == [(1, here), (error, here), (2, here)]
    workers.run(lambda: 3, seen.append)
    await workers.end()
    assert len(seen) == 3


async def test_aside_runs_work_on_another_thread() -> None:
    here = threading.get_ident()
    there = await asyncio.gather(*(to_thread(threading.get_ident) for _ in range(3)))
    assert here not in there


@pytest.mark.gate
def test_the_store_uses_no_thread_pools_that_python_closes_with_the_main_thread() -> None:
    others = re.compile(r"ThreadPoolExecutor\(|asyncio\.to_thread\((?!\))|run_in_executor\(None")
    # Adapters may use such pools: there, the threads of the framework's event loop wait for the store.
    paths = [path for path in SOURCE.rglob("*.py") if "integrations" not in path.parts]
    # So may a sync follower that a web server's event loop reads.
    assert [path.name for path in paths if others.search(path.read_text())] == ["follow.py"]
