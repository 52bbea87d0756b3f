"""Passes work from a thread to the event loop of another thread, and returns the result.

A signal handler can interrupt the main thread anywhere, and a finalizer (`__del__`) any thread. Both may call
the store and wait for it. So a thread that hands work over must hold no lock that the loop could need.
`concurrent.futures.Future` sometimes does. Here, threads share deques, lists and flags with atomic
operations, and the only lock that a thread waits for is its own.
"""

from __future__ import annotations

import asyncio
import os
import sys
import types
import warnings
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from functools import partial
from threading import Lock
from typing import Any, Generic, TypeVar

from raftstate.errors import FailedPreconditionError, IndefiniteError, RaftstateError

T = TypeVar("T")

_WAIT_S = 0.1 if sys.platform == "win32" else -1
"""On Windows, Ctrl-C does not interrupt the wait for a lock, so that wait has pauses. -1: it has none."""

_FOR_UWSGI = "For uWSGI, set `lazy-apps = true` or `py-call-uwsgi-fork-hooks = true`"
_UNANNOUNCED_FORK = f"this process was forked with the store open, without Python's handlers. {_FOR_UWSGI}"


def cut_off_error() -> IndefiniteError:
    """Return the error of a call whose loop has ended before it."""
    return IndefiniteError(
        "the call was cut off when the loop that it ran on ended; whether it was done is unknown"
    )


class Outcome(Generic[T]):
    """A future without locks. One thread sets it once, and any number of threads and event loops can wait
    for it.

    `is_known`: whether it is set.
    """

    def __init__(self) -> None:
        self.is_known = False
        self._result: T | None = None
        self._error: BaseException | None = None
        self._waiting: deque[Callable[[], object]] = deque()

    def succeed(self, result: T) -> None:
        """Set a successful result."""
        self._result = result
        self._notify()

    def fail(self, error: BaseException) -> None:
        """Set an error."""
        self._error = error
        self._notify()

    def _notify(self) -> None:
        self.is_known = True
        while self._waiting:
            self._waiting.popleft()()

    def when_known(self, listener: Callable[[], object]) -> None:
        """Call `listener` when the outcome is set. Only for outcomes that are not set yet."""
        self._waiting.append(listener)

    def result(self) -> T:
        """Wait for the outcome. Return the result or raise the error."""
        if self.is_known:  # nobody would remove a listener any more
            return self._unwrap()
        signal = Lock()
        signal.acquire()
        # Register first, then check. The thread that sets the outcome does it the other way round.
        self._waiting.append(signal.release)
        while not self.is_known:
            signal.acquire(True, _WAIT_S)
        return self._unwrap()

    def __await__(self) -> Generator[Any, None, T]:
        """Wait on an event loop. Cancelling only ends the wait."""
        if self.is_known:  # nobody would remove a listener any more
            return self._unwrap()
        loop = asyncio.get_running_loop()
        signal: asyncio.Future[None] = loop.create_future()
        self._waiting.append(partial(_wake, loop, signal))
        if not self.is_known:
            yield from signal
        return self._unwrap()

    def _unwrap(self) -> T:
        if self._error is None:
            return self._result  # type: ignore[return-value]  # T may include None
        try:
            raise self._error
        finally:
            del self  # the error's traceback contains this frame, and they would keep each other alive


def _wake(loop: asyncio.AbstractEventLoop, signal: asyncio.Future[None]) -> None:
    def wake() -> None:
        if not signal.done():
            signal.set_result(None)

    with suppress(RuntimeError):  # that loop is closed, so nobody is waiting there
        loop.call_soon_threadsafe(wake)


