"""Publishes which steps of a job are running, for its timeline.

An attempt gets a row once it has run for `SLOW_S`, so short steps write nothing. The commit that stores its
result or its failure deletes that row. The key has the try's token, so the timeline shows only this try's.
An interrupted run leaves its rows. A cancel lets those steps finish, and a `warning` names any that never do.

The job never waits for these writes. One that fails is repeated at the next tick.

A worker that puts a job back first adds rows for all steps that it has interrupted; see `record_interrupted`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count

import msgspec
from msgspec.structs import replace

from raftstate.errors import RaftstateError
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.records import now_ms
from raftstate.models.codec import codec
from raftstate.models.queue.run.claim import JobClaim, Suspended
from raftstate.models.queue.stored.record import JobRecord, is_lost
from raftstate.models.queue.stored.rows import JobRows, log
from raftstate.models.queue.stored.wait_keys import NAME_LENGTH_MAX, StepRow, below
from raftstate.models.queue.stored.wait_record import RUNNING_MAX, RunningRecord, RunningStep
from raftstate.models.queue.timeline.events import running_records, running_steps
from raftstate.protocol.clocks import without_deadlines
from raftstate.protocol.operations import Delete, Put

SLOW_S = 0.5
_INTERRUPTED_FROM = 2**32
"""`record_interrupted` numbers its rows from here, apart from those of `SlowSteps`."""


@dataclass(eq=False, slots=True)
class _Attempt:
    name: str
    begun_s: float
    around: tuple[str, ...]
    key: bytes = b""
    """Is set once its row may exist."""
    is_stored: bool = False


class SlowSteps:
    """The attempts that run in one try. Threads may call `drop`; all else happens on the event loop."""

    def __init__(self, claim: JobClaim) -> None:
        self._claim = claim
        self._running: dict[str, _Attempt] = {}
        self._shown: list[_Attempt] = []
        """The attempts that may have a row, even if they have ended."""
        self._numbers = count()
        self._next: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self.interrupted: dict[bytes, RunningStep] = {}
        """The steps that earlier runs have left as running, by the keys of their rows."""
        self.around: dict[str, tuple[str, ...]] = {}
        """The steps that each of those has run in."""
        self.wrapped: dict[str, set[str]] = {}
        """For each of those that had asked for no key, the interrupted steps within it."""
        self._not_rerun: set[str] = set()
        """The names of those that have no outcome in this try yet, except the ones that had timed out."""
        self._may_have_old_rows = False
        """Whether any rows count as leftovers of earlier rounds."""

    async def load(self) -> None:
        """Read `interrupted`, if there may be any."""
        claim = self._claim
        job = self._claim.record
        has_rows = await claim.stored(claim.keys.of_run(StepRow.HAS_SLOW_STEPS)) is not None
        if has_rows or job.has_lost_try or (job.attempts and not job.generation):
            records = await running_records(claim.rows, job, None)
            self.interrupted = {key: each.to_public() for key, each in records.items()}
            self.around = {each.name: each.around for each in records.values()}
            with_keys = {each.name for each in records.values() if each.has_key}
            for name, around in self.around.items():
                for outer in set(around) - with_keys:
                    self.wrapped.setdefault(outer, set()).add(name)
            self._not_rerun = {
                step.name for step in self.interrupted.values() if not has_timed_out(job, step)
            }
        else:
            self._may_have_old_rows = job.generation > 0

    def begin(self, name: str, around: tuple[str, ...]) -> None:
        """Take note that a step's function is called now, within these steps."""
        self._running[name] = _Attempt(name, time.monotonic(), around)
        if self._next is None:
            self._tick_after(SLOW_S)

    @contextmanager
    def ending(self, name: str, *, has_failed: bool = False) -> Iterator[tuple[Delete, ...]]:
        """Wrap the commit of an attempt's outcome. Yield the deletes that the commit must include.

        The outcome also ends the step's earlier interruptions. Otherwise no cancel could land in it any more.
        A failure doesn't while interrupted steps have yet to run that may be its inner steps.
        A result ends those of the steps that had only wrapped this one, if a deploy has removed them.
        """
        attempt = self._running.pop(name, None)
        self._not_rerun.discard(name)
        earlier = []
        order = self._claim.call_order
        if not (has_failed and any(order.may_run_in(each, name) for each in self._not_rerun)):
            removed = (it for it, inner in self.wrapped.items() if name in inner and it not in order.began)
            names = {name} if has_failed else {name, *removed}
            keys = [key for key, step in self.interrupted.items() if step.name in names]
            earlier = [Delete(key) for key in keys[:RUNNING_MAX]]
        if attempt is None or not attempt.key:
            yield tuple(earlier)
            return
        was_stored = attempt.is_stored
        yield (Delete(attempt.key), *earlier)
        if was_stored and attempt in self._shown:  # otherwise its put may come later, so a tick deletes again
            self._shown.remove(attempt)

    def drop(self, name: str) -> None:
        """Take note that an attempt has ended without an outcome. The next tick deletes its row."""
        self._running.pop(name, None)

    async def delete_dropped(self) -> None:
        """Do that now, because the run ends. Otherwise those steps would count as interrupted."""
        dropped = [each for each in self._shown if self._running.get(each.name) is not each]
        if dropped:
            await self._claim.write(*(Delete(each.key) for each in dropped))

    def close(self) -> None:
        """Write no more."""
        if self._next is not None:
            self._next.cancel()

    def _tick_after(self, seconds: float) -> None:
        self._next = asyncio.get_running_loop().call_later(seconds, self._tick)

    def _tick(self) -> None:
        running = self._running.copy()
        self._next = None
        if self._claim.is_stopped or not (running or self._shown):
            return
        ended = [each for each in self._shown if running.get(each.name) is not each]
        now_s = time.monotonic()  # read once, so that a younger step can't pass an older one
        slow = [each for each in running.values() if now_s - each.begun_s >= SLOW_S]
        new = [each for each in slow if not each.key][: RUNNING_MAX - len(self._shown)]
        for each in new:
            each.key = self._claim.keys.running(self._claim.token, next(self._numbers))
        self._shown += new
        unstored = [each for each in slow if each.key and not each.is_stored]
        if unstored or ended:
            self._next = asyncio.create_task(self._write(unstored, ended), name="raftstate-step")
        else:
            self._tick_after(SLOW_S / 2)

    async def _write(self, unstored: list[_Attempt], ended: list[_Attempt]) -> None:
        keys = self._claim.keys
        names = {each.name for each in unstored}
        replaced = [key for key, step in self.interrupted.items() if step.name in names][:RUNNING_MAX]
        stale = {*replaced, *(each.key for each in ended)} - {each.key for each in unstored}
        change = Change(
            (), (Put(keys.of_run(StepRow.HAS_SLOW_STEPS), codec.encode(True)), *map(Delete, stale))
        )
        if self._may_have_old_rows:
            change += _delete_rows_of_other_tries(self._claim)
        for each in unstored:
            since_ms = now_ms() - int((time.monotonic() - each.begun_s) * 1_000)
            has_key = each.name in self._claim.payments
            record = RunningRecord(each.name[:NAME_LENGTH_MAX], since_ms, each.around, has_key)
            row = msgspec.msgpack.encode(record)
            change += Change((unmoved(keys.named(StepRow.RESULT, each.name), None),), (Put(each.key, row),))
        with suppress(RaftstateError, Suspended):  # the job's own writes report an outage or a wrong clock
            if await self._claim.commit_once(change):
                for each in unstored:
                    each.is_stored = True
                self._shown = [each for each in self._shown if each not in ended]
        self._tick_after(SLOW_S / 2)


