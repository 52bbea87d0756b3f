"""Nodes with diverged or damaged states in a simulated cluster. Such a node stops serving reads and is
rebuilt from a majority. Without a majority, no node is rebuilt."""

from __future__ import annotations

from typing import Any, NamedTuple

import pytest

from chaos.sim.world.cluster import CLUSTER_ID, SimCluster, SimNode, was_applied
from chaos.sim.world.snapshot_disk import SnapshotDisk
from raftstate.errors import RaftstateError
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.rows.hot_rows import META_KEY, meta_row, read_meta
from raftstate.server.machine.rows.layout import change_key, read_index
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import Code
from raftstate.server.node.environment import SnapshotFile
from raftstate.server.node.peers.messages import (
    Outcome,
    PeerBody,
    Rejected,
    RepairChunk,
    RepairOffer,
    RepairPull,
    RepairRequest,
)
from raftstate.server.raft.errors import SnapshotTemporarilyUnavailable
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import ConfState, SnapshotMetadata
from tests.support.seeds import seeds

KEYS = 30


def diverge(node: SimNode, by: int = 1) -> None:
    """Make a node's state diverge from its next entry on, as a bug or a faulty chip would."""
    meta = read_meta(node.tables)
    row = meta_row(type(meta)(*_fields(meta, digest=meta.digest ^ by)))
    node.tables.put(Table.HOT, META_KEY, row)
    node.machine.load(node.tables)


def _fields(meta: object, **changed: object) -> list[object]:
    names = meta.__struct_fields__  # type: ignore[attr-defined]
    return [changed.get(name, getattr(meta, name)) for name in names]


def lose_change(node: SimNode, key: str) -> None:
    """Delete the row with a key's value from a node's tables."""
    row = node.tables.get(Table.INDEX, key.encode())
    assert row is not None
    revision, sub, *_ = read_index(key.encode(), row)
    assert node.tables.delete(Table.CHANGES, change_key(revision, sub))


def flip(node: SimNode, key: str) -> None:
    """Flip a bit in the index row of a key."""
    row = node.tables.get(Table.INDEX, key.encode())
    assert row is not None
    node.tables.put(Table.INDEX, key.encode(), row[:-1] + bytes([row[-1] ^ 1]))


def value_at(node: SimNode, key: str) -> bytes | None:
    pair = Reader(node.tables).get(key.encode())
    return None if pair is None else pair.value


def write_keys(
    cluster: SimCluster, count: int = KEYS, prefix: str = "k", via: int = 0
) -> list[list[Outcome]]:
    """Write keys, one after the other, and wait for the answers."""
    done = []
    for number in range(count):
        leader = cluster.elect()
        outcomes = cluster.put(via or leader.id, f"{prefix}{number}", str(number))
        cluster.run_until(lambda outcomes=outcomes: outcomes)
        done.append(outcomes)
    return done


def states_agree(cluster: SimCluster) -> bool:
    nodes = [node for node in cluster.nodes.values() if node.alive]
    return len({(node.driver.applied_index, node.machine.digest) for node in nodes}) == 1 and not any(
        node.integrity.quarantined for node in nodes
    )


def follower_of(cluster: SimCluster, leader: SimNode) -> SimNode:
    return next(node for node in cluster.nodes.values() if node is not leader)


def written(seed: int) -> tuple[SimCluster, SimNode, SimNode]:
    """Return a cluster of three nodes after some writes, its leader, and a follower."""
    cluster = SimCluster(3, seed)
    leader = cluster.elect()
    write_keys(cluster)
    return cluster, leader, follower_of(cluster, leader)


@pytest.mark.parametrize("seed", seeds(2, 5))
def test_a_diverged_follower_serves_no_reads_and_is_rebuilt_from_the_majority(seed: int) -> None:
    cluster, _, odd = written(seed)
    diverge(odd)
    write_keys(cluster, prefix="after")
    cluster.run_until(lambda: odd.integrity.quarantined, 5)
    assert not odd.driver.health.may_read
    assert not odd.driver.health.may_lead
    assert "differs from that of nodes" in odd.driver.health.why_not_read()
    cluster.run_until(lambda: states_agree(cluster), 10)
    assert (odd.rebuilds, odd.driver.health.alarms) == (1, ())
    cluster.run_for(3)
    assert [node.rebuilds for node in cluster.nodes.values() if node is not odd] == [0, 0]
    assert all(node.driver.health.alarms == () for node in cluster.nodes.values())
    assert value_at(odd, "after3") == b"3"


