"""Tells a slow node from a lost one, while writes get no answer.

A slow leader must not get more work. So the client asks one other node whether it still hears that leader,
and asks less and less often. It searches among all nodes only if the answer is no.

The other nodes can't tell if only this client is cut off from the leader. So after a longer silence, the
client also *probes* the silent node: it asks for its status, and gives it seconds to answer.
"""

from __future__ import annotations

import asyncio

from raftstate.client.connection.backoff import SLOW_S_MAX, jitter
from raftstate.client.connection.leader import LeaderTracker
from raftstate.client.connection.status_calls import mark_error_seen

RECHECK_S = 0.1
"""How soon to check again while no node claims to lead, because an election may end at any moment."""
PAUSE_S = 0.5
"""The first pause between two checks of a slow node. It doubles up to `SLOW_S_MAX`."""
BUSY_S = 3.0
"""The time for the answer to a probe, and the pause between two probes."""


async def wait_until_lost(tracker: LeaderTracker, address: str, term: int) -> None:
    """Return when another node is better for writes than this silent one. Cancel it when an answer comes.

    `term`: the term in which the node was last known to lead or to forward writes. Raises the errors of
    `LeaderTracker.locate`.
    """
    probing = _begin_probes(tracker, address)
    pause_s, has_leader = PAUSE_S, True
    try:
        while True:
            if not has_leader or probing.done() or not await tracker.is_heard_by_another(address, term):
                found = await tracker.locate()
                has_leader = found is not None
                if not has_leader:
                    await asyncio.sleep(RECHECK_S)
                    continue
                if found == address:
                    term = tracker.term
                    if probing.done():
                        probing = _begin_probes(tracker, address)
                elif tracker.term != term or probing.done():
                    return
                else:  # there is no other leader, and the other nodes only offer to forward
                    tracker.leader = address
            await asyncio.wait([probing], timeout=jitter(pause_s))
            pause_s = min(SLOW_S_MAX, 2 * pause_s)
    finally:
        probing.cancel()


def _begin_probes(tracker: LeaderTracker, address: str) -> asyncio.Task[None]:
    """Return a task that ends when the node fails a probe."""

    async def probe() -> None:
        await asyncio.sleep(PAUSE_S)
        while await tracker.still_serves(address, BUSY_S):  # noqa: ASYNC110 - no event tells of a cut
            await asyncio.sleep(jitter(BUSY_S))

    task = asyncio.create_task(probe(), name="raftstate-probe")
    task.add_done_callback(mark_error_seen)  # the search that follows meets the same error
    return task
