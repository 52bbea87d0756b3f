"""Holds bulk requests back while a follower with readers has yet to show the earlier ones.

Such a follower has more work than its leader, and a commit doesn't wait for applying. So it falls behind at
each stall of its own, and must then share the CPUs with new writes.

A follower with readers reports each bulk entry that it has applied (`meters`). If applying has recently taken
longer than `HARMLESS_LAG_NS` there (`lag`), the next bulk request waits for that report. No acknowledgement
ever waits. A client with only a few small requests passes the waiting one. Small requests start no wait, so a
steady flow of them can still leave a follower behind.

One follower must not hold the cluster back:

- It doesn't count if entries often reach its log after their acknowledgement. Then it is further away than
  the quorum, or has a slower disk, and fewer writes would not help it.
- The waits take at most `WAIT_SHARE` of the time. A follower that needs more falls behind, and so does a dead
  one. Then it is dropped. It counts again when it has caught up, or for another try after `RECENT_NS`.

Safety never depends on this rule.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from typing_extensions import override

from raftstate.server.machine.types import EntryResult
from raftstate.server.node.consensus.component import Component
from raftstate.server.node.consensus.flow.admission import BATCH_NS
from raftstate.server.node.consensus.flow.holds import Hold
from raftstate.server.node.consensus.flow.limits import PAUSE_NS_MIN, InFlight
from raftstate.server.node.consensus.flow.request import Kind, Request, last_bulk_index
from raftstate.server.node.consensus.heartbeat_codec import HeartbeatAnswer
from raftstate.server.node.consensus.lag import LagMeter
from raftstate.server.node.consensus.round_trips import NEAR_NS, RoundTrips
from raftstate.server.node.environment import HARMLESS_LAG_NS
from raftstate.server.raft.raft import Raft
from raftstate.server.raft.roles import Role

RECENT_NS = 5_000_000_000
"""How long the leader remembers that a follower's lag was high, or that it was dropped."""
BEHIND_NS = 250_000_000
"""A follower is dropped if its lag grows by this much, or if it owes a report for this long."""
WAIT_SHARE = 1 / 3
"""The time for waits builds up at this share of the time."""
WAIT_NS_MAX = 50_000_000
"""No more than this builds up."""
DELIVERY_NS_MAX = 5_000_000
"""A follower doesn't count if over a quarter of its last deliveries took longer."""
DELIVERY_SAMPLES = 16


@dataclass(slots=True)
class _Follower:
    """A follower that reports. The queues have bulk entries: (index, when the leader acknowledged it)."""

    least_lag_ns: int
    shown_index: int = 0
    reported_ns: int = 0
    unshown: deque[tuple[int, int]] = field(default_factory=deque)
    undelivered: deque[tuple[int, int]] = field(default_factory=deque)
    slow_deliveries: deque[bool] = field(default_factory=lambda: deque(maxlen=DELIVERY_SAMPLES))
    """Whether each of the last entries was in its log only long after its acknowledgement."""
    late_until_ns: int = 0


