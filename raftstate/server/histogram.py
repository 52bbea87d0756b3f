"""Histograms of durations: counts in buckets, cheap enough for every commit.

`raftstate.server.metrics` reads snapshots of them. This module imports none of our modules.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from typing import NamedTuple


def doubling(first: float, count: int) -> tuple[float, ...]:
    """Return `count` bounds, each twice the previous one."""
    return tuple(first * 2**exponent for exponent in range(count))


SECONDS = doubling(0.0001, 17)
"""From 0.1 ms, a commit on a disk that does not really sync, to 6.6 s, longer than any election timeout."""


class Snapshot(NamedTuple):
    """A histogram at one moment. `counts`: the number of observations in each bucket, excluding smaller
    buckets, and last those above all bounds.
    """

    bounds: tuple[float, ...]
    counts: tuple[int, ...]
    sum: float


class Histogram:
    """Counts observations by size. Any thread may call `observe`, which takes one or two microseconds.

    `bounds`: ascending. An observation belongs to the first bound that it does not exceed.
    """

    __slots__ = ("_bounds", "_counts", "_lock", "_sum")

    def __init__(self, bounds: tuple[float, ...] = SECONDS) -> None:
        self._bounds = bounds
        self._counts = [0] * (len(bounds) + 1)
        self._sum = 0.0
        self._lock = threading.Lock()

    def observe(self, value: float) -> None:
        """Count one observation."""
        with self._lock:
            self._counts[bisect_left(self._bounds, value)] += 1
            self._sum += value

    def observe_ns(self, nanoseconds: int) -> None:
        """Count a duration given in nanoseconds. It is stored in seconds."""
        self.observe(nanoseconds / 1e9)

    def snapshot(self) -> Snapshot:
        """Return the current counts, with a matching sum."""
        with self._lock:
            return Snapshot(self._bounds, tuple(self._counts), self._sum)
