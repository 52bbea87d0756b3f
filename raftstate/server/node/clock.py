"""The real clock, and the clock for leases."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable


class LoopClock:
    """The real clock. `loop`: the event loop for callbacks."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def monotonic_ns(self) -> int:
        """Return CLOCK_MONOTONIC_RAW if available, because the lease clock must not be slewed."""
        return time.clock_gettime_ns(_MONOTONIC)

    def boot_ns(self) -> int:
        """Return CLOCK_BOOTTIME if available, because data also gets older while the machine sleeps."""
        return time.clock_gettime_ns(_BOOT)

    def wall_ns(self) -> int:
        """Return the time of day."""
        return time.time_ns()

    def cpu_ns(self) -> int:
        """Return the CPU time of the calling thread."""
        return time.thread_time_ns()

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        """Call the function on the loop after `delay_s` seconds."""
        return self._loop.call_later(delay_s, callback)

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Call the function on the loop's next turn."""
        self._loop.call_soon(callback)


_BOOT: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_MONOTONIC: int = getattr(time, "CLOCK_MONOTONIC_RAW", time.CLOCK_MONOTONIC)


class LeaseClock:
    """A node's copy of the cluster's clock for leases and sessions, in milliseconds. Pauses of the node don't
    advance it much.

    A leader stamps entries with it, and the stamps never decrease. Each step adds at most 500 ms. So a leader
    that was paused for a minute does not expire leases whose renewals are still in its sockets.

    A follower's clock continues from its leader's last stamp, whether that is higher or lower than its own.
    So it is never ahead of the leader's by more than the leader has missed since. A new leader starts with
    its own clock, unless its log has a higher stamp.

    The clock stands still while the node knows no leader, because nobody can renew a lease then.
    """

    STEP_MS_MAX = 500

    def __init__(self, now_ns: int, stamp_ms: int) -> None:
        self.set(now_ns, stamp_ms)
        self._has_leader = False
        self.stalled_ns = 0
        """When a step was last limited (monotonic)."""

    def set(self, now_ns: int, stamp_ms: int) -> None:
        """Set the clock to `stamp_ms`, a leader's stamp, at `now_ns` (monotonic)."""
        self._last_ns = now_ns
        self._value_ns = stamp_ms * 1_000_000

    def note_leader(self, now_ns: int, *, has_leader: bool) -> None:
        """Start or stop the clock at `now_ns` (monotonic)."""
        self.step(now_ns)
        self._has_leader = has_leader

    def raise_to(self, stamp_ms: int) -> None:
        """Advance the clock to `stamp_ms` if it is behind."""
        self._value_ns = max(self._value_ns, stamp_ms * 1_000_000)

    def step(self, now_ns: int) -> int:
        """Advance the clock to `now_ns` (monotonic), and return it in ms.

        An older time than the last one is ignored, because callers may hold theirs for a while.
        """
        elapsed_ns = max(now_ns - self._last_ns, 0)
        self._last_ns += elapsed_ns
        if elapsed_ns > self.STEP_MS_MAX * 1_000_000:
            elapsed_ns = self.STEP_MS_MAX * 1_000_000
            self.stalled_ns = now_ns
        if self._has_leader:
            self._value_ns += elapsed_ns
        return self._value_ns // 1_000_000