class LagLimit(Component):
    """The leader's side of the rule. `now_ns` is monotonic."""

    def __init__(self, raft: Raft, now_ns: Callable[[], int], lag: LagMeter, round_trips: RoundTrips) -> None:
        self._raft = raft
        self._now_ns = now_ns
        self._lag = lag
        self._round_trips = round_trips
        self.is_on = True
        """The setting `contention_pause`."""
        self.followers: dict[int, _Follower] = {}
        self._retry_ns: dict[int, int] = {}
        """When each dropped follower gets another try."""
        self.by_peer = self.followers, self._retry_ns
        self._left_ns = float(WAIT_NS_MAX)
        """The time for waits that had built up at `_counted_ns`."""
        self._counted_ns = 0
        self._is_waiting = False
        self.held_ns: int | None = None
        """When it last held a request back."""

    def hold(self, request: Request, in_flight: InFlight, now_ns: int) -> Hold | None:
        """A `Limit`: bulk waits for the reports of late followers."""
        if request.kind is not Kind.BULK:
            return None
        wait_ns = self._wait_ns(now_ns)
        if not wait_ns:
            return None
        self.held_ns = now_ns
        in_flight.retry_after(min(wait_ns, BATCH_NS))  # in case that no report comes
        return Hold.FOLLOWER_LAG

    @override
    def leader_changed(self, _leader: int) -> None:
        self.followers.clear()
        self._retry_ns.clear()

    @override
    def link_lost(self, peer: int) -> None:
        self.followers.pop(peer, None)

    @override
    def applied(self, results: Sequence[EntryResult]) -> None:
        """On a leader: begin to time a bulk entry."""
        if self.followers and self._raft.state is Role.LEADER:
            index = last_bulk_index(results)
            if index:
                self._time(index)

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
        follower = self.followers[peer]
        progress = self._raft.tracker.progress.get(peer)
        while progress is not None and follower.undelivered and follower.undelivered[0][0] <= progress.match:
            _, acknowledged_ns = follower.undelivered.popleft()
            follower.slow_deliveries.append(self._now_ns() - acknowledged_ns > DELIVERY_NS_MAX)

    def take_answer(self, peer: int, answer: HeartbeatAnswer) -> None:
        """Learn from a report, or from the answer to a heartbeat, of the present term."""
        now_ns = self._now_ns()
        index = answer.applied_index
        follower = self.followers.get(peer)
        if answer.is_unasked and index >= self._lag.elected_index > 0:
            lag_ns = self._lag.age_ns(now_ns, index)
            if follower is None and (now_ns >= self._retry_ns.get(peer, 0) or lag_ns <= HARMLESS_LAG_NS):
                follower = _Follower(lag_ns)
                self.followers[peer] = follower
            if follower is not None:
                self._take_report(peer, index, lag_ns, now_ns)
        elif follower is not None and follower.unshown and follower.unshown[0][0] <= index:
            del self.followers[peer]  # it has not reported that entry, so its readers have gone
        if follower is not None and answer.applying_ns > HARMLESS_LAG_NS:
            follower.late_until_ns = now_ns + RECENT_NS

    def _take_report(self, peer: int, index: int, lag_ns: int, now_ns: int) -> None:
        follower = self.followers[peer]
        follower.shown_index = index
        follower.reported_ns = now_ns
        while follower.unshown and follower.unshown[0][0] <= index:
            follower.unshown.popleft()
        follower.least_lag_ns = min(follower.least_lag_ns, lag_ns)
        if lag_ns > follower.least_lag_ns + BEHIND_NS:
            self._drop(peer, now_ns)

    def _drop(self, peer: int, now_ns: int) -> None:
        del self.followers[peer]
        self._retry_ns[peer] = now_ns + RECENT_NS

    def _is_silent(self, follower: _Follower, now_ns: int) -> bool:
        if not follower.unshown:
            return False
        _, owed_since_ns = follower.unshown[0]
        return now_ns > max(owed_since_ns, follower.reported_ns) + BEHIND_NS

    def _is_awaited(self, peer: int, now_ns: int) -> bool:
        follower = self.followers[peer]
        if not follower.unshown or now_ns >= follower.late_until_ns:
            return False
        _, owed_since_ns = follower.unshown[0]
        round_trip_ns = self._round_trips.to_ns(peer)
        could_have_reported = round_trip_ns < NEAR_NS or now_ns > owed_since_ns + round_trip_ns
        gets_entries_in_time = 4 * sum(follower.slow_deliveries) <= DELIVERY_SAMPLES
        return could_have_reported and gets_entries_in_time and not self._is_silent(follower, now_ns)

    def _wait_ns(self, now_ns: int) -> float:
        """Return how long a bulk request must wait at most; 0: it may enter the log now."""
        passed_ns = now_ns - self._counted_ns
        self._counted_ns = now_ns
        left_ns = self._left_ns + passed_ns * (WAIT_SHARE - 1 if self._is_waiting else WAIT_SHARE)
        self._left_ns = min(max(0.0, left_ns), WAIT_NS_MAX)
        may_wait = self.is_on and self._left_ns >= PAUSE_NS_MIN
        self._is_waiting = may_wait and any(self._is_awaited(peer, now_ns) for peer in self.followers)
        return self._left_ns if self._is_waiting else 0
