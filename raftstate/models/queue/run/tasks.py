"""Tracks the tasks and threads in which a job's function makes calls: steps, waits and starts of children.

A job may only park when none of them can make progress. To find that out, this module asks `introspection`
what each task awaits. That decides how soon a job frees its worker, and how the tasks that it leaves behind
end. A replay of unchanged code does not depend on it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Generator
from typing import Any

from raftstate.models.base.steps.blocks import block
from raftstate.models.queue.run.escaping import unwrap_error
from raftstate.models.queue.run.introspection import Task, awaits_lock, is_task, parts_of, tasks_in_groups

LINGER_S = 0.02
"""Tasks or threads that share a job count as idle when none of them has made a call for this long."""
HANDLER_S = 60.0
"""After one of its tasks has failed, the function has this long to get to its next call or its end."""
LOCK_S = 1.0
"""Replaces `HANDLER_S` for a task that awaits a lock, an event or a queue. Usually it is blocked by another
task that is in a wait.
"""
_STILL_S = 1.0
"""The limit of `until_still`. A task that reports its progress in a loop is never still."""
_CANCEL_S = 1.0
"""How long the end of a try waits for the tasks that it has cancelled."""


class JobTasks:
    """The tasks and threads that make the calls of one run. `main`: the task of the function; None: it has a
    thread.
    """

    def __init__(self, main: Task | None) -> None:
        self._main = main
        self.is_shared = False
        """Whether the function has made calls concurrently, or from a task other than its own."""
        self.changes = 0
        """Grows whenever a call begins or ends."""
        self.calls: list[None] = []
        """One item for each call that is under way. Threads can change a list without a lock."""
        self.others: set[Task] = set()
        """The function's other tasks that have made a call, and have not ended."""
        self.errors: list[Exception] = []
        """The errors with which such tasks have ended."""
        self.grouped: set[asyncio.Future[Any]] = set()
        """The tasks that a task group was waiting for when they were cancelled."""
        self._idle: set[Task | None] = set()
        self._siblings: set[Task] = set()
        """The tasks that were there when another one failed."""
        self.last_active_s = 0.0
        self.last_call_s = 0.0
        """When the last named call ended. Unlike `last_active_s`, a log line doesn't move this."""

    def current(self) -> Task | None:
        """Return the current task, if a coroutine function has started it."""
        task = None if self._main is None else asyncio.current_task(self._main.get_loop())
        return None if task is self._main else task

    @block
    def calling(self, is_in_step: bool) -> Generator[None]:
        """Return the block around a call."""
        if not is_in_step:
            self.is_shared |= bool(self.calls)
            if (task := self.current()) is not None and task not in self.others:
                self.is_shared = True
                self.others.add(task)
                task.add_done_callback(self._ended)
        self.calls.append(None)
        self.changes += 1
        try:
            yield
        finally:
            self.calls.pop()
            self.changes += 1
            self.last_active_s = time.monotonic()

    @block
    def idle(self) -> Generator[None]:
        """Return a block within a call, in which that call has nothing to do but wait."""
        task = asyncio.current_task()
        self._idle.add(task)
        self.calls.pop()
        try:
            yield
        finally:
            self.calls.append(None)
            self._idle.discard(task)

    def _ended(self, task: Task) -> None:
        self.others.discard(task)
        raised = None if task.cancelled() else task.exception()
        if raised is not None and isinstance(error := unwrap_error(raised), Exception):
            self.errors.append(error)
            self._siblings = set(self.others)
            self.last_active_s = time.monotonic()

    def is_busy(self, deferred: int) -> bool:
        """Return whether a call is under way, or the function handles an error. `deferred`: see `Journal`."""
        if len(self.calls) > deferred:
            return True
        # `gather` raises one task's error and lets the others run. The function may be handling that error
        # while they wait.
        if self._main is None or self._siblings.isdisjoint(self._idle):
            return False
        return time.monotonic() < self.last_active_s + self._grace_s(self._main)

    def _grace_s(self, awaited: asyncio.Future[Any]) -> float:
        """Return how long a task or future gets to make progress; 0: it is done, or blocked only by waits."""
        if awaited.done() or awaited in self._idle:
            return 0
        if is_task(awaited) and awaits_lock(awaited):
            return LOCK_S
        if (parts := parts_of(awaited)) is not None:
            return max(map(self._grace_s, parts), default=0)
        return HANDLER_S

    def errors_after(self, error: BaseException, known: int) -> list[Exception]:
        """Return the errors of tasks that came too late for the function, which has ended with `error`.

        `known`: how many there were at its end.
        """
        start = next((at + 1 for at, each in enumerate(self.errors) if each is error), known)
        return self.errors[start:]

    async def until_still(self) -> None:
        """Wait until the other tasks have got as far as they can without a new step or wait."""
        await asyncio.sleep(0)  # lets tasks begin that the function has just made
        seen = None
        end_s = time.monotonic() + _STILL_S
        while self.is_shared and seen != self.changes and time.monotonic() < end_s:
            seen = self.changes
            await asyncio.sleep(LINGER_S)

    async def cancel(self) -> None:
        """Cancel the other tasks, and give them a moment to end."""
        if tasks := list(self.others):
            self.grouped = tasks_in_groups()
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=_CANCEL_S)
