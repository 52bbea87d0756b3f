"""The tasks and threads that share a job. The job parks only when none of them can go on."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

LINGER_S = 0.02
"""Tasks or threads that share a job count as idle when none of them has made a call for this long."""
_HANDLER_S = 60.0
"""After one of its tasks has failed, the function has this long to get to its next call or its end."""
_CANCEL_S = 1.0
"""How long the end of a try waits for the tasks that it has cancelled."""

Task = asyncio.Task[Any]


class JobTasks:
    """Those who make the named calls of one run. `main`: the task of the function; None: it has a thread."""

    def __init__(self, main: Task | None) -> None:
        self._main = main
        self.is_shared = False
        self.changes = 0
        """Grows whenever a call begins or ends."""
        self.calls: list[None] = []
        """One item for each call that is under way. Threads can change a list without a lock."""
        self.others: set[Task] = set()
        """The function's other tasks that have made a call, and have not ended."""
        self.errors: list[Exception] = []
        """What such tasks have ended with."""
        self._idle: set[Task | None] = set()
        self._siblings: set[Task] = set()
        """The tasks that were there when another one failed."""
        self._busy_s = 0.0

    def current(self) -> Task | None:
        """Return the current task, if a coroutine function has started it."""
        task = None if self._main is None else asyncio.current_task(self._main.get_loop())
        return None if task is self._main else task

    @contextmanager
    def calling(self, is_in_step: bool) -> Iterator[None]:
        """Return the block around a named call."""
        if not is_in_step:
            self.is_shared |= bool(self.calls)
            if (task := self.current()) is not None and task not in self.others:
                self.is_shared = True  # in a child process, calls never overlap
                self.others.add(task)
                task.add_done_callback(self._ended)
        self.calls.append(None)
        self.changes += 1
        try:
            yield
        finally:
            self.calls.pop()
            self.changes += 1
            self._busy_s = time.monotonic()

    @contextmanager
    def idle(self) -> Iterator[None]:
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
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self.errors.append(error)
            self._siblings = set(self.others)
            self._busy_s = time.monotonic()

    @property
    def is_busy(self) -> bool:
        """Whether a call is under way, or the function handles an error."""
        if self.calls:
            return True
        # `gather` raises one task's error and leaves the others. So their waits say nothing of the function.
        if self._main is None or self._siblings.isdisjoint(self._idle):
            return False
        return time.monotonic() < self._busy_s + _HANDLER_S and not self._awaits_only_waits(self._main)

    def _awaits_only_waits(self, awaited: asyncio.Future[Any]) -> bool:
        if awaited.done() or awaited in self._idle:
            return awaited is not self._main or awaited in self._idle
        parts = _parts_of(awaited)
        return parts is not None and all(map(self._awaits_only_waits, parts))

    async def until_still(self) -> None:
        """Wait until the other tasks have got as far as they can without a new step or wait."""
        await asyncio.sleep(0)  # lets tasks begin that the function has just made
        seen = None
        while self.is_shared and seen != self.changes:
            seen = self.changes
            await asyncio.sleep(LINGER_S)

    async def cancel(self) -> None:
        """Cancel the other tasks, and give them a moment to end."""
        if tasks := list(self.others):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=_CANCEL_S)


def _parts_of(awaited: asyncio.Future[Any]) -> Iterable[asyncio.Future[Any]] | None:
    """Return what a task or a `gather` waits for; None: something else, such as a socket.

    asyncio tells that only since Python 3.14. If these private names go, a job parks later, by `_HANDLER_S`.
    """
    if not isinstance(awaited, asyncio.Task):
        return getattr(awaited, "_children", None)
    for frame in _frames(awaited):
        module = frame.f_globals.get("__name__")
        if module == "asyncio.taskgroups":
            return getattr(frame.f_locals.get("self"), "_tasks", None)
        if module == "asyncio.tasks" and frame.f_code.co_name == "_wait":
            return frame.f_locals.get("fs")
    inner = getattr(awaited, "_fut_waiter", None)
    return None if inner is None else [inner]


def _frames(task: Task) -> Iterator[FrameType]:
    coroutine: object = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = getattr(coroutine, "cr_await", None)
