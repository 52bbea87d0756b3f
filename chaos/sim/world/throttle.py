"""A disk that is slow or hangs. That outlasts a restart of its node."""

from __future__ import annotations

import random
from collections.abc import Callable

from chaos.sim.world.clock import SimTime

HUNG = float("inf")
JITTER = 0.2
"""An access takes up to this share more or less than the delay."""


class Throttle:
    """Delays each access to a disk, in addition to its usual time."""

    def __init__(self, time: SimTime, random: random.Random) -> None:
        self._time, self._random = time, random
        self.delay_s = 0.0
        self._hanging: list[Callable[[], None]] = []

    def set(self, delay_s: float) -> None:
        """Change the delay. With `HUNG`, accesses wait for the next change."""
        self.delay_s = delay_s
        hanging, self._hanging = self._hanging, []
        for access in hanging:
            self._time.call_soon(lambda access=access: self.run(access))  # type: ignore[misc]

    def run(self, access: Callable[[], None]) -> None:
        """Run an access after the delay. A healthy disk runs it at once."""
        if not self.delay_s:
            access()
        elif self.delay_s == HUNG:
            self._hanging.append(access)
        else:
            self._time.call_later(self.delay_s * self._random.uniform(1 - JITTER, 1 + JITTER), access)
