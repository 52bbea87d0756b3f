"""A leader in a simulated world ends leases on time, and never early."""

from __future__ import annotations

import msgspec
import pytest

from chaos.sim.world.clock import MS
from chaos.sim.world.cluster import SimCluster, SimNode
from raftstate.server.machine.limits import BATCH_COMMANDS_MAX
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.types import (
    Envelope,
    ExpireLease,
    Item,
)
from raftstate.server.node.consensus import housekeeping
from raftstate.server.node.consensus.flow.expiry import LEASE_KEYS_AT_ONCE_MAX
from raftstate.server.node.consensus.housekeeping import (
    GRACE_MS_MAX,
    GRACE_NS,
)
from raftstate.server.node.peers.messages import LeaseStamp
from tests.server.node.consensus.leases import LEASE, TTL_MS, ended_ms, granted, has_lease
from tests.server.node.consensus.rig import done, proposed
from tests.support.seeds import seeds

LATE_MS_MAX = 3_000
"""While one node leads, a lease ends at most this long after its time to live."""
LOST_S_MAX = 0.35
"""The time after the last tick of the lease clock, which a restart of young nodes loses."""


def being_written(node: SimNode) -> list[Item]:
    """The items of the entries that are on their way to a node's disk."""
    entries = node.driver.raw.raft.raft_log.unstable.entries
    return [
        item
        for entry in entries
        if entry.data
        for item in msgspec.msgpack.decode(entry.data, type=Envelope).items
    ]


# -- leases, under one leader


@pytest.mark.parametrize("seed", seeds(2, 4))
@pytest.mark.parametrize("ttl_ms", [1_000, 5_000, 7_777])
def test_a_lease_ends_after_its_time_to_live_and_soon_after(seed: int, ttl_ms: int) -> None:
    cluster = SimCluster(3, seed)
    leader = cluster.elect()
    asked_ms = granted(cluster, leader.id, ttl_ms)
    acknowledged_ms = cluster.time.now_ns // MS
    done(cluster, cluster.put(leader.id, "mine", lease=LEASE))
    ended = ended_ms(cluster)
    assert asked_ms + ttl_ms <= ended <= acknowledged_ms + ttl_ms + LATE_MS_MAX
    cluster.run_for(0.2)
    assert [Reader(node.tables).get(b"mine") for node in cluster.nodes.values()] == [None] * 3


@pytest.mark.gate
def test_a_lease_that_is_renewed_in_time_does_not_end() -> None:
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    granted(cluster, leader.id, 1_000)
    for _ in range(20):
        cluster.run_for(0.95)
        asked_ms = cluster.time.now_ns // MS
        done(cluster, cluster.renew(1 + cluster.random.randrange(3), LEASE))
    assert has_lease(leader)
    assert ended_ms(cluster) >= asked_ms + 1_000


@pytest.mark.gate
@pytest.mark.parametrize("is_renewed", [True, False])
def test_in_overload_only_a_renewal_that_has_come_in_time_keeps_a_lease(is_renewed: bool) -> None:
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    granted(cluster, leader.id)
    cluster.run_for(TTL_MS / 1_000 - 0.5)
    leader.driver.requests.window_commands_max = 1
    for node in cluster.nodes.values():
        node.disk_delay_ms = 100

    def fill_queue() -> None:
        while len(leader.driver.backlog) < 20:
            cluster.put(leader.id, "other")

    fill_queue()
    renewal = cluster.renew(leader.id, LEASE) if is_renewed else None
    for _ in range(50):
        fill_queue()
        cluster.run_for(0.1)
    if renewal is not None:
        done(cluster, renewal)
    assert has_lease(leader) == is_renewed


@pytest.mark.parametrize("offset_s", [3_600, -3_600])
def test_a_jump_of_the_wall_clock_moves_no_lease(offset_s: int) -> None:
    cluster = SimCluster(3, 2)
    leader = cluster.elect()
    asked_ms = granted(cluster, leader.id)
    cluster.run_for(1)
    cluster.time.wall_offset_ns = offset_s * 1_000 * MS
    ended = ended_ms(cluster)
    assert asked_ms + TTL_MS <= ended <= asked_ms + TTL_MS + LATE_MS_MAX