@pytest.mark.case(73)
@pytest.mark.parametrize("seed", seeds(2, 5))
def test_a_diverged_leader_serves_no_reads_hands_over_and_is_rebuilt(seed: int) -> None:
    cluster = SimCluster(3, seed)
    leader = cluster.elect()
    write_keys(cluster)
    diverge(leader)
    write_keys(cluster, 3, "then")
    cluster.run_until(lambda: leader.integrity.quarantined, 5)
    assert not leader.driver.health.may_read
    pending = cluster.put(leader.id, "late", "x")
    cluster.run_until(lambda: leader.driver.raw.raft.state is not Role.LEADER, 2)
    cluster.run_until(lambda: pending, 5)
    cluster.run_until(lambda: states_agree(cluster), 10)
    assert leader.rebuilds == 1
    assert all(was_applied(outcomes) for outcomes in write_keys(cluster, 3, "after", via=leader.id))


@pytest.mark.gate
@pytest.mark.parametrize("seed", seeds(2, 5))
def test_a_quarantined_node_leads_if_no_other_node_can_be_elected(seed: int) -> None:
    # The quarantined node has the longest log, so it votes for no other node. If it did not stand for
    # election itself, there would be no leader.
    cluster = SimCluster(2, seed)
    leader = cluster.elect()
    write_keys(cluster)
    other = follower_of(cluster, leader)
    cluster.isolate(leader.id)
    cluster.put(leader.id, "only-here", "x")
    cluster.run_for(2)
    leader.integrity._quarantine("its state is damaged", mark=False)
    cluster.cut.clear()
    # The leader hands over once the other node has its whole log.
    cluster.run_until(lambda: cluster.leader() is other, 15)
    assert all(was_applied(outcomes) for outcomes in write_keys(cluster, 80, "after"))
    cluster.run_until(lambda: states_agree(cluster), 10)
    assert value_at(other, "only-here") == b"x"


def test_a_quarantined_leader_does_not_return_the_result_of_a_write() -> None:
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    write_keys(cluster, 3)
    outcomes = cluster.put(leader.id, "late", "x")
    leader.driver.turn()
    leader.driver.health.limit("state", "odd", may_lead=False, may_read=False)
    cluster.run_until(lambda: outcomes)
    assert isinstance(outcomes[0], Rejected)
    assert (outcomes[0].fault.code, outcomes[0].applied_never) == (Code.UNKNOWN_OUTCOME, False)


@pytest.mark.gate
@pytest.mark.case(73)
@pytest.mark.parametrize("seed", seeds(2, 3))
def test_if_all_states_differ_every_node_raises_an_alarm_and_none_is_rebuilt(seed: int) -> None:
    cluster = SimCluster(3, seed)
    leader = cluster.elect()
    write_keys(cluster)
    others = [node for node in cluster.nodes.values() if node is not leader]
    diverge(others[0], 1)
    diverge(others[1], 2)
    write_keys(cluster, prefix="after")
    cluster.run_for(5)
    assert [node.rebuilds for node in cluster.nodes.values()] == [0, 0, 0]
    assert not any(node.integrity.quarantined for node in cluster.nodes.values())
    assert all("no majority" in "".join(node.driver.health.alarms) for node in cluster.nodes.values())
    assert all(map(was_applied, write_keys(cluster, 3, "still")))


@pytest.mark.gate
def test_if_the_states_of_two_voters_differ_neither_is_rebuilt() -> None:
    cluster = SimCluster(2, 3)
    write_keys(cluster)
    diverge(cluster.nodes[1])
    write_keys(cluster, prefix="after")
    cluster.run_for(5)
    assert [node.rebuilds for node in cluster.nodes.values()] == [0, 0]
    assert all("no majority" in "".join(node.driver.health.alarms) for node in cluster.nodes.values())


