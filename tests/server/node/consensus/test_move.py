"""A simulated cluster moves to machine version 7 by itself, also beside nodes of 0.8.0."""

from __future__ import annotations

import pytest

from chaos.sim.world.cluster import SimCluster, SimNode
from raftstate.pb.v1.pipeline_pb2 import Command, CommandBatch
from raftstate.server.machine.types import KEYS_SINCE, LONG_SINCE, Batch
from raftstate.server.node.peers.messages import Forward, ForwardReply, MoveRequest, PeerBody, Rejected
from tests.server.node.consensus.rig import proposed, versions


def with_one_down() -> tuple[SimCluster, SimNode, SimNode, SimNode]:
    """Return a cluster at version 6, its leader, its follower, and the member that is down."""
    cluster = SimCluster(3, 1, machine_version=KEYS_SINCE)
    cluster.crash(3)
    leader = cluster.elect()
    cluster.run_for(5)
    return cluster, leader, cluster.nodes[3 - leader.id], cluster.nodes[3]


def test_a_cluster_moves_when_its_last_member_is_up() -> None:
    cluster, _, follower, down = with_one_down()
    follower.driver.housekeeping.ask_to_move(LONG_SINCE)
    cluster.run_for(1)
    assert versions(cluster) == [KEYS_SINCE] * 3
    down.start()
    cluster.run_until(lambda: versions(cluster) == [LONG_SINCE] * 3)


def test_only_a_follower_sends_a_request_to_move() -> None:
    cluster, leader, follower, _ = with_one_down()
    sent: list[tuple[int, PeerBody]] = []
    cluster.on_send = lambda _node, to, body: sent.append((to, body))
    for node in (leader, follower):
        node.driver.housekeeping.ask_to_move(LONG_SINCE)
    assert sent == [(leader.id, MoveRequest(LONG_SINCE))]


@pytest.mark.parametrize("is_shortened", [False, True])
def test_a_shortened_request_never_enters_the_log(is_shortened: bool) -> None:
    cluster, leader, follower, _ = with_one_down()
    sent: list[PeerBody] = []
    cluster.on_send = lambda _node, _to, body: sent.append(body)
    item = Batch(CommandBatch(commands=[Command(serial=1, delete={"key": b"k"})]).SerializeToString())
    leader.receive(follower.id, Forward(9, 1_000, 1, item=item, is_shortened=is_shortened))
    cluster.run_for(1)
    [reply] = [each for each in sent if isinstance(each, ForwardReply)]
    is_refused = isinstance(reply.rejected, Rejected) and reply.rejected.applied_never
    assert (is_refused, any(item in items for items in proposed(leader))) == (is_shortened, not is_shortened)
