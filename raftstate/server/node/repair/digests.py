"""Compares the digests of this node's state with those of other nodes, to find states that differ.

Each applied entry changes the digest, and the digest depends on all entries before. So once two nodes have
applied an entry differently, their digests differ from that index on. Each node keeps its digests in memory,
at every 64th index and at its latest ones. About once a second it sends the new ones to its peers.

    a majority of the voters agrees on another digest than this node's   it has diverged: see `Integrity`
    nodes differ, and no majority agrees                                 the nodes only report it

No digest is on disk. After a start, a node compares from the next index that its peers send. When a node's
state did not result from applying alone (after a start, an installed snapshot or a repair), it draws a new
`life`. Its earlier digests are then void.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from raftstate.server.machine.types import EntryResult
from raftstate.server.node.peers.messages import Digests
from raftstate.server.raft.quorum import is_majority
from raftstate.server.raft.types import ConfState

POINT_INDEXES = 64
"""Distance between the indexes whose digests are kept and sent."""
POINTS_MAX = 1024
"""The most digests kept for each node. They cover the last 65,536 entries. A node that is further behind is
compared when it has caught up."""
RECENT_INDEXES = 4096
"""A node keeps the digests of this many of its own last entries. It compares them with a peer's latest
digest, and with a copy of the state that was brought up to date from the log."""
SEND_POINTS_MAX = 256
"""The most digests in one message. That is several times what a busy second produces."""


class DigestHistory:
    """A limited number of points (index, digest), in ascending order. The oldest points are dropped."""

    def __init__(self, points_max: int) -> None:
        self._points_max = points_max
        # A plain dict would search through thousands of deleted slots for its oldest point.
        self._digests: OrderedDict[int, int] = OrderedDict()
        self._last_index = -1

    def add(self, index: int, digest: int) -> None:
        """Add a point. It is ignored if its index is not higher than the last one."""
        if index <= self._last_index:
            return
        self._last_index = index
        self._digests[index] = digest
        if len(self._digests) > self._points_max:
            self._digests.popitem(last=False)

    def get(self, index: int) -> int | None:
        """Return the digest at an index. None: it is not known."""
        return self._digests.get(index)

    def after(self, index: int) -> list[tuple[int, int]]:
        """Return all points after an index."""
        found = []
        for point_index, digest in reversed(self._digests.items()):
            if point_index <= index:
                break
            found.append((point_index, digest))
        return found[::-1]

    def indexes(self) -> set[int]:
        """Return the indexes of all points."""
        return set(self._digests)


class Divergence(NamedTuple):
    """A majority of the voters agrees on another digest than this node's at `log_index`."""

    log_index: int
    majority: frozenset[int]


class _Majority(NamedTuple):
    """A digest on which a majority of the voters agrees, and all nodes that have it."""

    digest: int
    nodes: frozenset[int]


class _Compared(NamedTuple):
    """The result of the latest comparison with one peer."""

    log_index: int
    equal: bool


