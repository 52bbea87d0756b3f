"""Takes one job to its end: it starts the workers, and sends, wakes, cancels and retries."""

from __future__ import annotations

import asyncio
import random
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from raftstate import AsyncClient, AsyncJob
from raftstate.errors import FailedPreconditionError
from raftstate.models.base.scan import scan
from raftstate.models.base.tuples import unpack
from raftstate.models.queue.stored.wait_keys import below
from tests.system.replays.function import TOPICS
from tests.system.replays.history import FUNCTION, History
from tests.system.replays.programs import draw_program, listing
from tests.system.replays.workers import Life

_STUCK_S = 45
"""A job is stuck if nothing happens for so long. The longest wait of a replay is ten seconds."""
_RUNS_MAX = 200
_ID = "job"
_HELD = "raftstate.held"
_PLANNED = "PlannedError", "JobFailedError", "JobCancelled", "ExceptionGroup"
"""The errors with which a try may fail."""


class Trial:
    """One program, as a job in the queue `name`."""

    def __init__(self, store: AsyncClient, name: str, seed: int, is_straight: bool) -> None:
        self.store, self.name, self.seed = store, name, seed
        self.program = draw_program(seed, is_straight)
        self.history = History()
        self.rng = rng = random.Random(f"faults {seed}")
        self.is_over = False
        fates = [*rng.choices(("kill", "kill", "deploy"), k=rng.choice((0, 1, 1, 2, 3))), None]
        self._lives = [Life(self, fate, rng.randint(1, 50), rng.random() < 0.3) for fate in fates]
        self._cancel_in = rng.randint(5, 100) if rng.random() < 0.25 else None
        """After how many moments the job is cancelled; None: never."""
        self._queue = store.queue(self._lives[0].code.parent)
        self._record_key = self._queue._rows.key_of(_ID)
        self._topics: list[str] = []
        """The topics of the messages that are to be sent without waiting for the job to park."""
        self._sent: list[int] = []
        self._tasks: set[asyncio.Task[Any]] = set()
        self._has_news = asyncio.Event()
        self._moved_s = time.monotonic()

    # ---- for the workers and the function

    def tick(self) -> None:
        self._moved_s = time.monotonic()
        if self._cancel_in is not None:
            self._cancel_in -= 1
            if self._cancel_in == 0:
                self._has_news.set()

    def may_send(self, topic: str) -> None:
        if self.rng.random() < 0.25:
            self._topics.append(topic)
            self._has_news.set()

    def note_stored(self, keys: list[bytes]) -> None:
        """Take note of the rows that a worker has written."""
        for key in keys:
            if key == self._record_key:
                self._has_news.set()
            elif b"step\x00" in key and (elements := unpack(key))[-2] == "step":
                self.history.note(f"    stored {elements[-1]}")
                self.history.stored.add(elements[-1])

    async def stored_errors(self) -> set[str]:
        """Return the names of the calls that have a stored error."""
        prefix = self._queue._rows.key_in(_ID, "step caught")
        rows = scan(self.store, *below(prefix), keys_only=True)
        return {unpack(row.key[len(prefix) :])[0] async for row in rows}

    def keep(self, task: asyncio.Task[Any]) -> asyncio.Task[Any]:
        """Hold a task of the program. It may be left behind, with an error that nobody reads."""

        def release(_: object) -> None:
            self._tasks.discard(task)
            if not task.cancelled():
                task.exception()

        self._tasks.add(task)
        task.add_done_callback(release)
        return task

    # ---- the course of the trial

    async def run(self) -> None:
        """Run the job until it has ended, or a check has failed."""
        job = await self._queue.add(id=_ID)
        working = asyncio.create_task(self._work())
        try:
            await self._drive(job, working)
            if self.history.problem is None:
                await self._check_end(job)
        finally:
            self.is_over = True
            for life in self._lives:
                life.is_dead |= self.history.problem is not None
                life.end()
            await asyncio.wait([working], timeout=_STUCK_S)
            for task in (*self._tasks, working):
                task.cancel()
        if not working.done():
            self.history.fail("stuck", "the worker does not end")
        elif (error := working.exception()) is not None:
            self.history.fail("worker", f"it has ended with {error!r}")

    async def _work(self) -> None:
        for life in self._lives:
            if not self.is_over:
                await life.work()

    async def _drive(self, job: AsyncJob, working: asyncio.Task[None]) -> None:
        history, parked_at = self.history, 0
        while history.problem is None and not working.done():
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await self._has_news.wait()
            self._has_news.clear()
            await job.refresh()
            if job.status in ("done", "dead", "cancelled"):
                history.note(f"the job is {job.status}" + (f": {job.error:.200}" if job.error else ""))
                await self._check_tries(job)
                if not await self._retry(job):
                    return
            elif held := [wait for wait in job.waiting_for if wait.topic == _HELD]:
                history.fail("held", f"unchanged code is asked: {held[0].question}")
            elif self._cancel_in is not None and self._cancel_in <= 0:
                history.note("CANCEL")
                self._cancel_in, history.is_cancelled = None, True
                history.figures["cancels"] += await job.cancel()
                self._has_news.set()
            elif job.status == "waiting" and job.waiting_for and job._record.revision != parked_at:
                parked_at = job._record.revision
                history.note(f"parked for {', '.join(wait.name for wait in job.waiting_for)}")
                history.figures["parks"] += 1
                await self._end_waits(job)
            while self._topics:
                await self._send(job, self._topics.pop())
            if history.figures["runs"] > _RUNS_MAX:
                history.fail("endless", f"it has not ended in {_RUNS_MAX} runs")
            elif time.monotonic() > self._moved_s + _STUCK_S:
                history.fail("stuck", f"it is {job.status}, and nothing has happened for {_STUCK_S} s")

    async def _end_waits(self, job: AsyncJob) -> None:
        """End one or two waits of a parked job. Its children end by themselves."""
        waits = [wait for wait in job.waiting_for if wait.kind != "children"]
        for wait in self.rng.sample(waits, min(len(waits), self.rng.choice((1, 1, 2)))):
            if wait.kind == "sleep":
                self.history.note("wake")
                await job.wake()
            else:
                await self._send(job, wait.topic)

    async def _send(self, job: AsyncJob, topic: str) -> None:
        message = 1_000 + len(self._sent)
        self.history.note(f"send {message} on {topic}")
        try:
            await job.send(TOPICS[topic], message)
        except FailedPreconditionError:
            self.history.note("the job has ended, and takes no message")
        else:
            self._sent.append(message)
            self.history.figures["messages"] += 1

    async def _retry(self, job: AsyncJob) -> bool:
        """Retry a dead job once, and again whenever a kill has taken its last try."""
        figures = self.history.figures
        if (
            job.status != "dead"
            or self.history.is_cancelled
            or (figures["retries"] and not self._was_killed(job))
        ):
            return False
        self.history.note("RETRY")
        self.history.failures += 1
        figures["retries"] += 1
        return await job.retry()

    @staticmethod
    def _was_killed(job: AsyncJob) -> bool:
        return job.status == "dead" and job._record.history[-1].outcome == "lost"

    # ---- checks

    async def _check_tries(self, job: AsyncJob) -> None:
        for attempt in await job.attempts():
            if attempt.outcome == "failed" and not any(name in attempt.error for name in _PLANNED):
                self.history.fail("unexpected error", f"a try has failed with {attempt.error}")

    async def _check_end(self, job: AsyncJob) -> None:
        history = self.history
        if job.status not in ("done", "dead", "cancelled"):
            return  # its worker has failed, which `run` reports
        history.figures[f"jobs {job.status}"] += 1
        if history.scopes[FUNCTION].errors:
            history.compare_errors(FUNCTION, await self.stored_errors())
        events = await job.timeline(limit=10_000)
        for event in events:
            if event.kind == "changed":
                history.fail("changed", f"the timeline says that the code has changed, at {event.name}")
            if event.kind == "warning" and not history.figures["kills"]:
                is_of_cancel = self.history.is_cancelled and not re.search(
                    "not come to|interrupted", event.error
                )
                if not (is_of_cancel or history.is_true_warning(event.error)):
                    history.fail("warning", f"unchanged code without a kill is told that {event.error}")
        unread = {event.result for event in events if event.kind == "message"}
        for message in self._sent:
            if message in unread and message in history.readers:
                history.fail("message twice", f"message {message} was read, and is still in the inbox")
            elif message not in unread and message not in history.readers and not self._was_killed(job):
                history.fail("message lost", f"no wait has returned message {message}, and it is not unread")

    def story(self) -> Iterator[str]:
        """Yield the lines that show the program, and what has happened."""
        yield from listing(self.program, "    ")
        yield ""
        yield from self.history.trace
