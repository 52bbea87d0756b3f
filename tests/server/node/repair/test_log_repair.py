"""A node with a damaged log neither leads nor acknowledges the lost part until its peers have repaired it."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Sequence

import pytest

from chaos.sim.world.cluster import SimCluster, SimNode, was_applied
from chaos.sim.world.log_disk import SimLog
from raftstate.errors import StorageError
from raftstate.server.machine.rows.tables import Table
from raftstate.server.node.environment import Done
from raftstate.server.node.peers.messages import Outcome, PeerBody, RecordsReply, Rejected, SnapshotOffer
from raftstate.server.node.repair.log_repair import _Wanted
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import Entry, HardState, Message, MessageType


def write_keys(cluster: SimCluster, count: int, prefix: str = "key") -> None:
    """Put `count` keys, one after the other, and wait until all nodes have applied them."""
    leader = cluster.elect()
    for number in range(count):
        outcomes = cluster.put(leader.id, f"{prefix}{number}", "value")
        cluster.run_until(lambda outcomes=outcomes: was_applied(outcomes))  # type: ignore[misc]
    index = leader.driver.applied_index
    living = [node for node in cluster.nodes.values() if node.alive]
    cluster.run_until(lambda: all(node.driver.applied_index >= index for node in living))


def rot(node: SimNode, *indexes: int) -> None:
    assert set(indexes) <= set(range(node.storage.first_index(), node.storage.last_index() + 1))
    node.storage.rotten |= set(indexes)


def written(keys: int, *, seed: int) -> tuple[SimCluster, SimNode, SimNode]:
    """Return a cluster of three nodes after some writes, its leader, and a follower."""
    cluster = SimCluster(3, seed=seed)
    write_keys(cluster, keys)
    leader = cluster.elect()
    return cluster, leader, cluster.nodes[leader.id % 3 + 1]


def restart_damaged(cluster: SimCluster, node: SimNode, *indexes: int) -> None:
    """Let a node crash, and start again with damaged log records."""
    cluster.crash(node.id)
    rot(node, *indexes)
    node.start()


def acknowledgements(node: SimNode) -> list[int]:
    """Return a list to which the index of each acknowledgement is added that the node sends from now on."""
    sent: list[int] = []
    network = node.driver.world.network
    send = network.send

    def spy(to: int, body: PeerBody) -> bool:
        if isinstance(body, Message) and body.type is MessageType.APP_RESP and not body.reject:
            sent.append(body.index)
        return send(to, body)

    network.send = spy  # type: ignore[method-assign]
    return sent


def is_repaired(node: SimNode) -> Callable[[], bool]:
    return lambda: not node.storage.rotten and not node.driver.health.alarms


def agree(cluster: SimCluster) -> None:
    """Wait until all nodes have applied the same entries with the same result, and check that none has
    failed."""
    cluster.run_until(
        lambda: (
            len({(node.driver.applied_index, node.driver.applied.digest) for node in cluster.nodes.values()})
            == 1
        )
    )
    cluster.run_for(0.2)
    assert [error for node in cluster.nodes.values() for error in node.failures] == []


@pytest.mark.case(50)
@pytest.mark.parametrize("which", ["middle", "last", "runs", "all"])
def test_a_followers_damaged_records_come_back_from_its_peers(which: str) -> None:
    cluster, _, follower = written(20, seed=1)
    last = follower.storage.last_index()
    chosen = {
        "middle": [7],
        "last": [last],
        "runs": [3, 4, 5, 9, 11, last - 1, last],
        "all": [*range(1, last + 1)],
    }[which]
    restart_damaged(cluster, follower, *chosen)
    assert not follower.driver.health.may_lead
    assert "nothing needs to be done" in follower.driver.health.alarms[0]
    cluster.run_until(is_repaired(follower))
    assert follower.driver.health.may_lead
    agree(cluster)


@pytest.mark.case(52)
def test_a_repair_that_meets_a_full_disk_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, _, follower = written(20, seed=1)
    restart_damaged(cluster, follower, 7)
    refused = 0
    disk = follower.driver.world.log_disk
    plain = disk.refill

    def write(entries: Sequence[Entry], anchor: tuple[int, int] | None, done: Done) -> None:
        nonlocal refused
        if refused < 3:
            refused += 1
            done(StorageError("no room", detail={"errno": errno.ENOSPC}))
        else:
            plain(entries, anchor, done)

    monkeypatch.setattr(disk, "refill", write)
    cluster.run_until(is_repaired(follower), seconds=60)
    assert follower.failures == []
    assert refused == 3


@pytest.mark.case(85)
def test_a_node_acknowledges_nothing_at_or_above_its_first_damaged_entry() -> None:
    cluster = SimCluster(3, seed=2)
    write_keys(cluster, 20)
    leader = cluster.elect()
    follower, other = (node for node in cluster.nodes.values() if node is not leader)
    restart_damaged(cluster, follower, 9, 15)
    sent = acknowledgements(follower)
    # The follower gets no records, because it takes its peers for not connected.
    for peer in (leader, other):
        follower.driver.housekeeping.forget_version(peer.id)
    outcomes = [cluster.put(leader.id, f"more{number}") for number in range(10)]
    cluster.run_until(lambda: all(map(was_applied, outcomes)))
    cluster.run_for(0.5)
    assert sent
    assert max(sent) <= 8
    # Without the other follower nothing commits, because the damaged one acknowledges nothing.
    cluster.isolate(other.id)
    waiting = cluster.put(leader.id, "uncommitted", timeout_s=1.0)
    cluster.run_for(0.4)
    assert not waiting
    assert max(sent) <= 8
    assert follower.driver.applied_index == 8
    for peer in (leader, other):
        follower.driver.housekeeping.note_version(peer.id, 3)
    cluster.run_until(is_repaired(follower), 20)
    cluster.cut.clear()
    write_keys(cluster, 3, "after")
    agree(cluster)


@pytest.mark.case(13)
def test_a_leader_with_a_damaged_record_hands_over_and_sends_no_gap() -> None:
    cluster = SimCluster(3, seed=3)
    write_keys(cluster, 10)
    leader = cluster.elect()
    slow = cluster.nodes[leader.id % 3 + 1]
    cluster.crash(slow.id)
    write_keys(cluster, 10, "missed")
    leader = cluster.elect()
    rot(leader, 14)
    slow.start()
    cluster.run_until(lambda: leader.storage.damaged or is_repaired(slow)())
    cluster.run_until(lambda: cluster.leader() is not None and cluster.leader() is not leader)
    cluster.run_until(is_repaired(leader))
    agree(cluster)


def leader_with_the_only_copy_of_a_damaged_record() -> tuple[SimCluster, SimNode, int]:
    """Return a cluster, its isolated leader, and the index of a damaged record that no other node has."""
    cluster = SimCluster(3, seed=8)
    write_keys(cluster, 5)
    leader = cluster.elect()
    cluster.isolate(leader.id)
    only_here = leader.storage.last_index() + 1
    cluster.put(leader.id, "unsent")
    cluster.run_until(lambda: leader.storage.last_index() == only_here)
    cluster.run_for(0.01)  # until then, the core still has the entry in memory
    rot(leader, only_here)
    return cluster, leader, only_here


@pytest.mark.case(13)
def test_a_leader_with_the_only_copy_of_a_damaged_record_steps_down() -> None:
    """It can't hand over, because no other node can catch up with its log."""
    cluster, leader, _ = leader_with_the_only_copy_of_a_damaged_record()
    cluster.cut.clear()
    assert cluster.leader() is leader
    cluster.run_until(lambda: cluster.leader() not in (None, leader), 20)
    cluster.run_until(is_repaired(leader), 20)
    write_keys(cluster, 1, "after")
    agree(cluster)