class DigestExchange:
    """Exchanges digests with peers, and compares them.

    Args:
        life: a random number, drawn at each start.
        send: sends a message to a peer. Returns False if it was not sent.
        peers: returns the peers that understand the messages.
        conf_state: returns the present configuration.
        on_diverged: called when this node's state differs from a majority's. Only once until `replaced`.
    """

    def __init__(
        self,
        node_id: int,
        life: int,
        *,
        send: Callable[[int, Digests], bool],
        peers: Callable[[], Sequence[int]],
        conf_state: Callable[[], ConfState],
        on_diverged: Callable[[Divergence], None],
    ) -> None:
        self._node_id = node_id
        self._life = life
        self._send = send
        self._peers = peers
        self._conf_state = conf_state
        self._on_diverged = on_diverged
        self._theirs: dict[int, DigestHistory] = {}
        self._their_last_index = -1
        """No peer has sent a digest of a later index."""
        self._lives: dict[int, int] = {}
        self._last_sent: dict[int, int] = {}
        """For each peer, the last index whose digest was sent to it."""
        self._compared: dict[int, _Compared] = {}
        self.by_peer = self._theirs, self._lives, self._last_sent, self._compared
        self.replaced(life)

    def replaced(self, life: int) -> None:
        """Drop this node's digests, because its state was replaced. `life`: a new random number."""
        self._life = life
        self._own = DigestHistory(POINTS_MAX)
        self._recent = DigestHistory(RECENT_INDEXES)
        self._compared.clear()
        self._last_sent.clear()
        self.agreed_index = 0
        """The last index at which this node's digest was the same as a majority's."""
        self._has_diverged = False

    # -- noting and sending digests

    def applied(self, results: Sequence[EntryResult]) -> None:
        """Note the digests of applied entries."""
        for result in results:
            self.note(result.index, result.digest)

    def note(self, index: int, digest: int) -> None:
        """Note this node's digest at one index, and compare it with those of peers."""
        self._recent.add(index, digest)
        if index % POINT_INDEXES == 0:
            self._own.add(index, digest)
        if index > self._their_last_index:
            return
        for peer, history in self._theirs.items():
            theirs = history.get(index)
            if theirs is not None:
                self._compare(peer, index, digest, theirs)

    def received(self, sender: int, digests: Digests) -> None:
        """Note the digests that a peer has sent, and compare them with this node's."""
        if self._lives.get(sender) != digests.life:
            self._lives[sender] = digests.life
            self._theirs[sender] = DigestHistory(POINTS_MAX)
            self._compared.pop(sender, None)
            self._last_sent.pop(sender, None)  # it may have restarted, and lost this node's digests
        history = self._theirs[sender]
        for index, theirs in digests.points:
            history.add(index, theirs)
            self._their_last_index = max(self._their_last_index, index)
            own = self._own_digest_at(index)
            if own is not None:
                self._compare(sender, index, own, theirs)

    def broadcast(self, applied_index: int, digest: int) -> None:
        """Send new digests to the peers. The present one is included, so that nodes are compared even if
        there are few writes."""
        if self._recent.get(applied_index) != digest:
            self.note(applied_index, digest)
        for peer in self._peers():
            last_sent = self._last_sent.get(peer, -1)
            if last_sent >= applied_index:
                continue
            points = self._own.after(last_sent)[-SEND_POINTS_MAX:]
            if applied_index > (points[-1][0] if points else 0):
                points.append((applied_index, digest))
            if points and self._send(peer, Digests(self._life, points)):
                self._last_sent[peer] = points[-1][0]

    # -- results

    def dispute(self) -> str:
        """Return a sentence about nodes whose states differ from this one's. Empty: no such node is known."""
        members = self._conf_state().all_ids()
        for peer, (index, equal) in self._compared.items():
            if equal or peer not in members:
                continue
            groups: dict[int, list[int]] = {}
            for node, digest in sorted(self._digests_at(index).items()):
                groups.setdefault(digest, []).append(node)
            sides = " against ".join("/".join(map(str, nodes)) for nodes in groups.values())
            what = f"the nodes' states differ at log index {index} (nodes {sides})"
            if any(self._is_majority(nodes) for nodes in groups.values()):
                return f"{what}: nodes that differ from the majority answer no reads, and rebuild their state"
            return (
                f"{what}, and no majority of the voters agrees on one, so that none is rebuilt: start the "
                "nodes that are missing; if none are, compare `raftstate check` of the nodes' directories, "
                "keep the right one, and replace the others (`raftstate member replace`)"
            )
        return ""

    def contradicts(self, index: int, digest: int, nodes: frozenset[int]) -> bool | None:
        """Return whether `digest` differs from the digests that all `nodes` have at an index.

        If `nodes` is empty, it is compared with this node's own digest. None: no digest is known there.
        """
        known = self._digests_at(index)
        theirs = {known[node] for node in nodes or {self._node_id} if node in known}
        return digest not in theirs if theirs else None

    def sources(self) -> list[int]:
        """Return the nodes whose state may replace this node's if that is damaged. These nodes agree with
        this one, or belong to a majority that agrees."""
        found = {peer for peer, compared in self._compared.items() if compared.equal}
        indexes = set().union(*(history.indexes() for history in self._theirs.values()))
        for index in sorted(indexes, reverse=True):
            majority = self._majority(self._digests_at(index))
            if majority is not None:
                found |= majority.nodes
                break
        return sorted((found & self._conf_state().all_ids()) - {self._node_id})

    def _compare(self, peer: int, index: int, own: int, theirs: int) -> None:
        known = self._compared.get(peer)
        if known is None or known.log_index <= index:
            self._compared[peer] = _Compared(index, own == theirs)
        majority = self._majority(self._digests_at(index))
        if majority is None:
            return
        if majority.digest == own:
            self.agreed_index = max(self.agreed_index, index)
        elif not self._has_diverged:
            self._has_diverged = True
            self._on_diverged(Divergence(index, majority.nodes))

    def _own_digest_at(self, index: int) -> int | None:
        own = self._own.get(index)
        return self._recent.get(index) if own is None else own

    def _digests_at(self, index: int) -> dict[int, int]:
        found = {peer: history.get(index) for peer, history in self._theirs.items()}
        found[self._node_id] = self._own_digest_at(index)
        return {node: digest for node, digest in found.items() if digest is not None}

    def _majority(self, digests: Mapping[int, int]) -> _Majority | None:
        for digest in set(digests.values()):
            nodes = frozenset(node for node, node_digest in digests.items() if node_digest == digest)
            if self._is_majority(nodes):
                return _Majority(digest, nodes)
        return None

    def _is_majority(self, nodes: Sequence[int] | frozenset[int]) -> bool:
        state = self._conf_state()
        return bool(state.voters) and is_majority(state, nodes)
