"""Where the nodes of a run stand, and the settings that go with it. Unlike a fault, this never heals."""

from __future__ import annotations

import random
from typing import NamedTuple

from raftstate.server.node.environment import Timing

DISTANT_EVERY = 11
"""In every eleventh seed, the nodes are far apart."""
TO_MIDDLE_MS = (0.0, 0.5, 10.0, 25.0, 40.0)
"""A message takes the sum of its two nodes' times, so up to 80 ms. The default settings must bear that."""
TIMINGS = (Timing(80, 400), Timing(80, 400), Timing(30, 400), Timing(110, 550))
"""The invariants' limits for elections and hand-overs allow no longer times."""


class Distances(NamedTuple):
    """`to_middle_ms`: by node id, repeated for the nodes that join. `timing` None: the default."""

    to_middle_ms: tuple[float, ...] = (0.0,)
    timing: Timing | None = None

    @property
    def max_lag_ms(self) -> int:
        """The bound that the manual advises for reads."""
        round_trip_ms = 4 * max(self.to_middle_ms)
        return int(6 * round_trip_ms + 200) if round_trip_ms else 50

    def one_way_s(self, sender: int, to: int) -> float:
        """Return the steady delay of a message."""
        times_ms = self.to_middle_ms
        return (times_ms[(sender - 1) % len(times_ms)] + times_ms[(to - 1) % len(times_ms)]) / 1_000


SIDE_BY_SIDE = Distances()


def draw_distances(seed: int) -> Distances:
    """Return the distances of a seed."""
    if seed % DISTANT_EVERY != DISTANT_EVERY - 1:
        return SIDE_BY_SIDE
    drawn = random.Random(f"{seed}/distances")
    return Distances(tuple(drawn.choices(TO_MIDDLE_MS, k=5)), drawn.choice(TIMINGS))
