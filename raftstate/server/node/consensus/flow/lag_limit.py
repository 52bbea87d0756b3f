"""Holds large batches back while a follower with readers has yet to show the earlier ones.

Such a follower has more work than its leader, and a commit doesn't wait for applying. So it falls behind at
each stall of its own, and must then share the CPUs with new writes.

A follower with readers reports each large entry that it has applied. If applying has recently taken longer
than `HARMLESS_LAG_NS` there (see `lag`), the next large batch waits for that report. No acknowledgement
ever waits. A client with only a few small requests passes such a batch. Small requests start no wait, so a
steady flow of them can still leave a follower behind.

One follower must not hold the cluster back:

- It doesn't count if entries often reach its log after their acknowledgement. Then it is further away than
  the quorum, or has a slower disk, and fewer writes would not help it.
- The waits take at most `WAIT_SHARE` of the time. A follower that needs more falls behind, and so does a dead
  one. Then it is dropped. It counts again when it has caught up, or for another try after `RECENT_NS`.

Older releases don't report, so nobody waits for them. Safety never depends on this rule.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftstate.server.machine.types import EntryResult
from raftstate.server.node.consensus.driver_part import DriverPart
from raftstate.server.node.consensus.heartbeat_codec import HeartbeatAnswer
from raftstate.server.node.consensus.request import COMMAND_BYTES
from raftstate.server.node.consensus.round_trips import NEAR_NS
from raftstate.server.node.environment import HARMLESS_LAG_NS
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import NONE, Message, MessageType

if TYPE_CHECKING:
    from raftstate.server.node.consensus.driver import Driver

LARGE_WORK = 32
"""An entry with this many changes is large. Its size counts, too, as in `Request.work`. Leaders and followers
must agree on that.
"""
RECENT_NS = 5_000_000_000
"""How long the leader remembers that a follower's lag was high, or that it was dropped."""
BEHIND_NS = 250_000_000
"""A follower is dropped if its lag grows by this much, or if it owes a report for this long."""
WAIT_SHARE, WAIT_NS_MAX = 1 / 3, 50_000_000
"""The time for waits builds up at this share of the time, up to this much."""
WAIT_NS_MIN = 1_000_000
"""Timers are not more precise."""
DELIVERY_SAMPLES, DELIVERY_NS_MAX = 16, 5_000_000
"""A follower doesn't count if over a quarter of its last deliveries took longer."""


@dataclass(slots=True)
class _Follower:
    """A follower that reports. The queues have large entries: (index, when the leader acknowledged it)."""

    least_lag_ns: int
    shown_index: int = 0
    reported_ns: int = 0
    unshown: deque[tuple[int, int]] = field(default_factory=deque)
    undelivered: deque[tuple[int, int]] = field(default_factory=deque)
    slow_deliveries: deque[bool] = field(default_factory=lambda: deque(maxlen=DELIVERY_SAMPLES))
    """Whether each of the last entries was in its log only long after its acknowledgement."""
    late_until_ns: int = 0


