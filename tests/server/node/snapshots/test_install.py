"""Installing a snapshot on a simulated node: crashes, further snapshots, and the entries that follow."""

from __future__ import annotations

import pytest

from chaos.sim.world.cluster import SimCluster
from chaos.sim.world.members import MemberCluster
from raftstate.server.machine.rows.hot_rows import read_meta
from raftstate.server.machine.types import Code, Register
from raftstate.server.node.consensus.component import Component
from raftstate.server.node.peers.messages import (
    Executed,
    Outcome,
    PeerBody,
    Rejected,
    SnapshotFinished,
    SnapshotOffer,
)
from raftstate.server.raft.types import ConfState, Entry, Message, MessageType, Snapshot, SnapshotMetadata
from tests.server.node.snapshots.rig import healthy, steps_of_an_install, tamper_with_snapshots, write


@pytest.mark.gate
@pytest.mark.case(40)
@pytest.mark.case(67)
@pytest.mark.parametrize("seed", [6, pytest.param(7, marks=pytest.mark.slow)])
def test_a_crash_after_any_step_of_an_install_leaves_the_old_state_or_the_new(seed: int) -> None:
    cluster, behind = steps_of_an_install(seed)
    steps = 0
    between: list[int] = []
    while not (behind.installed and behind.driver.applied_index >= behind.installed[0]):
        cluster.time.step()
        steps += 1
        between += [steps] if behind.is_switched else []
    resets = 0
    for crash_after in sorted({*range(0, steps + 20, 5), *between}):
        cluster, behind = steps_of_an_install(seed)
        for _ in range(crash_after):
            cluster.time.step()
        cluster.crash(behind.id)
        old, new = behind.storage.last_index(), read_meta(behind.checkpoint).applied_index
        behind.start()
        assert behind.driver.applied_index == new
        assert behind.storage.first_index() <= new + 1 <= behind.storage.last_index() + 1, (old, new)
        resets += behind.resets_at_start
        healthy(cluster)
    # Some of the crashes came between the switch to the new state and the reset of the log.
    assert resets > 0


@pytest.mark.case(67)
@pytest.mark.case(83)
def test_a_crash_between_the_new_state_and_the_new_log_is_repaired_at_the_start() -> None:
    cluster, behind = steps_of_an_install(8)
    cluster.run_until(lambda: behind.installed)
    term, vote = behind.driver.raw.raft.term, behind.driver.raw.raft.vote
    assert behind.storage.last_index() < behind.installed[0]
    cluster.crash(behind.id)
    behind.start()
    assert behind.resets_at_start == 1
    assert behind.storage.first_index() == behind.installed[0] + 1
    hard_state, _ = behind.storage.initial_state()
    assert (hard_state.term, hard_state.vote) == (term, vote)
    healthy(cluster)
    assert len(behind.installed) == 1


@pytest.mark.case(39)
def test_entries_behind_a_snapshot_are_applied_only_after_its_state_is_adopted() -> None:
    cluster, behind = steps_of_an_install(6)
    replace = behind.applier.replace
    # Delay the adoption, as a running checkpoint of the old state would.
    behind.applier.replace = lambda adopt, done: (  # type: ignore[method-assign]
        cluster.time.call_later(1, lambda: replace(adopt, done)) and None
    )
    applied: list[int] = []
    component = Component()
    component.applied = lambda results: applied.extend(entry.index for entry in results)  # type: ignore[method-assign]
    behind.driver.add(component)
    cluster.run_until(lambda: behind.installed)
    before = list(applied)
    for n in range(5):
        write(cluster, cluster.elect().id, f"behind/{n}", 3)
        cluster.run_for(0.1)
    assert (behind.failures, applied) == ([], before)
    healthy(cluster)
    assert applied[len(before) :] == list(range(behind.installed[0] + 1, behind.driver.applied_index + 1))


