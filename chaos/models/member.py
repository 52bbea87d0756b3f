"""A process of a small chat service. Arguments: the URL, its number, its folder, and the seed.

Each of its visitors logs in, and asks some questions. One `together` stores a question and adds the job that
answers it. That job waits for a child, for the visitor's go-ahead, and for some time. Every third visitor is
then forgotten, while her jobs wait or run. The process ends when its stdin is closed.

While its clock is wrong, its visitors repeat their refused calls.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import select
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Literal, TypeVar

import msgspec

import raftstate
from chaos.models import clocks
from chaos.runner.notes import noting
from raftstate.models import AsyncJob

T = TypeVar("T")

QUEUE, LIMIT = "answers", 6
TTL_S, TIMEOUT_S = 3.0, 30.0
KEYS = raftstate.Keyring(lambda _: bytes(range(32)), "chaos")
GO, NOTES = "go", "notes.jsonl"
_QUESTIONS, _THINK_S, _RETRY_S = 4, 0.1, 0.2
_SLEEP_S = 2.0
"""Half of the sleeps are long enough to park their job."""

Kind = Literal["logged in", "asked", "sent", "stepped", "received", "caught", "forgetting", "forgot", "kept"]
EffectKind = Literal[
    "began", "returned", "stored", "sleeping", "woke",  # of a job
    "killed", "leaving", "lost its lease", "refused", "set right",  # of a member
]  # fmt: skip


class Note(msgspec.Struct, tag=True):
    """Something that was acknowledged; "forgetting": a call began; "caught": a job got an error.

    `value`: a session's id, a step's result, the messages that a job has taken, an error, or a kept entry.
    """

    kind: Kind
    person: str
    question: str = ""
    value: str = ""


class Effect(msgspec.Struct, tag=True):
    """Something that happened to the step or the sleep of a question, or to a member.

    "stored": the step's call has returned. `token`: that of the job's attempt. `at_s`: by the monotonic
    clock, which all processes share.
    """

    kind: EffectKind
    member: str
    question: str = ""
    token: int = 0
    at_s: float = msgspec.field(default_factory=time.monotonic)


class Member:
    """`name`: the member's. `append` adds a note to its file."""

    def __init__(
        self, store: raftstate.AsyncClient, name: str, append: Callable[[Note | Effect], object], seed: str
    ) -> None:
        self._store = store
        self._name = name
        self._append = append
        self._random = random.Random(seed)
        self.queue = store.queue(QUEUE, retries=1_000, wait=_RETRY_S, limit=LIMIT, fair=True)

    def _note(self, kind: Kind, person: str, question: str = "", value: str = "") -> None:
        self._append(Note(kind, person, question, value))

    def _note_effect(self, kind: EffectKind, job: AsyncJob | None = None) -> None:
        effect = Effect(kind, self._name) if job is None else Effect(kind, self._name, job.data, job.token)
        self._append(effect)

    @contextmanager
    def noting_excuses(self) -> Iterator[None]:
        """Note each lease that the worker loses within this block, and the block's end."""

        def note(record: logging.LogRecord) -> bool:
            if "lost its lease, and its jobs" in record.getMessage():
                self._note_effect("lost its lease")
            return True

        log = logging.getLogger("raftstate.queue")
        log.addFilter(note)
        try:
            yield
        finally:
            log.removeFilter(note)
            self._note_effect("leaving")

    async def until_accepted(self, call: Callable[..., Awaitable[T]], *arguments: object) -> T:
        """Repeat a call while it is refused for the clock. If a refused call has written, a copy shows."""
        while True:
            try:
                return await call(*arguments)
            except raftstate.ClockOffsetError:
                self._note_effect("refused")
            await asyncio.sleep(_RETRY_S)

    async def _log_in(self, person: str) -> str:
        async with self._store.session(None) as session:
            session["name"] = person
            session.log_in(person)
        return session.id or ""

    async def visit(self, person: str, *, forgets: bool) -> None:
        """Do all that one visitor does."""
        self._note("logged in", person, value=await self.until_accepted(self._log_in, person))
        for number in range(_QUESTIONS):
            await asyncio.sleep(self._random.uniform(0, 2 * _THINK_S))
            job = await self.until_accepted(self._store.together, partial(_ask, person, f"{person}/{number}"))
            self._note("asked", person, job.data)
            await asyncio.sleep(self._random.uniform(0, 2 * _THINK_S))
            await self.until_accepted(job.send, "go", GO)
            self._note("sent", person, job.data)
        if forgets:
            self._note("forgetting", person)
            await self.until_accepted(self._store.forget, person)
            self._note("forgot", person)

    async def answer(self, job: AsyncJob) -> str:
        """Answer a question. Each try would give another answer, so a step that was stored twice shows."""
        try:
            return await self._answer(job)
        except raftstate.RaftstateError as error:
            if isinstance(error, raftstate.ClockOffsetError) or clocks.is_wrong():
                self._note("caught", job.data.partition("/")[0], job.data, repr(error))
            raise

    async def _answer(self, job: AsyncJob) -> str:
        if job.parent is not None:
            return (await asyncio.gather(self._think_once(job), job.step("look up", _look_up, job)))[0]
        person = str(job.owner)
        text: str = (await job.join("thought", [await job.start("think", QUEUE, job.data)]))[0]
        self._note("stepped", person, job.data, text)
        # No timeout stands in for a lost wake-up. One message was sent, so a second one would be a copy.
        taken = [await job.receive("go"), await job.receive("copy", topic="go", timeout=0, default="")]
        self._note("received", person, job.data, "".join(taken))
        self._note_effect("sleeping", job)
        await job.sleep("pause", sleep_s(job.data))
        self._note_effect("woke", job)
        await self._store.conversation(person, owner=person).append(text, id=f"answer to {job.data}")
        return text

    async def _think_once(self, job: AsyncJob) -> str:
        async def think() -> str:
            self._note_effect("began", job)
            await asyncio.sleep(self._random.uniform(0, _THINK_S))
            self._note_effect("returned", job)
            return f"answer {job.token}"

        text: str = await job.step("think", think)
        self._note_effect("stored", job)
        return text


