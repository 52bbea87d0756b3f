"""The state of a cluster, and the moves that change it.

Each piece of work belongs to a *lane*, which keeps order: a link ("1>2"), a disk ("disk 1"), an applier
("applier 1"), or the delayed messages of a link ("late 1>2").
"""

from __future__ import annotations

from operator import attrgetter
from typing import NamedTuple

import msgspec

from chaos.explore import properties
from chaos.explore.etcd_node import LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD
from chaos.explore.node import Event, Node
from chaos.explore.properties import Fact, History
from chaos.explore.scenarios import TARGETED_EVENTS, EventKind, FaultKind, Scenario
from chaos.invariants import Violation
from raftstate.server.raft.types import Message

BUSY_MOVES_MAX = 5_000
"""A cluster that is not idle after so many moves is taken to send for ever."""

_LOCAL_LANES = {LOCAL_APPEND_THREAD: "disk", LOCAL_APPLY_THREAD: "applier"}
_decode = msgspec.msgpack.Decoder(Message).decode
_lane = attrgetter("lane")


class Work(NamedTuple):
    """An encoded message that `node`, or its disk or applier, has yet to handle."""

    lane: str
    sender: int
    node: int
    type: str
    message: bytes


class Resume(NamedTuple):
    """These lanes stall no longer."""

    lanes: frozenset[str]


Move = Event | Resume | FaultKind | None
"""A fault hits the next piece of work, and None does that work. The other moves need an idle cluster."""

Step = tuple[int, tuple[Work, ...], tuple[Fact, ...]]
"""A node's handle after an input, the work that it has caused, and the facts that it has shown."""


class State(msgspec.Struct, frozen=True, gc=False):
    """A cluster between two moves. It is idle if there is no `work`."""

    nodes: tuple[int, ...]
    """A handle for each node, which only the `World` understands."""
    work: tuple[Work, ...] = ()
    waiting: tuple[Work, ...] = ()
    """The work of the stalled lanes."""
    stalled: frozenset[str] = frozenset()
    history: History = frozenset()


class Find(NamedTuple):
    """A violation, and the moves that lead to it from the scenario's start."""

    violation: Violation
    moves: list[Move]


def endless() -> Violation:
    """Return the violation of a cluster that exceeds `BUSY_MOVES_MAX`."""
    return Violation("quiescence", f"the nodes still send after {BUSY_MOVES_MAX:,} moves without an event")


def run_node(node: Node, cause: bytes | Event) -> tuple[tuple[Work, ...], tuple[Fact, ...]]:
    """Give a node an encoded message or an event.

    Raises:
        Violation: the core has raised an error, which would halt a real node.
    """
    try:
        messages, facts = node.handle(_decode(cause) if isinstance(cause, bytes) else cause)
    except Exception as error:
        raise Violation("no_halt", f"n{node.id} halts with {type(error).__name__}: {error}") from error
    work = []
    for message in messages:
        local = _LOCAL_LANES.get(message.to)
        lane, to = (f"{local} {node.id}", node.id) if local else (f"{node.id}>{message.to}", message.to)
        work.append(Work(lane, node.id, to, message.type.name, msgspec.msgpack.encode(message)))
    return tuple(work), tuple(facts)


class World:
    """Makes the moves of one schedule. Its nodes change in place, so only the newest state is valid."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.nodes = [Node(node_id, scenario) for node_id in scenario.ids]

    def start(self) -> State:
        """Elect node 1, and return the idle cluster. Raises `Violation` like `move`."""
        state = self.move(State(tuple(range(len(self.nodes)))), Event("campaign", 1))
        for _ in range(BUSY_MOVES_MAX):
            if not state.work:
                return state
            state = self.move(state, None)
        raise endless()

    def events(self, kind: EventKind, node: int) -> list[Event]:
        """Return all events of one kind at a node."""
        arguments = self.scenario.ids if kind in TARGETED_EVENTS else range(2 if kind == "compact" else 1)
        return [Event(kind, node, argument) for argument in arguments]

    def faults(self, work: Work) -> tuple[FaultKind, ...]:
        """Return the faults that can hit a piece of work."""
        return (
            ("stall",) if work.sender == work.node or work.lane.startswith("late") else self.scenario.faults
        )

    def move(self, state: State, move: Move) -> State:
        """Return the state after a move.

        Raises:
            Violation: the move violates a property.
        """
        nodes, work, waiting = state.nodes, state.work, state.waiting
        stalled, history = state.stalled, state.history
        cause: bytes | Event | None = None
        if move == "repeat":  # the original arrives in this move, or it could be repeated for ever
            delayed, stalled = self._hit("delay", work, stalled)
            work, move = (work[0], *delayed), None
        if move is None:
            node, cause, work = work[0].node, work[0].message, work[1:]
        elif isinstance(move, str):
            work, stalled = self._hit(move, work, stalled)
        elif isinstance(move, Resume):
            work, waiting, stalled = waiting, (), stalled - move.lanes
        else:
            node, cause = move.node, move
            if move.kind == "read":
                cause = move._replace(argument=properties.commit_index(history))
            elif move.kind in ("crash", "kill"):
                own = {f"{local} {node}" for local in _LOCAL_LANES.values()}
                waiting, stalled = tuple(each for each in waiting if each.lane not in own), stalled - own
        if cause is not None:
            handle, caused, facts = self._step(nodes[node - 1], cause)
            nodes, work = (*nodes[: node - 1], handle, *nodes[node:]), work + caused
            if facts:
                history = self._extend(history, facts)
        if work and work[0].lane in stalled:
            # Sorted, so that states are equal in whichever order their lanes have filled.
            waiting = tuple(sorted([*waiting, *[each for each in work if each.lane in stalled]], key=_lane))
            work = tuple([each for each in work if each.lane not in stalled])
        return State(nodes, work, waiting, stalled, history)

    def _hit(
        self, fault: FaultKind, work: tuple[Work, ...], stalled: frozenset[str]
    ) -> tuple[tuple[Work, ...], frozenset[str]]:
        first = work[0]
        if fault == "stall":
            return work, stalled | {first.lane}
        if fault == "lose":
            return work[1:], stalled
        if fault == "delay":
            late = first._replace(lane=f"late {first.lane}")
            return (late, *work[1:]), stalled | {late.lane}
        side = {first.sender} if fault == "isolate" else {first.sender, first.node}
        ids = self.scenario.ids
        return work, stalled | {f"{a}>{b}" for a in ids for b in ids if (a in side) != (b in side)}

    def _step(self, handle: int, cause: bytes | Event) -> Step:
        return handle, *run_node(self.nodes[handle], cause)

    def _extend(self, history: History, facts: tuple[Fact, ...]) -> History:
        return properties.extend(history, facts)
