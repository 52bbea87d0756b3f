"""Waits for the outcomes of a simulated cluster, and reads its nodes' logs and states."""

from __future__ import annotations

import msgspec

from chaos.sim.world.cluster import SimCluster, SimNode, was_applied
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.types import BatchResult, Envelope, Item
from raftstate.server.node.peers.messages import Executed, Outcome
from raftstate.server.raft.types import EntryType


def done(cluster: SimCluster, outcomes: list[Outcome]) -> None:
    cluster.run_until(lambda: outcomes)
    assert was_applied(outcomes)
    assert isinstance(outcomes[0], Executed)
    assert isinstance(outcomes[0].result, BatchResult)
    assert [answer.fault for answer in outcomes[0].result.answers if answer.fault] == []


def proposed(node: SimNode) -> list[list[Item]]:
    """The items of all entries in a node's log, entry by entry."""
    entries = node.storage.entries(node.storage.first_index(), node.storage.last_index() + 1, 1 << 40)
    return [
        msgspec.msgpack.decode(entry.data, type=Envelope).items
        for entry in entries
        if entry.type is EntryType.NORMAL and entry.data
    ]


def versions(cluster: SimCluster) -> list[int]:
    return [node.machine.machine_version for node in cluster.nodes.values()]


def value_at(node: SimNode, key: str) -> bytes | None:
    pair = Reader(node.tables).get(key.encode())
    return None if pair is None else pair.value