def test_a_leader_with_the_only_copy_of_a_damaged_record_stays_if_no_other_can_be_elected() -> None:
    """The leader votes for no node whose log ends before that record. If it stepped down, there would be no
    leader and no linearizable reads."""
    cluster, leader, only_here = leader_with_the_only_copy_of_a_damaged_record()
    away = next(node for node in cluster.nodes.values() if node is not leader)
    cluster.crash(away.id)
    cluster.cut.clear()
    for _ in range(60):
        cluster.run_for(0.5)
        assert cluster.leader() is leader
    other = next(node for node in cluster.nodes.values() if node not in (leader, away))
    for node in (leader, other):
        outcomes = cluster.put(node.id, "in vain", timeout_s=20)
        cluster.run_until(lambda outcomes=outcomes: outcomes, 4)  # type: ignore[misc]
        [refused] = outcomes
        assert isinstance(refused, Rejected)
        assert refused.applied_never
        assert f"can't commit entry {only_here}, which is damaged" in refused.fault.message
    away.start()
    cluster.run_until(lambda: cluster.leader() not in (None, leader), 20)
    cluster.run_until(is_repaired(leader), 20)
    write_keys(cluster, 1, "after")
    agree(cluster)


@pytest.mark.case(62)
def test_a_node_with_a_damaged_tail_votes_only_for_logs_as_long_as_its_own_was() -> None:
    cluster = SimCluster(3, seed=4)
    write_keys(cluster, 5)
    leader = cluster.elect()
    behind, damaged = (node for node in cluster.nodes.values() if node is not leader)
    cluster.isolate(behind.id)
    outcomes = [cluster.put(leader.id, f"acknowledged{number}") for number in range(5)]
    cluster.run_until(lambda: all(map(was_applied, outcomes)))
    last = damaged.storage.last_index()
    assert last > behind.storage.last_index()
    # Only the leader, which is now down, still has the acknowledged entries undamaged.
    cluster.crash(leader.id)
    restart_damaged(cluster, damaged, last)
    cluster.cut.clear()
    for _ in range(30):
        cluster.run_for(0.1)
        assert behind.driver.raw.raft.state is not Role.LEADER
        assert damaged.driver.raw.raft.state in (Role.FOLLOWER,)
    assert (damaged.driver.raw.raft.raft_log.last_entry_id().index, damaged.storage.damaged) == (
        last,
        (last,),
    )
    leader.start()
    cluster.run_until(is_repaired(damaged), 20)
    agree(cluster)
    assert all(was_applied(outcome) for outcome in outcomes)


