"""Replays, shortens and prints the schedule of a violation.

A schedule names each fault by the message that it hits, not by a count of moves. So the fault keeps its
meaning when something before it is left out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from chaos.explore.node import Event
from chaos.explore.scenarios import TARGETED_EVENTS, FaultKind, Scenario
from chaos.explore.world import BUSY_MOVES_MAX, Find, Resume, Work, World, endless
from chaos.invariants import Violation


class _Place(NamedTuple):
    """The `number`th message of this type and lane in a round."""

    lane: str
    type: str
    number: int


class Round(NamedTuple):
    """A move of an idle cluster, and the faults until it is idle again."""

    action: Event | Resume
    faults: dict[_Place, FaultKind]


def replay(scenario: Scenario, rounds: list[Round]) -> tuple[Violation | None, list[Round]]:
    """Return the violation of a schedule, if it has one, and the part of the schedule that took effect."""
    world = World(scenario)
    played: list[Round] = []
    try:
        state = world.start()
        for action, faults in rounds:
            played.append(
                Round(Resume(action.lanes & state.stalled) if isinstance(action, Resume) else action, {})
            )
            state = world.move(state, action)
            counts: Counter[tuple[str, str]] = Counter()
            while state.work:
                if counts.total() >= BUSY_MOVES_MAX:
                    raise endless()
                place = _count(state.work[0], counts)
                if place in faults:
                    played[-1].faults[place] = faults[place]
                state = world.move(state, faults.get(place))
    except Violation as violation:
        return violation, played
    return None, played


def shrink(scenario: Scenario, find: Find) -> tuple[Violation, list[Round]]:
    """Leave out rounds and faults for as long as the same property is violated."""
    violation, rounds = find.violation, _rounds_of(scenario, find)
    while True:
        for candidate in _shorter(rounds):
            found, played = replay(scenario, candidate)
            if found and found.invariant == violation.invariant:
                violation, rounds = found, played
                break
        else:
            return violation, rounds


def describe(rounds: list[Round]) -> list[str]:
    """Return a line for each round, and an indented one for each fault."""
    lines = []
    for action, faults in rounds:
        if isinstance(action, Resume):
            lines.append(f"resume {', '.join(sorted(action.lanes))}")
        elif action.kind in TARGETED_EVENTS:
            lines.append(f"n{action.node}: {action.kind} n{action.argument}")
        else:
            kept = f", keeping {action.argument} applied entry" if action.argument else ""
            lines.append(f"n{action.node}: {action.kind}{kept}")
        lines += [
            f"    {kind} {place.lane} at {place.type} #{place.number}" for place, kind in faults.items()
        ]
    return lines


def _count(work: Work, counts: Counter[tuple[str, str]]) -> _Place:
    counts[work.lane, work.type] += 1
    return _Place(work.lane, work.type, counts[work.lane, work.type])


def _rounds_of(scenario: Scenario, find: Find) -> list[Round]:
    world = World(scenario)
    rounds: list[Round] = []
    counts: Counter[tuple[str, str]] = Counter()
    with suppress(Violation):  # the last move raises the one that `find` already has
        state = world.start()
        for move in find.moves:
            if isinstance(move, Event | Resume):
                rounds.append(Round(move, {}))
                counts.clear()
            else:
                place = _count(state.work[0], counts)
                if move:
                    rounds[-1].faults[place] = move
            state = world.move(state, move)
    return rounds


def _shorter(rounds: list[Round]) -> Iterator[list[Round]]:
    """Yield the schedules that lack some adjacent rounds, or one fault."""
    for size in (16, 8, 4, 3, 2, 1):
        for start in range(len(rounds) - size + 1):
            yield rounds[:start] + rounds[start + size :]
    for position, (action, faults) in enumerate(rounds):
        for left_out in faults:
            rest = {place: kind for place, kind in faults.items() if place != left_out}
            yield [*rounds[:position], Round(action, rest), *rounds[position + 1 :]]
