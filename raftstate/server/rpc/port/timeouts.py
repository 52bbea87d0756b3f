"""Limits the waits of many calls with one timer.

Each call waits for its request, nearly always for just one turn of the loop. `asyncio.timeout` would start
and cancel a timer for each of them, which makes small calls several percent slower.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

CHECK_S = 0.01
"""The time between two checks. A wait may last this much longer than its timeout."""


class Timeouts:
    """The waits of one event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._deadlines_s: dict[asyncio.Task[None], float] = {}
        self._timer: asyncio.TimerHandle | None = None

    async def wait_for(self, request: Awaitable[bytes], timeout_s: float) -> bytes:
        """Return a request. After `timeout_s` seconds, cancel the wait and raise `TimeoutError`."""
        task = asyncio.current_task(self._loop)
        assert task is not None
        self._deadlines_s[task] = self._loop.time() + timeout_s
        self._timer = self._timer or self._loop.call_later(CHECK_S, self._check)
        try:
            return await request
        except asyncio.CancelledError:
            if task in self._deadlines_s or task.uncancel():  # somebody else has cancelled the task
                raise
            raise TimeoutError from None
        finally:
            self._deadlines_s.pop(task, None)

    def _check(self) -> None:
        now_s = self._loop.time()
        for task in [task for task, deadline_s in self._deadlines_s.items() if deadline_s <= now_s]:
            del self._deadlines_s[task]
            task.cancel()
        self._timer = self._loop.call_later(CHECK_S, self._check) if self._deadlines_s else None
