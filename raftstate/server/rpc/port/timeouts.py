"""Limits the waits of many calls with one timer.

Each call waits for its request, nearly always for just one turn of the loop. `asyncio.timeout` would start
and cancel a timer for each of them, which makes small calls several percent slower.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

CHECK_S = 0.01
"""The time between two checks. A wait may last this much longer than its timeout."""
ARRIVING_MIN = 2
"""This many requests may take long to arrive, even if memory is short."""


class Timeouts:
    """The waits of one event loop.

    `is_short_of_memory`: if so, long waits end early, because gRPC may hold megabytes of each request.
    """

    def __init__(self, is_short_of_memory: Callable[[], bool]) -> None:
        self._is_short_of_memory = is_short_of_memory
        self._checked: set[asyncio.Task[None]] = set()
        """The tasks that waited at the last check."""
        self.is_crowded = False
        """Whether requests arrived slowly at the last check, and memory was short."""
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
        ended = {task for task, deadline_s in self._deadlines_s.items() if deadline_s <= now_s}
        slow = [task for task in self._deadlines_s if task in self._checked]
        self.is_crowded = bool(slow) and self._is_short_of_memory()
        if self.is_crowded:
            ended.update(slow[ARRIVING_MIN:])
        for task in ended:
            del self._deadlines_s[task]
            task.cancel()
        self._checked = set(self._deadlines_s)
        self._timer = (
            self._loop.call_later(CHECK_S, self._check) if self._deadlines_s or self.is_crowded else None
        )
