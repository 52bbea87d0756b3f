"""Elections, leaders and followers with slow or hung disks, in simulated time."""

from __future__ import annotations

import asyncio

import pytest

from chaos.sim.run.simulation import Simulation
from chaos.sim.world.cluster import SimCluster, SimNode, was_applied
from chaos.sim.world.throttle import HUNG
from raftstate.admin.doctor.cluster import check_reads
from raftstate.client import AsyncClient
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.types import CompactTo
from raftstate.server.metrics import probes
from raftstate.server.node.files.applier import StateApplier
from raftstate.server.node.peers.messages import PeerBody, Rejected
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import Message, MessageType
from tests.server.node.consensus.distances import connect, play


def started(size: int = 3, log_margin: int | None = None) -> tuple[SimCluster, SimNode, list[SimNode]]:
    cluster = SimCluster(size, 1, log_margin=log_margin)
    leader = cluster.elect()
    cluster.run_for(0.3)
    return cluster, leader, [node for node in cluster.nodes.values() if node is not leader]


def write_for(cluster: SimCluster, node: SimNode, seconds: int) -> None:
    for _ in range(2 * seconds):
        cluster.put(node.id, "k", timeout_s=30)
        cluster.run_for(0.5)


def why_not_ready(node: SimNode) -> str:
    return "; ".join(check.reason for check in probes.ready(node.driver) if check.reason)


@pytest.mark.case(145, 146)
@pytest.mark.parametrize("delays_s", [(0, 1.2), (1.2, 0), (0, 8), (8, 8), (0, 0, 4, 4), (4, 0, 0, HUNG)])
def test_one_election_is_enough_with_slow_disks_in_the_majority(delays_s: tuple[float, ...]) -> None:
    cluster, leader, others = started(len(delays_s) + 1)
    for node, delay_s in zip(others, delays_s, strict=True):
        node.log_throttle.set(delay_s)
    cluster.crash(leader.id)
    elected = cluster.elect()
    cluster.run_for(0.2)
    assert {node.driver.raw.raft.term for node in others} == {leader.driver.raw.raft.term + 1}
    written = cluster.put(elected.id, "k", timeout_s=30)
    cluster.run_until(lambda: written, 30)
    assert was_applied(written)


@pytest.mark.case(159)
def test_a_node_sends_no_entries_of_a_term_that_a_crash_would_let_it_win_again() -> None:
    cluster, leader, (hung, _) = started()
    term = leader.driver.raw.raft.term + 1
    hung.log_throttle.set(HUNG)
    leader.driver.transfer_leader(hung.id)
    cluster.run_for(0.1)
    raft = leader.driver.raw.raft
    assert (raft.term, raft.vote, raft.raft_log.last_entry_id().term) == (term, hung.id, term - 1)
    assert cluster.elect() is not hung


@pytest.mark.case(162)
def test_votes_for_a_log_that_a_crash_has_shortened_elect_nobody() -> None:
    cluster, leader, (forgetful, behind, slow, well) = started(5)
    cluster.cut.add((leader.id, behind.id))
    forgetful.log_throttle.set(HUNG)
    written = cluster.put(leader.id, "acknowledged")
    cluster.run_until(lambda: was_applied(written))
    slow.log_throttle.set(HUNG)
    cluster.put(leader.id, "k")  # the slow node's answers wait behind this write
    cluster.run_for(0.02)
    cluster.crash(leader.id)
    leader.start()
    cluster.run_until(lambda: forgetful.driver.raw.raft.state is Role.CANDIDATE, 0.1)
    cluster.run_for(0.01)
    for node in (leader, well, forgetful):
        cluster.crash(node.id)
    forgetful.log_throttle.set(0)
    forgetful.start()
    cluster.run_until(lambda: forgetful.driver.raw.raft.state is Role.PRE_CANDIDATE)
    slow.log_throttle.set(0.02)
    elected = cluster.elect()
    cluster.run_for(0.3)
    assert Reader(elected.tables).get(b"acknowledged")


