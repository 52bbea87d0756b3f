"""Keeps a step's function from running twice at once on threads.

A thread can't be interrupted, so it goes on after a timeout or a cancel. If a later try of a job comes to the
same step meanwhile, in this process, it waits for that thread, and takes its result.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from functools import partial
from typing import Any

from raftstate.errors import ConflictError
from raftstate.models.base.arguments import unwrap_partial

Args = tuple[Any, ...]

TO_THREAD = asyncio.to_thread.__code__

_running: dict[Hashable, Future[Any]] = {}


def code_of(function: object) -> object:
    """Return a value that identifies a function. Its closures and `partial`s give the same value."""
    function = unwrap_partial(function)
    return getattr(function, "__code__", None) or getattr(function, "__qualname__", type(function))


def split_to_thread(function: Callable[..., Any], args: Args) -> tuple[Callable[..., Any], Args]:
    """Turn `partial(asyncio.to_thread, read)` into `asyncio.to_thread` and its arguments."""
    if isinstance(function, partial) and function.func is asyncio.to_thread and function.args:
        return asyncio.to_thread, (partial(function.args[0], *function.args[1:], **function.keywords), *args)
    return function, args


class ThreadCall:
    """A step's function, as a thread calls it. `step`: identifies the step."""

    outcome: Future[Any] | None = None
    """The outcome of the last attempt; None: no thread has begun one."""
    is_wanted = True
    """Whether the step still waits for it."""

    def __init__(self, step: Hashable, function: Callable[[], Any]) -> None:
        self._key = os.getpid(), step  # a fork has none of these threads
        self._function = function

    @property
    def is_running(self) -> bool:
        """Whether a thread is in the function."""
        return self.outcome is not None and not self.outcome.done()

    def __call__(self) -> Any:
        """Call the function, or wait for the thread that is in it."""
        own = Future[Any]()
        while (outcome := _running.setdefault(self._key, own)) is not own:
            self.outcome = outcome
            # An error of that thread may only say that its own try has ended.
            if outcome.exception() is None or not self.is_wanted:
                return outcome.result()
        self.outcome = own
        try:
            result = self._function()
        except BaseException as error:
            del _running[self._key]
            own.set_exception(
                error if isinstance(error, Exception) else ConflictError("an earlier try has ended")
            )
            raise
        del _running[self._key]
        own.set_result(result)
        return result