@pytest.mark.gate
def test_many_due_leases_end_in_entries_of_bounded_size_and_each_ends_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(housekeeping, "CHECK_NS", 0)  # the leader looks for due leases with each heartbeat
    cluster = SimCluster(3, 3)
    leader = cluster.elect()
    ids = range(1, 2_501)
    granted(cluster, leader.id, TTL_MS, ids)
    acknowledged_ms = cluster.time.now_ns // MS
    for node in cluster.nodes.values():
        node.disk_delay_ms = 20  # an entry takes longer to commit than the leader takes to look again
    cluster.run_until(lambda: leader.machine.lease_count == 0, 30)
    assert cluster.time.now_ns // MS <= acknowledged_ms + TTL_MS + LATE_MS_MAX
    endings = [items for items in proposed(leader) if any(isinstance(item, ExpireLease) for item in items)]
    assert max(map(len, endings)) <= BATCH_COMMANDS_MAX
    assert sorted(item.lease for items in endings for item in items) == list(ids)


@pytest.mark.gate
def test_leases_with_many_keys_end_in_separate_entries() -> None:
    cluster = SimCluster(1, 4)
    leader = cluster.elect()
    granted(cluster, 1, 60_000, (1, 2, 3))
    keys = LEASE_KEYS_AT_ONCE_MAX // 2 + 1
    for lease in (1, 2):
        for n in range(keys):
            cluster.put(1, f"{lease}/{n}", lease=lease)
    cluster.run_until(lambda: leader.machine.lease_count == 0, 90)
    endings = [items for items in proposed(leader) if any(isinstance(item, ExpireLease) for item in items)]
    assert [[item.lease for item in items] for items in endings] == [[1], [2, 3]]


# -- leases, when leaders change, stall and stop