def _delete_rows_of_other_tries(claim: JobClaim) -> Change:
    own = claim.keys.running(claim.token)
    start, end = below(claim.keys.running())
    return Change((), (Delete(start, range_end=own), Delete(own + b"\xff", range_end=end)))


async def record_interrupted(claim: JobClaim, rows: JobRows) -> None:
    """Give each step that a stop has interrupted a row, if the job is still with this worker.

    This runs in the worker, because a child process is killed at once.
    """
    try:
        change = await _missing_rows(claim, rows)
        if change.operations:
            with without_deadlines():
                await claim.commit_once(change)
    except RaftstateError as error:  # no retry, because the stop must go on
        names = list(claim.open_steps)
        log.warning("%s can't record its interrupted steps %.200s: %s", claim.what, names, error)


async def _missing_rows(claim: JobClaim, rows: JobRows) -> Change:
    job = claim.record
    shown = {step.name for step in (await running_steps(rows, job, None, claim.token)).values()}
    steps = [replace(it, has_key=name in claim.payments) for name, it in claim.open_steps.copy().items()]
    missing = [step for step in steps if step.name not in shown][: RUNNING_MAX - len(shown)]
    if not missing:
        return Change()
    marker = claim.keys.of_run(StepRow.HAS_SLOW_STEPS)
    puts = (
        Put(claim.keys.running(claim.token, number), msgspec.msgpack.encode(step))
        for number, step in enumerate(missing, _INTERRUPTED_FROM)
    )
    change = Change((), (Put(marker, codec.encode(True)), *puts))
    if job.generation and not job.has_lost_try and await rows.store.get(marker) is None:
        change += _delete_rows_of_other_tries(claim)  # those of earlier rounds may be left
    return change


def has_timed_out(job: JobRecord, step: RunningStep) -> bool:
    """Return whether a failed try has left a step's row, and not a worker that was lost or stopped."""
    failed = (each for each in job.attempts if each.outcome == "failed" and not is_lost(each))
    return any(it.ended_at is not None and it.started_at <= step.since <= it.ended_at for it in failed)
