"""A snapshot on its way to a simulated follower: lost messages, damage, full disks, changes of leader."""

from __future__ import annotations

import pytest

from chaos.sim.world import scrubbing, snapshot_disk
from chaos.sim.world.cluster import SimCluster, was_applied
from raftstate.server.machine.rows.tables import Table
from raftstate.server.node.consensus.component import Component
from raftstate.server.node.environment import Done
from raftstate.server.node.peers.messages import (
    PeerBody,
    SnapshotChunk,
    SnapshotFinished,
    SnapshotOffer,
    SnapshotPull,
)
from raftstate.server.node.snapshots.own import UNUSED_NS
from raftstate.server.raft.errors import SnapshotTemporarilyUnavailable
from raftstate.server.raft.types import Message, MessageType, Snapshot, SnapshotMetadata
from tests.server.node.snapshots.rig import (
    SNAPSHOT_BODIES,
    cluster_with_one_behind,
    healthy,
    tamper_with_snapshots,
    write,
)
from tests.support.seeds import seeds


def test_a_follower_that_lacks_compacted_entries_gets_a_snapshot_and_then_the_log() -> None:
    cluster, behind = cluster_with_one_behind(1)
    behind.start()
    healthy(cluster)
    assert len(behind.installed) == 1
    outcomes = cluster.put(behind.id, "after")
    cluster.run_until(lambda: outcomes)
    assert was_applied(outcomes)
    healthy(cluster)
    reads = cluster.read(behind.id)
    cluster.run_until(lambda: reads)
    assert isinstance(reads[0], int)


@pytest.mark.gate
@pytest.mark.case(45)
@pytest.mark.parametrize("seed", seeds(2, 5))
def test_the_log_is_kept_for_a_follower_that_installs_while_others_write(seed: int) -> None:
    cluster, behind = cluster_with_one_behind(seed, margin=1)
    writer = cluster.elect()
    behind.disk_delay_ms = 20
    behind.start()
    for n in range(40):
        write(cluster, writer.id, f"more/{n}", 12)
        cluster.run_for(0.03)
    healthy(cluster)
    # One snapshot was enough, although much was written during its transfer.
    assert (len(behind.installed), behind.driver.snapshots.receiver.given_up) == (1, 0)


@pytest.mark.parametrize("seed", seeds(3, 10))
def test_lost_repeated_and_late_messages_of_a_transfer_are_harmless(seed: int) -> None:
    cluster, behind = cluster_with_one_behind(seed)

    def unreliable(_sender: int, _to: int, _body: PeerBody) -> list[float]:
        times = cluster.random.choice([0, 1, 1, 1, 1, 2, 3])
        return [cluster.random.choice([0.0005, 0.002, 0.01, 0.3]) for _ in range(times)]

    tamper_with_snapshots(cluster, unreliable)
    behind.start()
    cluster.run_until(lambda: behind.installed, seconds=120)
    healthy(cluster)


@pytest.mark.parametrize("kind", SNAPSHOT_BODIES)
def test_a_transfer_survives_the_loss_of_one_message_of_each_kind(kind: type) -> None:
    cluster, behind = cluster_with_one_behind(2)
    lost: list[PeerBody] = []

    def lose_first(_sender: int, _to: int, body: PeerBody) -> list[float] | None:
        if isinstance(body, kind) and not lost:
            lost.append(body)
            return []
        return None

    tamper_with_snapshots(cluster, lose_first)
    behind.start()
    cluster.run_until(lambda: behind.installed, seconds=5)  # too short for a second transfer
    healthy(cluster)
    assert len(behind.installed) == 1