@pytest.mark.case(43)
@pytest.mark.parametrize("log_margin", [None, 0])
def test_a_snapshot_of_entries_that_are_already_committed_is_acknowledged_without_a_transfer(
    log_margin: int | None,
) -> None:
    cluster = SimCluster(3, 9, log_margin=log_margin)
    leader = cluster.elect()
    for n in range(3):
        write(cluster, leader.id, f"a/{n}", 1)
    cluster.run_for(2)
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    # With no margin the follower's log does not hold the snapshot's last entry any more.
    assert (follower.storage.first_index() > 3) is (log_margin == 0)
    raft = follower.driver.raw.raft
    sent: list[PeerBody] = []

    def note(sender: int, _to: int, body: PeerBody) -> list[float] | None:
        sent.extend([body] if sender == follower.id else [])
        return None

    tamper_with_snapshots(cluster, note)
    metadata = SnapshotMetadata(ConfState(voters=(1, 2, 3)), 2, 1)
    message = Message(
        MessageType.SNAP, follower.id, leader.id, raft.term, snapshot=Snapshot(metadata=metadata)
    )
    follower.receive(leader.id, SnapshotOffer(77, message, 1_000, 1_000))
    assert sent == [SnapshotFinished(77, ok=True)]
    assert raft.raft_log.committed > 2
    healthy(cluster)
    assert follower.installed == []


@pytest.mark.case(61)
def test_a_log_that_holds_the_last_entry_of_a_snapshot_keeps_the_later_entries() -> None:
    cluster = SimCluster(3, 10)
    leader = cluster.elect()
    write(cluster, leader.id, "a", 5)
    cluster.run_for(0.2)
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    # The follower holds entries that it does not know to be committed.
    bare = {(other, follower.id) for other in cluster.ids if other != follower.id}
    raft_log = follower.driver.raw.raft.raft_log
    outcomes = cluster.put(leader.id, "late")
    cluster.run_until(lambda: follower.storage.last_index() > raft_log.committed, seconds=1)
    cluster.cut |= bare
    last = raft_log.last_index()
    assert last > raft_log.committed
    term = raft_log.term(last)
    raft = follower.driver.raw.raft
    metadata = SnapshotMetadata(ConfState(voters=(1, 2, 3)), last, term)
    message = Message(
        MessageType.SNAP, follower.id, leader.id, raft.term, snapshot=Snapshot(metadata=metadata)
    )
    follower.receive(leader.id, SnapshotOffer(78, message, 1_000, 1_000))
    assert raft_log.committed == raft_log.last_index() == last
    assert follower.installed == []
    cluster.cut.clear()
    cluster.run_until(lambda: outcomes)
    healthy(cluster)


def test_a_snapshot_whose_last_entry_is_damaged_in_the_local_log_is_made_again() -> None:
    cluster = SimCluster(3, 10)
    leader = cluster.elect()
    write(cluster, leader.id, "a", 5)
    cluster.run_for(0.2)
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    sent: list[SnapshotFinished] = []

    def note(sender: int, _to: int, body: PeerBody) -> list[float] | None:
        if isinstance(body, SnapshotFinished) and sender == follower.id:
            sent.append(body)
        return None

    tamper_with_snapshots(cluster, note)
    raft = follower.driver.raw.raft
    outcomes = cluster.put(leader.id, "late")
    cluster.run_until(lambda: follower.storage.last_index() > raft.raft_log.committed, seconds=1)
    second = cluster.put(leader.id, "later")
    at = follower.storage.last_index()
    cluster.run_until(lambda: follower.storage.last_index() > at, seconds=1)
    committed = raft.raft_log.committed
    index = committed + 1
    assert index < follower.storage.last_index()
    follower.storage.rotten.add(index)
    metadata = SnapshotMetadata(ConfState(voters=(1, 2, 3)), index, raft.term)
    message = Message(
        MessageType.SNAP, follower.id, leader.id, raft.term, snapshot=Snapshot(metadata=metadata)
    )
    follower.receive(leader.id, SnapshotOffer(79, message, 1_000, 1_000))
    assert [(finished.id, finished.ok, finished.damaged) for finished in sent] == [(79, False, True)]
    assert "can't tell" in sent[0].reason
    follower.storage.rotten.clear()
    follower.storage.find_damage()
    cluster.run_until(lambda: outcomes and second)
    healthy(cluster)
    assert follower.installed == []


@pytest.mark.case(41)
def test_a_second_snapshot_is_refused_while_the_first_one_is_being_installed() -> None:
    cluster, behind = steps_of_an_install(11)
    leader = cluster.elect()
    cluster.run_until(lambda: behind.driver.snapshots.receiver.is_installing)
    sent: list[SnapshotFinished] = []

    def note(sender: int, _to: int, body: PeerBody) -> list[float] | None:
        if isinstance(body, SnapshotFinished) and sender == behind.id:
            sent.append(body)
        return None

    tamper_with_snapshots(cluster, note)
    raft = behind.driver.raw.raft
    metadata = SnapshotMetadata(ConfState(voters=(1, 2, 3)), raft.raft_log.committed + 5, raft.term)
    message = Message(MessageType.SNAP, behind.id, leader.id, raft.term, snapshot=Snapshot(metadata=metadata))
    behind.receive(leader.id, SnapshotOffer(1 << 62, message, 1_000, 1_000))
    assert [(finished.id, finished.ok) for finished in sent] == [(1 << 62, False)]
    healthy(cluster)
    assert len(behind.installed) == 1


