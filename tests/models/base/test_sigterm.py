"""Tests that SIGTERM ends a program as Ctrl-C does, while it has a claim or autosaves."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import raftstate
from raftstate.models.base.sigterm import Sigterm

SYNC = """
import signal, sys
import raftstate

def work(run, name, signals):
    for number in signals:
        with run.autosave(every=600) as autosave:
            autosave.set(name)
            signal.raise_signal(number)
            signal.pause()

with raftstate.connect(sys.argv[1], timeout=30) as store:
"""
ASYNC = """
import asyncio, signal, sys
import raftstate

async def work(run, name):
    async with run.autosave(every=600) as autosave:
        autosave.set(name)
        await everybody.wait()
        if name == "b":
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(600)

async def claim(store, name):
    async with store.workflow(name).claim() as run:
        await work(run, name)

async def main():
    global everybody
    everybody = asyncio.Barrier(int(sys.argv[2]))
    async with raftstate.connect_async(sys.argv[1], timeout=30) as store:
"""


def left_by(program: str, folder: Path, tasks: int = 1) -> tuple[int, dict[str, object], list[str]]:
    """Run a program. Return its exit code, the states that it has saved, and what is still claimed."""
    url = f"embedded:{folder / 'store'}"
    code = subprocess.run(
        [sys.executable, "-c", program, url, f"{tasks}"], check=False, timeout=60
    ).returncode
    with raftstate.connect(url, timeout=30) as store:
        names = list(store.workflows())
        saved = {name: found.state for name in names if (found := store.workflow(name).restore())}
        return code, saved, [name for name in names if store.workflow(name).owner()]


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.parametrize(
    "program",
    [
        SYNC + "    with store.workflow('b').claim() as run: work(run, 'b', [signal.SIGTERM])",
        SYNC + "    work(store.workflow('b'), 'b', [signal.SIGTERM])",
        ASYNC + "        await claim(store, 'b')\nasyncio.run(main())",
    ],
    ids=["claim", "autosave alone", "asyncio"],
)
def test_sigterm_saves_the_last_state_and_gives_the_claim_back(program: str, tmp_path: Path) -> None:
    assert left_by(program, tmp_path) == (128 + signal.SIGTERM, {"b": "b"}, [])


@pytest.mark.gate
@pytest.mark.processes
def test_all_tasks_save_their_states_at_sigterm(tmp_path: Path) -> None:
    program = (
        ASYNC + "        await asyncio.gather(*(claim(store, name) for name in 'acb'))\nasyncio.run(main())"
    )
    assert left_by(program, tmp_path, 3) == (128 + signal.SIGTERM, {"a": "a", "b": "b", "c": "c"}, [])


@pytest.mark.slow
@pytest.mark.processes
def test_a_claim_around_the_tasks_of_others_ends_at_sigterm(tmp_path: Path) -> None:
    program = (
        ASYNC
        + """
        async with store.workflow("d").claim() as run, run.autosave(every=600) as autosave:
            autosave.set("d")
            async with asyncio.TaskGroup() as group:
                for name in "ab":
                    group.create_task(claim(store, name))
asyncio.run(main())
"""
    )
    assert left_by(program, tmp_path, 2) == (128 + signal.SIGTERM, {"a": "a", "b": "b", "d": "d"}, [])


@pytest.mark.parametrize("is_running", [True, False])
def test_sigterm_ends_a_program_whose_block_was_entered_by_a_task_that_is_done(is_running: bool) -> None:
    sigterm = Sigterm()

    async def enter() -> None:
        sigterm.begin(asyncio.current_task())

    async def leave() -> None:
        async with sigterm.closing_task():
            pass

    def terminate() -> None:
        signal.raise_signal(signal.SIGTERM)

    async def terminate_soon() -> None:
        asyncio.get_running_loop().call_soon(terminate)
        await asyncio.sleep(600)

    with asyncio.Runner() as runner:
        runner.run(enter())
        with pytest.raises(SystemExit):
            runner.run(terminate_soon()) if is_running else terminate()
        runner.run(leave())
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def test_a_sigterm_during_the_last_save_raises_after_it() -> None:
    done = []

    def save() -> None:
        sigterm = Sigterm()
        sigterm.begin()
        with sigterm.closing():
            signal.raise_signal(signal.SIGTERM)
            done.append("saved")

    with pytest.raises(SystemExit):
        save()
    assert done == ["saved"]
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def test_a_claim_that_is_entered_twice_stays_and_leaves_no_handler(tmp_path: Path) -> None:
    with raftstate.connect(f"embedded:{tmp_path / 'store'}") as store:
        with store.workflow("w").claim() as run:
            with pytest.raises(raftstate.FailedPreconditionError):
                run.__enter__()
            run.checkpoint("still mine")
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


FORK = """
import os, signal, sys
from raftstate.models.base.sigterm import Sigterm

sigterm = Sigterm()
sigterm.begin()
reading, writing = os.pipe()
if child := os.fork():
    os.read(reading, 1)  # Python forgets signals that come during the fork itself
    os.kill(child, signal.SIGTERM)
    with sigterm.closing():
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) != -signal.SIGTERM)
os.write(writing, b"x")
signal.pause()
"""


@pytest.mark.gate
@pytest.mark.processes
def test_a_forked_process_ends_at_sigterm_as_usual() -> None:
    assert subprocess.run([sys.executable, "-c", FORK], check=False, timeout=60).returncode == 0


def test_a_claim_works_where_python_takes_another_thread_for_the_main_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def claim() -> None:
        monkeypatch.setattr(threading, "main_thread", threading.current_thread)
        sigterm = Sigterm()
        sigterm.begin()
        with sigterm.closing():
            assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL

    with ThreadPoolExecutor() as pool:
        pool.submit(claim).result()


def test_a_program_s_own_handler_stays() -> None:
    told = []
    before = signal.signal(signal.SIGTERM, lambda number, _: told.append(number))
    try:
        sigterm = Sigterm()
        sigterm.begin()
        signal.raise_signal(signal.SIGTERM)
        with sigterm.closing():
            signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert told == [signal.SIGTERM] * 2