@pytest.mark.gate
def test_two_of_five_nodes_that_diverged_in_different_ways_are_both_rebuilt() -> None:
    cluster = SimCluster(5, 2)
    leader = cluster.elect()
    write_keys(cluster)
    odd = [node for node in cluster.nodes.values() if node is not leader][:2]
    for by, node in enumerate(odd, 1):
        diverge(node, by)
    write_keys(cluster, prefix="after")
    cluster.run_until(lambda: sum(node.rebuilds for node in odd) == 2 and states_agree(cluster), 20)
    assert [node.rebuilds for node in cluster.nodes.values() if node not in odd] == [0, 0, 0]


@pytest.mark.parametrize("seed", seeds(2, 6))
def test_a_diverged_node_that_restarts_during_its_repair_is_still_rebuilt(seed: int) -> None:
    cluster, _, odd = written(seed)
    diverge(odd)
    write_keys(cluster, prefix="after")
    odd.take_checkpoint()
    cluster.run_until(lambda: odd.integrity.quarantined, 5)
    cluster.run_for(cluster.random.uniform(0, 0.3))
    cluster.crash(odd.id)
    cluster.run_for(0.3)
    odd.start()
    cluster.run_until(lambda: states_agree(cluster), 20)
    assert odd.rebuilds >= 1
    assert odd.driver.health.may_read


def test_a_node_with_a_recorded_quarantine_serves_no_reads_from_its_start_on() -> None:
    cluster, _, odd = written(4)
    odd.take_checkpoint()
    odd.distrusted = "a row was damaged"
    cluster.crash(odd.id)
    odd.start()
    assert not odd.driver.health.may_read
    cluster.run_until(lambda: states_agree(cluster), 20)
    assert (odd.rebuilds, odd.distrusted) == (1, "")


@pytest.mark.case(56)
@pytest.mark.parametrize("lost", [lose_change, flip])
@pytest.mark.parametrize("of_leader", [False, True])
def test_an_apply_that_meets_damage_waits_for_a_copy_of_the_state_and_continues(
    lost, of_leader: bool
) -> None:  # type: ignore[no-untyped-def]
    cluster = SimCluster(3, 7)
    leader = cluster.elect()
    write_keys(cluster)
    bad = leader if of_leader else follower_of(cluster, leader)
    lost(bad, "k3")
    if lost is lose_change:
        flip(bad, "k3")  # a put does not read the old value, so its index row must be damaged, too
    cluster.put(leader.id, "k3", "new", timeout_s=10)
    cluster.run_until(lambda: bad.integrity.quarantined, 5)
    cluster.run_until(lambda: states_agree(cluster), 20)
    assert all(map(was_applied, write_keys(cluster, 3, "after")))
    cluster.run_until(lambda: states_agree(cluster), 5)
    assert (bad.rebuilds, bad.failures) == (1, [])
    assert [value_at(node, "k3") for node in cluster.nodes.values()] == [b"new"] * 3


def test_with_one_other_live_voter_a_damaged_state_is_rebuilt_from_it() -> None:
    cluster = SimCluster(3, 8)
    leader = cluster.elect()
    bad, down = [node for node in cluster.nodes.values() if node is not leader]
    cluster.crash(down.id)
    write_keys(cluster)
    cluster.run_for(3)
    flip(bad, "k5")
    outcomes = cluster.put(leader.id, "k5", "new", timeout_s=20)
    cluster.run_until(lambda: bad.integrity.quarantined, 5)
    cluster.run_until(lambda: bad.rebuilds == 1 and not bad.integrity.quarantined, 20)
    cluster.run_until(lambda: outcomes)
    assert was_applied(outcomes)
    assert value_at(bad, "k5") == b"new"


@pytest.mark.gate
def test_a_lagging_node_is_compared_at_old_indexes_and_does_not_count_as_diverged() -> None:
    cluster = SimCluster(3, 9)
    leader = cluster.elect()
    late = follower_of(cluster, leader)
    write_keys(cluster, 10)
    late.pause()
    write_keys(cluster, 150, "while")
    cluster.run_for(3)
    late.resume()
    cluster.run_until(lambda: states_agree(cluster), 10)
    cluster.run_for(3)
    assert [node.rebuilds for node in cluster.nodes.values()] == [0, 0, 0]
    assert all(node.driver.health.alarms == () for node in cluster.nodes.values())
    assert late.integrity.exchange.agreed_index > 0


