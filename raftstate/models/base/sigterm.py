"""Lets a program end properly at SIGTERM, by which systemd, Docker and Kubernetes stop it.

By default, SIGTERM ends a process at once. The unsaved state of an `autosave` would be lost, and a claim
would stay until its lease ends. So as long as the main thread has one of them, SIGTERM raises `SystemExit`
there, and the `with` blocks end as they do at Ctrl-C. A task of asyncio is cancelled instead, and the end of
its block raises `SystemExit`. A program's own handler stays in place.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from types import TracebackType
from typing import Any, Self, TypeVar

from raftstate._util.sync_wrapper import Run, SyncWrapper
from raftstate.errors import RaftstateError

EXIT_CODE = 128 + signal.SIGTERM
"""The code that shells report after SIGTERM. 0 would tell Kubernetes that a job is done."""

OTHERS_S = 1.0
"""How long a task waits for others that have not begun to save their state or release their claim. They may
be waiting for this one, as a task group does.
"""
_POLL_S = 0.01
"""How often to check whether they have ended."""


class _Worker:
    """The main thread's own code, or a task on its event loop, with open claims."""

    def __init__(self, task: asyncio.Task[Any] | None) -> None:
        self.task = task
        self.pid = os.getpid()
        self.open_blocks = 0
        """How many `with` blocks it is in."""
        self.is_closing = False
        """Whether it is saving its state or releasing its claim. That must not be interrupted."""
        self.must_exit = False
        """Whether the end of the block must raise `SystemExit`."""

    @property
    def is_running_task(self) -> bool:
        """Whether it is a task that can be cancelled. Test fixtures, for instance, leave a block open when
        their task is done, or while the event loop stands still.
        """
        return self.task is not None and not self.task.done() and self.task.get_loop().is_running()

    def cancel(self) -> None:
        """Cancel the task. Some programs send the signal twice, and a task must be cancelled once."""
        if not self.must_exit:
            self.must_exit = True
            if self.task is not None and not self.is_closing:
                self.task.cancel()


_workers: dict[asyncio.Task[Any] | None, _Worker] = {}
listeners: set[Callable[[], None]] = set()
"""Callbacks that the SIGTERM handler runs before any block ends. They may belong to other threads."""


def _on_sigterm(number: int, _frame: object) -> None:
    workers = [worker for worker in _workers.values() if worker.pid == os.getpid()]
    if not workers:  # the last one has just ended, or this process was just forked
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    for listener in list(listeners):
        listener()
    tasks = [worker for worker in workers if worker.is_running_task]
    for worker in tasks:
        asyncio.get_running_loop().call_soon_threadsafe(worker.cancel)
    main = _workers.get(None)
    if main is not None and main.is_closing:
        main.must_exit = True
    elif main is not None or not tasks:
        raise SystemExit(EXIT_CODE)


def _reset() -> None:
    if signal.getsignal(signal.SIGTERM) is _on_sigterm:
        with suppress(ValueError):  # a thread: only the main one may change handlers
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _reset_in_child() -> None:
    """Let SIGTERM end a forked process as usual, since it has none of its parent's claims."""
    _workers.clear()
    listeners.clear()
    _reset()


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_reset_in_child)


class Sigterm:
    """Handles SIGTERM during one `with` block, if that is on the main thread."""

    def __init__(self) -> None:
        self._entered: list[_Worker] = []
        """More than one if somebody tries to enter the block again."""

    def begin(self, task: asyncio.Task[Any] | None = None) -> None:
        """Call this before the block. `task`: the task that it is in; None: it is in no task."""
        if signal.getsignal(signal.SIGTERM) not in (signal.SIG_DFL, _on_sigterm):
            return
        try:
            signal.signal(signal.SIGTERM, _on_sigterm)
        except ValueError:
            # Not on the main thread. `threading.main_thread` does not always know that: where Python is
            # embedded, as in a web server, it can name another one.
            return
        worker = _workers.setdefault(task, _Worker(task))
        worker.open_blocks += 1
        self._entered.append(worker)

    @contextmanager
    def closing(self) -> Generator[None]:
        """Wrap the block's cleanup. Raises `SystemExit` afterwards if a SIGTERM has arrived meanwhile."""
        if not self._entered:
            yield
            return
        worker = self._entered.pop()
        worker.is_closing = True
        try:
            yield
        finally:
            worker.is_closing = False
            worker.open_blocks -= 1
            if not worker.open_blocks:
                _workers.pop(worker.task, None)
            if not _workers:
                _reset()
            if worker.must_exit:
                raise SystemExit(EXIT_CODE)

    @asynccontextmanager
    async def closing_task(self) -> AsyncGenerator[None]:
        """Do the same in a task. `SystemExit` stops the event loop, so the last task to end its block raises
        it. Others that have waited for `OTHERS_S` end as cancelled.
        """
        worker = self._entered[-1] if self._entered else None
        try:
            with self.closing():
                yield
        except SystemExit:
            if worker is not None and not worker.open_blocks and not await _wait_for_others():
                raise asyncio.CancelledError from None
            raise


B_co = TypeVar("B_co", bound=AbstractAsyncContextManager[Any], covariant=True)


class SyncBlock(SyncWrapper[B_co]):
    """A sync `with` block that exits cleanly on SIGTERM."""

    def __init__(self, inner: B_co, run: Run) -> None:
        super().__init__(inner, run)
        self._sigterm = Sigterm()

    def __enter__(self) -> Self:
        self._sigterm.begin()
        try:
            self._run(self._async.__aenter__())
        except BaseException as error:
            with self._sigterm.closing():
                if not isinstance(error, RaftstateError):  # Ctrl-C, perhaps after it was entered
                    self._run(self._async.__aexit__(None, None, None))
                raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._sigterm.closing():
            self._run(self._async.__aexit__(kind, error, trace))


async def _wait_for_others() -> bool:
    """Wait for the blocks of other tasks that must exit. Return False if one needs too long."""
    now = asyncio.get_running_loop().time
    end = now() + OTHERS_S
    while others := [worker for worker in _workers.values() if worker.must_exit]:
        if now() > end and not any(worker.is_closing for worker in others):
            return False
        await asyncio.sleep(_POLL_S)
    return True
