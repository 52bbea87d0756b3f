"""Runs coroutines without asyncio's tasks, as long as they need none.

A task begins, resumes and ends in a turn of the loop each. For a small call, that takes longer than its work.
An `Eager` begins its coroutine at once, and a `Waiter` resumes it by a plain call. If the coroutine waits for
anything else, such as a future or a lock, a task runs the rest. So the same coroutine works in both ways.

Code that may run like this must keep two rules:

- It awaits `need_task` before it uses `asyncio.timeout`, a `TaskGroup` or `current_task`.
- It awaits a future that others await, too, only through `asyncio.shield` or `asyncio.wait`.
"""

from __future__ import annotations

import asyncio
import threading
import types
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from typing import Any, Generic, TypeVar

T = TypeVar("T")

_NEEDS_TASK = object()
_ENDED = object()


class _Thread(threading.local):
    running: Eager | None = None
    """The innermost `Eager` whose coroutine runs now without a task."""


_thread = _Thread()


class Waiter(Generic[T]):
    """A value that one coroutine waits for, with or without a task. An exception is raised, not returned.

    `on_cancel`: gets this object if the coroutine is cancelled while it waits.
    """

    __slots__ = ("_eager", "_future", "_is_done", "_on_cancel", "_value")

    def __init__(self, on_cancel: Callable[[Waiter[T]], None] | None = None) -> None:
        self._is_done = False
        self._on_cancel = on_cancel
        self._eager: Eager | None = None
        self._future: asyncio.Future[None] | None = None

    def done(self) -> bool:
        """Return whether it has its value, or its coroutine was cancelled."""
        return self._is_done or (self._future is not None and self._future.cancelled())

    def resolve(self, value: T | Exception, *, at_once: bool = False) -> None:
        """Give it its value, unless it is done. The coroutine resumes in the next turn of the loop.

        `at_once`: a coroutine without a task resumes before this returns. It may then do anything.
        """
        if self._is_done:
            return
        self._is_done = True
        self._value = value
        eager, self._eager = self._eager, None
        if eager is not None:
            eager._waiter = None
            if at_once:
                eager.step()
            else:
                asyncio.get_running_loop().call_soon(eager.step)
        elif self._future is not None and not self._future.done():
            self._future.set_result(None)

    def __await__(self) -> Generator[Any, None, T]:
        if not self._is_done:
            try:
                if _thread.running is None:
                    self._future = asyncio.get_running_loop().create_future()
                    yield from self._future
                else:
                    yield self
            except asyncio.CancelledError:
                if self._on_cancel is not None:
                    self._on_cancel(self)
                raise
        try:
            if isinstance(self._value, Exception):
                raise self._value
            return self._value
        finally:
            del self._value  # an error's traceback refers to this object