@pytest.mark.gate
@pytest.mark.case(42)
@pytest.mark.parametrize("seed", seeds(2, 5))
def test_a_copy_arrives_over_a_network_that_loses_messages(seed: int) -> None:
    cluster, _, odd = written(seed)
    lost = 0

    def tamper(_sender: int, _to: int, body: PeerBody) -> list[float]:
        nonlocal lost
        is_repair = isinstance(body, RepairRequest | RepairOffer | RepairPull | RepairChunk)
        if is_repair and cluster.random.random() < 0.4:
            lost += 1
            return []
        return [cluster.random.uniform(0.0001, 0.002)] * (2 if is_repair else 1)

    cluster.tamper = tamper
    diverge(odd)
    write_keys(cluster, prefix="after")
    cluster.run_until(lambda: odd.rebuilds and states_agree(cluster), 60)
    assert lost > 0
    assert value_at(odd, "after3") == b"3"


@pytest.mark.gate
@pytest.mark.case(82)
def test_a_copy_that_is_damaged_on_its_way_is_refused_and_another_one_is_requested() -> None:
    cluster, _, odd = written(3)
    sources = [node for node in cluster.nodes.values() if node is not odd]
    for node in sources:
        node.damage_snapshots = True
    diverge(odd)
    write_keys(cluster, prefix="after")
    cluster.run_until(lambda: "the last attempt failed" in "".join(odd.driver.health.alarms), 20)
    assert odd.rebuilds == 0
    assert not odd.driver.health.may_read
    for node in sources:
        node.damage_snapshots = False
    cluster.run_until(lambda: odd.rebuilds and states_agree(cluster), 60)


def diverged_node_with_a_cut_log(cluster: SimCluster) -> tuple[SimNode, int]:
    """Return a diverged node and the index up to which its log is cut. The other nodes have only older
    snapshots."""
    leader = cluster.elect()
    odd = follower_of(cluster, leader)
    sources = [node for node in cluster.nodes.values() if node is not odd]
    for node in sources:
        with pytest.raises(SnapshotTemporarilyUnavailable):
            node.driver.snapshots.own.snapshot()
    cluster.run_for(1)
    old = [node.driver.snapshots.own.snapshot().metadata.index for node in sources]
    write_keys(cluster)
    odd.take_checkpoint()
    boundary = read_meta(odd.checkpoint).applied_index
    assert max(old) < boundary
    odd.storage.compact(boundary)
    diverge(odd)
    write_keys(cluster, prefix="after")
    return odd, boundary


@pytest.mark.gate
@pytest.mark.case(84)
def test_no_copy_is_offered_that_ends_before_the_log_of_the_requesting_node_begins() -> None:
    cluster = SimCluster(3, 5)
    offered: list[int] = []

    def note(_sender: int, _to: int, body: PeerBody) -> list[float]:
        if isinstance(body, RepairOffer) and body.metadata is not None:
            offered.append(body.metadata.index)
        return [cluster.random.uniform(0.0001, 0.002)]

    cluster.tamper = note
    odd, boundary = diverged_node_with_a_cut_log(cluster)
    cluster.run_until(lambda: odd.rebuilds and states_agree(cluster), 20)
    assert offered
    assert min(offered) >= boundary
    assert odd.rebuilds == 1


@pytest.mark.gate
@pytest.mark.case(84)
def test_a_copy_that_is_older_than_requested_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = SimCluster(3, 5)
    for node in cluster.nodes.values():
        take = node.driver._handlers[RepairRequest]
        node.driver._handlers[RepairRequest] = lambda sender, asked, take=take: take(
            sender, RepairRequest(asked.id, 0)
        )
    odd, _ = diverged_node_with_a_cut_log(cluster)
    used: list[object] = []
    monkeypatch.setattr(odd.integrity._repair, "rebuild", lambda copy, _check, _done: used.append(copy))
    cluster.run_until(lambda: used or "the last attempt failed" in "".join(odd.driver.health.alarms), 20)
    assert used == []
    assert "or later was asked for" in "".join(odd.driver.health.alarms)


