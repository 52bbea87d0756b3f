"""Clusters in simulated time with a hanging or a full disk."""

from __future__ import annotations

import pytest

from chaos.sim.world.clock import MS
from chaos.sim.world.cluster import SimCluster, SimNode, was_applied
from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import Answer, BatchResult, Code
from raftstate.server.node.consensus.leadership import LOG_WRITE_STALL_NS, STEP_DOWN_NS
from raftstate.server.node.consensus.writes.gate import Writes
from raftstate.server.node.peers.messages import Executed, Outcome, PeerBody, Rejected
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import Message, MessageType

NO_ROOM = 1 << 62


class NoHandover(SimCluster):
    """A network that loses all TIMEOUT_NOW messages, so that no leader can hand over."""

    def deliver(self, sender: int, to: int, body: PeerBody) -> None:
        if not (isinstance(body, Message) and body.type is MessageType.TIMEOUT_NOW):
            super().deliver(sender, to, body)


def elected(cluster: SimCluster) -> tuple[SimCluster, SimNode, SimNode, SimNode]:
    """Wait for a leader. Return the cluster, the leader and the two followers."""
    leader = cluster.elect()
    cluster.run_for(0.1)
    one, two = (node for node in cluster.nodes.values() if node is not leader)
    return cluster, leader, one, two


def other_leader(cluster: SimCluster, than: SimNode) -> bool:
    leader = cluster.leader()
    return leader is not None and leader is not than


def has(node: SimNode, key: str) -> bool:
    return node.tables.get(Table.INDEX, key.encode()) is not None


@pytest.mark.case(68)
def test_a_leader_whose_log_write_hangs_steps_down_if_it_can_t_hand_over() -> None:
    cluster = NoHandover(3, 21)
    leader = cluster.elect()
    cluster.run_for(0.1)
    leader.disk_delay_ms = 20_000
    cluster.put(leader.id, "hanging", timeout_s=30)
    began_ns = cluster.time.now_ns
    cluster.run_until(lambda: leader.driver.raw.raft.state is not Role.LEADER, seconds=5)
    took_ns = cluster.time.now_ns - began_ns
    assert took_ns <= LOG_WRITE_STALL_NS + STEP_DOWN_NS + 100 * MS
    cluster.run_until(lambda: other_leader(cluster, leader), seconds=3)


@pytest.mark.gate
@pytest.mark.case(68)
def test_clients_are_served_while_one_disk_hangs_and_its_node_recovers() -> None:
    cluster = NoHandover(3, 22)
    leader = cluster.elect()
    cluster.run_for(0.1)
    leader.disk_delay_ms = 20_000  # a write takes 4 to 36 s
    hanging = cluster.put(leader.id, "hanging", timeout_s=3)
    cluster.run_for(0.002)
    leader.disk_delay_ms = 1
    cluster.run_until(lambda: other_leader(cluster, leader), seconds=5)
    term = cluster.elect().driver.raw.raft.term
    # The new leader serves later writes through this node. The client of the earlier write learns at its
    # deadline that the outcome is unknown.
    answered = cluster.put(leader.id, "later", timeout_s=3)
    cluster.run_until(lambda: answered and hanging, seconds=4)
    assert was_applied(answered)
    assert isinstance(hanging[0], Rejected)
    assert not hanging[0].applied_never
    cluster.run_until(lambda: has(leader, "hanging") and has(leader, "later"), seconds=40)
    assert cluster.elect().driver.raw.raft.term == term
    leader.driver.transfer_leader(leader.id)
    cluster.run_for(0.1)
    assert leader.failures == []


@pytest.mark.case(68)
def test_a_node_whose_disk_hangs_does_not_stand_for_election() -> None:
    cluster = SimCluster(3, 24)
    leader = cluster.elect()
    cluster.run_for(0.1)
    hung = next(node for node in cluster.nodes.values() if node is not leader)
    hung.disk_delay_ms = 100_000
    cluster.put(leader.id, "hanging")
    cluster.run_for(0.5)
    cluster.crash(leader.id)
    roles = set()
    for _ in range(300):
        cluster.run_for(0.01)
        roles.add(hung.driver.raw.raft.state)
    assert roles == {Role.FOLLOWER}


@pytest.mark.case(68)
def test_a_single_node_waits_for_its_disk() -> None:
    cluster = SimCluster(1, 23)
    node = cluster.elect()
    node.disk_delay_ms = 5_000
    outcomes = cluster.put(node.id, "a", timeout_s=30)
    cluster.run_until(lambda: outcomes, seconds=12)
    assert was_applied(outcomes)
    assert node.driver.raw.raft.state is Role.LEADER


def test_an_unfit_leader_hands_over_to_a_fit_follower() -> None:
    for seed in range(6):
        cluster = SimCluster(3, 30 + seed)
        leader = cluster.elect()
        cluster.run_for(0.1)
        others = [node for node in cluster.nodes.values() if node is not leader]
        unfit, fit = others if seed % 2 else reversed(others)
        unfit.driver.health.limit("disk", "full", may_lead=False)
        leader.driver.health.limit("disk", "full", may_lead=False)
        cluster.run_until(lambda fit=fit: fit.driver.raw.raft.state is Role.LEADER, seconds=3)  # type: ignore[misc]


