"""Lets the mirrors of one client share their questions for the store's latest revision.

A copy that has reached the answer includes every write acknowledged before the question was asked. So each
mirror counts its age from that moment, however late it takes the answer.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable

_CLOCK = getattr(time, "CLOCK_BOOTTIME", None)


def now_ns() -> int:
    """Return the time of a clock that keeps running while the machine sleeps, if there is one."""
    if sys.platform == "win32" or _CLOCK is None:
        return time.monotonic_ns()
    return time.clock_gettime_ns(_CLOCK)


class Check:
    """One question. `revision`: its answer, if `is_answered`."""

    def __init__(self) -> None:
        self.asked_ns = now_ns()
        self.revision = 0
        self.is_answered = False
        self.ended = asyncio.Event()
        self._reached_ns: int | None = None

    def pause_s(self, period_s: float) -> float:
        """Return the pause of a mirror that has reached the answer. It counts from the first such call, so
        that mirrors with the same period want their next check together.
        """
        if self._reached_ns is None:
            self._reached_ns = now_ns()
        return period_s - (now_ns() - self._reached_ns) / 1e9


class Checks:
    """The checks of one client on one event loop."""

    def __init__(self) -> None:
        self._last: Check | None = None

    async def after(self, time_ns: int, ask: Callable[[], Awaitable[int]]) -> Check:
        """Return an answered check that was asked after a past time. Raises the errors of `ask`.

        Errors are not shared, because they may concern only the right to read another mirror's prefix.
        """
        check = self._last
        if check is not None and check.asked_ns > time_ns:
            await check.ended.wait()
            if check.is_answered:
                return check
        check = Check()
        self._last = check
        try:
            check.revision = await ask()
            check.is_answered = True
        finally:
            check.ended.set()
        return check
