"""Tells a slow node from a lost one, while writes get no answer.

A slow leader must not get more work. So the client asks one other node whether it still hears that leader,
and asks less and less often. It searches among all nodes only if the answer is no.

The other nodes can't tell if only this client is cut off from the leader. So after a longer silence, the
client also probes the silent node: it asks for its status, and gives it seconds to answer.

A silent follower is asked itself, over the connection that the client has. It gets less time, because another
node can do its work. But the client stays until that node has answered, because all may be slow.
"""

from __future__ import annotations

import asyncio

from raftstate._util.tasks import mark_error_seen
from raftstate.client.connection.backoff import SLOW_S_MAX, jitter
from raftstate.client.connection.choice import AT_FOLLOWER, AT_LEADER
from raftstate.client.connection.leader import LeaderTracker
from raftstate.client.connection.status_calls import hears_leader

RECHECK_S = 0.1
"""How soon to check again while no node claims to lead, because an election may end at any moment."""
PAUSE_S = 0.5
"""The first pause between two checks of a slow node. It doubles up to `SLOW_S_MAX`."""
BUSY_S = 3.0
"""The time for the answer to a probe, and the pause between two probes."""
PATIENCE_FACTOR = 4
"""After each failure, a follower that seems well gets this much more time, as far as the timeout allows."""
FOLLOWER_S = 1.0
"""How long a follower may be silent, or hear no leader."""
FOLLOWER_FRACTION = 1 / 3
"""The same limit as a part of a write's timeout. The shorter one applies."""


def follower_limit_s(tracker: LeaderTracker, timeout_s: float) -> float:
    """Return how long a follower may be silent. `timeout_s`: the shortest of the open writes; 0: none."""
    return tracker.latency.extend(min(FOLLOWER_S, FOLLOWER_FRACTION * timeout_s) or FOLLOWER_S, timeout_s)


async def wait_until_lost(
    tracker: LeaderTracker, address: str, term: int, timeout_s: float, failures: int
) -> None:
    """Return when another node is better for writes than this silent one. Cancel it when an answer comes.

    Args:
        tracker: the client's.
        address: the silent node.
        term: the term in which it was last known to lead or to forward writes.
        timeout_s: see `follower_limit_s`.
        failures: how many streams have failed since the last answer.

    Raises the errors of `LeaderTracker.locate`.
    """
    # A follower may hear a leader that doesn't hear it. If the next one is no better, the leader is slow.
    first_s = tracker.latency.extend(min(BUSY_S, timeout_s / 2) or BUSY_S, timeout_s)
    patience_s = min(
        first_s * PATIENCE_FACTOR ** min(failures, 3), max(PATIENCE_FACTOR * first_s, timeout_s / 2)
    )
    if not await _replaces_follower(tracker, address, follower_limit_s(tracker, timeout_s), patience_s):
        await _wait_until_leader_is_lost(tracker, address, term)


async def _replaces_follower(tracker: LeaderTracker, address: str, limit_s: float, patience_s: float) -> bool:
    """Return True when a better node has answered, and False if this one must be checked as a leader.

    `patience_s`: how long the follower is kept while it says that it hears a leader.
    """
    loop = asyncio.get_running_loop()
    pause_s = limit_s
    end_s = loop.time() + patience_s
    while tracker.choice.node == address and tracker.choice.state is AT_FOLLOWER:
        reply = await tracker.status(address, limit_s)
        left_s = 0.0
        seems_well = reply is not None and hears_leader(reply)
        if seems_well:
            left_s = end_s - loop.time()
        elif reply is not None and reply.leader_id:
            left_s = limit_s - reply.leader_silent_ms / 1_000
        if left_s <= 0:
            if await tracker.replace(address, limit_s, has_failed=not seems_well):
                return True
            end_s = loop.time() + PATIENCE_FACTOR * BUSY_S
        await asyncio.sleep(min(jitter(pause_s), left_s) if left_s > 0 else jitter(pause_s))
        pause_s = min(SLOW_S_MAX, 2 * pause_s)
    return tracker.choice.state is AT_LEADER and tracker.choice.node != address


async def _wait_until_leader_is_lost(tracker: LeaderTracker, address: str, term: int) -> None:
    probing = _begin_probes(tracker, address)
    pause_s = PAUSE_S
    has_leader = True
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
                elif tracker.term != term or probing.done() or _leads_elsewhere(tracker, address):
                    return
                else:  # there is no other leader, only a node that forwards, or another name of this one
                    tracker.choice.move(AT_LEADER, address)
            await asyncio.wait([probing], timeout=jitter(pause_s))
            pause_s = min(SLOW_S_MAX, 2 * pause_s)
    finally:
        probing.cancel()


def _leads_elsewhere(tracker: LeaderTracker, address: str) -> bool:
    return tracker.choice.state is AT_LEADER and not tracker.is_same_node(address, tracker.choice.node)


def _begin_probes(tracker: LeaderTracker, address: str) -> asyncio.Task[None]:
    """Return a task that ends when the node fails a probe."""

    async def probe() -> None:
        await asyncio.sleep(PAUSE_S)
        while await tracker.still_serves(address, BUSY_S):  # noqa: ASYNC110 - no event tells of a cut
            await asyncio.sleep(jitter(BUSY_S))

    task = asyncio.create_task(probe(), name="raftstate-probe")
    task.add_done_callback(mark_error_seen)  # the search that follows meets the same error
    return task
