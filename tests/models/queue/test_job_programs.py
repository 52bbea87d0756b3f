"""A job's code may do what a program of its own may: fork, print, and tidy up at its exit."""

from __future__ import annotations

import asyncio
import atexit
import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import raftstate

pytestmark = pytest.mark.processes
forks = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


def terminate_forks(_: object) -> list[int | None]:
    codes = []
    for _ in range(5):  # the signal may come before or after the fork has begun to run
        fork = multiprocessing.get_context("fork").Process(target=time.sleep, args=(20,))
        fork.start()
        fork.terminate()
        fork.join()
        codes.append(fork.exitcode)
        if not fork.exitcode:
            break
    return codes


def signal_itself(_: object) -> str:
    signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGINT)
    return "went on"


def leave_in_a_fork(job: Any) -> int:
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(20)
    if job.data == "exit":
        sys.exit(7)
    if job.data == "raise":
        raise OSError("in the fork")
    return 99


def start_a_program_and_crash(job: Any) -> Any:
    job.progress(subprocess.Popen(["sleep", "600"]).pid)
    signal.raise_signal(signal.SIGKILL)


def write_at_exit(path: Path) -> None:
    atexit.register(path.touch)
    atexit.register(time.sleep, 0.2)


def start_slowly_again(path: Path) -> None:
    if path.exists():
        time.sleep(2.5)
    path.touch()


async def hang(_: object) -> None:
    await asyncio.sleep(600)


def touch(path: Path, _: object) -> None:
    path.touch()


async def result_of(store: raftstate.AsyncClient, function: Callable[[Any], Any]) -> object:
    queue = store.queue("q", retries=0)
    async with queue.worker(function, processes=1, ttl=600):
        return await (await queue.add()).result()


@pytest.mark.gate
async def test_a_job_can_terminate_its_forks(store: raftstate.AsyncClient) -> None:
    assert await result_of(store, terminate_forks) == [-signal.SIGTERM] * 5


async def test_a_child_leaves_signals_to_stop_to_its_parent(store: raftstate.AsyncClient) -> None:
    assert await result_of(store, signal_itself) == "went on"


@pytest.mark.gate
@forks
@pytest.mark.parametrize("how", [{"threads": 1}, {"processes": 1}], ids=str)
def test_a_fork_ends_when_it_leaves_the_function(url: str, how: dict[str, Any]) -> None:
    with raftstate.connect(url, timeout=60) as client:
        queue = client.queue("q", retries=0)
        with queue.worker(leave_in_a_fork, ttl=600, **how):
            for way, code in (("exit", 7), ("raise", 1), ("return", 0)):
                assert queue.add(way).result() == code


@pytest.mark.gate
def test_a_child_has_the_interpreter_s_options_and_its_lines_outlast_a_crash(url: str) -> None:
    function = "tests.models.queue.bad_jobs:print_and_crash"
    work = ["queue", "work", function, "--url", url, "--processes=1", "--until-empty"]
    with raftstate.connect(url, timeout=60) as client:
        client.queue("print_and_crash").add()
        printed = subprocess.check_output(
            [sys.executable, "-Wonce", "-m", "raftstate", *work, "--retries=0", "--timeout=60", "--ttl=600"],
            cwd=Path(__file__).parents[3],
            env={**os.environ, "PYTHONUNBUFFERED": "", "PYTHONWARNINGS": ""},
            text=True,
        )
    assert printed == "['once']\n"


@pytest.mark.gate
async def test_a_child_runs_its_exit_handlers(store: raftstate.AsyncClient, tmp_path: Path) -> None:
    on_start = partial(write_at_exit, tmp_path / "ended")
    await store.queue("q").work(hang, processes=1, on_start=on_start, until_empty=True, ttl=600)
    assert (tmp_path / "ended").exists()


@pytest.mark.gate
async def test_the_start_of_a_new_child_does_not_count_against_on_end(
    store: raftstate.AsyncClient, tmp_path: Path
) -> None:
    queue = store.queue("q", retries=0, timeout=2)
    await queue.add()
    on_start, on_end = partial(start_slowly_again, tmp_path / "started"), partial(touch, tmp_path / "told")
    await queue.work(hang, processes=1, on_start=on_start, on_end=on_end, until_empty=True, ttl=600)
    assert (tmp_path / "told").exists()


@pytest.mark.gate
@pytest.mark.skipif(sys.platform != "linux", reason="it needs prctl")
async def test_the_first_process_of_a_container_keeps_no_zombies(store: raftstate.AsyncClient) -> None:
    adopt_orphans = partial(ctypes.CDLL(None).prctl, 36)  # PR_SET_CHILD_SUBREAPER
    queue = store.queue("q", retries=0)
    job = await queue.add()
    assert adopt_orphans(1, 0, 0, 0) == 0
    try:
        await queue.work(start_a_program_and_crash, processes=1, until_empty=True, ttl=600)
    finally:
        adopt_orphans(0, 0, 0, 0)
    with pytest.raises(ChildProcessError):
        os.waitpid(await job.last_progress(), os.WNOHANG)  # noqa: ASYNC222 - it does not wait


MAIN = """
import raftstate

def do(job):
    return "done"

if __name__ == "__main__":
    with raftstate.connect("embedded:state", timeout=60) as store:
        job = store.queue("q").add()
        store.queue("q").work(do, processes=1, until_empty=True, ttl=600)
        print(job.result())
"""


@pytest.mark.slow
@pytest.mark.parametrize("program", [["-m", "shop"], ["shop"]], ids=" ".join)
def test_the_function_may_be_in_the_main_file_of_a_package(tmp_path: Path, program: list[str]) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "__main__.py").write_text(MAIN)
    assert subprocess.check_output([sys.executable, *program], cwd=tmp_path, text=True) == "done\n"


def own_pid(_: object) -> Any:
    return os.getpid()


@pytest.mark.gate
async def test_the_start_of_a_new_child_does_not_count_against_a_job(
    store: raftstate.AsyncClient, tmp_path: Path
) -> None:
    queue = store.queue("q", retries=0, timeout=2)
    first = await queue.add()
    on_start = partial(start_slowly_again, tmp_path / "started")
    async with queue.worker(own_pid, processes=1, on_start=on_start, ttl=600):
        pid = await first.result()
        with suppress(ProcessLookupError):  # until the worker has noticed
            while True:
                os.kill(pid, signal.SIGKILL)
                await asyncio.sleep(0.01)
        assert await (await queue.add()).result() != pid


@pytest.mark.gate
def test_a_child_gets_each_option_of_the_interpreter() -> None:
    show = "import sys; print(sys.flags, sys.warnoptions, sys._xoptions, flush=True)"
    program = f"""{show}
import subprocess
from raftstate.models.queue.worker.pools.processes import _options
subprocess.run([sys.executable, *_options(), "-c", {show!r}])"""
    options = ["-B", "-bb", "-s", "-Wonce", "-Xutf8", "-Xint_max_str_digits=999"]
    printed = subprocess.check_output(
        [sys.executable, *options, "-c", program], cwd=Path(__file__).parents[3], text=True
    )
    parent, child = printed.splitlines()
    assert child == parent
