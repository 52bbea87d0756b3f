"""Reads by a leader's lease, and why the product's nodes don't use them.

A leader that answers because it believes that it still leads is only right while its clock and its followers'
run alike. Each schedule here breaks that: by the old leader's own clock no election timeout has passed, but
another node leads and has committed. With a transfer, not even a clock has to be wrong.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

import raftstate
from raftstate.server.node.environment import Timing
from raftstate.server.node.startup import StartStorage, core_config
from raftstate.server.raft.config import Config, ReadOnlyOption
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import ConfState, Snapshot
from tests.server.raft.cluster import Cluster
from tests.server.raft.nodes import stored

OLD, HEIR, THIRD = 1, 2, 3


def led_by_the_old_leader(option: ReadOnlyOption) -> Cluster:
    cluster = Cluster(1, read_only=option)
    cluster.members[OLD].node.campaign()
    cluster.settle()
    assert cluster.propose(OLD, b"before")
    cluster.settle()
    assert (cluster.leader(), cluster.has_applied(THIRD, b"before")) == (OLD, True)
    return cluster


def others_lead(cluster: Cluster, ticks: Callable[[int], int]) -> None:
    """Let the two nodes that still hear each other elect a new leader. `ticks` returns how often the old
    leader's clock ticks during the heir's tick with the given number."""
    for number in range(200):
        cluster.members[HEIR].node.tick()
        cluster.members[THIRD].node.tick()
        for _ in range(ticks(number)):
            cluster.tick(OLD)
        cluster.settle()
        if cluster.leader() not in (OLD, None):
            return
    raise AssertionError("no other node was elected")


def clock_that_drifts(cluster: Cluster) -> None:
    cluster.partition((OLD,), (HEIR, THIRD))
    others_lead(cluster, lambda number: number % 5 == 0)


def clocks_that_jump(cluster: Cluster) -> None:
    cluster.partition((OLD,), (HEIR, THIRD))
    for _ in range(20):
        cluster.members[HEIR].node.tick()
    for _ in range(20):
        cluster.members[THIRD].node.tick()
    others_lead(cluster, lambda _: 0)


def process_that_is_stopped(cluster: Cluster) -> None:
    """As after SIGSTOP: messages to the old leader wait, and none of its timers fires."""
    cluster.partition((OLD,), (HEIR, THIRD))
    others_lead(cluster, lambda _: 0)


def transfer(cluster: Cluster) -> None:
    """The heir campaigns at once, and the third node votes for it, although both have just heard from their
    leader."""
    cluster.members[OLD].node.transfer_leader(HEIR)
    cluster.handle_ready(OLD)
    cluster.deliver(0)
    cluster.partition((OLD,), (HEIR, THIRD))
    cluster.settle()


SCHEDULES = [clock_that_drifts, clocks_that_jump, process_that_is_stopped, transfer]


def read_at_the_old_leader(cluster: Cluster, schedule: Callable[[Cluster], None]) -> None:
    """Let another node lead and commit an entry. Then read at the old leader, which does not know of the
    entry. The cluster checks that an answer would cover it."""
    schedule(cluster)
    successor = cluster.leader()
    assert successor in (HEIR, THIRD)
    assert cluster.propose(successor, b"after")
    cluster.settle()
    assert cluster.has_applied(successor, b"after")
    assert cluster.members[OLD].node.raft.state is Role.LEADER
    cluster.read(OLD)
    cluster.settle()


@pytest.mark.case(33)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_an_old_leader_does_not_answer_a_read_that_needs_a_round_of_heartbeats(
    schedule: Callable[[Cluster], None],
) -> None:
    cluster = led_by_the_old_leader(ReadOnlyOption.SAFE)
    read_at_the_old_leader(cluster, schedule)
    assert cluster.reads_answered == 0
    cluster.partition()
    successor = cluster.leader()
    assert successor is not None
    cluster.tick(successor)
    cluster.settle()
    cluster.read(OLD)
    cluster.settle()
    assert cluster.reads_answered == 1


@pytest.mark.case(33)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_an_old_leader_answers_a_read_by_its_lease_with_a_stale_index(
    schedule: Callable[[Cluster], None],
) -> None:
    cluster = led_by_the_old_leader(ReadOnlyOption.LEASE_BASED)
    with pytest.raises(AssertionError, match="stale read"):
        read_at_the_old_leader(cluster, schedule)


@pytest.mark.gate
@pytest.mark.case(33)
def test_the_product_confirms_reads_by_heartbeats_and_has_no_setting_for_anything_else() -> None:
    storage = StartStorage(stored(), ConfState(voters=(1, 2, 3)), 0, Snapshot)
    config = core_config(1, storage, Timing(15, 405), 0, Random(1))
    assert (config.read_only, Config(1, storage).read_only) == (ReadOnlyOption.SAFE, ReadOnlyOption.SAFE)
    package = Path(raftstate.__file__).parent
    naming = [
        str(path.relative_to(package))
        for path in package.rglob("*.py")
        if re.search(r"ReadOnlyOption|LEASE_BASED|read_only=", path.read_text("utf-8"))
    ]
    assert {Path(name).parts[:2] for name in naming} == {("server", "raft")}, naming
