"""Knows which of a job's tasks have got its tidy cancel, and which are still undoing their work.

A task can get the cancel in three ways. One of its own calls raises it. Or it awaits a task that ends with
it, as in `gather`. Or it was started after the cancel had landed, by a task that has got it; it then counts
as a part of that task's handler.

A call's lineage is the chain of tasks that leads to it, with the calling task last. A call from a thread has
none. The package's docstring explains the other terms.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from weakref import WeakSet

from raftstate.models.queue.run.escaping import is_cancel
from raftstate.models.queue.run.introspection import Task, awaited_tasks, hides_tasks
from raftstate.models.queue.run.journal.delivery import Journal
from raftstate.models.queue.run.raised import WORK, Caller, Made
from raftstate.models.queue.run.tasks import HANDLER_S, LOCK_S, JobTasks


class Handlers:
    """The tasks of one run, from the moment at which its cancel lands.

    `journal`: that of its function. `thread`: the function's thread, if it is no coroutine.
    """

    has_landed = False
    """Whether a call of this run has raised the cancel."""

    def __init__(self, journal: Journal, tasks: JobTasks, thread: threading.Thread | None) -> None:
        self._journal = journal
        self._tasks = tasks
        self._thread = thread
        self.told: set[Caller] = set()
        """The tasks and threads that have got the cancel."""
        self.tasks: set[Task] = set()
        """The job's tasks that were there when it landed, or have got it since."""
        self._present: WeakSet[Caller] = WeakSet()
        """All tasks and threads that existed when the cancel landed. A younger task acts for the task that
        has started it.
        """
        self._open: set[Made] = set()
        """The function's calls that were open when the cancel landed."""
        self._sources: dict[Task, set[Task]] = defaultdict(set)
        """For each task, the tasks that it was awaiting when one of its descendants got the cancel. If one of
        them ends with the cancel, the task gets it from there.
        """
        self._seen_done_s: dict[Task, float] = {}

    def note_cancel(self, call: Made) -> None:
        """Take note that a call raises the cancel now."""
        if not self.has_landed:
            self._present.update(threading.enumerate())
            self._open.update(self._journal.open_calls)
        if not self.has_landed and call.lineage:
            self._present.update(asyncio.all_tasks())
            self.tasks.update(self._tasks.others, *(each.lineage for each in self._journal.open_calls))
        self.has_landed = True
        self.told.add(call.caller)
        self.tasks.update(call.lineage)
        for task in set(call.lineage[:-1]) - {each.caller for each in self._journal.open_calls}:
            self._sources[task].update(call.lineage[-1:] if hides_tasks(task) else awaited_tasks(task) or ())

    def is_later(self, call: Made) -> bool:
        """Return whether a call was made after the cancel had landed."""
        return self.has_landed and call not in self._open

    def is_owed(self, call: Made) -> bool:
        """Return whether the task of a call has yet to get the cancel."""
        if is_cancel(call.handling):  # as from `gather`
            self.told.add(call.caller)
        if not self.has_landed or not call.lineage:
            # A thread that began after the function's thread got the cancel is a part of its handler.
            is_for_handler = self._thread in self.told and call.caller not in self._present
            return call.caller not in self.told and not is_for_handler
        # Go up from the calling task to the first one that existed when the cancel landed.
        for task in reversed(call.lineage):
            if self._has_got_it(task):
                return False
            if task in self._present:
                break
        return True

    def _has_got_it(self, task: Task) -> bool:
        return task in self.told or any(map(_has_ended_with_cancel, self._sources.get(task, ())))

    def undoing(self, tasks: Iterable[Task], owners: Container[Task] = ()) -> Iterator[Task]:
        """Yield the tasks that may still be undoing work.

        A task in a call counts, unless it has got the cancel and gone on to a sleep or a `receive` outside
        any handler. A task that awaits other tasks counts while one of those does. What a task awaits
        otherwise is unknown, so it counts while a step or a child is under way, and for a limited time after
        the last call.

        `owners`: tasks in the body of a group. They get more time for their next call.
        """
        calls = {each.caller: each for each in self._journal.open_calls}
        is_working = any(each.kind in WORK for each in calls.values())
        now_s = time.monotonic()

        def is_undoing(task: Task) -> bool:
            if task.done():
                return False
            if (call := calls.get(task)) is not None:
                is_wait = call.kind in ("sleep", "message")
                return not is_wait or self.is_owed(call) or self._journal.errors.is_in_handler(call)
            awaited = awaited_tasks(task)
            if any(map(is_at_work, awaited or ())):
                return True
            if awaited and all(each in self._present for each in awaited):
                return False
            # It awaits something outside the job's calls, as a cleanup without a step does, or a lock that
            # a step's task holds.
            is_slow = awaited is not None and (task in owners or self._has_got_it(task))
            return is_working or now_s < self._tasks.last_call_s + (HANDLER_S if is_slow else LOCK_S)

        def is_at_work(task: Task) -> bool:
            if task not in self._present:  # a handler may have started it, as in a race with a deadline
                return task in calls or is_undoing(task)
            if task.done():  # the task that awaits it may be about to go on
                return now_s < self._seen_done_s.setdefault(task, now_s) + LOCK_S
            return is_undoing(task)

        return filter(is_undoing, tasks)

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
