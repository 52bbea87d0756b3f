"""Runs the members on three nodes, kills both, and reads the store at the end."""

from __future__ import annotations

import asyncio
import itertools
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import msgspec

import raftstate
from chaos.live.released import ROOT
from chaos.models.member import GO, KEYS, TIMEOUT_S, TTL_S, Effect, Member, Note
from chaos.models.verdict import Person, Run, StoredJob
from raftstate.supervisor import LocalCluster

T = TypeVar("T")

MEMBERS = 4
_PAUSE_S = 2.0


def play(folder: Path, *, seed: int, seconds: float, tell: Callable[[str], None]) -> Run:
    """Kill a member or the leader every two seconds, in turns, and replace it."""
    draw, numbers, run = random.Random(seed), itertools.count(), Run(seed, Counter())
    members: dict[subprocess.Popen[bytes], str] = {}

    def start() -> None:
        number = str(next(numbers))
        arguments = cluster.url, number, str(seed), str(folder / f"{number}.jsonl")
        with (folder / "members.log").open("ab") as log:
            command = [sys.executable, "-m", "chaos.models.member", *arguments]
            members[subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log, cwd=ROOT)] = number

    def end(member: subprocess.Popen[bytes], expected: int) -> None:
        member.communicate(timeout=4 * TIMEOUT_S)
        del members[member]
        if member.returncode != expected:
            last = (folder / "members.log").read_text(errors="replace").strip().splitlines()[-1:]
            run.errors.append(f"a member ended with exit code {member.returncode}: {''.join(last)}")

    with LocalCluster(folder / "nodes", port=0) as cluster:
        try:
            for _ in range(MEMBERS):
                start()
            end_s = time.monotonic() + seconds
            for fault in itertools.cycle(("kill a member", "kill the leader")):
                time.sleep(_PAUSE_S)
                if time.monotonic() > end_s:
                    break
                if fault == "kill a member":
                    victim = draw.choice(list(members))
                    run.effects.append(Effect("killed", members[victim]))
                    victim.kill()
                    end(victim, -9)
                    start()
                else:
                    cluster.kill(leader := cluster.wait_for_leader())
                    cluster.restart(leader)
                run.faults[fault] += 1
                tell(fault)
            while members:
                end(next(iter(members)), 0)
        finally:
            for member in members:
                member.kill()
                member.communicate()
        try:
            asyncio.run(_read_store(cluster.url, folder, run))
        except (raftstate.RaftstateError, TimeoutError) as error:
            run.errors.append(f"working off the jobs, and reading the store: {error!r}")
    return run


def logs(folder: Path) -> dict[str, str]:
    """Return the log of each node that `play` ran in a folder, and that of the members."""
    files = {file.parent.name: file for file in folder.glob("nodes/*/node.log")}
    files |= {file.stem: file for file in folder.glob("members.log")}
    return {name: file.read_text("utf-8", errors="replace") for name, file in files.items()}


def _notes(folder: Path, kind: type[T]) -> list[T]:
    # The part after the last newline is empty, or was being written at a kill.
    lines = (line for file in folder.glob("*.jsonl") for line in file.read_bytes().split(b"\n")[:-1])
    notes = (msgspec.json.decode(line, type=Note | Effect) for line in lines)
    return [note for note in notes if isinstance(note, kind)]


async def _read_store(url: str, folder: Path, run: Run) -> None:
    async with raftstate.connect_async(url, timeout=TIMEOUT_S, keys=KEYS) as store:
        with (folder / "last.jsonl").open("ab", buffering=0) as notes:
            last = Member(store, "last", notes, "last")

            async def work_off() -> None:
                with last.noting_excuses():
                    await last.queue.work(last.answer, ttl=TTL_S, until_empty=True)

            async with asyncio.timeout(4 * TIMEOUT_S):
                await work_off()
                # A visitor may have died before her go-ahead. If it was acknowledged, the job must not wait.
                sent = {note.question for note in _notes(folder, Note) if note.kind == "sent"}
                for job in [job async for job in last.queue.jobs(topic="go") if job.data not in sent]:
                    await job.send("go", GO)
                await work_off()
        run.notes = _notes(folder, Note)
        run.effects += _notes(folder, Effect)
        for name in {note.person for note in run.notes}:
            messages = await store.conversation(name).messages()
            jobs = [
                StoredJob(
                    job.data, await job.result() if job.status == "done" else None, len(await job.attempts())
                )
                async for job in last.queue.jobs(owner=name)
                if job.parent is None
            ]
            sessions = [str(session.get("name")) async for session in store.sessions(owner=name)]
            run.stored[name] = Person([str(each.content) for each in messages], jobs, sessions)
