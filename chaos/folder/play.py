"""Starts, kills and replaces the members, and reads the store at the end.

Members are forked, because starting Python takes a CPU second. So this process must have no threads, and it
opens the folder only after the last fork.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import multiprocessing
import os
import random
import signal
import time
from collections.abc import Callable, Sequence
from multiprocessing.process import BaseProcess
from pathlib import Path

import raftstate.engines.embedded.transport  # imported here once, and not in each member
from chaos.folder.member import (
    CLOSE,
    LOCK,
    QUEUE,
    TIMEOUT_S,
    WRITES,
    Added,
    AnyNote,
    Failed,
    Held,
    Member,
    Ran,
    Wrote,
)
from chaos.folder.verdict import Fault, Run, Stored, judge, summary
from chaos.runner.notes import noting, read_notes
from chaos.runner.scenario import Scenario
from raftstate.errors import RaftstateError
from raftstate.models import Job
from raftstate.server.storage.directory import holder_of

MEMBERS = 8
CLOSE_EVERY = 5
"""After every so many kills, a member also closes cleanly."""
_POLL_S = 0.02


class _Members:
    """The processes, by their numbers."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.url = f"embedded:{folder / 'store'}"
        self.working: dict[int, BaseProcess] = {}
        self.faults: list[Fault] = []
        self._folder = folder
        self._seed = seed
        self._numbers = itertools.count()
        self._not_killed: dict[int, BaseProcess] = {}

    def start(self) -> None:
        number = next(self._numbers)
        process = multiprocessing.get_context("fork").Process(target=self._live, args=(number, os.getpid()))
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [CLOSE, signal.SIGINT])
        try:
            process.start()
            self.working[number] = self._not_killed[number] = process
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _live(self, number: int, parent: int) -> None:
        with noting(self._folder / f"{number}.jsonl") as append:
            member = Member(number, append, self._seed)
            try:
                asyncio.run(member.run(self.url, parent))
            except Exception as error:
                member.note(Failed, error=repr(error))
                raise

    def host(self) -> int | None:
        """Return the working member that has last locked the folder."""
        pid = holder_of(self._folder / "store" / "data")
        return next((number for number, process in self.working.items() if str(process.pid) == pid), None)

    def replace(self, number: int, *, kill: bool) -> None:
        was_host, process = number == self.host(), self.working.pop(number)
        self.faults.append(Fault(number, time.monotonic_ns(), "kill" if kill else "close", was_host))
        _send(process, signal.SIGKILL if kill else CLOSE)
        if kill:
            process.join()
            if process.exitcode == -signal.SIGKILL:
                self._not_killed.pop(number).close()
        self.start()

    def close(self) -> list[str]:
        """Let all members close. Return what went wrong with their processes."""
        for process in self.working.values():
            _send(process, CLOSE)
        _wait(lambda: not any(process.is_alive() for process in self._not_killed.values()), 2 * TIMEOUT_S)
        return [
            f"member {number} "
            + ("did not close" if process.is_alive() else f"ended with exit code {process.exitcode}")
            for number, process in self._not_killed.items()
            if process.exitcode != 0
        ]

    def kill(self) -> None:
        for process in self._not_killed.values():
            if process.is_alive():
                process.kill()
                process.join()

    def notes(self) -> list[AnyNote]:
        return sorted(read_notes(self._folder, AnyNote), key=lambda note: note.at_ns)


def _send(process: BaseProcess, number: int) -> None:
    if process.pid is not None and process.is_alive():
        os.kill(process.pid, number)


def _wait(is_over: Callable[[], bool], timeout_s: float = TIMEOUT_S) -> None:
    """Wait until something is over, or time is up. The verdict tells the consequences of the latter."""
    end_s = time.monotonic() + timeout_s
    while not is_over() and time.monotonic() < end_s:
        time.sleep(_POLL_S)


def is_under_way(notes: Sequence[AnyNote]) -> bool:
    """Return whether all members write, and the lock and the queue are in use.

    Faults wait for this. On a slow machine, a short run could otherwise end before anybody has held the lock.
    """
    writers = {note.member for note in notes if isinstance(note, Wrote)}
    return len(writers) == MEMBERS and {Held, Added} <= {type(note) for note in notes}


def play(folder: Path, *, seed: int, seconds: float, tell: Callable[[str], None]) -> Run:
    """Kill a member each second, in an empty folder. Every other kill is the host's; the rest are random."""
    members, draw = _Members(folder, seed), random.Random(seed)
    try:
        for _ in range(MEMBERS):
            members.start()
        _wait(lambda: is_under_way(members.notes()))
        began_ns, due_s = time.monotonic_ns(), time.monotonic()
        for count, kill in itertools.product(range(math.ceil(seconds)), (True, False)):
            due_s = max(due_s + 0.5, time.monotonic())
            time.sleep(max(0.0, due_s - time.monotonic()))
            if kill or count % CLOSE_EVERY == 1:
                victim = draw.choice(list(members.working))
                if count % 2 == (0 if kill else 1):
                    _wait(lambda: members.host() is not None)
                    victim = host if (host := members.host()) is not None else victim
                members.replace(victim, kill=kill)
                fault = members.faults[-1]
                tell(f"{fault.kind} member {victim}" + (", the host" if fault.was_host else ""))
        ended_ns = time.monotonic_ns()
        errors = members.close()
    finally:
        members.kill()
    run = Run(seed, began_ns, ended_ns, members.faults, members.notes(), errors)
    try:
        _read_store(members.url, run)
    except RaftstateError as error:
        run.errors.append(f"reading the store at the end: {error!r}")
    return run


def _read_store(url: str, run: Run) -> None:
    """Add the store's content to a run, once the last dead members' lock and jobs are free again."""
    with raftstate.connect(url, timeout=TIMEOUT_S) as store:
        for pair in store.scan(prefix=WRITES):
            run.stored[pair.key.decode()] = Stored(pair.mod_revision, pair.version)
        queue = store.queue(QUEUE, retries=1_000, wait=0)

        def finish(job: Job) -> int:
            run.notes.append(Ran(-1, time.monotonic_ns(), job.id, job.token))
            return job.token

        with queue.worker(finish, threads=4):
            _wait(lambda: not any(any(queue.jobs(status=status)) for status in ("running", "waiting")))
        run.results = {job.id: job.result() for job in queue.jobs(status="done")}
        store.lock(LOCK).acquire(TIMEOUT_S).release()


SCENARIO = Scenario(
    help="kill one of eight processes that share a folder, every second",
    title="Eight processes on one folder",
    play=play,
    judge=judge,
    summary=summary,
    notes=lambda run: run.notes,
    has_logs=False,
)
