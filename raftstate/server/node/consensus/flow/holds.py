"""Measures how long a node holds writes back, and why."""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum, auto


class Hold(StrEnum):
    """Why the next write in the backlog waits. The values are labels of a metric."""

    NO_LEADER = auto()
    FORWARDING = auto()
    """A follower has forwarded as much as it may."""
    LOG_BUSY = auto()
    """The leader's log has as much as it may."""
    APPLY_RATE = auto()
    """The log has room, but work would enter faster than the nodes can apply it."""
    FOLLOWER_LAG = "contention"
    """See `lag_limit`. Dashboards and alerts know it by this label."""
    GATHERING = auto()
    """Renewals wait for more of them."""


class HoldMeter:
    """The times of one node's backlog."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._totals_ns = dict.fromkeys(Hold, 0)
        self._reason: Hold | None = None
        self._since_ns = 0

    def note(self, reason: Hold | None) -> None:
        """Note why writes wait from now on; None: none waits."""
        if reason is not self._reason:
            self._count()
            self._reason = reason

    def totals_s(self) -> dict[Hold, float]:
        """Return for each reason how long it has held writes back, up to now."""
        self._count()
        return {reason: total_ns / 1e9 for reason, total_ns in self._totals_ns.items()}

    def _count(self) -> None:
        now_ns = self._now_ns()
        if self._reason is not None:
            self._totals_ns[self._reason] += now_ns - self._since_ns
        self._since_ns = now_ns