def test_a_transfer_continues_where_it_stopped_once_the_link_is_back() -> None:
    cluster, behind = cluster_with_one_behind(3)
    leader = cluster.elect()
    chunks: list[int] = []

    def note(sender: int, to: int, body: PeerBody) -> list[float] | None:
        if isinstance(body, SnapshotChunk):
            chunks.append(body.offset)
            if len(chunks) == 8:
                cluster.cut |= {(sender, to), (to, sender)}
        return None

    tamper_with_snapshots(cluster, note)
    behind.start()
    cluster.run_until(lambda: len(chunks) >= 8)
    cluster.run_for(0.3)
    cluster.cut.clear()
    healthy(cluster)
    assert chunks.count(0) == 1
    assert len(behind.installed) == 1
    assert leader.snapshots_made == 1


def test_a_snapshot_is_too_old_as_soon_as_a_cut_of_the_log_behind_it_begins() -> None:
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    own = leader.driver.snapshots.own
    with pytest.raises(SnapshotTemporarilyUnavailable):
        own.snapshot()
    cluster.run_for(1)
    index = own.snapshot().metadata.index
    leader.applier.log.boundary = index  # as while a slow disk removes the entries
    assert own.snapshot().metadata.index == index
    leader.applier.log.boundary = index + 1
    with pytest.raises(SnapshotTemporarilyUnavailable):
        own.snapshot()


@pytest.mark.gate
def test_a_transfer_without_progress_is_abandoned_and_no_longer_holds_the_log() -> None:
    cluster, behind = cluster_with_one_behind(4)
    leader = cluster.elect()
    tamper_with_snapshots(cluster, lambda _sender, _to, body: [] if isinstance(body, SnapshotPull) else None)
    behind.start()
    cluster.run_until(lambda: leader.driver.snapshots.sender.log_needed_from())
    cluster.run_for(20)
    first = leader.storage.first_index()
    for n in range(20):  # as many log entries
        write(cluster, leader.id, f"more/{n}", 3)
    cluster.run_for(20)
    assert leader.storage.first_index() > first
    cluster.tamper = None
    healthy(cluster)


@pytest.mark.parametrize("moment", [SnapshotOffer, SnapshotPull, SnapshotChunk, SnapshotFinished])
@pytest.mark.parametrize("how", ["crash", "isolate"])
def test_a_change_of_leader_during_a_transfer_only_delays_the_follower(moment: type, how: str) -> None:
    cluster, behind = cluster_with_one_behind(5)
    leader = cluster.elect()
    seen: list[PeerBody] = []

    def note(_sender: int, _to: int, body: PeerBody) -> list[float] | None:
        if isinstance(body, moment):
            seen.append(body)
        return None

    tamper_with_snapshots(cluster, note)
    behind.start()
    cluster.run_until(lambda: seen)
    if how == "crash":
        cluster.crash(leader.id)
    else:
        cluster.isolate(leader.id)
    cluster.run_until(lambda: cluster.leader() not in (None, leader), seconds=60)
    new = cluster.elect()
    write(cluster, new.id, "new", 10)
    cluster.cut.clear()
    if how == "crash":
        leader.start()
    healthy(cluster)


@pytest.mark.case(42)
@pytest.mark.case(56)
def test_a_damaged_snapshot_is_refused_and_another_one_is_made() -> None:
    cluster, behind = cluster_with_one_behind(12)
    leader = cluster.elect()
    leader.damage_snapshots = True
    behind.start()
    cluster.run_until(lambda: leader.snapshots_made >= 2, seconds=60)
    assert behind.installed == []
    assert any("damaged" in alarm for alarm in behind.driver.health.alarms)
    leader.damage_snapshots = False
    healthy(cluster)
    assert behind.driver.health.alarms == ()


def test_a_leader_whose_snapshot_is_damaged_scrubs_its_state_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubbing, "PASS_S", 1_000.0)
    cluster, behind = cluster_with_one_behind(14)
    leader = cluster.elect()
    for tables in (leader.tables, leader.checkpoint):
        tables.lose(Table.INDEX, b"before/1")
    behind.start()
    cluster.run_until(lambda: leader.tables.get(Table.INDEX, b"before/1") is not None, seconds=60)
    healthy(cluster)


