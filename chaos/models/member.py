"""A process of a small chat service. Arguments: the URL, its number, the seed, and the file for its notes.

Each of its visitors logs in, and asks some questions. One `together` stores a question and adds the job that
answers it. That job waits for a child, for the visitor's go-ahead, and for some time. Every third visitor is
then forgotten, while her jobs wait or run. The process ends when its stdin is closed.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import select
import sys
from functools import partial
from typing import BinaryIO, Literal

import msgspec

import raftstate
from raftstate.models import AsyncJob

QUEUE, LIMIT = "answers", 6
TTL_S, TIMEOUT_S = 3.0, 30.0
KEYS = raftstate.Keyring(lambda _: bytes(range(32)), "chaos")
GO = "go"
_QUESTIONS, _THINK_S = 4, 0.1
_SLEEP_S = 2.0
"""Half of the sleeps are long enough to park their job."""

Kind = Literal["logged in", "asked", "sent", "stepped", "received", "forgetting", "forgot"]


class Note(msgspec.Struct):
    """Something that was acknowledged; "forgetting": a call began.

    `value`: a session's id, a step's result, or the messages that a job has taken.
    """

    kind: Kind
    person: str
    question: str = ""
    value: str = ""


class Member:
    """`notes`: an unbuffered file, so a kill loses none."""

    def __init__(self, store: raftstate.AsyncClient, notes: BinaryIO, seed: str) -> None:
        self._store = store
        self._notes = notes
        self._random = random.Random(seed)
        self.queue = store.queue(QUEUE, retries=1_000, wait=0, limit=LIMIT, fair=True)

    def _note(self, kind: Kind, person: str, question: str = "", value: str = "") -> None:
        self._notes.write(msgspec.json.encode(Note(kind, person, question, value)) + b"\n")

    async def visit(self, person: str, *, forgets: bool) -> None:
        """Do all that one visitor does."""
        async with self._store.session(None) as session:
            session["name"] = person
            session.log_in(person)
        self._note("logged in", person, value=session.id or "")
        for number in range(_QUESTIONS):
            await asyncio.sleep(self._random.uniform(0, 2 * _THINK_S))
            job = await self._store.together(partial(_ask, person, f"{person}/{number}"))
            self._note("asked", person, job.data)
            await asyncio.sleep(self._random.uniform(0, 2 * _THINK_S))
            await job.send("go", GO)
            self._note("sent", person, job.data)
        if forgets:
            self._note("forgetting", person)
            await self._store.forget(person)
            self._note("forgot", person)

    async def answer(self, job: AsyncJob) -> str:
        """Answer a question. Each try would give another answer, so a step that was stored twice shows."""
        if job.parent is not None:
            return await job.step("think", lambda: f"answer {job.token}")
        person = str(job.owner)
        text: str = (await job.join("thought", [await job.start("think", QUEUE)]))[0]
        self._note("stepped", person, job.data, text)
        # No timeout stands in for a lost wake-up. One message was sent, so a second one would be a copy.
        taken = [await job.receive("go"), await job.receive("copy", topic="go", timeout=0, default="")]
        self._note("received", person, job.data, "".join(taken))
        await job.sleep("pause", self._random.uniform(0, _SLEEP_S))
        await self._store.conversation(person, owner=person).append(text, id=f"answer to {job.data}")
        return text


async def _ask(person: str, question: str, t: raftstate.AsyncTogether) -> AsyncJob:
    # Neither has an id, so a commit that was applied twice shows.
    await t.conversation(person, owner=person).append(question)
    return await t.queue(QUEUE).add(question, owner=person)


async def _main(url: str, number: str, seed: str, notes: BinaryIO) -> None:
    async with raftstate.connect_async(url, timeout=TIMEOUT_S, keys=KEYS) as store:
        member = Member(store, notes, f"{seed}/{number}")
        async with member.queue.worker(member.answer, tasks=4, ttl=TTL_S):
            for count in itertools.count():
                await member.visit(f"person-{number}-{count}", forgets=count % 3 == 1)
                if select.select([sys.stdin], [], [], 0)[0]:
                    return


if __name__ == "__main__":
    with open(sys.argv[4], "ab", buffering=0) as file:
        asyncio.run(_main(sys.argv[1], sys.argv[2], sys.argv[3], file))
