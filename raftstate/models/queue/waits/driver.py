"""Runs jobs in tests, and skips the time for which they wait. `raftstate.testing` offers it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack
from datetime import timedelta

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.arguments import duration_s
from raftstate.models.base.records import now_ms
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.queue import AsyncQueue
from raftstate.models.queue.rows import WAITING, JobRows
from raftstate.models.queue.sync import Job, Queue
from raftstate.models.queue.waits.record import NEVER_MS
from raftstate.models.queue.worker import AsyncWorker

_POLL_S = 0.005


class JobDriver:
    """Runs the jobs of some queues until none can go on. Whenever all of them wait, it wakes the one that is
    due first. So sleeps, timeouts, delays and retries of jobs take no time, and end in their true order.

    The clock stays as it is. Schedules, and the waits between the attempts of a step, are not skipped.
    """

    def __init__(self) -> None:
        self._skipped_ms = 0.0
        self._due_ms: dict[tuple[str, str, int], float] = {}
        """When waits would end if the skipped time had passed, by their queues, jobs and real deadlines."""

    def run(
        self, functions: Mapping[Queue, Callable[[Job], object]], *, skip: float | timedelta = math.inf
    ) -> None:
        """Run a function for each queue.

        Args:
            functions: the queues, each with the function for its jobs.
            skip: how much time to skip at most. With 0, the jobs stop at their first waits.
        """
        _require_queues(functions, Queue)
        with ExitStack() as stack:
            workers = [stack.enter_context(queue.worker(each)) for queue, each in functions.items()]
            if workers:
                queues = [queue._async for queue in functions]
                workers[0]._run(self._drive(queues, [each._async for each in workers], skip))

    async def run_async(
        self,
        functions: Mapping[AsyncQueue, Callable[[AsyncJob], Awaitable[object]]],
        *,
        skip: float | timedelta = math.inf,
    ) -> None:
        """Do what `run` does, for queues of `raftstate.connect_async`."""
        _require_queues(functions, AsyncQueue)
        async with AsyncExitStack() as stack:
            workers = [
                await stack.enter_async_context(queue.worker(each)) for queue, each in functions.items()
            ]
            if workers:
                await self._drive(list(functions), workers, skip)

    async def _drive(
        self, queues: Sequence[AsyncQueue], workers: Sequence[AsyncWorker], skip: float | timedelta
    ) -> None:
        end_ms = self._skipped_ms + duration_s(skip, "skip") * 1_000
        while True:
            for worker in workers:
                if worker._task is not None and worker._task.done():
                    await worker.wait()  # raises its error
            if (delayed := await all_delayed(queues)) is None:
                await asyncio.sleep(_POLL_S)
                continue
            timed = [job for job in delayed if job._record.due_ms != NEVER_MS]
            first = min(timed, key=self._due, default=None)
            if first is None or self._due(first) - now_ms() > end_ms:
                self._skipped_ms = self._skipped_ms if math.isinf(end_ms) else end_ms
                return
            self._skipped_ms = max(self._skipped_ms, self._due(first) - now_ms())
            await first.wake()

    def _due(self, job: AsyncJob) -> float:
        record = job._record
        return self._due_ms.setdefault((job.queue, job.id, record.due_ms), record.due_ms + self._skipped_ms)


def _require_queues(queues: Iterable[object], kind: type) -> None:
    for queue in queues:
        if not isinstance(queue, kind):
            raise InvalidArgumentError(
                f'functions must be a dict like {{store.queue("mail"): send}}, got the key {queue!r:.80}; '
                "`run` takes queues of `connect`, and `run_async` those of `connect_async`",
                field="functions",
            )


async def all_delayed(queues: Sequence[AsyncQueue]) -> list[AsyncJob] | None:
    """Return the jobs that are not due; None: others can go on, or something has changed meanwhile."""

    async def are_busy() -> bool:
        return any(await asyncio.gather(*(_is_busy(queue._rows) for queue in queues)))

    before = await _revision(queues[0]._rows)
    if await are_busy():
        return None
    delayed = [job for queue in queues async for job in queue.jobs(status="delayed")]
    return None if await are_busy() or await _revision(queues[0]._rows) != before else delayed


async def _revision(rows: JobRows) -> int:
    return (await rows.page(*rows.span("workers"), 1)).revision


async def _is_busy(rows: JobRows) -> bool:
    """Return whether a job runs, or may begin."""
    spans = rows.spans_of("running")
    if not rows.limits.paused:
        for name in WAITING:
            spans += [
                rows.span(name, "now"),
                (rows.key(name, "later"), rows.key(name, "later", now_ms() + 1)),
            ]
    return any(page.kvs for page in await asyncio.gather(*(rows.page(*span, 1) for span in spans)))