def test_if_no_node_has_room_one_of_them_leads_nevertheless() -> None:
    """Below the hard floor of disk space reads go on, and linearizable reads need a leader."""
    cluster = SimCluster(3, 51)
    leader = cluster.elect()
    cluster.run_for(0.1)
    for node in cluster.nodes.values():
        node.driver.health.limit("disk", "full", may_lead=False, as_last_resort=True)
    cluster.crash(leader.id)
    cluster.run_until(cluster.leader, seconds=20)
    reads = cluster.read(cluster.elect().id)
    cluster.run_until(lambda: reads, seconds=2)
    assert isinstance(reads[0], int)
    # A node that has room again takes over. With a damaged log, in contrast, no node may lead.
    leading = cluster.elect()
    fit = next(node for node in cluster.nodes.values() if node.alive and node is not leading)
    fit.driver.health.lift("disk")
    cluster.run_until(lambda: fit.driver.raw.raft.state is Role.LEADER, seconds=5)
    fit.driver.health.limit("log", "damaged", may_lead=False)
    leading.driver.health.limit("log", "damaged", may_lead=False)
    cluster.run_for(1)
    cluster.crash(fit.id)
    leader.start()
    leader.driver.health.limit("log", "damaged", may_lead=False)
    cluster.run_for(30)
    assert cluster.leader() is None


def test_an_unfit_leader_hands_over_to_a_fit_node_that_comes_back() -> None:
    cluster, leader, fit, unfit = elected(SimCluster(3, 52))
    cluster.crash(fit.id)
    for node in (leader, unfit):
        node.driver.health.limit("disk", "full", may_lead=False, as_last_resort=True)
    cluster.run_for(3)
    assert cluster.leader() is leader
    fit.start()
    cluster.run_until(lambda: fit.driver.raw.raft.state is Role.LEADER, seconds=3)


def test_an_unfit_leader_soon_asks_a_node_again_that_was_not_ready_to_take_over() -> None:
    """For example, a node that has just started may hold a membership change that it has not applied yet."""
    cluster, leader, late, unfit = elected(SimCluster(3, 53))
    for node in (leader, late, unfit):
        node.driver.health.limit("disk", "full", may_lead=False, as_last_resort=True)
    cluster.run_for(1.2)
    assert cluster.leader() is leader
    late.driver.health.lift("disk")
    cluster.run_until(lambda: late.driver.raw.raft.state is Role.LEADER, seconds=2)


def test_an_unfit_leader_hands_over_once_the_follower_s_disk_keeps_up_again() -> None:
    cluster, leader, slow, away = elected(SimCluster(3, 54))
    cluster.crash(away.id)
    slow.disk_delay_ms = 900
    leader.driver.health.limit("state", "odd", may_lead=False, as_last_resort=True)
    for number in range(40):
        cluster.put(leader.id, f"k{number}")
        cluster.run_for(0.2)
    assert cluster.leader() is leader
    slow.disk_delay_ms = 1
    cluster.run_until(lambda: slow.driver.raw.raft.state is Role.LEADER, seconds=3)


def batch_of(*kinds: str) -> CommandBatch:
    batch = CommandBatch()
    for serial, kind in enumerate(kinds, 1):
        getattr(batch.commands.add(serial=serial), kind).key = b"k%d" % serial
    return batch


@pytest.mark.case(52)
def test_a_leader_with_little_room_refuses_puts_through_all_nodes_and_takes_deletions() -> None:
    cluster = SimCluster(3, 41)
    leader = cluster.elect()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    leader.driver.gate.set(Writes.FREEING, "little room", NO_ROOM)
    for node in (leader, follower):
        refused = cluster.submit(node.id, batch_of("put", "put"))
        deleted = cluster.submit(node.id, batch_of("delete"))
        mixed = cluster.submit(node.id, batch_of("put", "delete"))
        cluster.run_until(lambda: refused and deleted and mixed)  # noqa: B023 - it runs before the loop continues
        assert code_of(refused) is Code.RESOURCE_EXHAUSTED
        assert was_applied(deleted)
        assert isinstance(mixed[0], Executed)
        assert isinstance(mixed[0].result, BatchResult)
        answers = {answer.serial: answer for answer in mixed[0].result.answers}
        assert fault_code(answers[1]) is Code.RESOURCE_EXHAUSTED
        assert fault_code(answers.get(2)) is None
        assert not has(leader, "k1")
    leader.driver.gate.set(Writes.ALL, "", NO_ROOM)
    taken = cluster.submit(follower.id, batch_of("put"))
    cluster.run_until(lambda: taken)
    assert was_applied(taken)


def test_a_leader_without_room_refuses_every_write_and_confirms_reads() -> None:
    cluster = SimCluster(3, 42)
    leader = cluster.elect()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    leader.driver.gate.set(Writes.NONE, "no room", NO_ROOM)
    deleted = cluster.submit(follower.id, batch_of("delete"))
    read = cluster.read(follower.id)
    cluster.run_until(lambda: deleted and read)
    assert code_of(deleted) is Code.RESOURCE_EXHAUSTED
    assert isinstance(read[0], int)


def code_of(outcomes: list[Outcome]) -> Code:
    [outcome] = outcomes
    assert isinstance(outcome, Rejected)
    assert outcome.applied_never
    return outcome.fault.code


def fault_code(answer: Answer | None) -> Code | None:
    return answer.fault.code if answer is not None and answer.fault is not None else None
