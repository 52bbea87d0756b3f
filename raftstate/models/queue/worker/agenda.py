"""When an idle worker must look for jobs again. It has no I/O and no clock.

Each reason to look is a row, such as a job of another worker's share. Mostly another worker deals with the
row first. The watch then reports that, and the look is not needed.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

ROWS_MAX = 1_000


class Agenda:
    """The times of the looks, by the keys of their rows. `next_s`: the earliest."""

    def __init__(self) -> None:
        self._times_s: dict[bytes, float] = {}
        self._latest_s = math.inf
        self.next_s = math.inf

    def add(self, key: bytes, at_s: float) -> None:
        """Look at this time, unless the key is removed before."""
        if at_s >= self._times_s.get(key, self._latest_s):
            return
        self._times_s[key] = at_s
        self.next_s = min(self.next_s, at_s)
        if len(self._times_s) > ROWS_MAX:  # one look replaces the later half
            self.look_by(sorted(self._times_s.values())[ROWS_MAX // 2])

    def look_by(self, at_s: float) -> None:
        """Look at this time at the latest, whatever is removed."""
        self._latest_s = min(self._latest_s, at_s)
        self.next_s = min(self.next_s, at_s)
        self._times_s = {key: each for key, each in self._times_s.items() if each < self._latest_s}

    def remove(self, key: bytes) -> None:
        """Drop the look for a key, if it has one."""
        if self._times_s.pop(key, None) == self.next_s:
            self.next_s = min(self._times_s.values(), default=self._latest_s)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._times_s)