class Copy(NamedTuple):
    """A copy of a state that has arrived."""

    cluster_id: int
    metadata: SnapshotMetadata


@pytest.mark.case(59)
@pytest.mark.case(84)
def test_a_copy_that_does_not_match_the_offer_or_the_request_is_refused() -> None:
    cluster = SimCluster(3, 5)
    fetch = cluster.nodes[1].integrity._fetch
    fetch._min_index = 7
    offered = SnapshotMetadata(ConfState(voters=(1, 2, 3)), 7, 2)
    assert fetch._why_not(Copy(CLUSTER_ID, offered), offered) == ""
    older = SnapshotMetadata(ConfState(voters=(1, 2, 3)), 6, 2)
    for copy, offer, why in (
        (Copy(CLUSTER_ID + 1, offered), offered, "the copy is of cluster"),
        (Copy(CLUSTER_ID, older), offered, "was offered"),
        (Copy(CLUSTER_ID, older), older, "the copy ends with entry 6, 7 or later was asked for"),
    ):
        assert why in fetch._why_not(copy, offer)


@pytest.mark.gate
def test_a_copy_that_can_t_be_read_is_made_again(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, _, odd = written(6)
    read = SnapshotDisk.read

    def fail(disk: SnapshotDisk, file: SnapshotFile, *rest: Any) -> None:
        if file.name == "snapshot-1":
            rest[-1](RaftstateError("input/output error"))
        else:
            read(disk, file, *rest)

    monkeypatch.setattr(SnapshotDisk, "read", fail)
    diverge(odd)
    write_keys(cluster, prefix="after")
    cluster.run_until(lambda: odd.rebuilds and states_agree(cluster), 60)


@pytest.mark.gate
def test_after_many_failed_attempts_the_alarm_names_the_command_for_a_replacement() -> None:
    cluster, _, odd = written(4)
    for node in cluster.nodes.values():
        node.damage_snapshots = True
    diverge(odd)
    write_keys(cluster, prefix="after")
    cluster.run_until(lambda: "raftstate member replace" in "".join(odd.driver.health.alarms), 400)
    assert odd.rebuilds == 0


@pytest.mark.gate
def test_two_quarantined_nodes_take_writes_and_are_rebuilt_when_the_third_node_is_back() -> None:
    """For minutes, each of them refuses to send the other one a copy. These refusals must not count against
    the copies."""
    cluster, _, away = written(3)
    cluster.isolate(away.id)
    short = [node for node in cluster.nodes.values() if node is not away]
    for node in short:
        node.integrity._quarantine("a test says so", mark=False)
    began_ns = cluster.time.now_ns
    for number in range(20):
        cluster.run_for(10)
        outcomes = cluster.put(cluster.elect().id, f"short{number}", timeout_s=3)
        cluster.run_until(lambda outcomes=outcomes: outcomes)
        assert isinstance(outcomes[0], Rejected)
        assert "the write was applied" in outcomes[0].fault.message, number
    assert cluster.time.now_ns - began_ns > 200e9
    assert [node.rebuilds for node in short] == [0, 0]
    cluster.cut.clear()
    cluster.run_until(lambda: states_agree(cluster), 60)
    assert [node.rebuilds for node in short] == [1, 1]


@pytest.mark.gate
def test_a_node_that_stops_discards_an_unfinished_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the files of the copy would take room for long, because a node may start again in the same
    process."""
    cluster, _, odd = written(1)
    diverge(odd)
    write_keys(cluster, prefix="after")
    fetch = odd.integrity._fetch
    cluster.run_until(lambda: fetch._download is not None, 10)
    build = fetch._download._build
    discarded: list[object] = []
    monkeypatch.setattr(type(build), "discard", lambda build: discarded.append(build))
    odd.driver.stop()
    odd.integrity.stop()
    assert discarded == [build]
    odd.integrity.stop()
    cluster.run_for(3)
    assert discarded == [build]
    assert not odd.rebuilds
