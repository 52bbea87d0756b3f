"""Measures each follower's lag: the time from a write's acknowledgement until the follower shows it.

A follower without readers hears of commits late, and applies them late, to save work. A read would end both
delays, so they must not count. The lag is therefore the sum of two times, each taken on a single clock:

    delivery   by the leader: from the acknowledgement until the follower has the entry in its log. It is at
               least the time that a heartbeat takes to get there, because the commit index must arrive, too.
    applying   by the follower: from when a committed entry is due to be applied until readers can see it.

The longest times of a few heartbeats are added, although they may belong to different writes. So the sum errs
on the high side.

A follower reports its applied index and its time for applying when it answers heartbeats (`heartbeat_codec`).

The lag shows in status and metrics, and paces background work (`pacer`) and bulk requests
(`flow.lag_limit`). No guarantee depends on it.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from raftstate.server.machine.types import EntryResult
from raftstate.server.node.consensus.component import Component, Progress
from raftstate.server.node.consensus.heartbeat_codec import HeartbeatAnswer
from raftstate.server.node.consensus.replication import LogAges
from raftstate.server.node.consensus.round_trips import RoundTrips
from raftstate.server.node.environment import LAZY_S, Timing
from raftstate.server.node.health import Health
from raftstate.server.raft.progress import ProgressState
from raftstate.server.raft.raft import Raft
from raftstate.server.raft.roles import Role

RECENT_S = 5
"""How long a lag stays in a status. Pollers come more often."""
PEAK_S = 60
"""How long it stays in the metric of peaks. Scrapers come more often."""
DUE_MAX = 1_000
"""A follower times this many waiting batches. If more pile up, its applied index shows the lag."""
_SECOND_NS = 1_000_000_000
_LAZY_NS = int(LAZY_S * _SECOND_NS)


@dataclass(slots=True)
class _Follower:
    """A leader's measurements of one follower."""

    match_index: int = 0
    applied_index: int = 0
    reported_ns: int | None = None
    """When its last report came; None: that report is of no use."""
    delivery_ns: int = 0
    delivery_index: int = 0
    """The longest delivery is kept until this entry is applied, so that the time for applying adds to it."""
    peaks: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=PEAK_S + 1))
    """(second, highest lag in it in ns), oldest first."""

    def note_delivery(self, took_ns: int) -> None:
        if took_ns > self.delivery_ns:
            self.delivery_ns = took_ns
            self.delivery_index = self.match_index

    def note_lag(self, now_ns: int, lag_ns: int) -> None:
        second = now_ns // _SECOND_NS
        if self.peaks and self.peaks[-1][0] == second:
            lag_ns = max(lag_ns, self.peaks.pop()[1])
        self.peaks.append((second, lag_ns))


