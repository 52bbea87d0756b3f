"""Implements `strict=True`, which detects that a job's code no longer matches its stored steps.

A new step or child is refused while the job has stored ones that this run has not asked for. A renamed step
would otherwise do its work again. Unchanged code must never be refused, so in doubt a call may begin. The
next new call is checked again.
"""

from __future__ import annotations

import asyncio

from raftstate.errors import FailedPreconditionError
from raftstate.models.base.records import id_component
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.run.tasks import LINGER_S
from raftstate.models.queue.timeline.history import NEVER, Call, History, Moment, format_names


class StrictOrder:
    """The check for one run."""

    def __init__(self, run: JobRun) -> None:
        self._run = run
        self.of_threads: set[str] = set()
        """The steps called from threads other than the function's own. Their order is arbitrary."""
        self._reading = asyncio.Lock()
        self._history: History | None = None
        self._unasked: list[Call] = []
        """The stored calls that this run has not made yet."""
        self._checking: set[object] = set()
        """The tasks that wait in `check`."""
        self._is_refusing = False

    async def check(self, name: str) -> None:
        """Raise FailedPreconditionError if a step or a child without a result must not begin."""
        history, tasks = await self._read(), self._run.calls.tasks
        if not self._unasked or id_component(name, "step") in history.calls or name in self.of_threads:
            return
        if not self._find_unasked(history):
            return
        if not self._is_refusing:
            task = asyncio.current_task()
            self._checking.add(task)
            try:
                await asyncio.sleep(LINGER_S)
                await tasks.until_still()  # other branches replay meanwhile
                if self._find_unasked(history) and tasks.all_wait(self._checking):
                    self._is_refusing = True
            finally:
                self._checking.discard(task)
        if self._is_refusing and self._unasked:
            stored = format_names([call.name for call in self._unasked])
            raise FailedPreconditionError(
                f"{name!r:.80} of {self._run.what} is new, but this code has not asked for what is stored"
                f" under {stored}. If a call was renamed or moved, give it its old name or place. If this is"
                " meant, retry the job from the old name, or run it without strict=True",
                field="strict",
            )

    async def _read(self) -> History:
        async with self._reading:
            if self._history is None:
                history = await History.read(self._run.rows, self._run.record, 0, None)
                # A replay skips inner steps. And after a retry from a step, the code may go another way.
                self._unasked = [
                    call
                    for call in history.in_order()
                    if (call.last("step") or call.last("child"))
                    and call.outer is None
                    and (history.retried is None or call.began > history.retried)
                ]
                self._history = history
        return self._history

    def _find_unasked(self, history: History) -> list[Call]:
        """Return the stored calls that this run should have asked for by now."""
        asked = self._run.calls.order.began
        left = [call for call in self._unasked if call.name not in asked and call.map_name not in asked]
        calls = history.calls.values() if left else ()
        steps = [call for call in calls if call.name in asked and call.is_step]
        spans = [(step.began, end) for step in steps if (end := _optional_until(step)) is not None]
        self._unasked = [call for call in left if not any(start <= call.began < end for start, end in spans)]
        return self._unasked


def _optional_until(step: Call) -> Moment | None:
    """Return the end of the period, from a step's start, whose calls a replay may skip; None: there is none.

    If the step did not succeed in its first run, those calls may belong to the handler of its error or its
    timeout. If an earlier release stored the step, they may have been nested in it.
    """
    if (result := step.last("step")) is None:
        return NEVER
    return result.moment if step.is_estimated or result.moment.run != step.began.run else None
