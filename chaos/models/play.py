"""Runs the programs on three nodes, makes the faults, and reads the store at the end."""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import time
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TypeVar

import raftstate
from chaos.models.clocks import JUMP_S
from chaos.models.keeper import ARCHIVE
from chaos.models.member import GO, KEYS, NOTES, TIMEOUT_S, TTL_S, Effect, Member, Note
from chaos.models.verdict import Jump, Person, Run, StoredJob, judge, summary
from chaos.runner.members import Members
from chaos.runner.notes import noting, read_notes
from chaos.runner.scenario import Scenario
from cluster.balancer import balancer, wait_until_hidden
from cluster.shifted import CLOCK, shift
from raftstate.models import AsyncConversation, Message
from raftstate.protocol.clocks import OFFSET_VARIABLE
from raftstate.supervisor import LocalCluster

T = TypeVar("T")

MEMBERS = 4
_PAUSE_S = 2.0
_LIMITS = {"member": "", "keeper": "inf"}
"""RAFTSTATE_MAX_CLOCK_OFFSET for each program."""
_JUMP_CHANCES, _RETURN_CHANCES = {"member": 0.5, "keeper": 1.0}, {"member": 0.8, "keeper": 1.0}
"""How likely a clock jumps in a turn, or is set right. Most members must be right, or no job would run."""


class _Clocks:
    """The clocks of the programs that run, by their numbers."""

    def __init__(self, folder: Path, run: Run, draw: random.Random) -> None:
        self._folder, self._run, self._draw = folder, run, draw
        self.programs: dict[str, str] = {}
        self._wrong: set[str] = set()
        self._directions = {program: itertools.cycle((1, -1)) for program in _LIMITS}

    def add(self, number: str, program: str, *, is_wrong: bool) -> None:
        """Make the clock of a program that is about to start."""
        self.programs[number] = program
        (self._folder / number).mkdir()
        (self._folder / number / CLOCK).touch()
        shift(self._folder / number, 0)
        if is_wrong:
            self._jump(number, is_at_start=True)

    def turn(self, *, is_last: bool = False) -> None:
        """Set some wrong clocks right, and let some others jump. The last turn sets all right."""
        for number, program in self.programs.items():
            notes = self._folder / number / NOTES
            if not is_last and not (notes.exists() and notes.stat().st_size):
                continue  # it is still starting, so it would miss the jump
            if number not in self._wrong:
                if not is_last and self._draw.random() < _JUMP_CHANCES[program]:
                    self._jump(number, is_at_start=False)
            elif is_last or self._draw.random() < _RETURN_CHANCES[program]:
                shift(self._folder / number, 0)
                self._wrong.remove(number)
                self._run.effects.append(Effect("set right", number))

    def _jump(self, number: str, *, is_at_start: bool) -> None:
        program = self.programs[number]
        ahead_s = JUMP_S * next(self._directions[program])
        shift(self._folder / number, ahead_s)
        self._wrong.add(number)
        self._run.jumps.append(Jump(number, ahead_s, bool(_LIMITS[program]), is_at_start))


