"""Nodes that are far apart, and heartbeats that are rare: reads, leases and hand-overs in simulated time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from chaos.sim.run.simulation import Simulation
from chaos.sim.world.clock import MS
from chaos.sim.world.cluster import NotWithinError, SimCluster, SimNode
from raftstate.admin.doctor.cluster import check_reads
from raftstate.admin.doctor.finding import Verdict
from raftstate.client import AsyncClient
from raftstate.errors import DeadlineError, NoLeaderError
from raftstate.server.metrics.probes import alive
from raftstate.server.node.environment import Timing
from raftstate.server.node.peers.messages import PeerBody
from raftstate.server.node.service import ReadConsistency
from raftstate.server.raft.types import Message, MessageType
from tests.server.node.consensus.distances import DEFAULT, FAR, connect, play, spread
from tests.server.node.consensus.leases import LEASE, ended_ms, has_lease
from tests.server.node.consensus.rig import done


@pytest.mark.parametrize(("one_way_ms", "timing"), [(30, DEFAULT), (80, DEFAULT), (150, FAR), (400, FAR)])
def test_a_read_takes_one_round_trip_at_each_of_three_nodes(one_way_ms: int, timing: Timing) -> None:
    cluster, _leader = spread(*[one_way_ms / 2] * 3, timing=timing)
    for node in cluster.nodes.values():
        for _ in range(3):
            began_ns = cluster.time.now_ns
            outcomes = cluster.read(node.id)
            cluster.run_until(lambda outcomes=outcomes: outcomes)
            assert outcomes == [began_ns]
            round_trips = (cluster.time.now_ns - began_ns) / (2 * one_way_ms * MS)
            assert int(round_trips) == 1


def test_a_bounded_read_that_distance_rules_out_fails_at_once_unless_it_is_to_wait() -> None:
    async def act(sim: Simulation, client: AsyncClient) -> None:
        choices: list[tuple[Any, int]] = [("forward", 0), ("fail", 0), ("wait", 2)]
        for if_stale, seconds in choices:
            began_ns = sim.now_ns
            with pytest.raises(DeadlineError, match="raise max_lag_ms"):
                await client.get("k", consistency="bounded", if_stale=if_stale, timeout=2)
            assert (sim.now_ns - began_ns) / 1e9 == pytest.approx(seconds, abs=0.25)

    play(30, act)


def test_a_bounded_read_goes_on_to_the_leader_if_only_the_followers_are_too_far() -> None:
    async def act(sim: Simulation, client: AsyncClient) -> None:
        for endpoint in client.endpoints:
            async with connect(sim, (endpoint,)) as knows_one:
                await knows_one.status()
                began_ns = sim.now_ns
                pair = await knows_one.get("k", consistency="bounded", max_lag_ms=100)
            assert pair is not None
            assert pair.staleness_ms is not None
            assert (pair.staleness_ms <= 100, sim.now_ns - began_ns < 250 * MS) == (True, True)

    play(30, act)


def test_a_bounded_read_outlasts_a_stall_of_the_only_node_that_is_near_enough() -> None:
    async def act(sim: Simulation, client: AsyncClient) -> None:
        sim.cluster.elect().pause()
        pair = await client.get("k", consistency="bounded", max_lag_ms=100, timeout=10)
        assert pair is not None

    play(30, act)


def test_a_bounded_read_that_distance_rules_out_does_not_wait_for_a_node_that_is_down() -> None:
    async def act(sim: Simulation, client: AsyncClient) -> None:
        sim.cluster.crash(sim.cluster.elect().id % 3 + 1)
        began_ns = sim.now_ns
        with pytest.raises(DeadlineError, match="raise max_lag_ms"):
            await client.get("k", consistency="bounded", timeout=10)
        assert sim.now_ns - began_ns < 500 * MS

    play(30, act)


def seems_far(cluster: SimCluster) -> bool:
    return any(node.driver.round_trips.confirmation_ns() for node in cluster.nodes.values())


@pytest.mark.parametrize("busy", [(1,), (2,), (2, 3), (1, 2, 3)])
def test_busy_nodes_are_not_taken_for_distant_ones(busy: tuple[int, ...]) -> None:
    cluster, _ = spread(0, 0, 0)
    for turn in range(40):
        for node_id in busy:
            cluster.nodes[node_id].pause()
        cluster.run_for(0.1 + turn % 3 / 100)
        for node_id in busy:
            cluster.nodes[node_id].resume()
        assert not seems_far(cluster)


@pytest.mark.parametrize("pause_ms", range(1_000, 1_160, 40))
def test_a_follower_that_was_paused_is_not_taken_for_a_distant_one(pause_ms: int) -> None:
    cluster, _ = spread(0, 0, 0)
    cluster.nodes[2].pause()
    cluster.run_for(pause_ms / 1_000)
    cluster.nodes[2].resume()
    with pytest.raises(NotWithinError):
        cluster.run_until(lambda: seems_far(cluster), 1)


def test_the_first_slow_answers_to_a_new_leader_are_not_taken_for_distance() -> None:
    cluster, leader = spread(0, 0, 0)
    leader.driver.round_trips.clear()
    cluster.distance_s = lambda _sender, _to: 0.03
    cluster.run_until(lambda: leader.driver.round_trips.to_ns(2))
    cluster.distance_s = lambda _sender, _to: 0.0
    with pytest.raises(NotWithinError):
        cluster.run_until(lambda: seems_far(cluster), 1)


def test_a_near_node_does_not_judge_by_rights_whose_confirmation_has_stalled() -> None:
    async def act(sim: Simulation, _client: AsyncClient) -> None:
        def delay_answers(_sender: int, _to: int, body: PeerBody) -> list[float]:
            return [1.0 if isinstance(body, Message) and body.type is MessageType.READ_INDEX_RESP else 0.001]

        sim.cluster.tamper = delay_answers
        follower = sim.cluster.nodes[sim.cluster.elect().id % 3 + 1]
        with pytest.raises(NoLeaderError, match="can't confirm users"):
            await follower.serving.service.confirm_users(700, timeout_s=2.5)

    play(0, act)


def test_a_slow_bounded_read_reports_no_more_than_its_bound() -> None:
    async def act(sim: Simulation, _client: AsyncClient) -> None:
        service = sim.cluster.nodes[1].serving.service
        async with service.reader(ReadConsistency.BOUNDED, max_staleness_ms=50, timeout_s=1) as reader:
            await asyncio.sleep(0.1)
            assert reader.staleness_bound_us == 50_000

    play(1, act)


def test_rights_are_confirmed_at_every_distant_node() -> None:
    async def act(sim: Simulation, _client: AsyncClient) -> None:
        for node in sim.cluster.nodes.values():
            began_ns = sim.now_ns
            await node.serving.service.confirm_users(700, timeout_s=0.5)
            newest = node.serving.service.freshness.newest()
            assert newest is not None
            assert newest.asked_ns >= began_ns

    play(140, act)


def test_status_shows_the_round_trips_and_doctor_finds_a_node_that_answers_no_reads() -> None:
    async def act(sim: Simulation, client: AsyncClient) -> None:
        nodes = await client.status()
        peers = [peer for node in nodes for peer in node.progress]
        assert [peer.round_trip_ms for peer in peers] == [pytest.approx(162, abs=2)] * 2
        assert [peer.visibility_lag_ms for peer in peers] == [pytest.approx(81, abs=5)] * 2
        assert (await check_reads(client, nodes, 2)).verdict is Verdict.OK

        def lose_answers(_sender: int, to: int, body: PeerBody) -> list[float]:
            is_answer = isinstance(body, Message) and body.type is MessageType.READ_INDEX_RESP
            return [] if is_answer and to == peers[0].id else [0.001]

        sim.cluster.tamper = lose_answers
        finding = await check_reads(client, nodes, 2)
        assert (finding.verdict, finding.found[:3]) == (Verdict.FAILED, f"n{peers[0].id}:")

    play(80, act)


def test_a_follower_without_echoes_has_an_unknown_round_trip_and_is_not_taken_for_far() -> None:
    cluster, leader = spread(15, 15, 15)

    def without_echo(_node: SimNode, _to: int, body: PeerBody) -> None:
        if isinstance(body, Message) and body.type is MessageType.HEARTBEAT_RESP:
            body.index = 0

    cluster.on_send = without_echo
    cluster.run_for(1)
    leader.driver.round_trips.clear()
    cluster.run_for(1)
    assert leader.driver.round_trips.to_ns(2) == 0
    assert [node.driver.round_trips.confirmation_ns() for node in cluster.nodes.values()] == [0, 0, 0]


@pytest.mark.parametrize(
    ("to_middle_ms", "target", "successor"),
    [((0, 0, 80), 0, 2), ((0, 80, 0), 0, 3), ((0, 30, 10, 80, 80), 0, 3), ((0, 0, 80), 3, 3)],
)
def test_a_leader_hands_over_to_the_nearest_voter_unless_one_is_named(
    to_middle_ms: tuple[int, ...], target: int, successor: int
) -> None:
    cluster, leader = spread(*to_middle_ms)
    leader.driver.transfer_leader(target)
    cluster.run_for(1)
    assert cluster.elect().id == successor


def test_a_leader_hands_over_to_a_far_voter_if_the_near_one_is_behind() -> None:
    cluster, leader = spread(0, 80, 0)
    cluster.nodes[3].disk_delay_ms = 5_000
    done(cluster, cluster.put(leader.id, "k"))
    cluster.run_for(0.3)
    leader.driver.transfer_leader(0)
    assert leader.driver.leadership.transferred_to == 2


def test_a_write_waits_for_an_election_as_long_as_the_election_timeout_asks() -> None:
    cluster, leader = spread(0, 0, 0, timing=Timing(500, 2_500))
    cluster.isolate(leader.id)
    cluster.nodes[2].driver.raw.forget_leader()
    began_ns = cluster.time.now_ns
    done(cluster, cluster.put(2, "k", timeout_s=10))
    assert cluster.time.now_ns - began_ns > 1_600 * MS


@pytest.mark.parametrize("heartbeat_ms", [20, 80, 450, 1_000, 10_000])
def test_a_lease_ends_at_most_two_heartbeats_late(heartbeat_ms: int) -> None:
    cluster, leader = spread(0, 0, 0, timing=Timing(heartbeat_ms, max(400, 5 * heartbeat_ms)))
    for lease, ttl_ms in enumerate((1_000, 1_130, 5_000), 1):
        asked_ms = cluster.time.now_ns // MS
        done(cluster, cluster.grant(leader.id, [lease], ttl_ms))
        cluster.run_until(lambda lease=lease: not has_lease(leader, lease), 60)
        assert 0 <= cluster.time.now_ns // MS - asked_ms - ttl_ms <= 2 * heartbeat_ms


@pytest.mark.parametrize("heartbeat_ms", [1_000, 10_000])
def test_with_rare_heartbeats_a_paused_leader_reads_waiting_renewals_first(heartbeat_ms: int) -> None:
    cluster, leader = spread(0, 0, 0, timing=Timing(heartbeat_ms, 10 * heartbeat_ms))
    ttl_ms = 2 * heartbeat_ms
    done(cluster, cluster.grant(leader.id, [LEASE], ttl_ms))
    cluster.run_for(ttl_ms / 1_000 - 0.1)
    leader.pause()
    renewal = cluster.renew(leader.id, LEASE)
    cluster.run_for(3 * heartbeat_ms / 1_000)
    resumed_ms = cluster.time.now_ns // MS
    leader.resume()
    done(cluster, renewal)
    assert 0 <= ended_ms(cluster, seconds=60) - resumed_ms - ttl_ms <= 2 * heartbeat_ms


def test_a_node_with_rare_heartbeats_is_alive_between_two_of_them() -> None:
    cluster, leader = spread(0, 0, 0, timing=Timing(10_000, 50_000))
    cluster.run_for(6)
    assert [check.reason for check in alive(leader.driver, leader.local_ns())] == ["", ""]
