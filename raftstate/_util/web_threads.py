"""Frees the thread of a web server when the reader that it waits for has left.

Starlette and FastAPI run a plain iterator in one of anyio's 40 threads, and nothing can interrupt a thread.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import TypeVar

from raftstate.errors import DeadlineError

T = TypeVar("T")

CHECK_S = 0.5
"""How often a waiting thread of anyio checks whether its task was cancelled."""


def until_cancelled(wait: Callable[[float | None], T], timeout_s: float | None = None) -> T:
    """Wait for something. In a thread of anyio, raise its cancellation as soon as there is one.

    Args:
        wait: waits until a time of `time.monotonic` (None: for ever), and then raises `DeadlineError`.
        timeout_s: None: wait for ever.
    """
    end = None if timeout_s is None else time.monotonic() + timeout_s
    while _check_cancelled() and (end is None or time.monotonic() + CHECK_S < end):
        try:
            return wait(time.monotonic() + CHECK_S)
        except DeadlineError:
            continue
    return wait(end)


def _check_cancelled() -> bool:
    """Return whether this is a thread of anyio. Raises the cancellation of its task."""
    if "anyio" not in sys.modules:
        return False
    try:
        from anyio.from_thread import check_cancelled

        check_cancelled()
    except (ImportError, RuntimeError):  # before anyio 4.1; another thread
        return False
    return True
