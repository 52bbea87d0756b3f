"""Read-index requests that wait for proof that the leader still leads (Raft thesis, 6.4).

May live here: the queue, and counting the answers. Requests are numbered in order of arrival. A heartbeat
carries the number of the newest request. A peer that answers it confirms that request and all earlier ones,
whatever contexts their clients chose. A request is done when a quorum has confirmed it. No number is ever
used twice by a node, so late answers to an earlier round, or to a dropped request, confirm nothing.
"""

from __future__ import annotations

from raftstate.server.raft.config import ReadOnlyOption
from raftstate.server.raft.quorum import JointConfig
from raftstate.server.raft.types import Message


class ReadOnlyQueue:
    """The read-index requests of a leader that are not confirmed yet."""

    __slots__ = ("_acks", "_done", "option", "waiting")

    def __init__(self, option: ReadOnlyOption) -> None:
        self.option = option
        self._acks: dict[int, int] = {}
        """For each node, the highest number that it has confirmed."""
        self.waiting: list[tuple[Message, int]] = []
        """Each request with the commit index at its arrival. The first one has number `_done + 1`."""
        self._done = 0

    def add(self, commit: int, request: Message) -> None:
        """Queue `request`, which arrived when `commit` was the leader's commit index."""
        self.waiting.append((request, commit))

    def context(self) -> bytes:
        """The context for a heartbeat that confirms all waiting requests; empty if none wait."""
        return (self._done + len(self.waiting)).to_bytes(8, "little") if self.waiting else b""

    def acknowledge(self, node_id: int, context: bytes) -> None:
        """Record that `node_id` answered a heartbeat with this `context`. An empty one confirms nothing."""
        self._acks[node_id] = max(self._acks.get(node_id, 0), int.from_bytes(context, "little"))

    def take_confirmed(self, voters: JointConfig) -> list[tuple[Message, int]]:
        """Remove and return the requests that a quorum of `voters` has confirmed, each with its index."""
        confirmed = min(voters.committed_index(self._acks), self._done + len(self.waiting))
        if confirmed <= self._done:
            return []
        count = confirmed - self._done
        taken = self.waiting[:count]
        self.waiting = self.waiting[count:]
        self._done = confirmed
        return taken

    def drop(self) -> None:
        """Forget all requests and answers, because the role or the voters have changed."""
        self._done += len(self.waiting)
        self.waiting = []
        self._acks = {}
