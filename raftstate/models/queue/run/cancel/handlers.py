"""Knows which of a job's tasks have got its tidy cancel, and which are still undoing their work."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterable
from weakref import WeakSet

from raftstate.models.queue.run.escaping import is_cancel
from raftstate.models.queue.run.journal.delivery import Journal
from raftstate.models.queue.run.raised import Caller, Made, Task
from raftstate.models.queue.run.tasks import HANDLER_S, LOCK_S, JobTasks, awaited_tasks


class Handlers:
    """The tasks of one run, from the moment at which its cancel lands. `journal`: that of its function."""

    has_landed = False
    """Whether a call of this run has raised the cancel."""

    def __init__(self, journal: Journal, tasks: JobTasks) -> None:
        self._journal = journal
        self._tasks = tasks
        self.told: set[Caller] = set()
        """The tasks and threads that have got the cancel."""
        self.tasks: set[Task] = set()
        """The job's tasks that were there when it landed, or have got it since."""
        self._present: WeakSet[Task] = WeakSet()
        """All tasks of the event loop at that moment. A younger task acts for the one that has started it."""
        self._sources: dict[Task, set[Task]] = defaultdict(set)
        """For each task, those that it was awaiting when the cancel reached one below it."""

    def note_cancel(self, call: Made) -> None:
        """Take note that a call raises the cancel now."""
        if not self.has_landed and call.lineage:
            self._present.update(asyncio.all_tasks())
            self.tasks.update(self._tasks.others, *(each.lineage for each in self._journal.open_calls))
        self.has_landed = True
        self.told.add(call.caller)
        self.tasks.update(call.lineage)
        for task in set(call.lineage[:-1]) - {each.caller for each in self._journal.open_calls}:
            awaited = awaited_tasks(task)
            self._sources[task].update(call.lineage[-1:] if awaited is None else awaited)

    def is_owed(self, call: Made) -> bool:
        """Return whether the task of a call has yet to get the cancel."""
        if is_cancel(call.handling):  # as from `gather`
            self.told.add(call.caller)
        if not self.has_landed or not call.lineage:
            return call.caller not in self.told
        for task in reversed(call.lineage):
            if task in self.told or any(map(_has_ended_with_cancel, self._sources.get(task, ()))):
                return False
            if task in self._present:
                break
        return True

    def is_undoing(self, task: Task) -> bool:
        """Return whether a task may still undo work. One that has gone on to an ordinary wait does not."""
        if task.done():
            return False
        if calls := [each for each in self._journal.open_calls if each.caller is task]:
            is_ordinary = calls[0].kind in ("sleep", "message") and not self._journal.errors.is_in_handler(
                calls[0]
            )
            return self.is_owed(calls[0]) or not is_ordinary
        if awaited := awaited_tasks(task):
            return any(self._is_at_work(each) for each in awaited)
        # It awaits something outside the job's calls, as a cleanup without a step does.
        grace_s = HANDLER_S if task in self.told and awaited is not None else LOCK_S
        return time.monotonic() < self._tasks.last_active_s + grace_s

    def _is_at_work(self, task: Task) -> bool:
        # A task that a handler has started may well be in an ordinary wait, as in a race with a deadline.
        return task.done() or task not in self._present or self.is_undoing(task)

    def unfinished(self, among: Iterable[Caller]) -> list[Task]:
        """Return the tasks that still run, were cut short, or have failed while they handled the cancel."""
        return [
            task
            for task in self.tasks.intersection(among)
            if not task.done() or task.cancelled() or (task in self.told and self.failure_of(task))
        ]

    @staticmethod
    def failure_of(task: Task) -> BaseException | None:
        """Return the error with which a task has ended, unless that is the cancel."""
        error = task.exception() if task.done() and not task.cancelled() else None
        return None if is_cancel(error, only=True) else error


def _has_ended_with_cancel(task: Task) -> bool:
    return task.done() and not task.cancelled() and is_cancel(task.exception())
