"""A simulated cluster moves to machine version 7 only on request, and then refuses shortened requests."""

from __future__ import annotations

import pytest

from chaos.sim.world.clock import MS
from chaos.sim.world.cluster import SimCluster, SimNode, was_applied
from raftstate.pb.v1.pipeline_pb2 import Command, CommandBatch
from raftstate.server.machine.commands.version_gate import shorten
from raftstate.server.machine.types import LONG_SINCE, USUAL_MACHINE_VERSION, Batch, MoveTo
from raftstate.server.node.peers.messages import MoveRequest, Outcome, PeerBody, Rejected
from tests.server.node.consensus.rig import proposed, versions

STAYED = [USUAL_MACHINE_VERSION] * 3
MOVED = [LONG_SINCE] * 3


def settled() -> tuple[SimCluster, SimNode, SimNode, SimNode]:
    """Return an idle cluster, its leader and its followers."""
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    cluster.run_for(1)
    follower, other = (node for node in cluster.nodes.values() if node is not leader)
    return cluster, leader, follower, other


def ask(node: SimNode) -> None:
    node.driver.housekeeping.ask_to_move(LONG_SINCE)


def restart(cluster: SimCluster, node: SimNode, *, knows: int) -> None:
    cluster.crash(node.id)
    node.knows = knows
    node.start()


def has_logged_move(node: SimNode) -> bool:
    return any(MoveTo(LONG_SINCE) in items for items in proposed(node))


def send_shortened(cluster: SimCluster, node: SimNode) -> list[Outcome]:
    """Submit the shortened delete of a long key, and wait for its outcome."""
    command = Command(serial=1, delete={"key": b"k" * 1_000})
    shorten(command)
    item = Batch(CommandBatch(commands=[command]).SerializeToString())
    outcomes: list[Outcome] = []
    node.driver.submit(item, 1, 5_000 * MS, outcomes.append, is_shortened=True)
    cluster.run_until(lambda: outcomes)
    return outcomes


def assert_refused_for_move(outcomes: list[Outcome]) -> None:
    (outcome,) = outcomes
    assert isinstance(outcome, Rejected)
    assert outcome.applied_never
    assert "another machine version" in repr(outcome)


@pytest.mark.parametrize("at_leader", [True, False])
def test_a_request_at_any_node_moves_the_cluster(at_leader: bool) -> None:
    cluster, leader, follower, _ = settled()
    ask(leader if at_leader else follower)
    cluster.run_until(lambda: versions(cluster) == MOVED)


def test_without_a_request_no_leader_moves_the_cluster() -> None:
    cluster, leader, _, _ = settled()
    cluster.run_for(5)
    restart(cluster, leader, knows=LONG_SINCE)
    cluster.elect()
    cluster.run_for(5)
    assert versions(cluster) == STAYED


@pytest.mark.parametrize("is_away", [True, False])
def test_a_request_is_dropped_for_good_while_a_member_is_old_or_away(is_away: bool) -> None:
    cluster, _, follower, other = settled()
    if is_away:
        cluster.crash(other.id)
    else:
        restart(cluster, other, knows=USUAL_MACHINE_VERSION)
    ask(follower)
    cluster.run_for(1)
    assert versions(cluster) == STAYED
    restart(cluster, other, knows=LONG_SINCE)
    cluster.run_for(5)
    assert versions(cluster) == STAYED
    ask(follower)
    cluster.run_until(lambda: versions(cluster) == MOVED)


@pytest.mark.parametrize(("knows", "requests"), [(USUAL_MACHINE_VERSION, 0), (LONG_SINCE, 1)])
def test_a_request_is_only_sent_to_a_leader_that_knows_it(knows: int, requests: int) -> None:
    cluster, leader, follower, _ = settled()
    follower.driver.housekeeping.note_version(leader.id, knows)
    sent: list[PeerBody] = []
    cluster.on_send = lambda _node, _to, body: sent.append(body)
    ask(follower)
    cluster.run_for(1)
    assert sent.count(MoveRequest(LONG_SINCE)) == requests


@pytest.mark.parametrize("at_leader", [True, False])
def test_a_shortened_request_is_applied_before_the_move_and_refused_after_it(at_leader: bool) -> None:
    cluster, leader, follower, _ = settled()
    node = leader if at_leader else follower
    assert was_applied(send_shortened(cluster, node))
    ask(leader)
    cluster.run_until(lambda: versions(cluster) == MOVED)
    assert_refused_for_move(send_shortened(cluster, node))


def test_a_shortened_request_is_refused_while_the_move_is_in_the_log() -> None:
    cluster, leader, follower, other = settled()
    follower.disk_delay_ms = other.disk_delay_ms = 100
    ask(leader)
    cluster.run_until(lambda: has_logged_move(leader))
    assert versions(cluster) == STAYED
    assert_refused_for_move(send_shortened(cluster, leader))


def test_a_new_leader_refuses_a_shortened_request_before_it_has_applied_an_earlier_move() -> None:
    cluster, leader, follower, other = settled()
    cluster.cut |= {(follower.id, leader.id), (other.id, leader.id)}  # so the move isn't committed
    ask(leader)
    cluster.run_until(lambda: has_logged_move(follower) and has_logged_move(other))
    cluster.crash(leader.id)
    successor = cluster.elect()
    assert versions(cluster) == STAYED
    assert_refused_for_move(send_shortened(cluster, successor))
    cluster.run_until(lambda: successor.machine.machine_version == LONG_SINCE)