class LagMeter(Component):
    """Takes one node's share of the measurements, as a follower or as the leader."""

    def __init__(
        self,
        raft: Raft,
        now_ns: Callable[[], int],
        timing: Timing,
        progress: Progress,
        health: Health,
        round_trips: RoundTrips,
    ) -> None:
        self._raft = raft
        self._now_ns = now_ns
        self._timing = timing
        self._progress = progress
        self._health = health
        self._round_trips = round_trips
        self._due: deque[tuple[int, int]] = deque(maxlen=DUE_MAX)
        """(index, when the entries up to it are due to be applied)."""
        self._applying_ns = 0
        self.has_news = False
        """On a follower: whether entries have waited to be applied since its last report."""
        self._acknowledged = LogAges()
        self._followers: dict[int, _Follower] = defaultdict(_Follower)
        self.by_peer = (self._followers,)
        self.on_peak: Callable[[int], None] = lambda _: None
        """Gets the highest lag of each tick, in ns."""
        self._peak_ns = 0
        self._ticked_ns = 0
        self.elected_index = 0
        """A leader doesn't know when the entries before this one were acknowledged."""

    def leader_changed(self, _leader: int) -> None:
        """Forget the measurements under the previous leader."""
        self._applying_ns = 0
        self._acknowledged.clear()
        self._followers.clear()
        self.elected_index = self._raft.raft_log.last_index()

    def applied(self, _results: Sequence[EntryResult]) -> None:
        """Take the time. A leader acknowledges these writes now, and a follower shows them."""
        now_ns = self._now_ns()
        index = self._progress.applied_index
        if self._raft.state is Role.LEADER:
            self._acknowledged.note(now_ns, index)
        while self._due and self._due[0][0] <= index:
            self._applying_ns = max(self._applying_ns, now_ns - self._due.popleft()[1])
            self._peak_ns = max(self._peak_ns, self._applying_ns)

    def ticked(self) -> None:
        """Report the highest lag since the last tick.

        On a follower, that is its own time for applying. On a leader, it is the lag of the followers that
        keep up with the log, less half a round trip. A late tick counts as lag, too, because a lone node has
        no other measure.
        """
        before_ns, self._ticked_ns = self._ticked_ns, self._now_ns()
        late_ns = self._ticked_ns - before_ns - self._timing.heartbeat_ms * 1_000_000
        peak_ns, self._peak_ns = self._peak_ns, 0
        self.on_peak(max(peak_ns, late_ns if before_ns else 0))

    # -- on a follower

    def state_installed(self) -> None:
        """Stop timing the waiting entries, because the snapshot contains them."""
        self._due.clear()

    def note_due(self, *, in_ns: int = 0) -> None:
        """Take note that the committed entries are to be applied after this time. Negative: they are late."""
        if self._raft.state is not Role.LEADER:
            raft_log = self._raft.raft_log
            index = min(raft_log.committed, raft_log.unstable.offset - 1)
            if index > self._progress.applied_index:
                self._due.append((index, self._now_ns() + in_ns))
                self.has_news = True

    def report(self, answer: HeartbeatAnswer) -> None:
        """Add this node's report to the answer to a heartbeat, unless this node refuses reads."""
        if self._health.may_read:
            waiting_ns = self._now_ns() - self._due[0][1] if self._due else 0
            answer.applied_index = self._progress.applied_index
            answer.applying_ns = max(self._applying_ns, waiting_ns)
            self._applying_ns = 0
            self.has_news = bool(self._due)

    # -- on the leader

    def link_lost(self, peer: int) -> None:
        """Make a follower's lag unknown until it reports again."""
        if peer in self._followers:
            self._followers[peer].reported_ns = None

    def take_acknowledgement(self, peer: int) -> None:
        """Learn from an acknowledgement of the present term, after the core has handled it."""
        progress = self._raft.tracker.progress.get(peer)
        if self._raft.state is Role.LEADER and progress is not None:
            follower = self._followers[peer]
            before, follower.match_index = follower.match_index, progress.match
            if before < self._progress.applied_index:  # else the entries arrived before their answers left
                follower.note_delivery(self.age_ns(self._now_ns(), before))

    def take_answer(self, peer: int, report: HeartbeatAnswer) -> None:
        """Learn from an answer to a heartbeat of the present term."""
        if self._raft.state is not Role.LEADER or peer not in self._raft.tracker.progress:
            return
        follower = self._followers[peer]
        now_ns = self._now_ns()
        was_behind = self.elected_index <= follower.applied_index < self._progress.applied_index
        if was_behind and report.echo_ns:
            age_ns = self.age_ns(now_ns, follower.applied_index)
            follower.note_delivery(min(age_ns, now_ns - report.echo_ns))
        if was_behind or follower.delivery_ns:
            lag_ns = self._lag_ns(peer, now_ns, report.applying_ns)
            follower.note_lag(now_ns, lag_ns)
            if self._raft.tracker.progress[peer].state is ProgressState.REPLICATE:
                distance_ns = self._round_trips.to_ns(peer) // 2
                self._peak_ns = max(self._peak_ns, lag_ns - distance_ns)
        follower.applied_index = report.applied_index
        follower.reported_ns = now_ns if report.applied_index >= self.elected_index else None
        if report.applied_index >= follower.delivery_index or follower.reported_ns is None:
            follower.delivery_ns = 0

    def _lag_ns(self, peer: int, now_ns: int, applying_ns: int) -> int:
        """Return the lag so far of the writes that a follower had not applied at its last report."""
        follower = self._followers[peer]
        round_trip_ns = self._round_trips.to_ns(peer)
        undelivered_ns = self.age_ns(now_ns, max(follower.match_index, follower.applied_index))
        # The leader's times include the way back.
        delivery_ns = max(follower.delivery_ns, undelivered_ns, round_trip_ns) - round_trip_ns // 2
        # Lost heartbeats or a damaged log delay a write outside of both parts. A healthy follower needs one
        # heartbeat to hear of the commit, and one to report.
        excused_ns = 2 * (self._timing.heartbeat_ms * 1_000_000 + round_trip_ns) + _LAZY_NS
        return max(delivery_ns + applying_ns, self.age_ns(now_ns, follower.applied_index) - excused_ns)

    def age_ns(self, now_ns: int, index: int) -> int:
        """Return how long ago this leader acknowledged the entry after `index`; 0: it has not."""
        if self.elected_index <= index < self._progress.applied_index:
            return self._acknowledged.behind_ns(now_ns, index)
        return 0

    def highest_ns(self, peer: int, seconds: int = RECENT_S) -> int | None:
        """On a leader: return a follower's highest lag in the last seconds; 0: it had no write to show.

        None: unknown. The follower is silent, doesn't report, or lacks writes of an earlier leader.
        """
        follower = self._followers[peer]
        now_ns = self._now_ns()
        silent_ns_max = self._timing.election_timeout_ms * 1_000_000
        if follower.reported_ns is None or now_ns - follower.reported_ns > silent_ns_max:
            return None
        lags_ns = [lag_ns for second, lag_ns in follower.peaks if second >= now_ns // _SECOND_NS - seconds]
        if follower.applied_index < self._progress.applied_index:
            lags_ns.append(self._lag_ns(peer, now_ns, 0))
        return max(lags_ns, default=0)
