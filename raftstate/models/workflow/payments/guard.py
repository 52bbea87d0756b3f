"""Applies the rules for payments to one run of a workflow."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Collection, Generator
from contextlib import suppress

from raftstate._util.loop_lock import LoopLock
from raftstate.errors import DataLossError, PermissionDeniedError
from raftstate.models.base.change import Change
from raftstate.models.base.scan import read_keys, scan
from raftstate.models.base.steps.blocks import block
from raftstate.models.base.steps.running import RunningSteps, open_steps
from raftstate.models.base.steps.stored import StoredRows
from raftstate.models.base.store import Row
from raftstate.models.workflow.events import AsyncEvents
from raftstate.models.workflow.keys import attempt_span, step_span
from raftstate.models.workflow.payments import lives
from raftstate.models.workflow.payments.followed import Call, FollowedErrors
from raftstate.models.workflow.payments.missed import MissedPayments, Outcome
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.steps import PaymentMark, mark_of_attempt, mark_of_step


def current_flow() -> object:
    """Return the current task, or else the current thread."""
    with suppress(RuntimeError):  # no loop runs
        return asyncio.current_task()
    return threading.current_thread()


class PaymentGuard:
    """The payments of one run. All copies of the run share it.

    Args:
        what: the name of the workflow in messages.
        rows: the workflow's rows.
        running: the run's steps.
        active: the names of those that have begun and not ended.
    """

    def __init__(self, what: str, rows: CheckpointRows, running: RunningSteps, active: set[str]) -> None:
        self._what = what
        self._rows = rows
        self._running = running
        self._active: Collection[str] = active
        running.check_payment = self._check
        self.errors = FollowedErrors(rows)
        self.main_flow: object = None
        """The task or thread of the claim's block."""
        self.calls: dict[str, Call] = {}
        """The steps that this run has come to."""
        self.refusals: dict[str, Exception] = {}
        """The steps whose last call has got no key, each with the error."""
        self.is_resuming = False
        """Whether the program has listed the finished steps. It may then skip them."""
        self._marks: dict[str, PaymentMark] = {}
        self._is_denied = False
        self._saved_at = 0
        self._missed: MissedPayments | None = None
        self._loading = LoopLock()

    async def begin(self, events: AsyncEvents) -> Change:
        """Read what a claimed workflow's steps need. Return what to store before the first of them."""
        newest = read_keys(self._rows.store, *self._rows.span, 1)
        change, checkpoints, event_revision, _ = await asyncio.gather(
            self._take_life(), newest, events._last_revision(), self.errors.load()
        )
        self._saved_at = max([event_revision, *(row.create_revision for row in checkpoints.kvs)])
        return change

    async def _take_life(self) -> Change:
        try:
            life, is_new = await lives.life_of(self._rows.store, self._rows.prefix)
        except PermissionDeniedError:
            self._is_denied = True  # steps without keys need no number
            return Change()
        if life is None:
            return Change()
        self._running.identity += (life.number,)
        return Change((), (lives.put_own(self._rows.prefix, life),) if is_new else ())

    @block
    def calling(self, name: str) -> Generator[None]:
        """Wrap a call of a step, on the caller's thread."""
        if name not in self._active:  # else the call is a mistake, and fails
            flow = current_flow()
            outer = tuple(each.name for each in open_steps.get() if each.run is self._running)
            is_main = flow is self.main_flow
            self.calls[name] = Call(flow, is_main, sys.exception() is not None)
            is_alone = is_main and len(self._active) == len(outer)
            self._marks[name] = PaymentMark(True, outer, not is_alone)
            self.refusals.pop(name, None)
        yield

    def mark_of(self, name: str) -> PaymentMark:
        """Return what to store with an outcome of a step."""
        mark = self._marks[name]
        if name in self._running.payments:
            return PaymentMark(False, mark.outer, mark.is_concurrent)
        return PaymentMark(True, missed=mark.missed)

    async def load(self, stored: StoredRows) -> None:
        """Read the payments of earlier runs, before the first step runs."""
        async with self._loading.here():
            if self._missed is not None:
                return
            store = self._rows.store
            prefix = self._rows.prefix
            await stored.ahead(store)
            outcomes = []
            steps = [*stored.as_read.values()] if stored.has_read_all else None
            for rows, mark_of in (
                (await self._read(step_span(prefix)) if steps is None else steps, mark_of_step),
                (await self._read(attempt_span(prefix)), mark_of_attempt),
            ):
                for row in rows:
                    with suppress(DataLossError):  # a damaged row costs only its own step
                        name, mark = mark_of(row)
                        outcomes.append(Outcome(name, row.create_revision, mark))
            self._missed = MissedPayments(self._what, outcomes, self._saved_at)

    async def _read(self, span: tuple[bytes, bytes]) -> list[Row]:
        return [row async for row in scan(self._rows.store, *span)]

    def _check(self, name: str) -> None:
        """Raise if a step may not get its key. This runs on the step's thread."""
        assert self._missed is not None  # a step runs
        mark = self._marks[name]
        missed: tuple[str, ...] = ()
        if not mark.is_concurrent and not self.is_resuming:
            missed = self._missed.before(name, self.calls, self._active)
        if missed:
            self._marks[name] = PaymentMark(True, mark.outer, missed=missed)
            self.refusals[name] = self._missed.refusal(name, missed)
        elif self._is_denied:
            self.refusals[name] = PermissionDeniedError(
                f"step {name!r:.200} of {self._what} gets no idempotency key, because this user can't tell"
                f' whether the name was used before. Grant the right "rw \\x07{lives.PREFIX}\\x00"'
            )
        if name in self.refusals:
            raise self.refusals[name]
        self.errors.note_payment()