def sleep_s(question: str) -> float:
    """Return how long the job of a question sleeps. All its runs and the verdict get the same time."""
    return random.Random(question).uniform(0, _SLEEP_S)


def _look_up(job: AsyncJob) -> None:
    """Fail once for a visitor's first question. That must not repeat the step beside this one."""
    if job.data.endswith("/0") and job.tries == 1:
        raise ConnectionError("the search is busy")


async def _ask(person: str, question: str, t: raftstate.AsyncTogether) -> AsyncJob:
    # Neither has an id, so a commit that was applied twice shows.
    await t.conversation(person, owner=person, keep=clocks.KEEP_S).append(question)
    return await t.queue(QUEUE).add(question, owner=person)


async def _main(url: str, number: str, seed: str, append: Callable[[Note | Effect], object]) -> None:
    async with raftstate.connect_async(url, timeout=TIMEOUT_S, keys=KEYS) as store:
        member = Member(store, number, append, f"{seed}/{number}")
        worker = partial(member.queue.worker, member.answer, tasks=4, ttl=TTL_S)
        async with AsyncExitStack() as stack:
            # With a wrong clock, a worker does not start. One that has started waits for the right time.
            await member.until_accepted(lambda: stack.enter_async_context(worker()))
            with member.noting_excuses():
                for count in itertools.count():
                    await member.visit(f"person-{number}-{count}", forgets=count % 3 == 1)
                    if select.select([sys.stdin], [], [], 0)[0]:
                        return


if __name__ == "__main__":
    clocks.follow(Path(sys.argv[3]))
    with noting(Path(sys.argv[3], NOTES)) as note:
        asyncio.run(_main(sys.argv[1], sys.argv[2], sys.argv[4], note))
