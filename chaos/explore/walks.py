"""Samples long schedules. A scenario and a seed decide a walk.

A deep bug needs much of a few things and none of the rest, which even odds rarely give. So a walk consists of
*episodes*, and each draws its own mix of events and faults around one node, its victim (swarm testing). All
lanes resume after an episode, because a cluster full of stalls does nothing.
"""

from __future__ import annotations

from random import Random

from chaos.explore.node import Event
from chaos.explore.scenarios import LEADER_EVENTS, TARGETED_EVENTS, FaultKind, Scenario
from chaos.explore.world import BUSY_MOVES_MAX, Find, Move, Resume, State, Work, World, endless
from chaos.invariants import Violation

_WALK_EVENTS = 24


def walk(scenario: Scenario, seed: int) -> Find | None:
    """Run one walk, and return its violation, if it has one."""
    world, random = World(scenario), Random(seed)
    length = random.choice(scenario.episodes)
    moves: list[Move] = []

    def settle(state: State, move: Move, episode: _Episode | None) -> State:
        for _ in range(BUSY_MOVES_MAX):
            moves.append(move)
            state = world.move(state, move)
            if not state.work:
                return state
            move = episode.fault(state.work[0]) if episode else None
        raise endless()

    try:
        state = world.start()
        for _ in range(_WALK_EVENTS // length):
            episode = _Episode(world, random)
            for _ in range(length):
                for action in episode.actions(state):
                    state = settle(state, action, episode)
            state = settle(state, Resume(state.stalled), None)
    except Violation as violation:
        return Find(violation, moves)
    return None


class _Episode:
    """The odds of a part of a walk."""

    def __init__(self, world: World, random: Random) -> None:
        self._world, self._random = world, random
        kinds = world.scenario.events
        self._kinds = [*kinds[:2], *random.choices(kinds, k=3)]
        self._victim = random.choice([node.id for node in world.nodes for _ in range(1 if node.leads else 3)])
        self._victim_rate = random.choice((0, 0.7, 1))
        self._resume_rate = random.choice((0, 0, 0.4))
        self._retry_rate = random.choice((0, 0.5, 1)) if "crash" in kinds else 0
        self._odds: dict[str, tuple[float, list[int], list[FaultKind]]] = {}
        """For each type of message: the rate of faults, the receivers that they hit, and their kinds."""

    def actions(self, state: State) -> list[Event | Resume]:
        """Draw the next moves of an idle cluster."""
        random, event = self._random, self._event()
        if state.stalled and random.random() < self._resume_rate:
            return [Resume(frozenset(lane for lane in sorted(state.stalled) if random.random() < 0.6)), event]
        if event.kind not in ("crash", *LEADER_EVENTS) and random.random() < self._retry_rate:
            # The answers to a node's first try may reach its second one.
            return [event, Event("crash", event.node), event]
        return [event]

    def _event(self) -> Event:
        random, world = self._random, self._world
        kind = random.choice(self._kinds)
        node = self._victim if random.random() < self._victim_rate else random.choice(world.scenario.ids)
        leaders = [each.id for each in world.nodes if each.leads]
        if kind in LEADER_EVENTS or (kind == "compact" and random.random() < 0.8):
            if leaders:
                event = random.choice(world.events(kind, random.choice(leaders)))
                return event._replace(argument=node) if kind in TARGETED_EVENTS else event
            kind = "campaign"
        return random.choice(world.events(kind, node))

    def fault(self, work: Work) -> FaultKind | None:
        """Draw the fault that hits a piece of work, or None."""
        random, possible = self._random, self._world.faults(work)
        if work.type not in self._odds:
            everyone, victim = list(self._world.scenario.ids), [self._victim]
            others = [node for node in everyone if node != self._victim]
            groups = (
                (victim, everyone, everyone, others)
                if work.type == "APP"
                else (victim, victim, victim, everyone)
            )
            self._odds[work.type] = (
                random.choice(self._world.scenario.fault_rates.get(work.type, (0,))),
                random.choice(groups),
                random.choices(possible, k=2),
            )
        rate, receivers, kinds = self._odds[work.type]
        if work.node not in receivers or random.random() >= rate:
            return None
        kind = random.choice(kinds)
        return kind if kind in possible else None
