"""Reads go on, at whichever write the disks of a simulated cluster fill.

tests/server/app/test_full_disk.py does the same with real nodes, and with a real disk.
"""

from __future__ import annotations

import errno
from itertools import count
from pathlib import Path

import pytest
from msgspec.structs import replace

from chaos.sim.world.cluster import SimCluster, SimNode, was_applied
from chaos.sim.world.log_disk import LogDisk
from chaos.sim.world.throttle import HUNG
from raftstate.server.machine.rows.tables import Table
from raftstate.server.node.consensus.writes.gate import UNLIMITED, Writes
from raftstate.server.node.files.disk_space import POLL_S
from raftstate.server.node.snapshots import own
from raftstate.server.raft.errors import SnapshotTemporarilyUnavailable
from raftstate.server.raft.types import ConfChange, ConfChangeType
from raftstate.server.storage.files import disk_failure


class FillingNode(SimNode):
    """Counts its writes: each one asks whether the disk is full."""

    uses_space_ahead = False
    later_writes = 0
    """How many writes it still takes after the first disk is full."""

    @property
    def disk_is_full(self):
        cluster = self.cluster
        if self not in cluster.filling or self.uses_space_ahead:
            return False
        if cluster.writes_left < 0 and self.later_writes > 0:
            self.later_writes -= 1
            return False
        cluster.writes_left -= 1
        if cluster.writes_left == -1:
            for node in cluster.filling:
                cluster.time.call_later(POLL_S, node.measure)
        if cluster.writes_left < 0:
            cluster.time.call_later(cluster.timing.heartbeat_ms / 1e3, self.measure)
        return cluster.writes_left < 0

    @disk_is_full.setter
    def disk_is_full(self, is_full):
        assert not is_full

    @property
    def state_is_full(self):
        return self in self.cluster.filling and self.cluster.writes_left < 0 and not self.tables.in_memory

    @state_is_full.setter
    def state_is_full(self, is_full):
        assert not is_full

    def measure(self):
        """Stands for `DiskWatch`."""
        is_full = self in self.cluster.filling
        self.driver.gate.set(Writes.NONE if is_full else Writes.ALL, "no room", UNLIMITED)
        if is_full:
            self.driver.health.limit("room", "none", may_lead=len(self.cluster.ids) == 1, as_last_resort=True)
        else:
            self.driver.health.lift("room")

    def keys(self):
        return {key.decode() for key, _ in self.tables.scan(Table.INDEX)}


class Filling(SimCluster):
    def __init__(self, size, seed):
        self.filling, self.writes_left = [], 0
        self.puts, self.seen = {}, set()
        super().__init__(size, seed, log_margin=1)

    def make_node(self, node_id):
        return FillingNode(self, node_id)

    def read_everywhere(self):
        """Return the nodes that answer. Each must show all keys that were acknowledged or read before."""
        self.seen |= {key for key, outcomes in self.puts.items() if was_applied(outcomes)}
        found = {}
        for node in self.nodes.values():

            def done(outcome, node=node):
                found[node] = node.keys() if isinstance(outcome, int) else None

            node.driver.read(1_000_000_000, done)
        self.run_until(lambda: len(found) == len(self.nodes))
        answers = {node: keys for node, keys in found.items() if keys is not None}
        assert all(keys >= self.seen for keys in answers.values())
        self.seen.update(*answers.values())
        return set(answers)


@pytest.fixture(autouse=True)
def space_ahead(monkeypatch):
    """Like a real log, take votes and empty entries on a full disk, unless they wait behind other entries."""
    sync = LogDisk._sync

    def sync_with_space_ahead(disk):
        node = disk._node
        unstable = node.driver.raw.raft.raft_log.unstable
        has_data = unstable.snapshot is not None or any(entry.data for entry in unstable.entries)
        if has_data and node.disk_is_full:
            node.cluster.time.call_later(0.2, disk._sync)
        elif not has_data and not disk._under_way[0].is_append and node.disk_is_full:
            disk._end(may_write=False)  # a cut of the log holds nothing up
        else:
            node.uses_space_ahead = True
            sync(disk)

    end = LogDisk._end

    def end_write(disk, *, may_write):
        disk._node.uses_space_ahead = False
        end(disk, may_write=may_write)

    monkeypatch.setattr(LogDisk, "_sync", sync_with_space_ahead)
    monkeypatch.setattr(LogDisk, "_end", end_write)


