"""Enumerates the crashes during a change of members: each set of nodes, at each step of the simulated world.

A run is deterministic, so each crash replays it from the start. Steps that leave the same logs, commit
indexes and answers behind count once.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations, count
from typing import NamedTuple

from chaos.sim.world.cluster import was_applied
from chaos.sim.world.members import MemberCluster, MemberNode, Outcomes
from raftstate.server.machine.reader import Reader
from raftstate.server.node.environment import GoneError
from raftstate.server.node.peers.messages import (
    AddMember,
    MemberRequest,
    MembersChanged,
    Outcome,
    PromoteMember,
    RemoveMembers,
    ReplaceMember,
)

VOTERS_MIN = {
    "add": 1,
    "promote": 1,
    "auto-promote": 1,
    "replace": 3,
    "remove-learner": 1,
    "remove-follower": 2,
    "remove-dead": 3,
    "remove-leader": 2,
    "remove-two": 3,
    "remove-two-with-leader": 3,
}
"""The kinds of changes, and the number of voters that each needs."""
CHANGES = [(kind, voters) for kind, least in VOTERS_MIN.items() for voters in range(least, 5)]


class Crash(NamedTuple):
    step: int
    nodes: tuple[int, ...]
    stay_down: tuple[int, ...]


class Run:
    """A cluster in which a change has just begun. `busy`: writes go on, and the leader's disk is the slowest,
    so the logs differ in length.
    """

    def __init__(self, kind: str, voters: int, *, busy: bool) -> None:
        self.cluster = cluster = MemberCluster(voters, seed=voters)
        leader = cluster.elect()
        cluster.run_until(lambda: all(node.driver.applied.birth for node in cluster.nodes.values()))
        followers, extra = [id for id in cluster.ids if id != leader.id], voters + 1
        self.old, self.new = set(cluster.ids), set(cluster.ids)
        self.members = set(cluster.ids)
        """The members after the change."""
        self.lost = set(followers[:1]) if kind in ("replace", "remove-dead") else set()
        self.writes: list[list[Outcome]] = []
        for id in self.lost:
            cluster.crash(id)
        if kind in ("promote", "auto-promote", "remove-learner"):
            cluster.add(extra, promote=kind == "auto-promote")
            cluster.run_until(lambda: leader.driver.raw.raft.tracker.progress[extra].match)
        self.request = self._choose_request(kind, leader.id, followers, extra)
        self.outcomes: Outcomes = []
        self._is_automatic = kind == "auto-promote"
        if self._is_automatic:
            cluster.run_until(lambda: leader.membership._held)
        else:
            self.outcomes = cluster.change(leader.id, self.request)
        if busy:
            leader.disk_delay_ms = 4
            self._write(leader, leader.epoch)

    def _choose_request(self, kind: str, leader: int, followers: list[int], extra: int) -> MemberRequest:
        if kind == "add":
            self.members.add(extra)
            return AddMember(f"n{extra}", f"h{extra}:7101", f"h{extra}:7001")
        if kind.endswith("promote"):
            self.new = self.members = self.old | {extra}
            return PromoteMember(f"n{extra}")
        if kind == "replace":
            self.new -= self.lost
            return ReplaceMember(f"n{followers[0]}", incarnation=1)
        leaving = {
            "remove-learner": [extra],
            "remove-leader": [leader],
            "remove-two": followers[:2],
            "remove-two-with-leader": [leader, *followers[:1]],
        }.get(kind, followers[:1])
        self.new = self.members = self.old - set(leaving)
        return RemoveMembers([f"n{id}" for id in leaving])

    def _write(self, node: MemberNode, epoch: int) -> None:
        if node.epoch == epoch and len(self.writes) < 5:
            self.writes.append(self.cluster.put(node.id, f"k{len(self.writes)}"))
            self.cluster.time.call_later(0.003, lambda: self._write(node, epoch))

    @property
    def is_acknowledged(self) -> bool:
        return any(isinstance(outcome, MembersChanged) for outcome in self.outcomes)

    def _is_changed(self, node: MemberNode) -> bool:
        state = node.driver.applied.conf_state
        return (set(state.voters), state.all_ids(), state.voters_outgoing) == (self.new, self.members, ())

    def _is_in_effect(self, node: MemberNode) -> bool:
        """A removal of several learners is answered while it is joint, with the same voters on both sides."""
        state = node.driver.applied.conf_state
        outgoing = set(state.voters_outgoing or state.voters)
        return (set(state.voters), outgoing, state.all_ids()) == (self.new, self.new, self.members)

    def crashes(self) -> Iterator[Crash]:
        """Run the change without a fault, and yield the crashes that could have happened."""
        nodes, time = self.cluster.nodes, self.cluster.time
        ids = tuple(sorted(nodes.keys() - self.lost))
        subsets = [each for size in range(1, len(ids) + 1) for each in combinations(ids, size)]
        seen = set()
        end_ns = time.now_ns + 500_000_000
        for step in count():
            states = {id: (_in_memory(nodes[id]), _on_disk(nodes[id])) for id in ids}
            for crashed in subsets:
                for down in [(), *(subsets if crashed == ids else [crashed])]:
                    left = tuple(states[id][id in crashed] for id in ids if id not in down)
                    key = (crashed, down, left, self.is_acknowledged)
                    if key not in seen and self._must_serve(set(ids) - set(down)):
                        seen.add(key)
                        yield Crash(step, crashed, down)
            if time.now_ns > end_ns:
                break
            time.step()
        assert self.is_acknowledged or self._is_automatic, self.outcomes
        assert all(self._is_changed(nodes[id]) for id in self.new)

    def _must_serve(self, up: set[int]) -> bool:
        needed = [self.new] if self.is_acknowledged else [self.old, self.new]
        return all(2 * len(up & voters) > len(voters) for voters in needed)

    def survive(self, crash: Crash) -> None:
        """Crash, and check that the cluster takes writes, and has kept all that it acknowledged."""
        cluster = self.cluster
        for _ in range(crash.step):
            cluster.time.step()
        switched_off = self.old - self.new if self.is_acknowledged else set()
        for id in sorted({*crash.nodes, *switched_off}):
            cluster.crash(id)
        cluster.run_for(0.35)  # a node that knows of its removal halts meanwhile
        for id in sorted({*crash.nodes} - {*crash.stay_down} - switched_off):
            try:
                cluster.nodes[id].start()
            except GoneError:
                cluster.crash(id)
        was_acknowledged = self.is_acknowledged
        written = [b"k%d" % number for number, outcomes in enumerate(self.writes) if was_applied(outcomes)]
        leader = self._serving_leader()
        assert self._is_in_effect(leader) or not was_acknowledged
        if any(not isinstance(each, MembersChanged) and each.applied_never for each in self.outcomes):
            assert set(leader.driver.applied.conf_state.voters) == self.old
        assert all(Reader(leader.tables).get(key) for key in written)
        for id in sorted({*crash.stay_down} & self.new - self.old):  # only a running learner is promoted
            cluster.nodes[id].start()
        if not self._is_in_effect(leader) and not self._is_automatic:  # the operator asks again
            cluster.run_for(0.1)
            cluster.change(cluster.elect().id, self.request)
        cluster.run_until(
            lambda: any(each.running and self._is_changed(each) for each in cluster.nodes.values())
        )
        for node in cluster.nodes.values():
            assert all(isinstance(each, GoneError) and node.id not in self.new for each in node.failures)

    def _serving_leader(self) -> MemberNode:
        for _ in range(3):  # a leader may inherit its own demotion
            leader = self.cluster.elect()
            outcomes = self.cluster.put(leader.id, "after")
            self.cluster.run_until(outcomes.__len__)
            if was_applied(outcomes):
                return leader
        raise AssertionError(f"no write is taken: {outcomes}")


def _in_memory(node: MemberNode) -> tuple[int, ...]:
    raft = node.driver.raw.raft
    return raft.term, raft.raft_log.last_index(), raft.raft_log.committed, node.driver.health.may_lead


def _on_disk(node: MemberNode) -> tuple[int, ...]:
    hard_state, _ = node.storage.initial_state()
    return hard_state.term, node.storage.last_index(), hard_state.commit


def survive_crashes(kind: str, voters: int, *, busy: bool, sample: int | None = None) -> None:
    """Check all crashes during a change, or about `sample` of them."""
    crashes = list(Run(kind, voters, busy=busy).crashes())
    for crash in crashes[:: -max(1, len(crashes) // (sample or len(crashes)))]:
        try:
            Run(kind, voters, busy=busy).survive(crash)
        except AssertionError as error:
            error.add_note(repr(crash))
            raise
