"""The store's own threads.

They serve until the process has ended. Thread pools of `concurrent.futures`, such as that of
`asyncio.to_thread`, accept no work after the main thread has ended, although other threads and `atexit`
functions may run for much longer.

Nothing may wait for the store on one of these threads, because the store would wait for itself. The garbage
collector can bring foreign code there, because it runs finalizers on whichever thread triggers it.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from raftstate.errors import FailedPreconditionError

T = TypeVar("T")

_here = threading.local()


class OwnThread(threading.Thread):
    """A thread of the store. It does not keep the process alive."""

    def __init__(self, name: str, run: Callable[[], object]) -> None:
        super().__init__(target=run, name=name, daemon=True)

    def start(self) -> None:
        """Start the thread. Raises `FailedPreconditionError` if Python can't start threads any more."""
        try:
            super().start()
        except RuntimeError as error:
            raise FailedPreconditionError(
                f"the store can't start a thread: {error}. Some versions of Python start none after the main"
                " thread's last line: connect before it"
            ) from error

    def run(self) -> None:
        """Run the given function."""
        _here.is_own = True
        super().run()


def on_own_thread() -> bool:
    """Return whether the current thread belongs to the store."""
    return getattr(_here, "is_own", False)


def in_place_of_thread() -> bool:
    """Return whether the current thread runs a job of `Workers`, because no thread could be started."""
    return getattr(_here, "is_in_place", False)


class _Job:
    def __init__(self, function: Callable[[], Any]) -> None:
        self.future: Future[Any] = Future()
        self._function = function

    def run(self) -> None:
        if not self.future.set_running_or_notify_cancel():
            return
        try:
            result = self._function()
        except BaseException as error:  # noqa: BLE001 - passed on
            self.future.set_exception(error)
        else:
            self.future.set_result(result)


class GivenUpError(Exception):
    """Nobody wants the result any more."""


class Workers(Executor):
    """A pool of the store's own threads, for work that would block an event loop. They start when first
    needed.

    Python 3.12.1 starts no threads after the main thread has ended. Work that needs a first thread then runs
    where it is submitted: it blocks the loop for a while, but the store keeps working.

    Args:
        name: the threads' name.
        count: the maximum number of threads. A single thread runs its jobs in order.
    """

    def __init__(self, name: str, count: int = 1) -> None:
        self._name = name
        self._count = count
        self._is_shut = False
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._threads: list[OwnThread] = []
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Run `fn` on a thread. Raises `RuntimeError` after `shutdown`."""
        if self._is_shut:
            raise RuntimeError(f"the threads of {self._name} were shut down")
        if self._pid != os.getpid():  # a forked child has none of its parent's threads
            self._reset()
        job = _Job(lambda: fn(*args, **kwargs))
        if len(self._threads) < self._count:
            self._start_one()
        if self._threads:
            self._jobs.put(job)
        else:
            before = in_place_of_thread()
            _here.is_in_place = True
            try:
                job.run()
            finally:
                _here.is_in_place = before
        return job.future

    def call(self, function: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        """Call a function on a thread. The running event loop waits for its result."""
        return asyncio.get_running_loop().run_in_executor(self, function, *args)

    def run(self, work: Callable[[], T], done: Callable[[T | BaseException], None]) -> None:
        """Do the work on a thread. `done` gets its result or error on the running event loop, unless that is
        `GivenUpError`, or `shutdown` cancels the work. After `shutdown`, nothing happens.
        """

        def finished(running: asyncio.Future[T]) -> None:
            if running.cancelled():
                return
            error = running.exception()
            if error is None:
                done(running.result())
            elif not isinstance(error, GivenUpError):
                done(error)

        with suppress(RuntimeError):
            self.call(work).add_done_callback(finished)

    async def end(self) -> None:
        """Wait until a single thread has done all its work and `done` was called, and end the thread."""
        if not self._is_shut:
            await self.call(lambda: None)
            self.shutdown()

    def _start_one(self) -> None:
        thread = OwnThread(self._name, self._work)
        try:
            thread.start()
        except FailedPreconditionError:  # no more threads can be started, so fewer or none do the work
            return
        self._threads.append(thread)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            job.run()
            del job  # release its references before waiting for the next one

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the threads after all submitted work, or after their current work."""
        self._is_shut = True
        while cancel_futures:
            try:
                job = self._jobs.get_nowait()
            except Empty:
                break
            if job is not None:
                job.future.cancel()
        for _ in self._threads:
            self._jobs.put(None)
        if wait:
            for thread in self._threads:
                thread.join()


_common = Workers("raftstate-work", min(32, (os.cpu_count() or 1) + 4))  # like asyncio's own pool


def to_thread(function: Callable[..., T], *args: Any) -> asyncio.Future[T]:
    """Call a function on a shared thread, like `asyncio.to_thread`."""
    return _common.call(function, *args)
