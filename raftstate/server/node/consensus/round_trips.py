"""Measures the round trips between a leader and its followers.

The measurements travel in heartbeats and their answers (`heartbeat_codec`). Safety never depends on them.
They choose a successor, and tell which bounded reads have no chance.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable

from raftstate.server.node.consensus.heartbeat_codec import Heartbeat, HeartbeatAnswer
from raftstate.server.raft.rawnode import RawNode
from raftstate.server.raft.reads import is_quorum_with
from raftstate.server.raft.roles import Role

SAMPLE_NS = 150_000_000
"""The minimum time between two samples."""
SAMPLES = 5
"""How many are kept. The shortest counts: a busy node delays some answers, and distance delays all."""
NEAR_NS = 10_000_000
"""Shorter times say more about the nodes' load than about their distance."""
LATE_TICKS = 10
"""How many of a node's last ticks show its load."""
LATE_FACTOR = 4
"""A node that is busy for long delays all answers, too. But unlike distance, it also delays its own ticks. So
a round trip is put down to load if it is at most `LATE_FACTOR` times the sum of both ends' longest delays in
their last ticks. The factor is needed because a tick waits for only a part of one turn of the event loop.
"""


class RoundTrips:
    """One node's knowledge of its distance to the others. `now_ns` is monotonic."""

    def __init__(self, raw: RawNode, now_ns: Callable[[], int], connected: Callable[[], set[int]]) -> None:
        self._raft = raw.raft
        self._now_ns = now_ns
        self._connected = connected
        self._late_ns = deque([0], maxlen=LATE_TICKS)
        self._samples_ns: dict[int, deque[int]] = defaultdict(lambda: deque(maxlen=SAMPLES))
        self._due_ns: dict[int, int] = {}
        self._echo_ns: dict[int, int] = {}
        self.by_peer = self._samples_ns, self._due_ns, self._echo_ns
        self._told_ns = 0

    def clear(self) -> None:
        """Forget everything, because the leader has changed."""
        for each in self.by_peer:
            each.clear()
        self._told_ns = 0

    def note_tick(self, late_ns: int) -> None:
        """Take note of how late a tick's timer has fired."""
        self._late_ns.append(max(0, late_ns))

    def time(self, peer: int, heartbeat: Heartbeat) -> None:
        """Time a heartbeat, if a sample is due."""
        now_ns = self._now_ns()
        if now_ns >= self._due_ns.get(peer, 0):
            self._due_ns[peer] = now_ns + SAMPLE_NS
            heartbeat.sent_ns = now_ns
            heartbeats_ns = 0 if is_quorum_with(self._raft, peer) else self._to_quorum_ns()
            heartbeat.confirmation_ns = self._steady_ns(peer) + heartbeats_ns

    def take_heartbeat(self, leader: int, heartbeat: Heartbeat) -> None:
        """Learn from a heartbeat of the present term."""
        if heartbeat.sent_ns:
            self._echo_ns[leader] = heartbeat.sent_ns
            self._told_ns = heartbeat.confirmation_ns

    def echo(self, leader: int, answer: HeartbeatAnswer) -> None:
        """Add the echo of a timed heartbeat to its answer."""
        answer.echo_ns = self._echo_ns.pop(leader, 0)
        answer.late_ns = max(self._late_ns) if answer.echo_ns else 0

    def take_answer(self, peer: int, answer: HeartbeatAnswer) -> None:
        """Learn from an answer of the present term."""
        if not answer.echo_ns:
            return
        sample_ns = max(1, self._now_ns() - answer.echo_ns)
        late_ns = answer.late_ns + max(self._late_ns)
        is_distance = sample_ns > LATE_FACTOR * late_ns  # load can't explain it
        is_short = sample_ns < max(NEAR_NS, self.to_ns(peer))
        if is_distance or is_short:
            self._samples_ns[peer].append(sample_ns)

    def to_ns(self, peer: int) -> int:
        """On a leader: return the round trip to a member; 0: unknown."""
        return min(self._samples_ns.get(peer, ()), default=0)

    def _steady_ns(self, peer: int) -> int:
        """Return the round trip to a member, or 0 while a single stall may have caused all its samples."""
        return self.to_ns(peer) if len(self._samples_ns.get(peer, ())) == SAMPLES else 0

    def confirmation_ns(self) -> int:
        """Return the least time that the confirmation of a read takes here; 0: unknown, or nodes are near."""
        least_ns = self._to_quorum_ns() if self._raft.state is Role.LEADER else self._told_ns
        return least_ns if least_ns >= NEAR_NS else 0

    def _to_quorum_ns(self) -> int:
        """Return the round trip to the nearest majority of connected voters; 0: unknown."""
        voters = self._raft.tracker.conf_state().voters
        times_ns = sorted(map(self._steady_ns, {self._raft.id, *self._connected()}.intersection(voters)))
        middle = len(voters) // 2
        return times_ns[middle] if middle < len(times_ns) else 0