class Call(Outcome[T]):
    """A coroutine for another thread's event loop. `CallQueue.begin` hands it over.

    Its outcome is the coroutine's result or exception, or `asyncio.CancelledError` if it was cancelled.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        super().__init__()
        # Only one can take the coroutine out: either the loop, to start it, or a thread, to give it up.
        self._unstarted = [coroutine]
        self._loop: asyncio.AbstractEventLoop | None = None
        self.task: asyncio.Task[T] | None = None
        """The task that runs it, once started."""

    def __await__(self) -> Generator[Any, None, T]:
        """Wait on an event loop. Cancelling also cancels the call."""
        try:
            return (yield from super().__await__())
        except asyncio.CancelledError:
            self.cancel()
            raise

    async def unless_cut_off(self, error: Callable[[], Exception]) -> T:
        """Wait on an event loop. Raise the error if the call's own loop has cancelled it, as it does when it
        ends. A task that nobody has cancelled must not get a `CancelledError`.
        """
        try:
            return await self
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise error() from None

    @types.coroutine
    def shielded(self) -> Generator[Any, None, T]:
        """Wait on an event loop. Cancelling only ends the wait."""
        return (yield from super().__await__())

    def post(self, loop: asyncio.AbstractEventLoop, begin: Callable[[], object]) -> None:
        """Schedule `begin` on a loop. If the loop is closed, nothing happens."""
        self._loop = loop
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(begin)

    def begin(self) -> None:
        """Run it on the current loop, unless it was given up."""
        coroutine = self._take()
        if coroutine is not None:
            self.task = asyncio.get_running_loop().create_task(coroutine)
            self.task.add_done_callback(self._on_task_end)

    def _take(self) -> Coroutine[Any, Any, T] | None:
        try:
            return self._unstarted.pop()
        except IndexError:
            return None

    def _on_task_end(self, task: asyncio.Task[T]) -> None:
        if task.cancelled():
            self.fail(asyncio.CancelledError())
        elif (error := task.exception()) is not None:
            self.fail(error)
        else:
            self.succeed(task.result())

    def give_up(self, error: BaseException) -> bool:
        """Fail with `error` if it has not started. Return whether that is so."""
        coroutine = self._take()
        if coroutine is None:
            return False
        coroutine.close()
        self.fail(error)
        return True

    def cancel(self) -> None:
        """Cancel it, from any thread. Harmless if it has ended."""
        if not self.give_up(asyncio.CancelledError()) and self._loop is not None:
            with suppress(RuntimeError):  # closed: it has ended
                self._loop.call_soon_threadsafe(self._cancel_task)

    def abandon(self) -> None:
        """Cancel it, or forget its error, when its only caller leaves by an exception.

        The error's traceback has the caller's frames, which refer to this call. That cycle would keep the
        call's arguments in memory until the garbage collector runs.
        """
        if self.is_known:
            self._error, self.task = asyncio.CancelledError(), None
        else:
            self.cancel()

    def _cancel_task(self) -> None:
        if self.task is not None:
            self.task.cancel()


def _warn_before_uwsgi_forks() -> None:
    """A worker that is forked while the store's thread has the interpreter hangs before it can say why."""
    uwsgi = sys.modules.get("uwsgi")
    with suppress(AttributeError):  # this is no uWSGI
        if uwsgi and not (uwsgi.worker_id() or uwsgi.mule_id() or "py-call-uwsgi-fork-hooks" in uwsgi.opt):
            warnings.warn(f"the store was opened before uWSGI forks its workers. {_FOR_UWSGI}", stacklevel=1)


class CallQueue:
    """Lets other threads run calls on an event loop.

    Args:
        loop: the loop, which must run until `close` has returned.
        why_closed: makes the error for calls that come too late.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, why_closed: Callable[[], RaftstateError]) -> None:
        self._loop = loop
        self._why_closed = why_closed
        self._is_closed = False
        self._pid = os.getpid()
        _warn_before_uwsgi_forks()
        self._running_calls: set[Call[Any]] = set()
        """Keeps references, because a loop does not protect its tasks from garbage collection."""

    @property
    def is_inherited(self) -> bool:
        """Whether the loop's thread is in a parent process, which has forked without telling Python."""
        return self._pid != os.getpid()

    def begin(self, call: Call[Any]) -> None:
        """Run a call on the loop. If the queue is closed or inherited, the call fails."""
        if self.is_inherited:
            call.give_up(FailedPreconditionError(_UNANNOUNCED_FORK))
            return
        call.post(self._loop, partial(self._begin, call))
        if self._is_closed:
            call.give_up(self._why_closed())

    def _begin(self, call: Call[Any]) -> None:
        if self._is_closed:
            call.give_up(self._why_closed())
        else:
            call.begin()
            if call.task is not None:  # otherwise it was given up and has its outcome
                self._running_calls.add(call)
                call.when_known(partial(self._running_calls.discard, call))

    async def close(self) -> None:
        """Accept no more calls. When this returns, each earlier call has started or failed."""
        self._is_closed = True
        await asyncio.sleep(0)
