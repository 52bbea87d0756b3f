"""Decides how long a client waits: between attempts, and for a node's answer.

Thousands of clients may share a cluster. If they gave up after fixed times, a slow cluster would get their
work again and again, and stay slow. So waits have jitter, and grow with the time that answers take.
"""

from __future__ import annotations

import asyncio
import math
import random

BACKOFF_S_MIN = 0.01
"""Less than a heartbeat, because most refusals are over as soon as the nodes know the next leader."""
BACKOFF_S_MAX = 0.2
"""Half of the shortest election timeout: a new leader is found soon, without flooding the nodes before."""

OUTAGE_FRACTION = 0.25
"""While no node can be used, the pause between attempts grows to this part of the outage."""

SLOW_FACTOR = 3
"""An answer may take this multiple of the time that recent ones took."""
SLOW_S_MAX = 2.0
"""Slow answers extend no wait beyond this."""
SLOW_FRACTION_MAX = 0.4
"""They also extend none beyond this part of a call's timeout. So the call still gets a second attempt."""
SLOW_COUNTS_S = 10.0
"""How long a slow answer counts if no other one follows."""


def jitter(full_s: float) -> float:
    """Return a random time between half of this one and all of it."""
    return full_s * (0.5 + random.random() / 2)


def backoff_s(attempt: int) -> float:
    """Return the wait after an attempt, in seconds. It doubles from 10 to 200 ms, with jitter."""
    return jitter(min(BACKOFF_S_MAX, BACKOFF_S_MIN * 2 ** min(attempt, 10)))


class Latency:
    """The time that recent answers took. A slow one raises it at once, and a fast one halves it."""

    def __init__(self) -> None:
        self._latency_s = 0.0
        self._noted_at = 0.0

    def note(self, asked_at: float, answered_at: float) -> None:
        """Record an answer. Both times are of the loop's clock."""
        self._latency_s = max(answered_at - asked_at, self._at(answered_at) / 2)
        self._noted_at = answered_at

    def extend(self, wait_s: float, timeout_s: float = math.inf) -> float:
        """Return how long to wait for an answer, given the wait that suits a fast cluster."""
        latency_s = self._at(asyncio.get_running_loop().time())
        return max(wait_s, min(SLOW_S_MAX, SLOW_FRACTION_MAX * timeout_s, SLOW_FACTOR * latency_s))

    def _at(self, now: float) -> float:
        return self._latency_s if now < self._noted_at + SLOW_COUNTS_S else 0.0
