"""Plays many programs at once: adds their jobs, sends their messages, cancels and retries them."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec

import raftstate
from raftstate.models import AsyncJob, StreamEvent
from raftstate.models.queue.retry.undone import is_refusal
from tests.system.effects.function import FIRST_JOB, JobData
from tests.system.effects.model import OK, name_of
from tests.system.effects.notes import Note, read_notes, write_note
from tests.system.effects.programs import Program, Receive, parts_in
from tests.system.effects.stores import ENGINES, Store
from tests.system.effects.typed import definitions, order_for, receipt_for, topic_of
from tests.system.effects.workers import Life, Workers

T = TypeVar("T")

CANCELLED = "cancelled"
_AT_ONCE = 200
_ATTEMPTS_KEPT = 20
_STUCK_S = 120.0
"""The run gives up if no program has ended for this long."""
_OUTAGES = raftstate.NoLeaderError, raftstate.DeadlineError, raftstate.IndefiniteError


class Event(NamedTuple):
    kind: str
    source: str
    data: Any


@dataclass
class Played:
    """A program, and what has come of it.

    `end`: that of its first job: OK, CANCELLED, or an error's name. None: one of its jobs has not ended.
    `lines`: the logs of all its jobs. `lost_tries`: how many of their tries may have ended with a lost claim.
    `result`: that of a typed job, as text. `events`: its stream, read at once after all jobs have ended.
    `followed`: what a reader has got that was there from the start, and has often reconnected.
    """

    number: int
    program: Program
    end: str | None = None
    lines: list[str] = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)
    lost_tries: int = 0
    result: str | None = None
    events: list[Event] = field(default_factory=list)
    followed: list[Event] = field(default_factory=list)
    reconnects: int = 0


class Results(NamedTuple):
    played: list[Played]
    lives: dict[str, Life]
    stalls: int


def play(
    programs: list[Program],
    folder: Path,
    *,
    engine: str,
    seed: int,
    stalls: int,
    without: Collection[str] = (),
    tell: Callable[[str], None] = print,
) -> Results:
    """Run programs on a new store. `folder`: gets the notes, and the workers' logs."""
    for name in ("programs", "workers"):
        (folder / name).mkdir(parents=True)
    with ENGINES[engine](folder / "store") as store:
        workers = Workers(store.url, folder / "workers", seed, without, programs)
        game = _Play(store, workers, folder, seed, tell, may_retry="retry" not in without)
        return asyncio.run(game.all(programs, stalls))


class _Play:
    def __init__(
        self,
        store: Store,
        workers: Workers,
        folder: Path,
        seed: int,
        tell: Callable[[str], None],
        may_retry: bool,
    ) -> None:
        self._store, self._workers, self._folder = store, workers, folder
        self._seed, self._tell, self._may_retry = seed, tell, may_retry
        self._played: list[Played] = []
        self._stalls = 0

    def _file(self, played: Played) -> Path:
        return self._folder / "programs" / str(played.number)

    async def all(self, programs: list[Program], stalls: int) -> Results:
        left = enumerate(programs)

        async def one_by_one() -> None:
            for number, program in left:
                self._played.append(played := Played(number, program))
                await self._one(played)

        async with (
            raftstate.connect_async(self._store.url, timeout=60) as client,
            asyncio.TaskGroup() as group,
        ):
            self._client = client
            await client.queue("none").stats()  # so that no worker has to prepare the store
            for way in {program.way for program in programs}:
                group.create_task(self._workers.keep_running(way))
            players = [group.create_task(one_by_one()) for _ in range(_AT_ONCE)]
            await self._watch(len(programs), stalls)
            for player in players:
                player.cancel()
            self._workers.is_over = True
        for played in self._played:
            played.notes = read_notes(self._file(played))
        return Results(self._played, self._workers.lives, self._stalls)

    async def _watch(self, count: int, stalls: int) -> None:
        """Report the progress and stall the store, until all programs have ended or are stuck."""
        ended, began_s = 0, time.monotonic()
        moved_s = told_s = began_s
        while ended < count and time.monotonic() < moved_s + _STUCK_S:
            await asyncio.sleep(0.1)
            before, ended = ended, sum(played.end is not None for played in self._played)
            if ended > before:
                moved_s, self._workers.programs_ended = time.monotonic(), ended
            if self._stalls < stalls and ended >= count * (self._stalls + 0.2) / (stalls + 0.5):
                self._stalls += 1
                await self._store.stall()
            if time.monotonic() > told_s + 10:
                told_s = time.monotonic()
                self._tell(f"{told_s - began_s:4.0f} s: {ended:,} of {count:,} programs have ended")

    async def _one(self, played: Played) -> None:
        program, file = played.program, self._file(played)
        draw = random.Random(f"{self._seed}/{played.number}/others")
        job = await self._add(played)
        reader = _Reader(job, played, draw)
        await asyncio.gather(
            _send_messages(job, program, draw), _cancel(job, program, file, draw), reader.follow()
        )
        end = await _end_of(job)
        # A job that has died of a flaky step is retried for as long as that brings it further.
        failures, is_due = 0, program.is_retried
        while self._may_retry and end != OK:
            before, failures = failures, _flaky_failures(program, file)
            if not is_due and not (end == "FlakyError" and failures > before):
                break
            is_due = False
            write_note(file, Note("retry", detail=end))
            try:
                await _answer(job.retry)
            except raftstate.FailedPreconditionError as error:
                if not is_refusal(error) or program.cancel != "tidy":  # only its handlers can undo work
                    raise
                break
            await asyncio.gather(_send_messages(job, program, draw), reader.follow())
            end = await _end_of(job)
        await self._read_jobs(job, played)
        if program.is_typed:
            await reader.follow()  # children can outlast the job
            played.events = [_event(each) async for each in job.events() if each.kind != "end"]
            played.result = str(await _answer(job.result)) if end == OK else None
        played.end = end

    async def _add(self, played: Played) -> AsyncJob:
        program, file = played.program, str(self._file(played))
        if program.is_typed:
            queue, data = definitions(program.way).first, order_for(file, FIRST_JOB, program.body)
        else:
            queue, data = program.way, msgspec.to_builtins(JobData(file, FIRST_JOB, program.body))
        return await _answer(partial(self._client.queue(queue).add, data, id=str(played.number)))

    async def _read_jobs(self, job: AsyncJob, played: Played) -> None:
        """Wait for a job and all jobs below it, and read their logs and attempts."""
        await _end_of(job)
        played.lines += [line.message for line in await _answer(job.logs)]
        attempts = await _answer(job.attempts)
        played.lost_tries += sum(each.outcome == "lost" for each in attempts) + (
            len(attempts) == _ATTEMPTS_KEPT
        )
        for link in await _answer(job.children):
            child = await _answer(partial(self._client.queue(link.queue).job, link.id))
            await self._read_jobs(child, played)


