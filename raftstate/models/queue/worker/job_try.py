"""One try of a job in its worker, from the call of its function to the end of its last step."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from raftstate.models.base.failures import Failure
from raftstate.models.base.records import id_component
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import unpack
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.worker.pools.pool import OnLateResult, Pool, TryEnd


class RunningJob:
    """A job that runs here, in `task`."""

    task: asyncio.Task[None]

    def __init__(self, job: AsyncJob) -> None:
        self.job = job
        self.may_interrupt = True
        """False once it was interrupted, or its function and its steps have ended."""

    def stop(self) -> None:
        """Interrupt the function, unless it has ended."""
        self.job.is_stopped = True
        if self.may_interrupt:
            self.may_interrupt = False
            self.task.cancel()

    async def run(self, pool: Pool, timeout_s: float | None, record_late: OnLateResult) -> TryEnd | None:
        """Call the function, and let its steps finish. Return how the try has ended; None: it was stopped."""
        await pool.ready()
        limit, run, outcome = asyncio.timeout(timeout_s), self.job._run, None

        async def late(result: bytes) -> None:
            if not limit.expired() and not run.knows_of_stop and run.outcome(result) is result:
                await record_late(result)

        try:
            with suppress(TimeoutError):
                async with limit:
                    outcome = await pool.call(self.job, late, has_ended=False)
                    if run.is_stopped or (limit.expired() and isinstance(outcome, Failure)):
                        outcome = None  # it may have left its work half done
                    elif not limit.expired():
                        await run.finish()
        except asyncio.CancelledError:
            if self.may_interrupt:  # `stop` has not sent this, so its worker has ended
                raise
        was_stopped, run.is_stopped, self.may_interrupt = run.is_stopped, True, False
        outcome = run.early_outcome if outcome is None else outcome
        if outcome is None and not was_stopped:
            outcome = Failure(f"it took longer than {timeout_s} s")
        await run.close()
        return await run.conclude(outcome)


async def until_ended(tries: Iterable[RunningJob], timeout_s: float | None) -> None:
    """Wait until these tries are recorded, or the time is over."""
    # Not `asyncio.timeout`: before Python 3.11.3, it raises CancelledError in a task that was cancelled.
    if tasks := [each.task for each in tries]:
        await asyncio.wait(tasks, timeout=timeout_s)


def stop_unless_among(tries: Iterable[RunningJob], claims: list[Row]) -> None:
    """Stop the tries whose claims are not among these rows."""
    # Jobs that are claimed together have the same token.
    held = {(unpack(row.key)[-1], row.mod_revision) for row in claims}
    for each in tries:
        if (id_component(each.job.id, "job"), each.job.token) not in held:
            each.stop()
