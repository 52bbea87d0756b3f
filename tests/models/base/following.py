"""Takes items from a follower, with a timeout."""

from __future__ import annotations

WAIT_S = 60


async def take(follower, count):
    return [await follower.next(WAIT_S) for _ in range(count)]