class _Reader:
    """Follows the stream of a typed job, as a browser does whose connection often breaks."""

    def __init__(self, job: AsyncJob, played: Played, draw: random.Random) -> None:
        self._job, self._played, self._draw = job, played, draw
        self._after: str | None = None

    async def follow(self) -> None:
        """Read until the job has ended."""
        while self._played.program.is_typed and not await self._read_a_while():
            self._played.reconnects += 1

    async def _read_a_while(self) -> bool:
        async with self._job.events(after=self._after) as events:
            async for event in events:
                self._after = event.id
                self._played.followed += [] if event.kind == "end" else [_event(event)]
                if self._draw.random() < 0.3:
                    return False
        return True


def _event(event: StreamEvent) -> Event:
    return Event(event.kind, event.source, event.data)


async def _answer(call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call until the store answers."""
    while True:
        try:
            return await call()
        except _OUTAGES:
            await asyncio.sleep(0.1)


async def _end_of(job: AsyncJob) -> str:
    while True:
        try:
            await job.result()
        except Exception as error:  # noqa: BLE001 - it is the job's error, or the store's
            await _answer(job.refresh)
            if job.status == "cancelled":
                return CANCELLED
            if job.status == "dead" and job.error.partition(": ")[2] in str(error):
                return name_of(error)
            await asyncio.sleep(0.1)
        else:
            return OK


async def _send_messages(job: AsyncJob, program: Program, draw: random.Random) -> None:
    for part in parts_in(program.body):
        if isinstance(part, Receive) and part.timeout_s is None:
            await asyncio.sleep(draw.choice([0, 0, draw.uniform(0, 2)]))
            topic = topic_of(part) if program.is_typed else part.name
            with suppress(raftstate.FailedPreconditionError):  # the job has ended
                await _answer(partial(job.send, topic, message_for(part, program), id=part.name))


def message_for(part: Receive, program: Program) -> object:
    return receipt_for(part.name) if program.is_typed else f"for {part.name}"


async def _cancel(job: AsyncJob, program: Program, file: Path, draw: random.Random) -> None:
    if program.cancel is not None:
        while not file.exists():  # noqa: ASYNC110, ASYNC240 - only the file tells that the job has begun
            await asyncio.sleep(0.1)
        await asyncio.sleep(draw.uniform(0, draw.choice([0.1, 1.5])))
        write_note(file, Note("cancel"))
        if await _answer(partial(job.cancel, tidy=program.cancel == "tidy")):
            write_note(file, Note("cancelled"))


def _flaky_failures(program: Program, file: Path) -> int:
    flaky = {part.name for part in parts_in(program.body) if getattr(part, "kind", "") == "flaky"}
    return sum(note.kind == "failed" and note.name in flaky for note in read_notes(file))
