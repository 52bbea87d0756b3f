"""A cluster whose members all change, under load, with crashes and cuts at random."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from chaos.sim.world.cluster import was_applied
from chaos.sim.world.members import MemberCluster, MemberNode
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.types import Member
from raftstate.server.node.peers.messages import (
    AddMember,
    MemberRequest,
    Outcome,
    RemoveMembers,
    ReplaceMember,
)
from raftstate.server.raft.types import ConfState
from tests.server.node.members.rig import agree, write


@pytest.mark.slow
@pytest.mark.case(23)
@pytest.mark.parametrize("seed", range(6))
def test_a_cluster_grows_to_five_all_its_first_nodes_are_replaced_and_it_shrinks_to_three(seed: int) -> None:
    """Under load, with random crashes and cuts, no acknowledged write is lost, and all nodes end with the
    same configuration."""
    cluster = MemberCluster(3, seed)
    cluster.elect()
    trouble = Trouble(cluster, seed)
    for number in (4, 5):
        trouble.add(number)
    for lost in (1, 2, 3):
        trouble.replace(lost)
    trouble.remove("n1", "n2")
    trouble.calm()
    assert cluster.voters() == (3, 4, 5)
    write(cluster, "after", 3)
    found = agree(cluster)
    assert found["after"] == 3
    state = Reader(cluster.elect().tables)
    assert [key for key in trouble.acknowledged() if state.get(key.encode()) is None] == []
    assert len(trouble.acknowledged()) > 100
    configurations = {cluster.nodes[id].driver.applied.conf_state for id in (3, 4, 5)} | {
        cluster.nodes[id].driver.raw.raft.tracker.conf_state() for id in (3, 4, 5)
    }
    assert configurations == {ConfState(voters=(3, 4, 5))}
    members = {cluster.nodes[id].driver.applied.members for id in (3, 4, 5)}
    assert len(members) == 1
    (last,) = members
    assert [(member.name, member.incarnation) for member in last] == [("n3", 2), ("n4", 1), ("n5", 1)]


class Trouble:
    """Load, crashes and cuts on a cluster whose members change."""

    def __init__(self, cluster: MemberCluster, seed: int) -> None:
        self.cluster = cluster
        self.random = random.Random(f"trouble/{seed}")
        self.writes: dict[str, list[Outcome]] = {}
        self.over = False
        self.lost: list[MemberNode] = []
        self._load()
        self._disturb()

    def acknowledged(self) -> list[str]:
        return [key for key, outcomes in self.writes.items() if was_applied(outcomes)]

    def calm(self) -> None:
        self.over = True
        self.cluster.cut.clear()
        self.cluster.run_for(3)

    def add(self, number: int) -> None:
        request = AddMember(f"n{number}", f"h{number}:7101", f"h{number}:7001")
        self._until_done(request, lambda: self._member(f"n{number}") is not None)
        self._join(f"n{number}")

    def replace(self, id: int) -> None:
        record = self._member(f"n{id}")
        assert record is not None
        incarnation = record.incarnation
        self.lost.append(self.cluster.nodes[id])
        self.cluster.crash(id)
        request = ReplaceMember(f"n{id}", incarnation=incarnation)
        self._until_done(
            request,
            lambda: (now := self._member(f"n{id}")) is not None and now.incarnation > incarnation,
        )
        self._join(f"n{id}")

    def remove(self, *names: str) -> None:
        self._until_done(RemoveMembers(list(names)), lambda: self._member(names[0]) is None)

    def _until_done(self, request: MemberRequest, done: Callable[[], bool]) -> None:
        """Repeat a request until it is done, as an operator does. After an unknown outcome, check the members
        first."""
        while not done():
            living = [node for node in self.cluster.nodes.values() if node.running]
            if not living:
                self.cluster.run_for(0.1)
                continue
            node = self.random.choice(living)
            outcomes, epoch = self.cluster.change(node.id, request), node.epoch
            self.cluster.run_until(
                lambda node=node, outcomes=outcomes, epoch=epoch: outcomes or node.epoch != epoch, seconds=20
            )
            self.cluster.run_for(0.3)

    def _join(self, name: str) -> None:
        record = self._member(name)
        assert record is not None
        self.cluster.join(record)
        self.cluster.run_until(
            lambda: (now := self._member(name)) is not None and not now.learner, seconds=60
        )

    def _member(self, name: str) -> Member | None:
        """Return the record of a member on the node that has applied the most."""
        living = [node for node in self.cluster.nodes.values() if node.running]
        furthest = max(living, key=lambda node: node.driver.applied_index)
        return next((member for member in furthest.driver.applied.members if member.name == name), None)

    def _load(self) -> None:
        living = [node for node in self.cluster.nodes.values() if node.running]
        if living and not self.over:
            key = f"k/{len(self.writes):05d}"
            self.writes[key] = self.cluster.put(self.random.choice(living).id, key, "v" * 20)
        if not self.over:
            self.cluster.time.call_later(self.random.uniform(0.005, 0.05), self._load)

    def _disturb(self) -> None:
        """Crash one node for a moment, or cut it off, when no other is down."""
        if self.over:
            return
        nodes = [node for node in self.cluster.nodes.values() if not node.failures]
        members = {member.id for node in nodes if node.running for member in node.driver.applied.members}
        down = [id for id in members if not self.cluster.nodes.get(id) or not self.cluster.nodes[id].running]
        living = [node for node in nodes if node.running and node.id in members]
        if not down and not self.cluster.cut and living:
            victim = self.random.choice(living)
            wait_s = self.random.uniform(0.1, 1.5)
            if self.random.random() < 0.5:
                self.cluster.crash(victim.id)
                self.cluster.time.call_later(wait_s, lambda: self._revive(victim))
            else:
                self.cluster.isolate(victim.id)
                self.cluster.time.call_later(wait_s, self.cluster.cut.clear)
        self.cluster.time.call_later(self.random.uniform(0.5, 2), self._disturb)

    def _revive(self, victim: MemberNode) -> None:
        # Another process may have replaced this node meanwhile.
        if not victim.alive and self.cluster.nodes[victim.id] is victim and victim not in self.lost:
            victim.start()