class Eager:
    """A coroutine. The first `step` begins it. `context`: by default a copy of the current one.

    `ended`: gets this object, the result, and the exception, which may be a `CancelledError`. It must not
    raise, because the code that has resumed the coroutine would get that error.
    """

    __slots__ = ("_cancels", "_context", "_coroutine", "_ended", "_must_cancel", "_task", "_waiter")

    def __init__(
        self,
        coroutine: Coroutine[Any, Any, Any],
        ended: Callable[[Any, Any, BaseException | None], None],
        context: Context | None = None,
    ) -> None:
        self._coroutine = coroutine
        self._ended = ended
        self._context = copy_context() if context is None else context
        self._waiter: Waiter[Any] | None = None
        self._task: asyncio.Task[Any] | None = None
        self._must_cancel = False
        self._cancels = 0
        """The calls of `cancel` before there was a task."""

    def step(self) -> None:
        """Run the coroutine until it waits or ends."""
        outer, _thread.running = _thread.running, self
        result = None
        failure = None
        try:
            if self._must_cancel:
                self._must_cancel = False
                awaited = self._context.run(self._coroutine.throw, asyncio.CancelledError())
            else:
                awaited = self._context.run(self._coroutine.send, None)
        except StopIteration as end:
            awaited = _ENDED
            result = end.value
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - `ended` gets it
            awaited = _ENDED
            failure = error
        finally:
            _thread.running = outer
        if awaited is _ENDED:  # out here, so that the errors of others don't get this end as their context
            self._ended(self, result, failure)
            del failure  # its traceback refers to this frame
        elif type(awaited) is Waiter:
            self._waiter = awaited
            awaited._eager = self
            if self._must_cancel:
                self._interrupt()
        elif awaited is None:  # asyncio.sleep(0)
            asyncio.get_running_loop().call_soon(self.step)
        else:
            rest = self._rest(None if awaited is _NEEDS_TASK else awaited)
            task = asyncio.get_running_loop().create_task(rest, context=self._context)
            _tasks.add(task)
            task.add_done_callback(self._task_ended)

    def cancel(self) -> None:
        """Have `CancelledError` raised in the coroutine, whether it has a task yet or not."""
        if self._task is not None:
            self._task.cancel()
        else:
            self._cancels = self._cancels + 1
            self._must_cancel = True
            self._interrupt()

    def uncancel(self) -> int:
        """Take back one cancel, and return how many remain."""
        if self._cancels:
            self._cancels -= 1
        elif self._task is not None:
            self._task.uncancel()
        return self._cancels + (0 if self._task is None else self._task.cancelling())

    def _interrupt(self) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None:
            waiter._is_done = True
            waiter._eager = None
            asyncio.get_running_loop().call_soon(self.step)

    async def _rest(self, awaited: object) -> Any:
        # A task that is cancelled before its first step doesn't tell its coroutine. So it is known only now.
        self._task = asyncio.current_task()
        if self._must_cancel:
            self._cancels = self._cancels - 1
            self._must_cancel = False
            self.cancel()
        rest = _continue(self._coroutine, awaited)
        del awaited  # it may hold a large result
        return await rest

    def _task_ended(self, task: asyncio.Task[Any]) -> None:
        _tasks.discard(task)
        self._task = None
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        self._ended(self, None if error else task.result(), error)


_tasks: set[asyncio.Task[Any]] = set()
"""The loop keeps only weak references to its tasks."""


@types.coroutine
def _continue(coroutine: Coroutine[Any, Any, T], awaited: object) -> Generator[Any, None, T]:
    """Run a coroutine that already waits for a future, or for the next turn (None)."""
    while True:
        try:
            yield awaited
        except BaseException as error:  # noqa: BLE001 - the coroutine gets it
            try:
                awaited = coroutine.throw(error)
            except StopIteration as end:
                result: T = end.value
                return result
        else:
            del awaited
            return (yield from coroutine.__await__())


@types.coroutine
def need_task() -> Generator[Any, None, None]:
    """Make sure that a task runs the rest of the current coroutine. That may take some turns of the loop."""
    if _thread.running is not None:
        yield _NEEDS_TASK


def current() -> Eager | asyncio.Task[Any]:
    """Return the object that runs the current coroutine, and can cancel it."""
    runner = _thread.running or asyncio.current_task()
    assert runner is not None
    return runner


class EagerGroup:
    """Coroutines that end together, as in a `TaskGroup`. The first error cancels the others."""

    def __init__(self) -> None:
        self._members: dict[Eager, None] = {}
        self._all_ended: Waiter[None] = Waiter()
        self._error: BaseException | None = None
        self._is_cancelled = False

    async def run(self, *members: Coroutine[Any, Any, None]) -> None:
        """Start members, which may start others. Wait for all of them, and raise the first error."""
        for member in members:
            self.start(member)
        while self._members:
            self._all_ended = Waiter()
            try:
                await self._all_ended
            except asyncio.CancelledError as error:
                self._error = error
                self._cancel()
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # its traceback refers to this group, and may hold large answers

    def start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Add a member. It runs at once, until it waits."""
        if self._is_cancelled:
            coroutine.close()
            return
        member = Eager(coroutine, self._ended)
        self._members[member] = None
        member.step()

    def _ended(self, member: Eager, _result: None, error: BaseException | None) -> None:
        del self._members[member]
        if error is not None and not self._is_cancelled:
            self._error = error
            self._cancel()
        if not self._members:
            self._all_ended.resolve(None, at_once=True)

    def _cancel(self) -> None:
        if not self._is_cancelled:
            self._is_cancelled = True
            for member in self._members:
                member.cancel()