def test_a_successor_takes_over_as_soon_as_its_slow_write_has_ended() -> None:
    cluster, leader, (slow, _) = started()
    for node in cluster.nodes.values():
        node.log_throttle.set(HUNG)
    cluster.put(leader.id, "k")
    cluster.run_for(0.7)
    leader.driver.transfer_leader(slow.id)
    for node in cluster.nodes.values():
        node.log_throttle.set(0)
    cluster.run_until(lambda: cluster.leader() is slow, 1)


@pytest.mark.case(147)
@pytest.mark.parametrize("delay_s", [0.7, pytest.param(7, marks=pytest.mark.gate)])
def test_a_leader_stays_if_all_disks_are_slow(delay_s: float) -> None:
    cluster, leader, _ = started()
    term = leader.driver.raw.raft.term
    for node in cluster.nodes.values():
        node.log_throttle.set(delay_s)
    write_for(cluster, leader, int(10 * delay_s))
    leader.log_throttle.set(2.2 * delay_s)  # as for a write that waits behind a compaction
    write_for(cluster, leader, int(5 * delay_s))
    assert (cluster.leader(), leader.driver.raw.raft.term) == (leader, term)
    assert {node.driver.disk.verdict for node in cluster.nodes.values()} == {"slow"}
    assert why_not_ready(leader) == ""


@pytest.mark.parametrize("fast", [0, 1])
def test_a_slow_leader_hands_over_to_the_fast_follower(fast: int) -> None:
    cluster, leader, others = started()
    term = leader.driver.raw.raft.term
    for node in (leader, others[1 - fast]):
        node.log_throttle.set(1.2)
    write_for(cluster, leader, 6)
    assert (cluster.leader(), leader.driver.raw.raft.term) == (others[fast], term + 1)


@pytest.mark.case(164)
def test_a_slow_leader_stays_if_the_only_fast_voter_may_not_lead() -> None:
    cluster, leader, (fast, slow) = started()
    term = leader.driver.raw.raft.term
    fast.driver.health.limit("disk", "little room", may_lead=False, as_last_resort=True)
    for node in (leader, slow):
        node.log_throttle.set(2.5)
    written = cluster.put(leader.id, "k", timeout_s=30)
    write_for(cluster, leader, 6)
    assert (cluster.leader(), leader.driver.raw.raft.term) == (leader, term)
    assert was_applied(written)


@pytest.mark.gate
@pytest.mark.parametrize("hung", ["log_throttle", "page_throttle"])
def test_a_hung_leader_makes_way_for_voters_that_lead_only_as_a_last_resort(hung: str) -> None:
    cluster, leader, others = started()
    for node in others:
        node.driver.health.limit("disk", "little room", may_lead=False, as_last_resort=True)
    getattr(leader, hung).set(HUNG)
    cluster.put(leader.id, "k")
    cluster.run_until(lambda: cluster.leader() in others, 30)


@pytest.mark.case(148)
def test_a_leader_whose_disk_the_majority_needs_stays_and_confirms_reads() -> None:
    cluster, leader, (dead, _) = started()
    cluster.crash(dead.id)
    leader.log_throttle.set(HUNG)
    write_for(cluster, leader, 6)
    read = cluster.read(leader.id)
    cluster.run_until(lambda: read)
    assert isinstance(read[0], int)
    assert "the disk hangs" in why_not_ready(leader)


@pytest.mark.case(149)
@pytest.mark.parametrize("earlier_apply_s", [0, 20])
def test_a_leader_that_can_t_apply_hands_over(earlier_apply_s: float) -> None:
    cluster, leader, others = started()
    for node in cluster.nodes.values():
        node.page_throttle.set(HUNG)
    cluster.put(leader.id, "k")
    cluster.run_for(earlier_apply_s)
    for node in cluster.nodes.values():
        node.page_throttle.set(0)
    cluster.run_for(0.3)
    leader.page_throttle.set(HUNG)
    written = cluster.put(leader.id, "k", timeout_s=60)
    cluster.run_for(6)
    assert cluster.leader() in others
    assert isinstance(written[0], Rejected)
    assert not written[0].applied_never
    assert "applying takes long" in why_not_ready(leader)
    assert "disk" not in why_not_ready(leader)