class LagLimit(DriverPart):
    """One node's part of the rule, as the leader or as a follower."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._raft = driver.raw.raft
        self._now_ns = driver.world.clock.monotonic_ns
        self.is_on = True
        """The setting `contention_pause`."""
        self.followers: dict[int, _Follower] = {}
        self._retry_ns: dict[int, int] = {}
        """When each dropped follower gets another try."""
        self.by_peer = self.followers, self._retry_ns
        self._left_ns, self._counted_ns, self._is_waiting = float(WAIT_NS_MAX), 0, False

    def leader_changed(self, _leader: int) -> None:
        """See `DriverPart.leader_changed`."""
        self.followers.clear()
        self._retry_ns.clear()

    def link_lost(self, peer: int) -> None:
        """See `DriverPart.link_lost`."""
        self.followers.pop(peer, None)

    def applied(self, results: Sequence[EntryResult]) -> None:
        """Report a large entry, or as the leader, begin to time it."""
        for entry in reversed(results):
            if entry.changes + entry.size_bytes // COMMAND_BYTES >= LARGE_WORK:
                if self._raft.state is Role.LEADER:
                    self._time(entry.index)
                elif self._raft.lead != NONE and self._driver.is_followed():
                    self._report()
                return

    def _report(self) -> None:
        raft, answer = self._raft, HeartbeatAnswer(is_unasked=True)
        self._driver.lag.report(answer)
        self._driver.stalls.report(answer)
        message = Message(MessageType.HEARTBEAT_RESP, to=raft.lead, from_=raft.id, term=raft.term)
        answer.write(message)
        self._driver.world.network.send(message.to, message)

    def _time(self, index: int) -> None:
        now_ns = self._now_ns()
        for peer, follower in list(self.followers.items()):
            if peer not in self._raft.tracker.progress or self._is_silent(follower, now_ns):
                self._drop(peer, now_ns)
                continue
            if index > follower.shown_index:
                follower.unshown.append((index, now_ns))
            follower.undelivered.append((index, now_ns))
            self.take_acknowledgement(peer)

    def take_acknowledgement(self, peer: int) -> None:
        """Learn from an acknowledgement of one of `followers`, after the core has handled it."""
        follower, progress = self.followers[peer], self._raft.tracker.progress.get(peer)
        while progress is not None and follower.undelivered and follower.undelivered[0][0] <= progress.match:
            _, acknowledged_ns = follower.undelivered.popleft()
            follower.slow_deliveries.append(self._now_ns() - acknowledged_ns > DELIVERY_NS_MAX)

    def take_answer(self, peer: int, answer: HeartbeatAnswer) -> None:
        """Learn from a report, or from the answer to a heartbeat, of the present term."""
        now_ns, index, follower = self._now_ns(), answer.applied_index, self.followers.get(peer)
        if answer.is_unasked and index >= self._driver.lag.elected_index > 0:
            lag_ns = self._driver.lag.age_ns(now_ns, index)
            if follower is None and (now_ns >= self._retry_ns.get(peer, 0) or lag_ns <= HARMLESS_LAG_NS):
                follower = self.followers[peer] = _Follower(lag_ns)
            if follower is not None:
                self._take_report(peer, index, lag_ns, now_ns)
        elif follower is not None and follower.unshown and follower.unshown[0][0] <= index:
            del self.followers[peer]  # it has not reported that entry, so its readers have gone
        if follower is not None and answer.applying_ns > HARMLESS_LAG_NS:
            follower.late_until_ns = now_ns + RECENT_NS

    def _take_report(self, peer: int, index: int, lag_ns: int, now_ns: int) -> None:
        follower = self.followers[peer]
        follower.shown_index, follower.reported_ns = index, now_ns
        while follower.unshown and follower.unshown[0][0] <= index:
            follower.unshown.popleft()
        follower.least_lag_ns = min(follower.least_lag_ns, lag_ns)
        if lag_ns > follower.least_lag_ns + BEHIND_NS:
            self._drop(peer, now_ns)

    def _drop(self, peer: int, now_ns: int) -> None:
        del self.followers[peer]
        self._retry_ns[peer] = now_ns + RECENT_NS

    def _is_silent(self, follower: _Follower, now_ns: int) -> bool:
        return (
            bool(follower.unshown) and now_ns > max(follower.unshown[0][1], follower.reported_ns) + BEHIND_NS
        )

    def _is_awaited(self, peer: int, now_ns: int) -> bool:
        follower, round_trip_ns = self.followers[peer], self._driver.round_trips.to_ns(peer)
        return (
            bool(follower.unshown)
            and now_ns < follower.late_until_ns
            and (round_trip_ns < NEAR_NS or now_ns > follower.unshown[0][1] + round_trip_ns)
            and 4 * sum(follower.slow_deliveries) <= DELIVERY_SAMPLES
            and not self._is_silent(follower, now_ns)
        )

    def wait_ns(self, now_ns: int) -> float:
        """Return how long a large batch must wait at most; 0: it may enter the log now."""
        passed_ns, self._counted_ns = now_ns - self._counted_ns, now_ns
        left_ns = self._left_ns + passed_ns * (WAIT_SHARE - 1 if self._is_waiting else WAIT_SHARE)
        self._left_ns = min(max(0.0, left_ns), WAIT_NS_MAX)
        may_wait = self.is_on and self._left_ns >= WAIT_NS_MIN
        self._is_waiting = may_wait and any(self._is_awaited(peer, now_ns) for peer in self.followers)
        return self._left_ns if self._is_waiting else 0
