"""Takes one case to its end, on a SQLite file of its own.

A worker runs until the job waits. Then the trial deploys, lets a fault strike or answers a wait, and starts
the next worker. From a kill on, a worker's client can only end its lease, so the next one takes over at once.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import raftstate
from raftstate.errors import ClosedError, FailedPreconditionError
from raftstate.protocol.operations import RevokeLease
from tests.system.ledger import judge
from tests.system.ledger.cases import KILL, START, Case, is_wait
from tests.system.ledger.release import Release
from tests.system.ledger.world import IS_EARLIER, Life, World

HELD = "raftstate.held"
_LONG_S = 600
"""For a lease or a request that must not end by itself, even on a busy machine."""
_HANG_S = 100
"""A case is stuck if one of its workers takes this long. The library's longest wait is a minute."""
_WORKERS_MAX = 16
_POLL_S = 0.05


class StuckError(Exception):
    """The job can't be taken to its end."""


class Trial:
    """`name`: a word for the job and its queue. `answers_yes`: answer a hold, and don't roll back."""

    store: raftstate.AsyncClient
    job: raftstate.AsyncJob
    _limit: asyncio.Timeout

    def __init__(self, case: Case, name: str, folder: Path, answers_yes: bool) -> None:
        self.case, self._name, self._folder, self._answers_yes = case, name, folder, answers_yes
        self.world = World(case, name, self._cancel, lambda: self._send("wait a"), self._running_steps)
        self.books, self._tell = self.world.books, self.world.tell
        self._old = self._release = Release(self.world, is_new=False)
        self._client = AsyncExitStack()
        self._is_deployed = False
        self._sent = 0
        self._backup: Any = None
        """What the world was like when the store was copied."""

    async def run(self) -> str:
        """Return the verdict."""
        try:
            async with asyncio.timeout(_HANG_S) as self._limit:
                await self._add()
                await self._work_to_the_end()
                if self._backup is not None and not any(judge.problems(self.case, self.books)):
                    await self._restore()
                    await self._work_to_the_end()
                self._require_plan()
        except TimeoutError:
            self.books.mishap = "stuck: it hangs"
        except StuckError as error:
            self.books.mishap = f"stuck: {error}"
        except raftstate.RaftstateError as error:
            self.books.mishap = f"a worker or a call has failed: {error!r:.200}"
        finally:
            await self._client.aclose()
            sys.modules.pop(self._name, None)
            shutil.rmtree(self._folder)
        return judge.verdict(self.case, self.books)

    def _require_plan(self) -> None:
        """Raise if a case has ended well only because its deploy or its fault has never come."""
        if any(judge.problems(self.case, self.books)) or self.books.was_held or not self.books.was_in_time:
            return
        if self.case.fault and not self.world.has_struck:
            raise StuckError(f"the job has not come to {self.case.place}")
        if self.case.deploy and not self._is_deployed and not self.case.has_cancel:
            raise StuckError(f"the job has not come to {self.case.deploy}")

    # ---- the store

    async def _connect(self, copy: str) -> None:
        await self._client.aclose()
        self._copy = copy
        (self._folder / copy).mkdir(parents=True, exist_ok=True)
        client = raftstate.connect_async(
            f"sqlite:///{self._folder / copy}/state.db", timeout=_LONG_S, keys=False
        )
        self.store = await self._client.enter_async_context(client)
        self._queue = self.store.queue(self._old.main)
        self.job = await self._queue.job(self._name)

    async def _add(self) -> None:
        await self._connect("original")
        if self.case.shape.by_send_or_add and not any(map(is_wait, self.case.shape.path)):
            await self._send("wait a")
            self.job = await self._queue.job(self._name)
        else:
            self.job = await self._queue.add(0, id=self._name)
        if self.case.place == START:
            await self._send("wait a")
            self.world.due = datetime.now(UTC) + timedelta(milliseconds=10)
            await self._pass_deadline()

    async def _back_up(self) -> None:
        self._tell("BACKUP")
        await self._client.aclose()
        shutil.copytree(self._folder / "original", self._folder / "restored")
        self._backup = self.world.attempts.copy(), self._sent, set(self.books.accepted), set(self.books.read)
        await self._connect("original")

    async def _restore(self) -> None:
        """Go on in the copy. The bank remembers its keys; steps fail, and messages come, as they did."""
        self._tell("RESTORE")
        self.world.attempts, self._sent, self.books.accepted, self.books.read = self._backup
        await self._connect("restored")
        await self._send(self.case.place)

    # ---- workers

    async def _work_to_the_end(self) -> None:
        for _ in range(_WORKERS_MAX):
            self._limit.reschedule(asyncio.get_running_loop().time() + _HANG_S)
            if await self._work():
                await self._connect(self._copy)
                self._deploy_at(KILL)
                if self.case.has_cancel and not self.books.is_cancelled:
                    await self._cancel()
                continue
            await self.job.refresh()
            self.books.status, self.books.error = self.job.status, self.job.error or ""
            self._tell(f"the job is {self.job.status} {[wait.name for wait in self.job.waiting_for][:4]}")
            if self.case.fault == "late worker at" and not self.world.has_struck:
                self.books.was_in_time = datetime.now(UTC) < self.world.deadline()
            if self.job.status != "waiting":
                await self._read_timelines()
                return
            held = [wait for wait in self.job.waiting_for if wait.topic == HELD]
            if not held:
                await self._go_on()
            elif not await self._free(held[0].question):
                return
        raise StuckError(f"it has not ended after {_WORKERS_MAX} workers")

    async def _work(self) -> bool:
        """Run a worker until no job can go on. Return whether it was killed."""
        worker = self.store.worker(*self._release.load(), ttl=_LONG_S, grace=0, until_empty=True)
        life = self.world.life = Life()
        ended = asyncio.Event()

        def kill() -> None:
            _cut_off(self.store)
            worker.stop()
            ended.set()

        life.stop = kill
        try:
            async with worker:
                waits = [worker.wait(), ended.wait()]
                if self.case.shape.has_deadline:
                    waits.append(self._until_parked(life))
                await _first_of(waits)
        except ClosedError:
            if not life.is_dead:
                raise
        return life.is_dead

    async def _until_parked(self, life: Life) -> None:
        """`until_empty` would wait for the deadline."""
        while True:
            await asyncio.sleep(_POLL_S)
            has_run = life.runs > 0
            await self.job.refresh()
            if has_run and self.job.status == "waiting" and any(wait.until for wait in self.job.waiting_for):
                return

    async def _running_steps(self) -> list[str]:
        return [step.name for event in await self.job.timeline(limit=1_000) for step in event.running]

    async def _read_timelines(self) -> None:
        jobs = [self.job]
        if self.case.shape.has_children and self.case.has_cancel:
            jobs += [await self.store.queue(link.queue).job(link.id) for link in await self.job.children()]
        for job in jobs:
            rows = job._rows
            listed = await rows.of((await self.store.range(*rows.warned)).kvs)
            self.books.on_home += [each.warning for each in listed]
            for event in await job.timeline(limit=1_000):
                if event.kind == "message" and event.status == "unread":
                    self.books.listed.add(event.result)
                if event.error:
                    self.books.timeline_errors.append(event.error)

    # ---- while the job waits

    async def _go_on(self) -> None:
        case, world = self.case, self.world
        topics = {wait.topic for wait in self.job.waiting_for if wait.topic and is_wait(wait.topic)}
        if not topics:
            raise StuckError(f"it waits for {[wait.name for wait in self.job.waiting_for]}")
        path = case.shape.path
        topic = min(topics, key=lambda each: (path.index(each) if each in path else len(path), each))
        if "wait new" in topics:
            topic = "wait new"
        self._deploy_at(topic)
        fault = case.fault if topic == case.place and case.fault != "bug at" and not world.has_struck else ""
        world.has_struck |= bool(fault)
        if fault and case.has_cancel:
            await self._cancel()
        elif fault == "retry at":
            await self._retry_from_step()
        else:
            if fault == "restore at":
                await self._back_up()
            for each in sorted(topics) if topic.startswith("wait all") else [topic]:
                await self._send(each)
            if fault == "late worker at":
                await self._pass_deadline()

    def _deploy_at(self, place: str) -> None:
        if place == self.case.deploy and not self._is_deployed:
            self._tell("DEPLOY")
            self._is_deployed, self._release = True, Release(self.world, is_new=True)

    async def _free(self, question: object) -> bool:
        """Answer a hold, or roll back. Return False if there is nothing to roll back."""
        self._tell(f"HELD: {question}")
        self.books.was_held = True
        if not question:
            raise StuckError("it is held without a reason")
        if not (IS_EARLIER or self.books.is_cancelled):
            with suppress(FailedPreconditionError):
                await self.job.cancel()
                raise StuckError("it is held, and has accepted a cancel")
        if self._answers_yes or self.case.shape.is_unordered:
            self._tell("YES")
            await self.job.send(HELD, True)
        elif self._release is not self._old:
            self._tell("ROLLBACK")
            self._release = self._old
        else:
            self.books.status, self.books.error = judge.HELD_FOR_GOOD, str(question)
            return False
        return True

    async def _send(self, topic: str) -> None:
        self._sent += 1
        self._tell(f"message {self._sent} on {topic}")
        # A wait that a deploy has added is no part of the account.
        if self.case.shape.by_send_or_add and topic == "wait new":
            self._sent -= 1
            await self.job.send(topic, 0)
            return
        if self.case.shape.by_send_or_add:
            arguments = self._name, raftstate.Topic(topic, int), self._sent
            is_accepted = await self._queue.send_or_add(*arguments, data=0, message_id=str(self._sent))
        else:
            is_accepted = await self.job.send(topic, self._sent)
        if is_accepted:
            self.books.accepted.add(self._sent)

    async def _cancel(self) -> None:
        self.books.is_cancelled = await (self.job.cancel(tidy=True) if IS_EARLIER else self.job.cancel())
        self._tell("CANCEL")

    async def _retry_from_step(self) -> None:
        self._tell("RETRY from a step")
        if IS_EARLIER:
            await self.job.cancel(tidy=False)
        await self.job.retry(from_step=self.case.shape.retry_from)
        if self.case.shape.by_send_or_add:  # their senders can't repeat them, so the job must get them again
            self.books.read.clear()

    async def _pass_deadline(self) -> None:
        self.world.has_struck = True
        left_s = (self.world.deadline() - datetime.now(UTC)).total_seconds()
        self.books.was_in_time = self.case.place == START or left_s > 0.01
        await asyncio.sleep(left_s + 0.01)
        self._tell("the DEADLINE has passed")


def _cut_off(store: raftstate.AsyncClient) -> None:
    """Let all further requests of a client fail, except the end of a lease."""
    execute = store._execute

    async def refuse(operation: Any, timeout: float | None, **options: Any) -> Any:
        if not isinstance(operation, RevokeLease):
            raise ClosedError("the worker was killed")
        return await execute(operation, timeout, **options)

    store._execute = refuse


async def _first_of(coroutines: list[Any]) -> None:
    tasks = [asyncio.create_task(each) for each in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
