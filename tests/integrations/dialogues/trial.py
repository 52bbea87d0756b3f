"""Plays one dialogue in jobs. Each worker has new code, and may be killed after some commits.

All workers share a client. From a kill on, the worker's writes fail. Only the end of its lease gets through,
so the next worker takes over at once.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from contextvars import ContextVar
from itertools import chain, count, repeat

import raftstate
from raftstate.client.txn import TxnCommand
from raftstate.models.base.tuples import unpack
from raftstate.protocol.operations import Put, RevokeLease
from tests.integrations.dialogues.world import Form, World, is_dead

_STUCK_S = 60
_life = ContextVar("life", default=None)
_numbers = count()


def watch_writes(store):
    """Let the writes of each worker pass through its `Life`."""
    execute = store._execute

    async def watched(operation, timeout, *, first=False):
        life = _life.get()
        if life is None or isinstance(operation, RevokeLease):
            return await execute(operation, timeout, first=first)
        life.require_alive()
        result = await execute(operation, timeout, first=first)
        if isinstance(operation, TxnCommand) and result.succeeded:
            life.committed([each.key for each in operation.success if isinstance(each, Put)])
        life.require_alive()
        return result

    store._execute = watched


class Life:
    """One worker. It is killed after `commits`; None: never."""

    def __init__(self, trial, commits):
        self.trial, self.commits, self.is_dead = trial, commits, False
        self.must_end = asyncio.Event()

    def require_alive(self):
        if self.is_dead:
            raise raftstate.ClosedError("the worker was killed")

    def committed(self, keys):
        self.trial.note_commit(keys)
        if self.commits is not None and (commits := self.commits - 1) >= 0:
            self.commits, self.is_dead = commits, commits == 0
            if self.is_dead:
                self.trial.kills += 1
                self.must_end.set()


class Trial:
    """`kills`: after how many commits each of the first workers is killed."""

    def __init__(self, store, framework, seed, kills=()):
        self.store, self.framework, self.world = store, framework, World(seed)
        self.name = f"dialogue {next(_numbers)} {random.random()}"
        self.commits = self.kills = self.deploys = 0
        self._rng = random.Random(f"{seed} {kills}")
        self._kills = chain(kills, repeat(None))
        self._results, self._identities = {}, {}
        self._has_news = asyncio.Event()
        self._shown, self._draft = [], ""

    def note_commit(self, keys):
        self.commits += 1
        self._has_news.set()
        for key in keys:
            if b"step\x00" in key and (elements := unpack(key))[-2] == "step":
                self.world.stored.add((self._identity, elements[-1]))

    def _definition(self, form):
        @raftstate.job(name=self.name, retries=99, wait=0)
        async def reply(job: raftstate.AsyncJobContext, prompt: str) -> None:
            self._identity = job._job._steps._running.identity[1:]
            chat = job.store.conversation(self.name)
            result = await self.framework.in_job(self.world, form, job, prompt, chat)
            if not is_dead.get()():
                self._results[prompt] = result

        return reply

    async def run(self):
        """Return what has gone wrong."""
        world, chat = self.world, self.store.conversation(self.name)
        expected = await self.framework.alone(world)
        once, world.is_alone = world.effects.copy(), False
        world.effects.clear()
        browser = asyncio.create_task(self._browse(chat))
        try:
            async with asyncio.timeout(_STUCK_S):
                for prompt in world.turns:
                    await self._answer(await self.store.queue(self._definition(Form())).add(prompt))
                await browser
        except TimeoutError:
            return [*world.problems, "it is stuck"]
        finally:
            browser.cancel()
        said = [
            text
            for prompt, turns in world.turns.items()
            for text in (prompt, {"text": turns[-1].text} if world.is_structured else turns[-1].text)
        ]
        checks = {
            f"the results differ: {self._results} != {expected}": self._results == expected,
            f"the effects differ: {world.effects} != {once}": (
                world.effects.keys() == once.keys() if self.kills else world.effects == once
            ),
            f"the browser shows {self._shown} and {self._draft!r}": (self._shown, self._draft) == (said, ""),
            "the chat has other messages": [it.content["content"] for it in await chat.messages()] == said,
            "the chat has something left": not (await chat.pending() or await chat.unfinished()),
        }
        return [*world.problems, *(problem for problem, holds in checks.items() if not holds)]

    async def _answer(self, job):
        while job.status != "done" and not self.world.problems:
            life = Life(self, next(self._kills))
            working = asyncio.create_task(self._work(life))
            await self._until_idle(job, life)
            life.must_end.set()
            await working
            if not life.is_dead and life.commits:
                self._kills = chain([life.commits], self._kills)
            await job.refresh()
            for wait in job.waiting_for[: self._rng.randint(1, 3)]:
                await job.send(
                    wait.topic, self.world.approves(wait.question["arguments"]["number"]), id=wait.topic
                )
        failed = [each.error for each in await job.attempts() if each.outcome == "failed"]
        self.world.problems += [f"a try has failed: {each}" for each in failed]

    async def _work(self, life):
        _life.set(life)
        is_dead.set(lambda: life.is_dead)
        self.deploys += 1
        with suppress(raftstate.ClosedError):
            async with self.store.worker(self._definition(Form.draw(self._rng)), ttl=120, grace=0):
                await life.must_end.wait()

    async def _until_idle(self, job, life):
        """Wait until the worker is killed, or the job has ended, has failed, or waits for a person."""
        while not life.is_dead:
            self._has_news.clear()
            await job.refresh()
            is_asking = job.status == "waiting" and job.waiting_for
            if job.status == "done" or is_asking or any(it.outcome == "failed" for it in job._record.history):
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(0.2):
                    await self._has_news.wait()

    async def _browse(self, chat):
        """Follow the chat as examples/agent_desk/page.html does, and reload now and then."""
        follower = chat.follow()
        while len(self._shown) < 2 * len(self.world.turns):
            update = await follower.next()
            if update.kind == "message":
                self._shown.append(update.data.content["content"])
                self._draft = "" if update.data.answers else self._draft
            elif update.kind == "part":
                self._draft = (self._draft if update.data.offset else "") + update.data.text
                self._check_draft()
            else:
                self.world.problems.append(f"the browser has got {update.kind!r}")
            if self._rng.random() < 0.2 and len(self._shown) < 2 * len(self.world.turns):
                follower, self._shown, self._draft = chat.follow(), [], ""

    def _check_draft(self):
        turns = self.world.turns[self._shown[-1]]
        whole = "".join(turn.text for turn in turns).replace(" ", "")
        draft = self._draft.replace("\n\n", "").replace(" ", "")
        if not (whole.startswith(draft) or (self.world.is_structured and "{" in draft)):
            self.world.problems.append(f"the draft is {self._draft!r}")
