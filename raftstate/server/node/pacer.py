"""Paces long background work, such as making a snapshot or a long scan, by the lag that it causes.

The work runs without sleeps while the lag stays as low as it was before. When the lag rises, the work sleeps
between its steps, and the longer the lag stays high, the longer it sleeps. It never stops, because a
follower may be waiting for the result. If the lag stays high while the work is at its slowest, it has other
causes. It then counts as usual, and the work speeds up again.

The work must yield before writers do. Writers wait for a follower with readers from `HARMLESS_LAG_NS` on
(`consensus.flow.lag_limit`), and that keeps the lag near its usual value. So while bulk writers may have to
wait, the work slows down at the same lag, whatever is usual.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from statistics import median_low

from raftstate.server.node.environment import HARMLESS_LAG_NS
from raftstate.server.storage.state.whole_state import Work

USUAL_TICKS = 50
"""The usual lag is the median of this many ticks in which the work was idle, or at its slowest."""
TOLERANCE = 2
"""The work slows down above this multiple of the usual lag."""
SLEEP_RATIO_MAX = 3.0
"""The longest sleep, as a multiple of the step before it."""
SLEEP_S_MAX = 0.03
"""A long step has mostly waited for the disk, so it earns no longer sleep."""
IDLE_NS = 500_000_000
"""The work counts as finished when it has not paused for this long."""


class Pacer:
    """Paces the background work of one node. `now_ns` is monotonic. `keep_free_bytes`: see `Work`."""

    def __init__(self, now_ns: Callable[[], int], keep_free_bytes: int = 0) -> None:
        self._now_ns = now_ns
        self._keep_free_bytes = keep_free_bytes
        self._usual_ns = deque([0], maxlen=USUAL_TICKS)
        self._idle_at_ns = 0
        self.sleep_ratio = 0.0
        """How long the work sleeps, as a multiple of the step before."""

    def note_lag(self, lag_ns: int, is_lag_limited: Callable[[], bool]) -> None:
        """Take a tick's highest lag. Slow the work down if it is too high, and otherwise speed it up.

        `is_lag_limited`: returns whether writers may have to wait for this lag.
        """
        is_idle = self._now_ns() >= self._idle_at_ns
        if is_idle or self.sleep_ratio == SLEEP_RATIO_MAX:
            self._usual_ns.append(lag_ns)
        if is_idle:
            self.sleep_ratio = 0.0
        elif lag_ns > HARMLESS_LAG_NS and (is_lag_limited() or self._is_unusual(lag_ns)):
            self.sleep_ratio = min(SLEEP_RATIO_MAX, 1.5 * self.sleep_ratio + 0.5)
        else:
            self.sleep_ratio = max(0.0, 0.75 * self.sleep_ratio - 0.02)

    def _is_unusual(self, lag_ns: int) -> bool:
        return lag_ns > TOLERANCE * median_low(self._usual_ns)

    def sleep_s(self, step_s: float) -> float:
        """Return how long to sleep after a step of background work that took so long."""
        self._idle_at_ns = self._now_ns() + IDLE_NS
        return min(SLEEP_S_MAX, step_s * self.sleep_ratio)

    def work(self, check: Callable[[], None], report: Callable[[int, int], None]) -> Work:
        """Return the control for one piece of work, on its thread. `check` may raise to stop it."""
        resumed_ns = self._now_ns()

        def pause() -> None:
            nonlocal resumed_ns
            check()
            sleep_s = self.sleep_s((self._now_ns() - resumed_ns) / 1e9)
            if sleep_s:
                time.sleep(sleep_s)
            resumed_ns = self._now_ns()

        return Work(pause, report, self._keep_free_bytes)
