"""Changes of membership while nodes break: joins, removals, replacements after a lost disk, and changes at
inconvenient moments.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from chaos.sim.run.clients import write_burst
from chaos.sim.run.faults import Fault
from chaos.sim.run.inside import LAG_MAX
from chaos.sim.run.strays import begin_alone
from chaos.sim.run.wiped import WipedNode
from raftstate.errors import FailedPreconditionError
from raftstate.server.machine.types import Member
from raftstate.server.node.peers.messages import (
    AddMember,
    MemberRequest,
    MembersChanged,
    Rejected,
    RemoveMembers,
    ReplaceMember,
)

if TYPE_CHECKING:
    from chaos.sim.run.observed import ObservedNode
    from chaos.sim.run.operators import Operators

VOTERS_MIN, VOTERS_MAX = 3, 5
ADDED_MAX = 4
"""Maximum number of nodes that join during a run. A cluster that has shrunk grows again in any case."""
LEFT_RUNNING = 0.5
"""Share of removed nodes that nobody switches off, unless the cluster shrinks to one voter."""
FLOOD = LAG_MAX + 300
FLOODED_DISK_MS = 1_500.0
EMPTY_SIZE = 0.75
"""From this size of the fault on, a node that asks to be replaced has lost its whole disk, and otherwise only
its log.
"""
ALONE_S = 2.0
"""How long a node that has begun alone runs at least, until an operator notices."""
MISSED_S = 3.5
"""Every leader notices a node that has been away for this long."""
UNSAVED_S = 3.0
"""For this long before a crash, no state becomes durable. So the restart replays a membership change."""
REPLAY_APPLY_S = 0.25
"""How long each step of that replay may take, so that elections come before its end."""

_Done = Callable[[MembersChanged], None]


class MemberFaults:
    """Changes the membership while nodes break, as a part of `Operators`."""

    def __init__(self, operators: Operators) -> None:
        self._operators = operators
        self._sim = operators.sim
        self._random = operators.random
        self._added = 0
        self._under_way = 0
        """Number of changes that are under way."""
        self._at_election: list[tuple[MemberRequest, _Done]] = []
        """Requests for the next leader, sent as soon as it leads."""
        self._crash_when_applied = False
        self.handlers: dict[str, Callable[[Fault], str | None]] = {
            "add": self._add,
            "add-two": self._add_two,
            "flooded-join": self._flooded_join,
            "remove": self._remove,
            "remove-while-short": self._remove_while_short,
            "wipe": self._wipe,
            "begin-alone": self._begin_alone,
            "change-at-election": self._change_at_election,
            "crash-after-change": self._crash_after_change,
        }

    @property
    def idle(self) -> bool:
        """Whether no change is under way, and no node waits to be replaced."""
        return not self._under_way

    def leads(self, node: ObservedNode) -> None:
        """A node has become leader: send it the requests that were kept for this moment."""
        waiting, self._at_election = self._at_election, []
        for request, done in waiting:
            self._sim.cluster.time.call_soon(
                lambda request=request, done=done: self._ask(request, done, node)  # type: ignore[misc]
            )

    def applied(self) -> None:
        """A node has applied a membership change."""
        if self._crash_when_applied:
            self._crash_when_applied = False
            self._operators.later(0.03, self._crash_all_cold)

    def heal(self) -> None:
        """Send the requests that were kept for another leader to this one."""
        self._crash_when_applied = False
        waiting, self._at_election = self._at_election, []
        for request, done in waiting:
            self._ask(request, done)

    # -- joins and removals

    def add(self) -> str:
        """Begin to add a node, and return its name."""
        return self._begin(*self._joining())

    def remove(self, nodes: Sequence[ObservedNode]) -> str:
        """Ask for the removal of members, and return their names. There must be a leader."""
        return self._begin(*self._leaving(*nodes))

    def _add(self, fault: Fault) -> str | None:
        return self.add() if self._may_add(1) else None

    def _add_two(self, fault: Fault) -> str | None:
        """Two operators add a node at the same time, through different nodes."""
        if not self._may_add(2):
            return None
        first = self._begin(*self._joining())
        return f"{first} and {self._begin(*self._joining())}"

    def _flooded_join(self, fault: Fault) -> str | None:
        """Add a node with a slow disk, while more is written than a voter may be behind."""
        leader = self._sim.cluster.leader()
        if leader is None or not self._may_add(1):
            return None
        request, join, name = self._joining()

        def flood(changed: MembersChanged) -> None:
            join(changed)
            if self._sim.healing:
                return
            for node in self._operators.running():
                if node.id in changed.ids:
                    node.disk_delay_ms = FLOODED_DISK_MS
                    self._operators.later(6.0, lambda node=node: setattr(node, "disk_delay_ms", 1.0))  # type: ignore[misc]
            write_burst(self._sim, leader, FLOOD, 0.0015)

        return self._begin(request, flood, name)

    def _may_add(self, count: int) -> bool:
        voters = len(self._operators.voters())
        return self.idle and self._added + count <= ADDED_MAX and 0 < voters <= VOTERS_MAX - count

    def _joining(self) -> tuple[MemberRequest, _Done, str]:
        self._added += 1
        name = f"n{100 + self._added}"

        def join(changed: MembersChanged) -> None:
            record = next((member for member in changed.members if member.name == name), None)
            if record is not None and record.id not in self._sim.cluster.nodes:
                self._sim.cluster.join(record)
                self._sim.tell(f"n{record.id} joins as {name}")

        return AddMember(name, f"h{name}:7101", f"h{name}:7001"), join, name

    def _remove(self, fault: Fault) -> str | None:
        voters = self._operators.voters()
        if not self.idle or len(voters) <= VOTERS_MIN or self._operators.lost is not None:
            return None
        node = self._operators.pick(fault, [self._sim.cluster.nodes[id] for id in voters])
        return None if node is None else self.remove([node])

    def _leaving(self, *nodes: ObservedNode) -> tuple[MemberRequest, _Done, str]:
        names = [self._name(node) for node in nodes]

        def switch_off() -> None:
            for node in nodes:
                self._sim.tell(f"n{node.id} is switched off, because its removal was acknowledged")
                node.is_gone = True
                if node.alive:
                    self._sim.cluster.crash(node.id)

        def removed(_changed: MembersChanged) -> None:
            if self._operators.resizing.is_under_way or self._random.random() >= LEFT_RUNNING:
                self._sim.later(0, switch_off)  # after the turn of the node that answers

        return RemoveMembers(names), removed, ", ".join(names)

    def _name(self, node: ObservedNode) -> str:
        leader = self._sim.cluster.leader()
        assert leader is not None
        return next(member.name for member in leader.driver.applied.members if member.id == node.id)

    def _remove_while_short(self, fault: Fault) -> str | None:
        """Try to remove a voter while another one of three is away. This must be refused."""
        voters, leader = self._operators.voters(), self._sim.cluster.leader()
        if not self.idle or len(voters) != VOTERS_MIN or leader is None or self._operators.lost is not None:
            return None
        away, other = [self._sim.cluster.nodes[id] for id in voters if id != leader.id]
        if not away.running or not other.running:
            return None
        request, done, name = self._leaving(other)
        self._sim.cluster.crash(away.id)
        self._operators.restart_later(away, 2 * MISSED_S)
        epoch = away.epoch

        def ask() -> None:
            if away.epoch == epoch and not away.running and self.idle:
                self._begin(request, done, name)

        self._operators.later(MISSED_S, ask)
        return f"{name}, while n{away.id} is away"

    def _wipe(self, fault: Fault) -> str | None:
        """A node loses its disk, and an operator replaces it. Or it loses its disk or only its log, and asks
        to be replaced.
        """
        lost = self._lose_disk(fault)
        if lost is None:
            return None
        node, name = lost
        if fault.size >= 0.5:
            self._under_way += 1
            is_empty = fault.size >= EMPTY_SIZE
            WipedNode(node, lambda incarnation: self._begin_anew(node, incarnation), is_empty=is_empty)
            return f"n{node.id}, which asks for its place{' with an empty disk' if is_empty else ''}"
        return self._replace(node, name)

    def _begin_alone(self, fault: Fault) -> str | None:
        """A member that lost its disk, or a new one, founds a cluster of its own under the same id. Later it
        is replaced, or joins.
        """
        alone_s = ALONE_S + fault.for_s
        if fault.size < 0.5:
            if not self._may_add(1):
                return None
            request, join, name = self._joining()

            def begin(changed: MembersChanged) -> None:
                record = next((member for member in changed.members if member.name == name), None)
                if record is not None:
                    self._under_way += 1
                    begin_alone(self._sim, record.id, alone_s, lambda: self._end_alone(lambda: join(changed)))

            return self._begin(request, begin, name)
        lost = self._lose_disk(fault)
        if lost is None:
            return None
        self._under_way += 1
        node, name = lost
        begin_alone(self._sim, node.id, alone_s, lambda: self._end_alone(lambda: self._replace(node, name)))
        return f"{name}, which has lost its disk"

    def _end_alone(self, go_on: Callable[[], object]) -> None:
        self._under_way -= 1
        go_on()

    def _lose_disk(self, fault: Fault) -> tuple[ObservedNode, str] | None:
        """Take a voter's disk away for good, if the cluster can do without it. Return the voter and its
        name.
        """
        operators = self._operators
        node = operators.pick(fault, [node for node in operators.running() if node.id in operators.voters()])
        if not self.idle or node is None or not operators.may_lose():
            return None
        name = self._name(node)
        operators.lost = node.id
        self._sim.inside.wiped(node)
        self._sim.cluster.crash(node.id)
        node.epoch += 2  # so that no pending restart brings it back as it was
        node.is_gone = True
        return node, name

    def _replace(self, node: ObservedNode, name: str) -> str:
        """Have an operator replace a node that has lost its disk."""

        def join(changed: MembersChanged) -> None:
            fresh = next((member for member in changed.members if member.id == node.id), None)
            if fresh is not None and fresh.incarnation > node.incarnation:
                self._sim.cluster.join(fresh)
                self._sim.tell(f"n{node.id} starts empty as incarnation {fresh.incarnation}")

        return self._begin(ReplaceMember(name, incarnation=node.incarnation), join, name)

    def _begin_anew(self, node: ObservedNode, incarnation: int) -> None:
        fresh = self._sim.cluster.join(Member(node.id, incarnation, f"n{node.id}", *node.addresses))
        self._sim.tell(f"n{node.id} starts empty as incarnation {incarnation}, as the leader told it")

        def look() -> None:
            refusals = [error for error in fresh.failures if isinstance(error, FailedPreconditionError)]
            if fresh.is_gone or refusals:
                self._sim.violated(
                    "replacement", f"node {node.id} got an incarnation that is refused: {refusals}"
                )
            if fresh.running and fresh.membership.peer_access.joined:
                self._under_way -= 1
            else:
                self._sim.later(0.3, look)

        look()

    # -- at the wrong moment

    def _some_change(self, fault: Fault) -> tuple[MemberRequest, _Done, str] | None:
        voters = self._operators.voters()
        if self._may_add(1):
            return self._joining()
        if self.idle and len(voters) > VOTERS_MIN and self._operators.lost is None:
            node = self._operators.pick(fault, [self._sim.cluster.nodes[id] for id in voters])
            return None if node is None else self._leaving(node)
        return None

    def _change_at_election(self, fault: Fault) -> str | None:
        """The leader crashes, and its successor gets a request for a membership change as soon as it
        leads.
        """
        leader = self._sim.cluster.leader()
        change = None if leader is None else self._some_change(fault)
        if leader is None or change is None:
            return None
        request, done, name = change
        self._under_way += 1
        self._at_election.append((request, done))
        self._sim.cluster.crash(leader.id)
        self._operators.restart_later(leader, fault.for_s)
        return f"n{leader.id} crashes, and the next one is asked for {name}"

    def _crash_after_change(self, fault: Fault) -> str | None:
        """All nodes crash after a membership change, and replay it slowly."""
        change = self._some_change(fault)
        if change is None:
            return None
        request, done, name = change
        self._under_way += 1
        for node in self._operators.running():
            node.checkpoints_stall = True

        def begin() -> None:
            self._crash_when_applied = not self._sim.healing
            self._ask(request, done)

        self._sim.later(UNSAVED_S, begin)
        return f"of {name}"

    def _crash_all_cold(self) -> None:
        for node in self._operators.nodes():
            self._operators.crash_cold(node, REPLAY_APPLY_S, 0.2 * self._random.random())

    # -- asking

    def _begin(self, request: MemberRequest, done: _Done, name: str) -> str:
        self._under_way += 1
        self._ask(request, done)
        return name

    def _ask(self, request: MemberRequest, done: _Done, first: ObservedNode | None = None) -> None:
        """Request a membership change, and repeat that until its outcome is known. `first`: the first node to
        ask.
        """
        sim = self._sim
        nodes = [node for node in self._operators.running() if not node.paused]
        if not nodes:
            sim.later(0.3, lambda: self._ask(request, done))
            return
        node = first if first in nodes else self._random.choice(nodes)
        answered = False

        def answer(outcome: MembersChanged | Rejected) -> None:
            nonlocal answered
            if answered:
                return
            answered = True
            if isinstance(outcome, MembersChanged):
                self._under_way -= 1
                done(outcome)
                self._operators.resizing.reached(node, "acknowledged")
            elif isinstance(request, RemoveMembers) and outcome.applied_never:
                self._under_way -= 1
            else:
                sim.later(0.3, lambda: self._ask(request, done))

        def unanswered() -> None:
            nonlocal answered
            if not answered:
                answered = True
                self._ask(request, done)

        node.membership.submit(request, 3_000_000_000, answer)
        node.driver.turn()
        sim.later(4.0, unanswered)