def play(
    folder: Path, *, seed: int, seconds: float, tell: Callable[[str], None], behind: str | None = None
) -> Run:
    """Kill a member or the leader every two seconds, in turns, and replace it. Then clocks jump."""
    draw, numbers, run = random.Random(seed), itertools.count(), Run(seed, Counter())
    members = Members(folder, run.errors)
    clocks = _Clocks(folder, run, draw)

    def start(program: str, *, is_wrong: bool) -> None:
        number = next(numbers)
        clocks.add(str(number), program, is_wrong=is_wrong)
        env = os.environ | {OFFSET_VARIABLE: _LIMITS[program]}
        members.start(number, f"chaos.models.{program}", url, number, folder / str(number), seed, env=env)

    cluster = LocalCluster(folder / "nodes", port=0)
    with balancer(behind, cluster) if behind else nullcontext(cluster.url) as url, cluster:
        if behind:
            wait_until_hidden(cluster, url)
        try:
            for count in range(MEMBERS):
                start("member", is_wrong=count == 0)
            start("keeper", is_wrong=True)
            end_s = time.monotonic() + seconds
            for fault in itertools.cycle(("kill a member", "kill the leader")):
                time.sleep(_PAUSE_S)
                if time.monotonic() > end_s:
                    break
                if fault == "kill a member":
                    victim = draw.choice([each for each, its in clocks.programs.items() if its == "member"])
                    run.effects.append(Effect("killed", victim))
                    del clocks.programs[victim]
                    members.kill(int(victim))
                    start("member", is_wrong=draw.random() < 0.5)
                else:
                    cluster.kill(leader := cluster.wait_for_leader())
                    cluster.restart(leader)
                run.faults[fault] += 1
                tell(fault)
                clocks.turn()
            clocks.turn(is_last=True)
            for number in list(members.processes):
                members.finish(number, timeout_s=4 * TIMEOUT_S)
        except raftstate.RaftstateError as error:
            run.errors.append(f"the run broke off: {error!r}")
        finally:
            members.close()
        try:
            asyncio.run(_read_store(cluster.url, folder, run))
        except (raftstate.RaftstateError, TimeoutError) as error:
            run.errors.append(f"working off the jobs, and reading the store: {error!r}")
    return run


async def contents(chat: AsyncConversation) -> list[str]:
    """Return the contents of all messages. One call of `messages` returns only a page."""
    found: list[Message] = []
    while page := await chat.messages(after=found[-1].position if found else 0):
        found += page
    return [str(each.content) for each in found]


def _notes(folder: Path, kind: type[T]) -> list[T]:
    return [note for note in read_notes(folder, Note | Effect, f"*/{NOTES}") if isinstance(note, kind)]


async def _read_store(url: str, folder: Path, run: Run) -> None:
    async with raftstate.connect_async(url, timeout=TIMEOUT_S, keys=KEYS) as store:
        (folder / "last").mkdir()
        with noting(folder / "last" / NOTES) as append:
            last = Member(store, "last", append, "last")

            async def work_off() -> None:
                with last.noting_excuses():
                    await last.queue.work(last.answer, ttl=TTL_S, until_empty=True)

            async with asyncio.timeout(4 * TIMEOUT_S):
                tomorrow = datetime.now(UTC) + timedelta(days=1)
                async for job in last.queue.jobs():
                    if job.status == "waiting" and job.due_at is not None and job.due_at > tomorrow:
                        run.postponed.append(job.data)
                        await job.wake()
                await work_off()
                # A visitor may have died before her go-ahead. If it was acknowledged, the job must not wait.
                sent = {note.question for note in _notes(folder, Note) if note.kind == "sent"}
                for job in [job async for job in last.queue.jobs(topic="go") if job.data not in sent]:
                    await job.send("go", GO)
                await work_off()
        run.notes = _notes(folder, Note)
        run.effects += _notes(folder, Effect)
        run.archive = await contents(store.conversation(ARCHIVE))
        run.archived_jobs = {job.id: job.data async for job in store.queue(ARCHIVE).jobs()}
        for name in {note.person for note in run.notes if note.kind != "kept"}:
            messages = await contents(store.conversation(name))
            jobs = [
                StoredJob(
                    job.data, await job.result() if job.status == "done" else None, len(await job.attempts())
                )
                async for job in last.queue.jobs(owner=name)
                if job.parent is None
            ]
            sessions = [str(session.get("name")) async for session in store.sessions(owner=name)]
            run.stored[name] = Person(messages, jobs, sessions)


SCENARIO = Scenario(
    help=(
        "kill leaders and programs, and shift clocks, under jobs, chats, sessions and forgets with encryption"
    ),
    title="The models under kills and wrong clocks",
    play=play,
    judge=judge,
    summary=summary,
    notes=lambda run: [*run.notes, *run.effects, *run.jumps],
)
