"""Sends appends to followers, and measures how far behind they are.

The core announces each new commit index at once. Followers that nobody reads from learn it from the next
append or heartbeat instead, because these announcements would be half of all messages. The others get them,
but don't answer them. While no follower has readers, the core doesn't even make them.

A follower's log is behind by the age of the oldest entry that it lacks. For its lag, see `consensus.lag`.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from operator import itemgetter

from raftstate.server.node.environment import World
from raftstate.server.raft.follower import NO_ANSWER
from raftstate.server.raft.progress import ProgressState
from raftstate.server.raft.rawnode import RawNode
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import Message

READ_HEARTBEATS = 3
"""For so many heartbeats after it asked for a read index, a follower gets each commit index at once. While
reads or watches need new entries, it asks at least once per heartbeat.
"""
FINE_NS = 1_000_000
"""The minimum time between two fine samples of the log's length."""
FINE_MAX = 2_000
"""How many of them are kept. They cover at least the last two seconds."""
COARSE_NS = 100_000_000
"""The minimum time between two coarse samples."""
COARSE_MAX = 6_000
"""They cover at least the last ten minutes. If a follower is further behind, the age of the oldest sample is
reported.
"""
_NEVER_NS = -1 << 63
_INDEX = itemgetter(0)


class Appends:
    """Sends the appends of one node. Call everything on the driver's thread."""

    def __init__(self, raw: RawNode, world: World, heartbeat_ns: int) -> None:
        self._raw = raw
        self._clock = world.clock
        self._network = world.network
        self._heartbeat_ns = heartbeat_ns
        self._asked_ns: dict[int, int] = {}
        """When each follower last asked for a read index (monotonic)."""
        self._last_asked_ns = _NEVER_NS
        self._entries_ns: dict[int, int] = {}
        """When entries were last sent to each follower (monotonic)."""
        self._withheld: dict[int, Message] = {}
        """The last append for each follower, if it was not sent."""
        self.by_peer = self._asked_ns, self._entries_ns, self._withheld

    def asked(self, peer: int) -> None:
        """Take note that a follower has asked for a read index, and send it the withheld append."""
        self._last_asked_ns = self._clock.monotonic_ns()
        self._asked_ns[peer] = self._last_asked_ns
        self._raw.announce_commits()
        withheld = self._withheld.pop(peer, None)
        if withheld is not None:
            self._network.send(peer, withheld)

    def send(self, message: Message) -> None:
        """Send an append, unless it has no entries and nobody waits for it."""
        self._withheld.pop(message.to, None)
        if message.entries:
            self._entries_ns[message.to] = self._clock.monotonic_ns()
        elif not self._needs_answer(message):
            recent_ns = self._clock.monotonic_ns() - READ_HEARTBEATS * self._heartbeat_ns
            if self._asked_ns.get(message.to, _NEVER_NS) <= recent_ns:
                self._withheld[message.to] = message
                self._raw.raft.announces_commits = self._last_asked_ns > recent_ns
                return
            message.context = NO_ANSWER
        if not self._network.send(message.to, message):
            self._raw.report_unreachable(message.to)

    def send_all(self) -> None:
        """Send the withheld appends, because all followers need the newest commit index."""
        for message in self._withheld.values():
            self._network.send(message.to, message)
        self._withheld.clear()

    def _needs_answer(self, message: Message) -> bool:
        """Return whether an append without entries does more than announce a commit."""
        raft = self._raw.raft
        peer = message.to
        progress = raft.tracker.progress.get(peer)
        if raft.state is not Role.LEADER or progress is None or progress.state is not ProgressState.REPLICATE:
            return True  # it asks where the peer's log matches
        if message.index <= progress.match:
            return False
        # The peer has not acknowledged earlier entries, and may have missed them.
        return self._clock.monotonic_ns() - self._entries_ns.get(peer, 0) >= self._heartbeat_ns


class _Samples:
    """Records when the log reached which index, with a minimum time between two samples."""

    def __init__(self, interval_ns: int, samples_max: int) -> None:
        self._interval_ns = interval_ns
        self.samples: deque[tuple[int, int]] = deque(maxlen=samples_max)
        """(last index, time of the first entry after the previous sample), both ascending."""

    def note(self, now_ns: int, last_index: int) -> None:
        samples = self.samples
        if samples and now_ns - samples[-1][1] < self._interval_ns:
            samples[-1] = (last_index, samples[-1][1])
        else:
            samples.append((last_index, now_ns))


class LogAges:
    """Remembers when a leader's log, or the acknowledged part of it, reached which index."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Forget everything, because the leader has changed."""
        self._fine = _Samples(FINE_NS, FINE_MAX)
        self._coarse = _Samples(COARSE_NS, COARSE_MAX)

    def note(self, now_ns: int, last_index: int) -> None:
        """Note that the log has grown to `last_index`."""
        self._fine.note(now_ns, last_index)
        self._coarse.note(now_ns, last_index)

    def behind_ns(self, now_ns: int, match_index: int) -> int:
        """Return the age of the first entry after `match_index`, in ns; 0: there is none.

        The result is too high by at most the time between two samples. Entries that are older than this
        node's leadership count from its beginning.
        """
        for samples in (self._fine.samples, self._coarse.samples):
            # Most followers lack only the newest entries, and the middle of a deque is slow to reach.
            is_near = len(samples) > 1 and samples[-2][0] <= match_index
            position = bisect_right(samples, match_index, len(samples) - 1 if is_near else 0, key=_INDEX)
            if position == len(samples):
                return 0
            if position > 0:  # otherwise the entry may be older than the first sample
                break
        _, appended_ns = samples[position]
        return max(0, now_ns - appended_ns)
