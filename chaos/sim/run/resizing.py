"""Shrinks a cluster to one voter and grows it again, and aims crashes at the steps of a change of members.

With one or two voters, every quorum needs every voter. So one node that forgets a change can stop the
cluster. It can forget one only for some milliseconds, which a crash at a random time rarely hits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from chaos.sim.run.faults import Fault
from chaos.sim.run.member_faults import VOTERS_MIN

if TYPE_CHECKING:
    from chaos.sim.run.observed import ObservedNode
    from chaos.sim.run.operators import Operators

STEP_S = 0.3
"""How often the operator looks whether the next change can begin."""
CRASHES_MAX = 3
"""Limit for the crashes that are aimed at one change."""
CRASH_CHANCES = {"stored": 0.1, "applied": 0.3, "acknowledged": 0.8}
"""The chance of a crash after each step. Every node stores and applies a change, but only one answers."""
CRASH_AFTER_S = (0.0, 0.0, 0.0, 0.001, 0.003, 0.03)
DOWN_S_MAX = 0.8
TOGETHER_SIZE = 0.7
"""From this size of the fault on, one request removes all voters but one."""


class Resizing:
    """Runs these faults, as a part of `Operators`."""

    def __init__(self, operators: Operators) -> None:
        self._operators = operators
        self._members = operators.members
        self._sim = operators.sim
        self._random = operators.random
        self._crashes_left = 0
        self.is_under_way = False
        """Whether the cluster shrinks or grows again. Meanwhile any node may hold the only copy."""
        self.handlers: dict[str, Callable[[Fault], str | None]] = {
            "shrink": self._begin,
            "crash-at-change": self._crash_at_change,
        }

    def _begin(self, fault: Fault) -> str | None:
        if self.is_under_way or not self._operators.has_all_copies():
            return None
        self.is_under_way = True
        self._shrink(fault)
        return "to one voter, and back"

    def _shrink(self, fault: Fault) -> None:
        voters = self._operators.voters()
        if voters and self._members.idle:
            if len(voters) == 1:
                self._operators.later(fault.for_s, self._grow)
                return
            leaving = self._random.sample(voters, len(voters) - 1 if fault.size >= TOGETHER_SIZE else 1)
            is_last = len(leaving) == len(voters) - 1
            self._crashes_left = CRASHES_MAX if is_last else self._random.randint(0, 1)
            self._members.remove([self._sim.cluster.nodes[id] for id in leaving])
        self._operators.later(STEP_S, lambda: self._shrink(fault))

    def _grow(self) -> None:
        leader = self._sim.cluster.leader()
        if leader is not None and self._members.idle:
            # An interrupted removal may have left a learner that will never vote.
            members = leader.driver.applied.members
            if sum(member.promote or not member.learner for member in members) >= VOTERS_MIN:
                self.is_under_way = False
                return
            self._crashes_left = self._random.randrange(CRASHES_MAX)
            self._members.add()
        self._operators.later(STEP_S, self._grow)

    def _crash_at_change(self, fault: Fault) -> str | None:
        for kind in self._random.sample(("add", "remove", "wipe"), 3):
            begun = self._members.handlers[kind](fault)
            if begun is not None:
                self._crashes_left = CRASHES_MAX
                return f"{kind} {begun}"
        return None

    def reached(self, node: ObservedNode, step: str) -> None:
        """A change of members has reached one of the steps of `CRASH_CHANCES` on a node."""
        if self._crashes_left and self._random.random() < CRASH_CHANCES[step]:
            self._crashes_left -= 1
            self._operators.later(self._random.choice(CRASH_AFTER_S), lambda: self._crash(node, step))

    def _crash(self, node: ObservedNode, step: str) -> None:
        running = self._operators.running()
        others = [each for each in running if each is not node]
        some = [each for each in running if self._random.random() < 0.5]
        for victim in self._random.choice(([node], others, some, running)):
            if victim.running:
                self._sim.tell(f"n{victim.id} crashes, just after n{node.id} has {step} a change")
                self._sim.cluster.crash(victim.id)
                self._operators.restart_later(victim, self._random.uniform(0, DOWN_S_MAX))
