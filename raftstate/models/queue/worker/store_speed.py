"""How fast the number of workers grows that look for a job which nobody has taken.

Either the workers before them are busy, or a claim is slow. In the first case, more should look soon. In the
second, they would only make the claim slower. So the number doubles in a time that follows the store's speed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

DOUBLING_S_MIN = 0.1
DOUBLING_S_MAX = 1.0
SLOW_FOR_S = 10.0
"""How long a slow request counts. An idle worker makes none that would show that the store is fast again."""


class Pace:
    """One worker's view of the store's speed. `now_s`: a monotonic clock."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._slow_s = DOUBLING_S_MIN
        self._slow_until_s = -math.inf

    @property
    def doubling_s(self) -> float:
        """The time in which the number of workers that look doubles."""
        return self._slow_s if self._now_s() < self._slow_until_s else DOUBLING_S_MIN

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Measure a poll or a claim. Taking a job needs both, so the time counts twice."""
        began_s = self._now_s()
        yield
        slow_s = min(DOUBLING_S_MAX, 2 * (self._now_s() - began_s))
        if slow_s >= self.doubling_s:
            self._slow_s = slow_s
            self._slow_until_s = self._now_s() + SLOW_FOR_S
