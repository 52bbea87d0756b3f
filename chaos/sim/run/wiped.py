"""A node that has lost its log asks the others for its place (`raftstate.server.node.members.first_start`),
over slow connections. If it has lost its whole disk, it has no incarnation, and for all it knows, the cluster
may be new.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from chaos.sim.world.cluster import CLUSTER_ID
from raftstate.server.node.members.first_start import ASK_S
from raftstate.server.node.members.founding import hear
from raftstate.server.node.peers.frames import Channel, Hello
from raftstate.server.node.peers.messages import PeerBody, ReplaceReply, ReplaceRequest

if TYPE_CHECKING:
    from chaos.sim.run.observed import ObservedNode

LATE_ANSWERS, LATE_S = 0.3, (0.3, 1.5)
"""Share of slow answers, and how long they take. Meanwhile the node asks again."""
FIRST_INCARNATION = 1
"""The incarnation in the settings of every node, which never changes there."""
RESTARTS = 0.1
"""Share of its questions before which it was restarted."""


class WipedNode:
    """Asks until it gets a new incarnation.

    Args:
        node: the old node, whose process has ended.
        begin_anew: called with the new incarnation.
        is_empty: whether it has lost its whole disk, not only the log.
    """

    def __init__(
        self, node: ObservedNode, begin_anew: Callable[[int], None], *, is_empty: bool = False
    ) -> None:
        self._node = node
        self._incarnation = FIRST_INCARNATION if is_empty else node.incarnation
        self._founding = node.cluster.empty_directory(node.id) if is_empty else None
        self._begin_anew = begin_anew
        self._random = random.Random(f"{node.cluster.seed}/wiped/{node.id}/{node.incarnation}")
        self._heard: set[int] = set()
        self._request = self._begin()
        self._arrived_ns: dict[int, int] = {}
        """Peer -> when its last answer arrives. Answers arrive in order."""
        node.cluster.wiped[node.id] = self
        self._ask()

    def _begin(self) -> ReplaceRequest:
        node = self._node
        self._heard.clear()
        return ReplaceRequest(
            self._incarnation,
            node.addresses[0],
            1 + self._random.getrandbits(60),
            founding=self._founding,
        )

    def _ask(self) -> None:
        cluster = self._node.cluster
        if cluster.wiped.get(self._node.id) is not self:
            return
        if self._random.random() < RESTARTS:
            self._request = self._begin()
        for peer in list(cluster.nodes.values()):
            if peer.running and not peer.paused and not self._is_cut(peer):
                self._ask_peer(peer)
        cluster.time.call_later(ASK_S, self._ask)

    def _ask_peer(self, peer: ObservedNode) -> None:
        node, peer_access = self._node, peer.membership.peer_access
        hello = Hello(CLUSTER_ID, node.id, self._incarnation, peer.id, Channel.CONTROL, node.knows, True)
        welcome = peer_access.admit(hello)
        if welcome.refusal and self._founding is not None and welcome.incarnation > self._incarnation:
            self._incarnation = welcome.incarnation
            self._request = self._begin()
            return
        if welcome.refusal:
            node.simulation.violated("replacement", f"node {node.id} is turned away: {welcome.refusal}")
        if peer_access.takes(node.id, self._incarnation, self._request):
            peer.receive(node.id, msgspec.structs.replace(self._request, heard=peer.id in self._heard))

    def _is_cut(self, peer: ObservedNode) -> bool:
        pair = self._node.id, peer.id
        return bool({pair, pair[::-1]} & self._node.cluster.cut)

    def answer(self, peer: ObservedNode, reply: ReplaceReply) -> None:
        """A peer answers, possibly slowly."""
        time, epoch = self._node.cluster.time, peer.epoch
        delay_s = self._random.uniform(*LATE_S) if self._random.random() < LATE_ANSWERS else 0.001
        at_ns = max(time.now_ns + int(delay_s * 1e9), self._arrived_ns.get(peer.id, 0))
        self._arrived_ns[peer.id] = at_ns
        time.call_later(
            (at_ns - time.now_ns) / 1e9, lambda: self._take(peer.id, reply) if peer.epoch == epoch else None
        )

    def _take(self, sender: int, reply: ReplaceReply) -> None:
        wiped = self._node.cluster.wiped
        if reply.id != self._request.id or wiped.get(self._node.id) is not self:
            return
        self._heard.add(sender)
        if self._founding is not None and reply.founding is not None:
            self._founding = hear(self._founding, reply.founding)
            if self._founding.is_founded:
                self._node.simulation.violated("founding", f"node {self._node.id} founds its cluster again")
        if reply.incarnation > self._incarnation:
            del wiped[self._node.id]
            self._begin_anew(reply.incarnation)


class ToWiped:
    """The part of a node's network that leads to nodes without a log."""

    def __init__(self, node: ObservedNode) -> None:
        self._node = node

    def send(self, to: int, body: PeerBody) -> bool:
        """Hand a `ReplaceReply` to a wiped node. Return False for all other messages and receivers."""
        wiped = self._node.cluster.wiped.get(to)
        if wiped is None or not isinstance(body, ReplaceReply):
            return False
        wiped.answer(self._node, body)
        return True
