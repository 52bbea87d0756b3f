"""A peer that answers requests to replace a member as a test says."""

from __future__ import annotations

from collections.abc import Callable

from raftstate.server.machine.types import MACHINE_VERSION
from raftstate.server.node.peers.frames import Hello, Welcome
from raftstate.server.node.peers.links import LinkEvents, LocalPeer, PeerLinks
from raftstate.server.node.peers.messages import PeerBody, ReplaceReply, ReplaceRequest

HOST = "127.0.0.1"


class Peer:
    """A node whose links answer each ReplaceRequest as the test says."""

    def __init__(
        self, node_id: int, wiped_address: str, answer: Callable[[int], ReplaceReply | None]
    ) -> None:
        self.hellos: list[Hello] = []
        self.requests: list[ReplaceRequest] = []
        self.refuse = Welcome()
        events = LinkEvents(
            body=lambda sender, body: self._asked(sender, body, answer),
            turn=lambda: None,
            met=lambda _peer, _version: None,
            lost=lambda _peer: None,
            refused=lambda _peer, _welcome: None,
            admit=self._admit,
            takes=lambda _peer, _incarnation, _body: True,
        )
        self.links = PeerLinks(
            LocalPeer(77, node_id, 1, MACHINE_VERSION), {1: (wiped_address,)}, events, seed=node_id
        )

    def _admit(self, hello: Hello) -> Welcome:
        self.hellos.append(hello)
        return self.refuse

    def _asked(self, sender: int, body: PeerBody, answer: Callable[[int], ReplaceReply | None]) -> None:
        assert isinstance(body, ReplaceRequest)
        self.requests.append(body)
        self.links.set_peers({sender: (body.peer_address,)})
        reply = answer(body.incarnation)
        if reply is not None:
            self.links.send(sender, reply)
