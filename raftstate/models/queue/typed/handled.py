"""Finds out which errors of its calls a job's function has handled, at the moment when it begins another
step.

A handled error is stored before that step. Suppose that a handler refunds an order because its shipment has
failed. If the error were not stored, the next try could ship the refunded order.

An error is not handled just because a sibling task goes on. It stays unstored, so that a retry can still fix
it.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from traceback import walk_stack, walk_tb
from types import TracebackType
from typing import Any

from raftstate.models.queue.run.raised import Raised
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.run.tasks import frames_of

Task = asyncio.Task[Any]


class _Witnesses:
    """The tasks that can have seen an error. `caller`: the task that made the call, perhaps for `gather`."""

    def __init__(self, error: Exception, caller: Task | None) -> None:
        self._error = error
        self._task = task = asyncio.current_task()
        self._old_tasks = asyncio.all_tasks()
        assert task is not None
        self._waiters = {caller, *_waiting_for(task)}
        # One callback is the job's own. Another means that `gather`, a group or an `await` gets the error.
        self._is_awaited = len(getattr(task, "_callbacks", None) or ()) > 1
        self._end_traceback: TracebackType | None = None
        task.add_done_callback(self._note_end)

    def _note_end(self, _: Task) -> None:
        self._end_traceback = self._error.__traceback__

    def include(self, task: Task | None, main: Task | None) -> bool:
        """Return whether `task` can have seen the error. `main`: the task of the job's function."""
        assert self._task is not None
        if task is self._task:
            return True
        # A task that was created after the error counts as a part of the older tasks that wait for it.
        waiters = set() if task is None or task in self._old_tasks else _waiting_for(task, self._old_tasks)
        old_tasks = self._old_tasks & {task, *waiters}
        if old_tasks and old_tasks.isdisjoint({self._task, main, *self._waiters}):
            return _was_raised_in(self._error, waiters)  # a sibling, unless it has awaited the task later
        if not self._task.done():
            return task not in self._old_tasks
        is_raised = not self._task.cancelled() and self._task.exception() is self._error
        was_raised_again = self._end_traceback not in (None, self._error.__traceback__)
        return not is_raised or self._is_awaited or was_raised_again


def _waiting_for(task: Task, stop_at: Container[object] = ()) -> set[asyncio.Future[Any]]:
    """Return the futures that wait for a task, also through `gather`, groups and tasks that are not in
    `stop_at`.
    """
    found: set[asyncio.Future[Any]] = set()
    pending: list[asyncio.Future[Any]] = [task]
    while pending:
        waiting = {each for each in _callback_targets(pending.pop()) if asyncio.isfuture(each)} - found
        found |= waiting
        pending += (each for each in waiting if each not in stop_at)
    return found


def _callback_targets(future: asyncio.Future[Any]) -> Iterator[object]:
    """Yield what the callbacks of a future refer to. Before Python 3.14, asyncio has no call for this."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        owner = getattr(callback, "__self__", None)
        yield getattr(owner, "_parent_task", None) if isinstance(owner, asyncio.TaskGroup) else owner
        yield from getattr(callback, "args", ())  # `wait_for`, before Python 3.12
        for cell in getattr(callback, "__closure__", None) or ():  # `gather`, `wait` and `shield`
            with suppress(ValueError):  # an empty cell
                yield cell.cell_contents


def _was_raised_in(error: Exception, others: Iterable[asyncio.Future[Any]]) -> bool:
    """Return whether an error has reached a function that the current task or one of `others` is still in."""
    frames = {frame for frame, _ in walk_stack(inspect.currentframe())}
    frames.update(*(frames_of(each) for each in others if isinstance(each, asyncio.Task)))
    return any(frame in frames for frame, _ in walk_tb(error.__traceback__))


class HandledErrors:
    """The errors of one run of a coroutine function."""

    def __init__(self, run: JobRun) -> None:
        self._run = run
        self._witnesses: dict[int, _Witnesses] = {}

    def note(self, error: Exception, caller: Task | None) -> None:
        """Record an error that a call raises in the current task."""
        if self._run.has_calls and any(each.error is error for each in self._run.caught):
            self._witnesses[id(error)] = _Witnesses(error, caller)

    def note_causes(self, error: Exception) -> None:
        """Do the same for the error of an agent, which may have tried a step more than once."""
        names = {cause.name for cause in self._run.calls.errors.causes_of(error)}
        witnesses = _Witnesses(error, None)
        self._witnesses |= {id(each.error): witnesses for each in self._run.caught if each.name in names}

    def of_current_task(self) -> list[Raised]:
        """Return the errors that are not stored yet, and that the current task has seen."""
        if not self._witnesses:
            return []
        task, main, witnesses = asyncio.current_task(), self._run.task, self._witnesses
        recorded = (raised for raised in self._run.caught if id(raised.error) in witnesses)
        return [raised for raised in recorded if witnesses[id(raised.error)].include(task, main)]