@pytest.mark.case(50)
@pytest.mark.parametrize("places", [(0,), (1,), (0, 1), (2, 3), (4,), (0, 1, 2, 3, 4)])
def test_a_damaged_tail_that_was_never_committed_is_replaced_by_the_leader_s_entries(
    places: tuple[int, ...],
) -> None:
    cluster = SimCluster(3, seed=5)
    write_keys(cluster, 5)
    old = cluster.elect()
    cluster.isolate(old.id)
    for number in range(5):
        cluster.put(old.id, f"lost{number}", timeout_s=0.1)
        cluster.run_for(0.01)
    first = old.storage.last_index() - 4
    cluster.run_until(lambda: cluster.leader() not in (None, old))
    leader = cluster.leader()
    assert leader is not None
    outcomes = [cluster.put(leader.id, f"kept{number}") for number in range(10)]
    cluster.run_until(lambda: all(map(was_applied, outcomes)))
    cluster.run_for(0.2)
    restart_damaged(cluster, old, *(first + place for place in places))
    cluster.cut.clear()
    cluster.run_until(lambda: not old.storage.rotten, 20)
    write_keys(cluster, 1, "after")
    cluster.run_until(is_repaired(old))
    agree(cluster)


@pytest.mark.case(50)
def test_damaged_records_that_are_durably_applied_are_cut_off_instead_of_fetched() -> None:
    cluster, _, follower = written(10, seed=6)
    follower.take_checkpoint()
    restart_damaged(cluster, follower, 4, 6)
    cluster.run_until(is_repaired(follower))
    assert follower.storage.first_index() == 8
    write_keys(cluster, 3, "after")
    agree(cluster)


