"""Waiting for a condition that no event announces."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

T = TypeVar("T")
Detail = str | Callable[[], object]

HANG_S = 120.0
"""Only a hang takes this long. It is below pytest's own timeout, whose message says less."""


def until(condition: Callable[[], T], detail: Detail = "") -> T:
    """Call `condition` until its value is true, and return that value.

    After `HANG_S`, raise an `AssertionError` with the condition's source and `detail`. If `detail` is a
    function, the message has what it returns then.
    """
    began = time.monotonic()
    while not (value := condition()):
        if time.monotonic() - began > HANG_S:
            raise _hang(condition, detail)
        time.sleep(_pause_s(began))
    return value


async def until_async(condition: Callable[[], T | Awaitable[T]], detail: Detail = "") -> T:
    """Like `until`, but other tasks run meanwhile. If `condition` returns an awaitable, its result counts."""
    began = time.monotonic()
    try:
        async with asyncio.timeout(HANG_S) as limit:
            while True:
                value = condition()
                if inspect.isawaitable(value):
                    value = await value
                if value:
                    return value
                await asyncio.sleep(_pause_s(began))
    except TimeoutError as error:
        if limit.expired():
            raise _hang(condition, detail) from error
        raise


def _pause_s(began: float) -> float:
    """Return a twentieth of the wait so far. So a short wait ends promptly, and a long one is cheap."""
    return min(max((time.monotonic() - began) / 20, 0.001), 0.1)


def _hang(condition: Callable[[], object], detail: Detail) -> AssertionError:
    try:
        source = inspect.getsource(condition).strip()
    except (OSError, TypeError):  # such as a built-in method
        source = repr(condition)
    told = detail() if callable(detail) else detail
    return AssertionError(f"this did not come true within {HANG_S:g} s: {source}\n{told}".rstrip())