def test_writes_of_a_deposed_leader_that_is_sent_a_snapshot_are_unknown() -> None:
    cluster = SimCluster(3, 16, log_margin=2)
    old = cluster.elect()
    write(cluster, old.id, "a", 3)
    cluster.isolate(old.id)
    outcomes = [cluster.put(old.id, f"lonely/{n}", timeout_s=50) for n in range(5)]
    cluster.run_until(lambda: cluster.leader() not in (None, old), seconds=10)
    new = cluster.elect()
    for n in range(10):
        write(cluster, new.id, f"b/{n}", 5)
    cluster.run_for(0.5)
    cluster.cut.clear()
    healthy(cluster)
    assert len(old.installed) == 1
    for outcome in outcomes:
        assert len(outcome) == 1
        assert isinstance(outcome[0], Rejected)
        assert (outcome[0].fault.code, outcome[0].applied_never) == (Code.UNKNOWN_OUTCOME, False)
    assert not any(b"lonely" in key for rows in new.tables.dump().values() for key in rows)


@pytest.mark.case(44)
def test_a_snapshot_brings_sessions_and_members_and_ends_the_wait_for_its_index() -> None:
    cluster = SimCluster(3, 17, log_margin=2)
    leader = cluster.elect()
    behind = next(node for node in cluster.nodes.values() if node is not leader)
    cluster.run_for(0.2)
    cluster.crash(behind.id)
    cluster.run_until(cluster.leader)
    leader = cluster.elect()
    registered: list[Outcome] = []
    leader.driver.submit(Register(9, 600_000), 1, 5_000_000_000, registered.append)
    for n in range(10):
        write(cluster, leader.id, f"b/{n}", 5)
    cluster.run_for(0.5)
    behind.start()
    waited: list[int | Rejected] = []
    assert isinstance(registered[0], Executed)
    behind.driver.wait_for(registered[0].index, 20_000_000_000, waited.append)
    healthy(cluster)
    assert isinstance(waited[0], int)
    assert behind.machine.session_count == 1
    assert behind.driver.applied.sessions == 1
    assert behind.driver.applied.members == leader.driver.applied.members


def test_a_new_node_refuses_the_entries_from_the_first_one_on_and_takes_a_snapshot() -> None:
    cluster = MemberCluster(3, 18)
    leader = cluster.elect()
    write(cluster, leader.id, "a", 3)
    blank = cluster.add(4, promote=False)
    # A leader whose log still begins with the first entry would send this append.
    entries = [Entry(1, 1), Entry(2, 1, data=b"x")]
    term = leader.driver.raw.raft.term
    append = Message(MessageType.APP, blank.id, leader.id, term, entries=entries, commit=2)
    assert blank.driver.applied.is_blank
    blank.receive(leader.id, append)
    assert blank.driver.raw.raft.raft_log.last_index() == 0
    cluster.run_until(lambda: blank.installed)
    cluster.run_until(lambda: blank.driver.applied_index >= leader.driver.applied_index)
    assert not blank.driver.applied.is_blank
    assert blank.machine.digest == leader.machine.digest
    assert blank.failures == []


def test_entries_that_wait_in_the_applier_count_as_applied_if_the_snapshot_contains_them() -> None:
    cluster = SimCluster(3, 19, log_margin=3)
    leader = cluster.elect()
    behind = next(node for node in cluster.nodes.values() if node is not leader)
    cluster.run_for(0.2)
    behind.state_is_full = True
    for n in range(3):
        write(cluster, leader.id, f"a/{n}", 3)
    cluster.run_for(0.1)
    assert behind.driver._ready._unapplied
    cluster.isolate(behind.id)
    for n in range(20):
        write(cluster, leader.id, f"b/{n}", 3)
    cluster.run_for(0.5)
    cluster.cut.clear()
    cluster.run_until(lambda: behind.installed)
    behind.state_is_full = False
    healthy(cluster)
    assert behind.driver._ready._unapplied == {}
    assert behind.driver.raw.raft.raft_log._applying_bytes == 0