@pytest.mark.gate
@pytest.mark.case(166)
def test_a_node_that_can_t_apply_lets_voters_with_slow_logs_win_the_election() -> None:
    cluster, leader, (hung, other) = started(log_margin=100)
    hung.page_throttle.set(HUNG)
    write_for(cluster, leader, 4)
    for node in (leader, other):
        node.log_throttle.set(4)
    write_for(cluster, leader, 10)
    cluster.crash(leader.id)
    leader.start()
    cluster.run_until(cluster.leader, 60)
    assert cluster.leader() is not hung


@pytest.mark.gate
def test_a_node_that_can_t_apply_is_elected_if_only_it_has_the_whole_log() -> None:
    cluster, leader, (hung, behind) = started(log_margin=100)
    hung.page_throttle.set(HUNG)
    cluster.cut.add((leader.id, behind.id))
    write_for(cluster, leader, 4)
    cluster.crash(leader.id)
    cluster.run_until(lambda: cluster.leader() is behind, 60)


@pytest.mark.case(151)
def test_a_long_apply_on_all_nodes_is_no_alarm() -> None:
    cluster, leader, _ = started()
    for node in cluster.nodes.values():
        node.page_throttle.set(20)
    write_for(cluster, leader, 7)
    assert cluster.leader() is leader
    assert {node.driver.health.alarms for node in cluster.nodes.values()} == {()}


@pytest.mark.gate
@pytest.mark.case(165)
@pytest.mark.parametrize("delay_s", [2, 4])
def test_a_leader_stays_if_all_nodes_apply_slowly_until_only_it_hangs(delay_s: float) -> None:
    cluster, leader, others = started(5, log_margin=50)
    term = leader.driver.raw.raft.term
    for node in cluster.nodes.values():
        node.page_throttle.set(delay_s)
    write_for(cluster, leader, 40)
    assert (cluster.leader(), leader.driver.raw.raft.term) == (leader, term)
    leader.page_throttle.set(HUNG)
    write_for(cluster, leader, int(15 * delay_s))
    assert cluster.leader() in others


@pytest.mark.gate
@pytest.mark.parametrize("flaw", ["slow log", "little room"])
def test_a_leader_that_applies_slowly_stays_if_the_other_voter_is_no_better(flaw: str) -> None:
    cluster, leader, (other,) = started(2, log_margin=50)
    term = leader.driver.raw.raft.term
    leader.page_throttle.set(4)
    if flaw == "slow log":
        other.log_throttle.set(4)
    else:
        other.driver.health.limit("disk", flaw, may_lead=False, as_last_resort=True)
    write_for(cluster, leader, 40)
    assert (cluster.leader(), leader.driver.raw.raft.term) == (leader, term)


@pytest.mark.parametrize("file", ["log", "state"])
def test_a_node_with_a_hung_disk_is_live_but_not_ready_until_it_recovers(file: str) -> None:
    cluster, leader, (ill, well) = started(log_margin=100)
    throttle = ill.log_throttle if file == "log" else ill.state_throttle
    throttle.set(HUNG)
    write_for(cluster, leader, 13)
    assert f"the disk hangs: a write of the {file}" in why_not_ready(ill)
    assert not any(check.reason for check in probes.alive(ill.driver, ill.local_ns()))
    assert why_not_ready(leader) == why_not_ready(well) == ""
    throttle.set(0)
    write_for(cluster, leader, 1)
    assert (why_not_ready(ill), ill.driver.health.alarms, ill.driver.disk.verdict) == ("", (), "ok")


