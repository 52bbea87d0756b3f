"""`Pacer` decides when the `journal` may go on: after the tasks have reacted to the last outcome.

asyncio doesn't tell when that is. So the pacer waits for a fixed number of turns of the event loop, for the
requests that tasks have sent to the store, and for the journal's own timer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator

from raftstate.models.base.steps.blocks import block

TURNS = 12
"""Turns of the event loop between two deliveries. An outcome takes two to pass a `gather`."""
_REPORTS_MAX = 8
"""How many log lines and events may hold up the next delivery. A task may write them without end."""


class Pacer:
    """Calls `advance` until that returns False, whenever no turn, request or timer is left to wait for.

    `on_release`: is called when a request or a timer no longer holds the journal up.
    """

    def __init__(self, advance: Callable[[], bool], on_release: Callable[[], None]) -> None:
        self._advance = advance
        self._on_release = on_release
        self.turns = 0
        """The turns of the event loop to wait before the next delivery."""
        self._requests = 0
        self._reports_left = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_ticking = False

    def tick_soon(self) -> None:
        """Go on when the turns are over, which may be now."""
        if not self._is_ticking:
            self._tick()

    def _tick(self) -> None:
        self._is_ticking = self.turns > 0
        if self._is_ticking:
            self.turns -= 1
            asyncio.get_running_loop().call_soon(self._tick)
        else:
            while not (self._requests or self._timer) and self._advance():
                pass

    def wait(self, seconds: float, then: Callable[[], None]) -> bool:
        """Call `then` after some time, unless `stop_waiting` comes first. Return False, for `advance`."""

        def time_out() -> None:
            self._timer = None
            then()
            self._on_release()

        self._timer = asyncio.get_running_loop().call_later(seconds, time_out)
        return False

    def stop_waiting(self) -> None:
        """Cancel the timer, because something has happened."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def note_delivery(self) -> None:
        """Take note that a caller has got its outcome."""
        self._reports_left = _REPORTS_MAX

    @block
    def busy(self, *, is_report: bool) -> Generator[None]:
        """Hold up deliveries during a request to the store.

        A replay may skip the request. Without this, other tasks would overtake the caller in one run and not
        in the next.

        `is_report`: the request writes a log line or an event. Only `_REPORTS_MAX` of these count.
        """
        counts = not is_report or (self._reports_left > 0 and bool(self.turns or self._requests))
        self._reports_left -= counts and is_report
        self._requests += counts
        if counts:
            self.stop_waiting()
        try:
            yield
        finally:
            self._requests -= counts
            if counts:
                self._on_release()