@pytest.mark.case(50)
def test_damaged_records_that_are_still_needed_are_fetched_before_others_are_cut_off() -> None:
    cluster, leader, follower = written(10, seed=10)
    follower.take_checkpoint()
    write_keys(cluster, 10, "more")
    cluster.crash(follower.id)
    rot(follower, 4, 15, 18)
    for node in cluster.nodes.values():
        if node is not follower:
            node.storage.compact(8)
    follower.start()
    cluster.run_until(lambda: follower.storage.damaged == (4,))
    cluster.run_until(lambda: follower.driver.applied_index == leader.driver.applied_index)
    assert follower.needs_snapshot == []
    follower.take_checkpoint()
    cluster.run_until(is_repaired(follower))
    assert follower.storage.first_index() == 6
    agree(cluster)


@pytest.mark.case(84)
def test_damaged_records_that_all_peers_have_compacted_need_a_snapshot_that_covers_them() -> None:
    cluster, _, follower = written(10, seed=7)
    cluster.crash(follower.id)
    rot(follower, 4, 6)
    for node in cluster.nodes.values():
        if node is not follower:
            node.storage.compact(8)
    follower.start()
    cluster.run_until(lambda: follower.needs_snapshot)
    assert {*follower.needs_snapshot} == {6}
    cluster.run_for(1)
    assert (follower.storage.damaged, follower.driver.applied_index) == ((4, 6), 3)
    assert not follower.failures


@pytest.mark.case(84)
def test_a_snapshot_beyond_the_end_of_a_log_that_can_t_be_repaired_replaces_the_log() -> None:
    """A snapshot that ends within the log is not installed, because the node may have acknowledged the
    entries behind the damage."""
    cluster, leader, follower = written(10, seed=7)
    cluster.crash(follower.id)
    rot(follower, 4, 6)
    for node in cluster.nodes.values():
        if node is not follower:
            node.take_checkpoint()
            node.storage.compact(8)
    offered: list[int] = []
    cluster.on_send = lambda _, to, body: offered.append(to) if isinstance(body, SnapshotOffer) else None
    follower.start()
    # A new leader does not know what the follower has acknowledged before.
    cluster.crash(leader.id)
    cluster.run_until(lambda: cluster.leader())
    leader.start()
    cluster.run_for(10)
    assert {*offered} == {follower.id}
    assert len(offered) < 25  # the leader does not repeat the offer with every message
    # An entry may reach the follower between two offers. Then the next snapshot ends within its log, too.
    for _ in range(3):
        outcomes = cluster.put(cluster.elect().id, "newer")
        cluster.run_for(2.3)
        assert was_applied(outcomes)
    cluster.run_until(is_repaired(follower))
    agree(cluster)


@pytest.mark.case(50)
def test_a_sole_voter_with_damage_says_what_to_do_and_does_not_lead() -> None:
    cluster = SimCluster(1, seed=8)
    write_keys(cluster, 5)
    node = cluster.nodes[1]
    cluster.crash(1)
    rot(node, 3)
    node.start()
    cluster.run_for(2)
    assert node.driver.raw.raft.state is Role.FOLLOWER
    assert "raftstate recover DIR --accept-loss" in node.driver.health.alarms[0]


@pytest.mark.parametrize("what", ["another anchor", "another entry", "too many", "not asked for"])
def test_records_that_do_not_fit_the_damaged_log_are_refused(what: str) -> None:
    cluster, _, follower = written(10, seed=9)
    restart_damaged(cluster, follower, 4, 5)
    handlers = follower.driver._handlers
    take = handlers[RecordsReply]
    strange: list[RecordsReply] = []

    def invalid_reply_first(sender: int, reply: RecordsReply) -> None:
        if strange:
            take(sender, reply)
            return
        four, five = reply.entries
        other = Entry(4, four.term, data=b"other")
        # The entries are committed on this node, but the answering peer does not know that. Only the anchor
        # could confirm them.
        made = {
            "another anchor": RecordsReply(4, [other, five], 6, reply.anchor_term + 1, 3, 0),
            "another entry": RecordsReply(4, [five], 6, reply.anchor_term, 3, 0),
            "too many": RecordsReply(4, [four, five, Entry(6, 1)], 6, reply.anchor_term, 3, 0),
            "not asked for": RecordsReply(3, [Entry(3, 1), other], 6, reply.anchor_term, 3, 0),
        }
        strange.append(made[what])
        take(sender, strange[0])
        assert follower.storage.damaged == (4, 5)

    handlers[RecordsReply] = invalid_reply_first
    cluster.run_until(is_repaired(follower))  # the simulated log accepts only the entries that it held before
    assert strange
    agree(cluster)