def survive(size, full, seed, write, full_s):
    """Fill the disks at their nth write. Return whether there was such a write. `full`: 0 is the leader."""
    cluster = Filling(size, seed)
    leader = cluster.elect()
    cluster.run_for(0.4)
    nodes = sorted(cluster.nodes.values(), key=lambda node: node is not leader)
    cluster.filling, cluster.writes_left = [nodes[each] for each in full], write
    for node in nodes[1:]:
        node.later_writes = seed % 2
    for key in "abc":
        cluster.puts[key] = cluster.put(leader.id, key, timeout_s=60)
        cluster.run_for(0.003)
    for pause_s in (0, 1.2, full_s):
        cluster.run_for(pause_s)
        answering = cluster.read_everywhere()
        committed = max(node.driver.committed_index for node in nodes)
        assert answering >= {node for node in nodes if node.storage.last_index() >= committed}, write
        assert len(answering) > size // 2, write
        assert cluster.leader() in answering, write  # clients ask the leader
        assert all(node.state.durable_applied_index <= node.storage.last_index() for node in nodes)
    cluster.filling = []
    for node in nodes:
        node.measure()
    if write % 2:
        cluster.crash(leader.id)
        leader.start()
    cluster.run_for(0.5)
    last = cluster.puts["last"] = cluster.put(cluster.elect().id, "last")
    cluster.run_until(lambda: last and not any(node.applier.full for node in nodes))
    assert was_applied(last)
    assert cluster.read_everywhere() == set(nodes)
    assert not any(node.failures for node in nodes)
    return cluster.writes_left < 0