def test_lost_entries_are_not_blamed_on_the_disk() -> None:
    cluster, leader, (starved, _) = started()

    def lose_entries(_sender: int, to: int, body: PeerBody) -> list[float]:
        return (
            [] if to == starved.id and isinstance(body, Message) and body.type is MessageType.APP else [0.001]
        )

    cluster.tamper = lose_entries
    write_for(cluster, leader, 6)
    assert why_not_ready(starved).endswith("check its connection to the leader")
    cluster.isolate(starved.id)
    cluster.run_for(2)
    assert (starved.driver.disk.verdict, starved.driver.health.alarms) == ("ok", ())


def test_a_long_snapshot_is_not_blamed_on_the_disk() -> None:
    cluster, leader, (behind, _) = started(log_margin=1)
    cluster.crash(behind.id)
    write_for(cluster, leader, 5)
    behind.state_throttle.set(2)  # building the new state takes long
    behind.start()
    cluster.run_until(lambda: behind.driver.health.alarms)
    assert "it catches up from a snapshot; wait for that" in why_not_ready(behind)
    assert behind.driver.disk.verdict == "ok"


def test_an_idle_leader_ends_leases_between_the_slices_of_a_cold_sweep(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster, leader, _others = started()
    for _ in range(20):
        cluster.put(leader.id, "k")
    cluster.grant(leader.id, [7], 3_000)
    cluster.run_for(0.1)
    for pause in ("PAUSE_S", "PAUSE_BUSY_S"):  # so that no tick falls between two slices
        monkeypatch.setattr(f"raftstate.server.node.files.sweep.{pause}", 0)
    applier = leader.driver.world.applier
    assert isinstance(applier, StateApplier)
    applier.sweep._is_cold, applier.sweep._changes = True, 1
    leader.page_throttle.set(0.5)
    leader.driver.proposals.propose_own([CompactTo(leader.machine.revision)])
    cluster.run_until(lambda: not leader.machine.lease_count, 30)
    assert leader.machine.sweep_pending


@pytest.mark.case(152)
def test_a_pause_is_not_blamed_on_the_disk() -> None:
    cluster, node, _ = started(1)
    node.log_throttle.set(HUNG)  # the log's thread stands still, too
    cluster.put(node.id, "k")
    cluster.run_for(0.001)
    node.pause()
    cluster.run_for(10)
    node.resume()
    cluster.run_for(0.001)
    assert node.driver.disk.verdict == "ok"


@pytest.mark.gate
@pytest.mark.case(150)
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_client_goes_on_while_its_node_s_disk_hangs(role: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("chaos.sim.run.wire.BREAKS", 0)  # the client must leave by itself

    async def act(sim: Simulation, client: AsyncClient) -> None:
        ill = next(node for node in await client.status() if node.role == role)
        watcher = connect(sim, tuple(client.endpoints))  # a writer would notice the trouble by itself
        watcher.read_from(ill.endpoint)
        async with watcher, watcher.watch("news") as watch:
            sim.cluster.nodes[ill.node_id].log_throttle.set(HUNG)
            told = asyncio.create_task(watch.next(timeout=60))
            await client.put("news", b"")
            done, _ = await asyncio.wait([told], timeout=7)
            told.cancel()
            assert done
            assert told.result()
        finding = await check_reads(client, await client.status(), 2)
        assert finding.advice == f"check {ill.name}'s disk"

    play(1, act)


@pytest.mark.gate
def test_a_new_client_writes_although_each_write_takes_seconds() -> None:
    async def act(sim: Simulation, client: AsyncClient) -> None:
        for node in sim.cluster.nodes.values():
            node.log_throttle.set(3)
        async with connect(sim, tuple(client.endpoints)) as new:
            assert await new.put("k", b"", timeout=30)

    play(1, act)


@pytest.mark.gate
def test_a_leader_hands_over_if_all_disks_hung_and_only_its_own_stays_so() -> None:
    cluster, leader, others = started()
    for node in cluster.nodes.values():
        node.log_throttle.set(HUNG)
    cluster.put(leader.id, "k")
    cluster.run_for(15)
    for node in others:
        node.log_throttle.set(0)
    cluster.run_for(7)
    assert cluster.leader() in others