@pytest.mark.parametrize("dies", [True, False])
@pytest.mark.parametrize("seed", seeds(2, 6))
def test_a_lease_outlives_its_leader_and_does_not_end_early(seed: int, dies: bool) -> None:
    cluster = SimCluster(3, seed)
    leader = cluster.elect()
    asked_ms = granted(cluster, leader.id)
    cluster.run_for(1 + 3.9 * cluster.random.random())
    if dies:
        cluster.crash(leader.id)
    else:
        leader.pause()
    gone_ms = cluster.time.now_ns // MS
    cluster.run_until(lambda: (new := cluster.leader()) is not None and new is not leader)
    elected_ms = cluster.time.now_ns // MS
    if not dies:
        cluster.run_for(5 - (elected_ms - gone_ms) / 1_000)
        leader.resume()
    ended = ended_ms(cluster)
    assert asked_ms + TTL_MS <= ended
    assert ended <= max(asked_ms + TTL_MS, elected_ms + GRACE_NS // MS) + LATE_MS_MAX


def test_no_lease_ends_just_after_an_election_as_renewals_may_be_on_their_way() -> None:
    cluster = SimCluster(3, 5)
    leader = cluster.elect()
    asked_ms = granted(cluster, leader.id)
    cluster.run_for((asked_ms + TTL_MS - 20 - cluster.time.now_ns // MS) / 1_000)
    cluster.crash(leader.id)
    new = cluster.elect()
    cluster.run_for(1.8)
    assert has_lease(new)
    done(cluster, cluster.renew(new.id, LEASE))
    cluster.run_for(TTL_MS / 1_000 - 0.1)
    assert has_lease(new)


@pytest.mark.case(69)
@pytest.mark.parametrize("seed", seeds(2, 4))
def test_a_leader_that_stalls_ends_no_lease_whose_renewal_waits_in_its_sockets(seed: int) -> None:
    cluster = SimCluster(1, seed)
    node = cluster.elect()
    granted(cluster, 1, 3_000)
    cluster.run_for(2.5)
    node.pause()
    cluster.run_for(5)
    asked_ms = cluster.time.now_ns // MS
    renewed = cluster.renew(1, LEASE)
    node.resume()
    done(cluster, renewed)
    ended = ended_ms(cluster)
    assert asked_ms + 3_000 <= ended <= cluster.time.now_ns // MS + LATE_MS_MAX


@pytest.mark.case(69)
@pytest.mark.parametrize("seed", seeds(2, 4))
def test_after_a_stall_of_all_nodes_no_lease_ends_whose_renewal_waits_in_a_socket(
    seed: int,
) -> None:
    cluster = SimCluster(3, seed)
    leader = cluster.elect()
    granted(cluster, leader.id, 3_000)
    cluster.run_for(2.9)
    for node in cluster.nodes.values():
        node.pause()
    cluster.run_for(5)
    asked_ms = cluster.time.now_ns // MS
    for node in cluster.random.sample(list(cluster.nodes.values()), 3):
        node.resume()
    cluster.run_for(0.3)  # the nodes read many other messages before the renewal
    assert cluster.leader() is leader
    done(cluster, cluster.renew(leader.id, LEASE))
    ended = ended_ms(cluster)
    assert asked_ms + 3_000 <= ended <= cluster.time.now_ns // MS + LATE_MS_MAX


@pytest.mark.case(69)
def test_after_a_stall_a_renewal_within_the_grace_period_is_in_time() -> None:
    cluster = SimCluster(1, 1)
    node = cluster.elect()
    granted(cluster, 1, 3_000)
    cluster.run_for(2.9)
    node.pause()
    cluster.run_for(5)
    node.resume()
    cluster.run_for(1.9)
    assert has_lease(node)
    done(cluster, cluster.renew(1, LEASE))


def test_an_outage_does_not_use_up_the_grace() -> None:
    cluster = SimCluster(3, 5)
    granted(cluster, cluster.elect().id, 2_000)
    cluster.run_for(1.9)
    for id in cluster.nodes:
        cluster.isolate(id)
    cluster.run_for(20)
    cluster.cut.clear()
    new = cluster.elect()
    cluster.run_for(1.8)
    assert has_lease(new)


def test_a_new_leader_whose_lease_clock_was_set_back_still_gives_the_grace() -> None:
    cluster = SimCluster(3, 5)
    old = cluster.elect()
    new = cluster.nodes[old.id % 3 + 1]
    cluster.run_for(0.5)
    # A node is ahead like this if it has run through an outage in which the leader was down.
    new.driver.receive(old.id, LeaseStamp(old.driver.lease_clock_ms() + 60_000))
    cluster.run_for(5)
    granted(cluster, old.id, 2_000)
    cluster.run_for(1.8)
    old.driver.transfer_leader(new.id)
    cluster.run_for(1.8)
    assert cluster.elect() is new
    assert has_lease(new)


@pytest.mark.case(124)
@pytest.mark.parametrize(("size", "trouble"), [(1, "stall"), (3, "stall"), (3, "election")])
def test_repeated_stalls_and_elections_keep_only_a_renewed_lease(size: int, trouble: str) -> None:
    cluster = SimCluster(size, 1)
    asked_ms = granted(cluster, cluster.elect().id, 2_000, ids=[LEASE, LEASE + 1])
    while has_lease(cluster.elect()):
        assert cluster.time.now_ns // MS - asked_ms < 2_000 + 2 * GRACE_MS_MAX
        if trouble == "election":
            cluster.elect().driver.transfer_leader(cluster.elect().id % size + 1)
        else:
            for node in cluster.nodes.values():
                node.pause()
            cluster.run_for(0.6)
            for node in cluster.nodes.values():
                node.resume()
        cluster.run_for(1.2)
        done(cluster, cluster.renew(cluster.elect().id, LEASE + 1))
    assert cluster.time.now_ns // MS >= asked_ms + 2_000 + GRACE_MS_MAX
    assert cluster.elect().machine.lease_count == 1


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("led_s", [0.7, 1.3, 1.9])
def test_restarts_of_all_nodes_in_a_row_keep_only_a_renewed_lease(size: int, led_s: float) -> None:
    cluster = SimCluster(size, 1)
    granted(cluster, cluster.elect().id, 2_000, ids=[LEASE, LEASE + 1])
    grace_s = GRACE_MS_MAX / 1_000 if size > 1 else GRACE_NS / 1e9
    runs = 0
    while has_lease(cluster.elect()):
        assert runs * (led_s - LOST_S_MAX) < 2 + grace_s + led_s
        for node in cluster.nodes.values():
            node.crash()
        for node in cluster.nodes.values():
            node.start()
        done(cluster, cluster.renew(cluster.elect().id, LEASE + 1))
        cluster.run_for(led_s)
        runs += 1
    assert runs * (led_s + 0.1) >= 2 + grace_s
    assert cluster.elect().machine.lease_count == 1


@pytest.mark.case(69)
def test_a_leader_that_stalls_while_it_ends_a_lease_does_not_end_the_next_one_at_once() -> None:
    cluster = SimCluster(1, 1)
    node = cluster.elect()
    granted(cluster, 1, 3_000)
    granted(cluster, 1, 3_400, ids=[LEASE + 1])
    # Pause the node while it writes the entry that ends the first lease. After the pause, the node handles
    # that write before its first tick, and only a tick shows how long it stood still.
    cluster.run_until(lambda: ExpireLease in {type(item) for item in being_written(node)})
    assert has_lease(node)
    node.pause()
    cluster.run_for(5)
    node.resume()
    cluster.run_for(1.9)
    assert not has_lease(node)
    done(cluster, cluster.renew(1, LEASE + 1))


@pytest.mark.parametrize("seed", seeds(2, 6))
def test_a_new_leader_does_not_count_the_time_for_which_the_old_one_stalled(seed: int) -> None:
    cluster = SimCluster(3, seed)
    leader = cluster.elect()
    successor, third = (node for node in cluster.nodes.values() if node is not leader)
    granted(cluster, leader.id, 4_000)
    cluster.run_for(0.5)
    cluster.crash(third.id)
    leader.pause()
    cluster.run_for(5)  # the heir alone can't be elected
    asked_ms = cluster.time.now_ns // MS
    renewed = cluster.renew(leader.id, LEASE)
    leader.resume()
    done(cluster, renewed)
    cluster.crash(leader.id)
    third.start()  # it has no lease until it has applied its log again
    cluster.run_until(lambda: cluster.leader() is successor and has_lease(third))
    assert ended_ms(cluster) >= asked_ms + 4_000


@pytest.mark.parametrize("seed", seeds(2, 6))
def test_a_follower_that_was_paused_and_then_leads_ends_no_lease_early(seed: int) -> None:
    cluster = SimCluster(3, seed)
    leader = cluster.elect()
    successor = next(node for node in cluster.nodes.values() if node is not leader)
    granted(cluster, leader.id, 4_000)
    successor.pause()
    for _ in range(3):
        cluster.run_for(1.7)
        asked_ms = cluster.time.now_ns // MS
        done(cluster, cluster.renew(leader.id, LEASE))
    successor.resume()
    leader.driver.transfer_leader(successor.id)
    cluster.run_until(lambda: cluster.leader() is successor)
    assert asked_ms + 4_000 <= ended_ms(cluster) <= asked_ms + 4_000 + GRACE_NS // MS + LATE_MS_MAX


def test_a_new_leader_s_lease_clock_continues_from_the_stamps_in_its_log() -> None:
    cluster = SimCluster(3, 6)
    leader = cluster.elect()
    granted(cluster, leader.id, 60_000)
    cluster.run_for(6)
    for node in cluster.nodes.values():
        node.crash()  # no checkpoint was taken, so each node applies its whole log again
    for node in cluster.nodes.values():
        node.start()
    new = cluster.elect()
    last_index = new.storage.last_index()  # the crash has lost the commit index of the last stamp
    cluster.run_until(lambda: new.driver.applied_index >= last_index)
    assert new.driver.lease_clock_ms() >= new.machine.lease_clock_ms > 4_000


# -- the stamps of heartbeats


def test_a_follower_s_lease_clock_matches_the_leader_s_soon_after_a_pause() -> None:
    cluster = SimCluster(3, 7)
    leader = cluster.elect()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    granted(cluster, leader.id, 60_000)
    ticks = leader.storage.last_index()
    # The next entry with the lease clock is a second away.
    cluster.run_until(lambda: leader.storage.last_index() > ticks)
    cluster.run_for(0.01)
    follower.pause()
    cluster.run_for(0.75)
    follower.resume()
    cluster.run_for(0.16)
    assert 0 <= leader.driver.lease_clock_ms() - follower.driver.lease_clock_ms() <= 5


def test_a_lease_stamp_counts_only_if_it_comes_from_the_leader() -> None:
    cluster = SimCluster(3, 8)
    leader = cluster.elect()
    first, second = (node for node in cluster.nodes.values() if node is not leader)
    before_ms = first.driver.lease_clock_ms()
    first.driver.receive(second.id, LeaseStamp(before_ms + 1_000_000))
    leader.driver.receive(second.id, LeaseStamp(before_ms + 1_000_000))
    assert (first.driver.lease_clock_ms(), leader.driver.lease_clock_ms() < 60_000) == (before_ms, True)


def test_lease_stamps_are_sent_only_while_there_are_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = SimCluster(3, 9)
    leader = cluster.elect()
    stamps: list[object] = []
    deliver = cluster.deliver

    def watch(sender: int, to: int, body: object) -> None:
        if isinstance(body, LeaseStamp):
            stamps.append(body)
        deliver(sender, to, body)  # type: ignore[arg-type]

    monkeypatch.setattr(cluster, "deliver", watch)
    cluster.run_for(1)
    assert stamps == []
    granted(cluster, leader.id)
    cluster.run_for(1)
    assert 10 <= len(stamps) <= 14  # two peers, every 150 ms


# -- outages and late renewals


@pytest.mark.parametrize("survivor", ["leader", "follower"])
def test_time_without_a_leader_does_not_count(survivor: str) -> None:
    cluster = SimCluster(3, 2)
    leader = cluster.elect()
    stays = leader if survivor == "leader" else cluster.nodes[leader.id % 3 + 1]
    behind, last = sorted(set(cluster.nodes.values()) - {stays}, key=lambda node: node is leader)
    behind.crash()  # its log is the shorter one, so the survivor will lead
    done(cluster, cluster.grant(leader.id, [LEASE], 15_000))
    last.crash()
    cluster.run_for(30)
    behind.start()
    assert cluster.elect() is stays
    cluster.run_for(13)
    assert has_lease(stays)
    cluster.run_for(2.5)
    assert not has_lease(stays)


@pytest.mark.parametrize(
    ("trouble", "renewals_a_second", "setting_ms", "grace_s"),
    [
        ("election", 5, GRACE_MS_MAX, 4),
        ("election", 5, 9_000, 9),
        ("election", 1, GRACE_MS_MAX, 0),
        ("election", 1, 9_000, 9),
        ("none", 5, 9_000, 0),
        ("lost follower", 5, GRACE_MS_MAX, 0),
        ("lost follower", 5, 9_000, 9),
    ],
)
def test_leases_wait_after_trouble_if_many_renewals_arrive_late_or_the_setting_is_raised(
    trouble: str, renewals_a_second: int, setting_ms: int, grace_s: float
) -> None:
    cluster = SimCluster(3, 3)
    for node in cluster.nodes.values():
        node.driver.housekeeping.late_grace_ms = setting_ms
    leader = cluster.elect()
    cluster.run_for(31)
    asked_ms = granted(cluster, leader.id, 10_000, ids=range(1, 100))
    if trouble == "election":
        leader.driver.transfer_leader(leader.id % 3 + 1)
    elif trouble == "lost follower":
        cluster.crash(leader.id % 3 + 1)
    cluster.run_for(6.5)
    leader, late = cluster.elect(), iter(range(1, LEASE))
    while has_lease(leader):
        cluster.renew(leader.id, next(late))
        cluster.run_for(1 / renewals_a_second)
    assert 0 <= (cluster.time.now_ns // MS - asked_ms) / 1_000 - 10 - grace_s < 1.2