@pytest.mark.case(50)
@pytest.mark.parametrize(("at_peer", "believed"), [(-1, 1), (0, 2), (1, 2), (5, 2)])
def test_without_an_anchor_records_are_accepted_only_up_to_the_commit_index_of_both_nodes(
    at_peer: int, believed: int
) -> None:
    cluster = SimCluster(3, seed=9)
    write_keys(cluster, 10)
    node = cluster.elect()
    refill = node.driver._handlers[RecordsReply].__self__  # type: ignore[attr-defined]
    committed = node.driver.committed_index
    entries = [Entry(index, 1, data=b"any") for index in range(committed - 1, committed + 2)]
    wanted = _Wanted(committed - 1, committed + 1, committed + 2, 1)
    reply = RecordsReply(committed - 1, entries, committed + 2, 2, committed + at_peer, 0)
    assert refill._proven_entries(wanted, reply) == (entries[:believed], None)


def restart_unaware_nodes(cluster: SimCluster) -> None:
    """Restart the nodes that have not noticed all of their damaged records yet."""
    for node in cluster.nodes.values():
        if not node.storage.rotten <= {*node.storage.damaged}:
            cluster.crash(node.id)
            node.start()


@pytest.mark.slow
@pytest.mark.case(50)
@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("log_margin", [None, 200])
def test_damage_under_load_loses_no_write_and_is_repaired(seed: int, log_margin: int | None) -> None:
    cluster = SimCluster(3, seed=100 + seed, log_margin=log_margin)
    rng = random.Random(seed)
    cluster.elect()
    if log_margin is not None:  # each log drops its first entry soon
        cluster.run_until(lambda: all(node.storage.first_index() > 1 for node in cluster.nodes.values()))
    outcomes: dict[str, list[Outcome]] = {}
    for round_ in range(12):
        for number in range(rng.randrange(1, 8)):
            key = f"k{round_}.{number}"
            node = cluster.nodes[rng.choice(cluster.ids)]
            if node.alive:
                outcomes[key] = cluster.put(node.id, key, timeout_s=3.0)
        cluster.run_for(rng.uniform(0.01, 0.4))
        victim = cluster.nodes[rng.choice(cluster.ids)]
        restart_unaware_nodes(cluster)
        cluster.run_until(lambda: not any(node.storage.rotten for node in cluster.nodes.values()), 30)
        # Records that all other nodes have cut off need a snapshot, which another test covers.
        first = max(node.storage.first_index() for node in cluster.nodes.values())
        records = range(first, victim.storage.last_index() + 1)
        if rng.random() < 0.5:
            rot(victim, *rng.sample(records, min(len(records), rng.randrange(1, 5))))
            if victim.driver.raw.raft.state is Role.LEADER:
                continue  # the leader notices the damage when it reads the records, or after its next start
        cluster.crash(victim.id)
        cluster.run_for(rng.uniform(0, 0.5))
        victim.start()
    restart_unaware_nodes(cluster)
    cluster.run_until(lambda: all(is_repaired(node)() for node in cluster.nodes.values()), 60)
    write_keys(cluster, 1, "last")
    agree(cluster)
    acknowledged = [key for key, outcome in outcomes.items() if was_applied(outcome)]
    assert len(acknowledged) > 10
    for node in cluster.nodes.values():
        for key in acknowledged:
            assert node.tables.get(Table.INDEX, key.encode()) is not None, f"{key} is lost on node {node.id}"


def test_the_simulated_log_treats_damage_as_the_real_one_does() -> None:
    log = SimLog()
    log.set_hard_state(HardState(1, 1, 0))
    log.append([Entry(index, 1) for index in range(1, 6)])
    log.rotten = {2, 5}
    log.find_damage()
    assert (log.damaged, log.term(5)) == ((2, 5), 1)
    log.append([Entry(5, 2)])
    assert log.damaged == (2,)