def test_a_snapshot_refused_as_damaged_starts_a_scrub_only_if_its_transfer_had_begun() -> None:
    cluster, behind = cluster_with_one_behind(15)
    leader = cluster.elect()
    looked: list[bool] = []
    sender = leader.driver.snapshots.sender
    component = Component()
    component.snapshot_damaged = lambda: looked.append(True)  # type: ignore[method-assign]
    leader.driver.add(component)
    take = leader.driver._handlers[SnapshotPull]
    leader.driver._handlers[SnapshotPull] = lambda _peer, _pull: None
    behind.start()
    cluster.run_until(lambda: sender._transfers, 20)
    for pulled in (False, True):
        [transfer] = sender._transfers.values()
        if pulled:
            take(behind.id, SnapshotPull(transfer.id, 0, 1))
        sender.finished(behind.id, SnapshotFinished(transfer.id, False, "a test says so", True))
        assert looked == [True] * pulled
        cluster.run_until(lambda old=transfer: sender._transfers.get(behind.id, old) is not old, 20)


@pytest.mark.gate
def test_a_follower_without_disk_space_raises_an_alarm_and_gets_the_snapshot_later() -> None:
    cluster, behind = cluster_with_one_behind(13)
    behind.start()
    behind.disk_is_full = True
    cluster.run_until(lambda: behind.driver.health.alarms, seconds=20)
    assert "the disk is full" in behind.driver.health.alarms[0]
    assert behind.driver.health.may_read
    cluster.run_for(5)
    behind.disk_is_full = False
    healthy(cluster)
    assert behind.driver.health.alarms == ()
    assert cluster.elect().snapshots_made <= 2


def test_a_quarantined_leader_offers_no_snapshot() -> None:
    cluster, behind = cluster_with_one_behind(14)
    leader = cluster.elect()
    leader.driver.health.limit("state", "it differs from the others'", may_read=False)
    behind.start()
    cluster.run_for(3)
    assert leader.snapshots_made == 0
    leader.driver.health.lift("state")
    healthy(cluster)


@pytest.mark.gate
def test_a_snapshot_file_is_removed_after_it_was_unused_for_a_while() -> None:
    cluster, behind = cluster_with_one_behind(15)
    leader = cluster.elect()
    behind.start()
    healthy(cluster)
    own = leader.driver.snapshots.own
    cluster.run_for(UNUSED_NS / 1e9 + 1)
    assert own._newest is None
    assert own.log_needed_from() is None


def test_an_offer_without_a_term_is_ignored() -> None:
    cluster = SimCluster(3, 0)
    leader = cluster.elect()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    state = follower.driver.applied.conf_state
    snapshot = Snapshot(metadata=SnapshotMetadata(state, 99, 1))
    answered: list[PeerBody] = []

    def note(sender: int, to: int, body: PeerBody) -> list[float]:
        answered.extend([body] if isinstance(body, SnapshotPull | SnapshotFinished) else [])
        return [0.001]

    cluster.tamper = note
    for term, answers in ((0, False), (1, True)):
        message = Message(MessageType.SNAP, to=follower.id, from_=leader.id, term=term, snapshot=snapshot)
        follower.receive(leader.id, SnapshotOffer(7 + term, message, 100, 100))
        cluster.run_for(0.05)
        assert bool(answered) is answers


def test_a_follower_that_lacks_memory_for_a_snapshot_takes_the_next_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster, behind = cluster_with_one_behind(21)

    def fail(_build: object, _data: bytes, done: Done) -> None:
        cluster.time.call_later(0.001, lambda: done(MemoryError()))

    with monkeypatch.context() as short:
        short.setattr(snapshot_disk._Build, "feed", fail)
        behind.start()
        with pytest.raises(MemoryError):
            cluster.run_for(5)
    healthy(cluster)
    assert len(behind.installed) == 1
