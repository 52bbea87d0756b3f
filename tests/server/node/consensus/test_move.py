"""A simulated cluster moves to machine version 7 by itself, also beside nodes of 0.8.0."""

from __future__ import annotations

import pytest

from chaos.sim.world.cluster import SimCluster, SimNode
from raftstate.pb.v1.pipeline_pb2 import Command, CommandBatch
from raftstate.server.machine.types import KEYS_SINCE, LONG_SINCE, Batch, MoveTo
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


def takes_shortened(cluster: SimCluster, leader: SimNode, sender: SimNode) -> bool:
    """Forward a request as 0.8.0 shortens it. Return whether it enters the log; else it must be refused."""
    sent: list[PeerBody] = []
    cluster.on_send = lambda _node, _to, body: sent.append(body)
    key = b"%d" % leader.driver.applied_index
    item = Batch(CommandBatch(commands=[Command(serial=1, delete={"key": key})]).SerializeToString())
    leader.receive(sender.id, Forward(9, 1_000, 1, item=item, is_shortened=True))
    cluster.run_for(1)
    [reply] = [each for each in sent if isinstance(each, ForwardReply)]
    is_refused = isinstance(reply.rejected, Rejected) and reply.rejected.applied_never
    assert is_refused != any(item in items for items in proposed(leader))
    return not is_refused


def has_logged_move(node: SimNode) -> bool:
    return [MoveTo(LONG_SINCE)] in map(list, proposed(node))


def test_a_shortened_request_is_taken_before_the_move_and_refused_after_it() -> None:
    cluster, leader, follower, down = with_one_down()
    assert takes_shortened(cluster, leader, follower)
    down.start()
    cluster.run_until(lambda: versions(cluster) == [LONG_SINCE] * 3)
    assert not takes_shortened(cluster, leader, follower)


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_a_shortened_request_is_refused_while_the_move_is_in_the_log(has_new_leader: bool) -> None:
    cluster, leader, follower, down = with_one_down()
    follower.disk_delay_ms = down.disk_delay_ms = 100
    down.start()
    cluster.run_until(lambda: has_logged_move(leader))
    if has_new_leader:
        cluster.cut |= {(follower.id, leader.id), (down.id, leader.id)}  # so the move isn't committed
        cluster.run_until(lambda: has_logged_move(follower))
        cluster.crash(leader.id)
        leader = cluster.elect()
    assert leader.machine.machine_version == KEYS_SINCE
    assert not takes_shortened(cluster, leader, down if leader is follower else follower)