@pytest.mark.parametrize(
    ("size", "full"),
    [
        pytest.param(1, [0], id="alone"),
        pytest.param(3, [0, 1, 2], id="all"),
        pytest.param(3, [0], id="leader", marks=pytest.mark.slow),
        pytest.param(3, [1], id="follower", marks=pytest.mark.slow),
        pytest.param(3, [0, 1], id="leader and follower", marks=pytest.mark.slow),
        pytest.param(3, [1, 2], id="followers", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize(
    ("seed", "full_s"),
    [pytest.param(1, 1, marks=pytest.mark.gate), pytest.param(2, 7, marks=pytest.mark.slow)],
)
def test_reads_go_on_at_whichever_write_the_disks_fill(size, full, seed, full_s):
    writes = next(write for write in count() if not survive(size, full, seed, write, full_s))
    assert writes >= 3 * len(full)


def lack_room(*nodes):
    for node in nodes:
        node.driver.gate.set(Writes.NONE, "no room", UNLIMITED)
        node.driver.health.limit("room", "none", may_lead=False, as_last_resort=True)


def regain_room(*nodes):
    for node in nodes:
        node.driver.gate.set(Writes.ALL, "", UNLIMITED)
        node.driver.health.lift("room")


def three_nodes():
    """Return a cluster, its leader and its followers."""
    cluster = SimCluster(3, 1, log_margin=10)
    leader = cluster.elect()
    cluster.run_for(0.4)
    return cluster, leader, [node for node in cluster.nodes.values() if node is not leader]


def answers_read(cluster, node):
    outcomes = cluster.read(node.id, 1)
    cluster.run_until(lambda: outcomes)
    return isinstance(outcomes[0], int)


@pytest.mark.gate
def test_a_state_that_is_ahead_of_its_log_gets_no_checkpoint_until_the_log_has_caught_up():
    cluster = SimCluster(3, 1, log_margin=0)
    leader = cluster.elect()
    cluster.run_for(0.4)
    leader.disk_delay_ms = 20_000  # a write takes at least 4 s
    written = cluster.put(leader.id, "a")
    cluster.run_for(0.01)
    leader.disk_delay_ms = 1
    lack_room(*cluster.nodes.values())
    cluster.run_for(3)
    assert was_applied(written)
    assert leader.state.durable_applied_index <= leader.storage.last_index() < leader.driver.applied_index
    cluster.run_until(lambda: leader.state.durable_applied_index == leader.driver.applied_index, seconds=40)
    assert (leader.applier.full, leader.failures) == (None, [])


@pytest.mark.gate
def test_a_deposed_leader_applies_no_entry_while_its_log_has_another_one_at_that_index():
    cluster, leader, followers = three_nodes()
    cluster.isolate(leader.id)
    cluster.put(leader.id, "stored")
    cluster.run_for(0.02)
    leader.log_throttle.set(HUNG)
    cluster.put(leader.id, "waits")
    cluster.run_for(0.02)
    lack_room(leader)
    cluster.run_until(lambda: leader.driver.raw.raft.raft_log.applies_unstable)
    for node in followers:
        node.driver.link_lost(leader.id)
    late = []
    cluster.on_send = lambda node, to, body: late.append((node.id, body)) if to == leader.id else None
    leader.pause()
    cluster.run_until(
        lambda: all(node.driver.applied_index > leader.driver.applied_index for node in followers)
    )
    # Its successor's entry and the commit index arrive before its next tick.
    sender, append = next((sender, body) for sender, body in late if getattr(body, "entries", None))
    leader.driver.receive(sender, replace(append, commit=append.entries[-1].index))
    leader.driver.turn()
    leader.resume()
    cluster.run_for(0.2)
    assert leader.driver.committed_index == leader.storage.last_index()
    assert leader.storage.term(leader.machine.applied_index) == leader.machine.applied_term


@pytest.mark.slow
def test_a_leader_without_room_stays_if_a_successor_would_wait_for_its_vote():
    cluster, leader, (healthy, lost) = three_nodes()
    lack_room(healthy, lost)
    cluster.run_for(0.3)
    leader.log_throttle.set(HUNG)
    cluster.put(leader.id, "a")
    cluster.run_for(0.02)
    lack_room(leader)
    cluster.crash(lost.id)
    cluster.run_for(2)
    regain_room(healthy)
    cluster.run_for(1)
    assert answers_read(cluster, leader)
    assert answers_read(cluster, healthy)


@pytest.mark.slow
def test_a_leader_without_room_hands_over_while_leases_keep_expiring():
    cluster, leader, followers = three_nodes()
    for lease in range(1, 200):
        cluster.grant(leader.id, [lease], 2_000 + 30 * lease)
    cluster.run_for(0.5)
    cluster.distance_s = lambda _sender, _to: 0.04
    cluster.run_until(lambda: leader.machine.lease_count < 190)
    lack_room(leader)
    cluster.run_until(lambda: cluster.leader() in followers)
    assert leader.machine.lease_count > 100


def leave_behind(cluster, leader, follower):
    """Crash a follower. At its start it needs a snapshot, for which the leader has no room."""
    cluster.crash(follower.id)
    for key in range(30):
        cluster.put(leader.id, str(key))
        cluster.run_for(0.02)
    cluster.run_for(2.5)
    assert leader.storage.first_index() > follower.storage.last_index() + 1
    error = disk_failure("writing", Path("snapshot"), OSError(errno.ENOSPC, "No space left"))
    leader.driver.world.snapshot_disk.make = lambda done: (
        leader.driver.world.clock.call_later(0.01, lambda: done(error)).cancel
    )


@pytest.mark.slow
def test_leases_expire_although_the_only_node_with_room_cannot_take_over():
    cluster, leader, (behind, full) = three_nodes()
    leave_behind(cluster, leader, behind)
    granted = cluster.grant(leader.id, [1], 2_000)
    cluster.run_until(lambda: granted)
    lack_room(full)
    behind.start()
    cluster.run_for(0.3)
    lack_room(leader)
    cluster.run_until(lambda: not leader.machine.lease_count, seconds=30)
    assert cluster.leader() is leader


@pytest.mark.slow
def test_a_leader_without_room_makes_way_for_a_healthy_majority_although_it_cannot_commit():
    cluster, leader, (behind, healthy) = three_nodes()
    leave_behind(cluster, leader, behind)
    leader.log_throttle.set(HUNG)
    cluster.put(leader.id, "waits")
    cluster.run_for(0.02)
    lack_room(leader)
    behind.start()
    cluster.run_until(lambda: cluster.leader() is healthy, seconds=30)
    written = cluster.put(healthy.id, "a")
    cluster.run_until(lambda: written)
    assert was_applied(written)


@pytest.mark.slow
def test_a_follower_goes_on_from_a_snapshot_that_is_ahead_of_the_leaders_log():
    cluster = SimCluster(5, 1, log_margin=0)
    leader = cluster.elect()
    behind, *others = (node for node in cluster.nodes.values() if node is not leader)
    cluster.crash(behind.id)
    lack_room(*others)
    cluster.put(leader.id, "cut")
    cluster.run_for(2.5)
    leader.log_throttle.set(HUNG)
    written = cluster.put(leader.id, "a")
    cluster.run_for(0.02)
    lack_room(leader)
    cluster.run_until(lambda: was_applied(written))
    behind.start()
    lack_room(behind)
    cluster.run_until(lambda: behind.installed)
    assert behind.installed[0] > leader.storage.last_index()
    assert answers_read(cluster, behind)
    assert behind.machine.digest == leader.machine.digest
    assert not any(node.failures for node in cluster.nodes.values())


@pytest.mark.slow
@pytest.mark.parametrize("crashes", [False, True])
def test_a_leader_that_is_deposed_ahead_of_its_log_catches_up_from_a_snapshot(crashes):
    cluster, leader, followers = three_nodes()
    lack_room(*followers)
    cluster.run_for(0.3)
    leader.log_throttle.set(HUNG)
    written = cluster.put(leader.id, "a")
    cluster.run_for(0.02)
    lack_room(leader)
    cluster.run_until(lambda: was_applied(written))
    cluster.isolate(leader.id)
    regain_room(*followers)
    cluster.run_until(lambda: cluster.leader() in followers)
    for key in range(30):
        cluster.put(cluster.leader().id, str(key))
        cluster.run_for(0.1)
    cluster.cut.clear()
    cluster.run_until(lambda: leader.driver.is_installing)
    assert leader.driver.applied_index > leader.storage.last_index()
    if crashes:
        cluster.crash(leader.id)
        leader.start()
    leader.log_throttle.set(0)
    cluster.run_until(lambda: leader.machine.digest == cluster.elect().machine.digest, seconds=60)
    assert answers_read(cluster, leader)
    assert (leader.applier.full, leader.failures) == (None, [])


@pytest.mark.slow
@pytest.mark.parametrize("log_hangs", [False, True])
def test_a_leader_without_room_makes_way_if_it_applies_nothing(log_hangs):
    cluster, leader, followers = three_nodes()
    lack_room(*followers)
    cluster.run_for(0.3)
    leader.page_throttle.set(HUNG)
    leader.log_throttle.set(HUNG if log_hangs else 0)
    cluster.put(leader.id, "a")
    cluster.run_for(0.02)
    lack_room(leader)
    cluster.run_until(lambda: cluster.leader() in followers, seconds=60)
    assert answers_read(cluster, cluster.leader())


@pytest.mark.slow
@pytest.mark.parametrize("demotes_itself", [False, True])
def test_a_crash_loses_no_write_and_no_change_of_members_that_were_ahead_of_the_log(demotes_itself):
    cluster, leader, followers = three_nodes()
    lack_room(*followers)
    cluster.run_for(0.3)
    leader.log_throttle.set(HUNG)
    written = cluster.put(leader.id, "a")
    cluster.run_for(0.02)
    demoted = leader if demotes_itself else followers[0]
    leader.driver.raw.propose_conf_change(ConfChange(ConfChangeType.ADD_LEARNER_NODE, demoted.id))
    lack_room(leader)
    cluster.run_for(2)
    assert was_applied(written)
    assert leader.driver.applied.conf_state.learners == (demoted.id,)
    cluster.crash(leader.id)
    leader.log_throttle.set(0)
    leader.start()
    regain_room(*followers)
    cluster.run_for(4)
    for node in cluster.nodes.values():
        assert answers_read(cluster, node)
        assert node.tables.get(Table.INDEX, b"a") is not None
        assert (node.driver.applied.conf_state.learners, node.failures) == ((demoted.id,), [])


@pytest.mark.slow
def test_reads_go_on_at_whichever_write_of_a_snapshot_a_disk_fills():
    for write in count():
        cluster = Filling(3, 1)
        leader = cluster.elect()
        behind = next(node for node in cluster.nodes.values() if node is not leader)
        cluster.crash(behind.id)
        for key in "abcd":
            cluster.puts[key] = cluster.put(leader.id, key)
            cluster.run_for(0.02)
        cluster.run_for(2.5)  # both logs are cut
        cluster.filling, cluster.writes_left = list(cluster.nodes.values()), write
        behind.start()
        cluster.run_for(1.5)
        assert cluster.read_everywhere() | {behind} == set(cluster.nodes.values()), write
        cluster.filling = []
        for node in cluster.nodes.values():
            node.measure()
        cluster.run_until(lambda behind=behind: behind.installed, seconds=60)
        cluster.run_for(0.5)
        assert cluster.read_everywhere() == set(cluster.nodes.values()), write
        if cluster.writes_left >= 0:
            break
    assert write > 2


@pytest.mark.slow
def test_the_alarm_about_a_failed_snapshot_ends_when_nobody_needs_one():
    cluster = SimCluster(1, 1)
    node = cluster.elect()
    node.disk_is_full = True
    with pytest.raises(SnapshotTemporarilyUnavailable):
        node.driver.snapshots.own.snapshot()
    cluster.run_until(lambda: own.ALARM in node.driver.health.limits)
    node.disk_is_full = False
    cluster.run_until(lambda: not node.driver.health.alarms, seconds=2 * (own.RETRY_NS + own.UNUSED_NS) / 1e9)
