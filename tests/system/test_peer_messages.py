"""Simulated networks pass messages as objects, so they don't notice one that can't go on the wire."""

from __future__ import annotations

from typing import get_args

from raftstate.server.node.peers import frames
from raftstate.server.node.peers.messages import PeerBody


def test_each_message_between_nodes_has_a_kind_of_frame() -> None:
    assert set(get_args(PeerBody)) - frames._KINDS.keys() == set()
