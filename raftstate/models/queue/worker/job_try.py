"""One try of a job in its worker, from the call of its function to the record of its end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Protocol, TypeVar

from msgspec.structs import replace

from raftstate.models.base.failures import Failure
from raftstate.models.base.records import id_component
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import unpack
from raftstate.models.queue import inbox
from raftstate.models.queue.run import ending
from raftstate.models.queue.run.slow_steps import record_interrupted
from raftstate.models.queue.stored.record import TIMED_OUT
from raftstate.models.queue.stored.wait_record import Ending
from raftstate.models.queue.worker import outcomes
from raftstate.models.queue.worker.recorder import Recorder
from raftstate.models.queue.worker.slots import RunningJob, Slots

T = TypeVar("T")


class Retrying(Protocol):
    """Does some work, and repeats it during an outage of the store."""

    async def __call__(self, work: Callable[[], Awaitable[T]], /) -> T:
        """Return its result."""


async def run_try(
    running: RunningJob, slots: Slots, recorder: Recorder, retrying: Retrying, has_more: Callable[[], bool]
) -> None:
    """Run a job that this worker has claimed, and record how the try ends.

    Args:
        running: the job.
        slots: the capacity of the pool that calls its function.
        recorder: writes the job's next state.
        retrying: repeats a write during an outage. No other worker takes over the job of a live one.
        has_more: returns whether further jobs wait.
    """
    job = running.job
    pool = slots.pool
    run = job._run
    record = job._record
    rules = job._rules
    data = job._data
    await pool.ready()
    limit = asyncio.timeout(rules.timeout_s)
    outcome = None
    is_finished = False

    async def record_late(result: bytes) -> None:  # a thread can't be stopped, so it may still return
        if not limit.expired() and not run.claim.knows_of_stop and ending.outcome_of(run, result) is result:
            await retrying(partial(recorder.record_late, record, result, data))

    # 1. Call the function, and let its steps finish. The timeout and `stop` interrupt both.
    try:
        with suppress(TimeoutError):
            async with limit:
                await retrying(partial(inbox.take_back, job._rows, record))
                outcome = await pool.call(job, record_late, has_ended=False)
                if run.claim.is_stopped or (limit.expired() and isinstance(outcome, Failure)):
                    outcome = None  # it may have left its work half done
                elif not limit.expired():
                    await ending.finish(run)
                    is_finished = True
    except asyncio.CancelledError:
        if running.may_interrupt:  # `stop` has not sent this, so its worker has ended
            raise
    was_stopped = run.claim.is_stopped
    running.may_interrupt = False
    outcome = run.early_outcome if outcome is None else outcome
    if outcome is not None and not is_finished:
        outcome = ending.after_interruption(run, outcome)
    if outcome is None and not was_stopped:
        outcome = Failure(f"{TIMED_OUT} {rules.timeout_s} s")

    # 2. End the function's other tasks. After a failure, forget the errors whose calls may run again.
    await ending.close(run)
    outcome = await ending.conclude(run, outcome)
    if was_stopped and run.claim.open_steps and not isinstance(outcome, bytes | Failure):
        await record_interrupted(run.claim, job._rows)
    if outcome is None:  # it was cancelled or taken from this worker, or the worker puts it back
        if cut := [name for name in run.claim.open_steps if name in run.claim.payments]:
            await retrying(partial(recorder.warn_of_cut_payments, record, cut))
        return
    if record.is_keyless and (run.claim.payments or run.claim.open_steps):  # a thread may yet ask for its key
        record = replace(record, is_keyless=False)

    # 3. The function has waited, called `again`, given the job back, or handled a tidy cancel.
    if isinstance(outcome, Ending):
        parked = await retrying(partial(recorder.record_ending, record, outcome, data, run.warning))
        if parked is not None:
            pool.kept_rows.keep(rules.name, run.claim.rows_to_keep(parked))
        return

    # 4. Otherwise the job is done, will be tried again, or is dead.
    if isinstance(outcome, Failure):
        record = await retrying(partial(recorder.reset_retries_after_wait, record))
    after = outcomes.after_try(job._rows.store, rules, record, outcome)
    after = after if after.is_under_way else after.with_warning(run.warning)
    if after.has_lost_try and not (run.warning or run.has_calls):
        after = await retrying(partial(recorder.warn_of_loss, record, after))
    if isinstance(outcome, Failure):
        after = await retrying(partial(recorder.heed_tidy_cancel, record, after))
    outcomes.log_failure(rules, after)
    if after.status == "done" and not (outcomes.holds_others_back(record) or pool.has_on_end):
        # This end can't change which job is next, so the next claim need not wait for it.
        slots.only_to_record.add(running)
        slots.wake()
    may_wait = running in slots.only_to_record and has_more()
    await retrying(partial(recorder.record, record, after, data, may_wait))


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
