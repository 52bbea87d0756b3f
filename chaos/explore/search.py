"""Tries every schedule within a number of events and faults. Resuming a lane counts as neither."""

from __future__ import annotations

import gc
import pickle
from collections import deque
from collections.abc import Callable, Hashable
from functools import cache
from typing import TypeVar, cast

import msgspec

from chaos.explore.node import Event, Node
from chaos.explore.properties import Fact, History
from chaos.explore.scenarios import Scenario
from chaos.explore.world import BUSY_MOVES_MAX, Find, Move, Resume, State, Step, World, endless, run_node
from chaos.invariants import Violation

_PROGRESS_STATES = 10_000

_Value = TypeVar("_Value", bound=Hashable)


def _attributes(value: object) -> object:
    if isinstance(value, deque):
        return list(value)
    if not getattr(value, "__module__", "").startswith(("raftstate.", "chaos.")):
        raise TypeError(f"the search can't compare nodes that contain a {type(value).__name__}")
    return vars(value) if callable(value) else value.__getstate__()


_encode = msgspec.msgpack.Encoder(enc_hook=_attributes).encode
"""Returns all of a node's state, for comparing. Pickles of equal nodes differ by the objects they share."""


class _BranchingWorld(World):
    """A world whose states all stay valid: a handle is the number of a pickled node.

    A core is deterministic, so it runs only once for each pair of a node's state and an input.
    """

    def __init__(self, scenario: Scenario) -> None:
        super().__init__(scenario)
        self._pickles: list[bytes] = []
        self._handles: dict[bytes, int] = {}
        self._steps: dict[tuple[int, bytes | Event], Step] = {}
        self._histories: dict[tuple[History, tuple[Fact, ...]], History] = {}
        self._interned: dict[Hashable, Hashable] = {}
        self._loaded = [self._save(node) for node in self.nodes]
        """The handles of `nodes`. The next input is often for one of them, which saves unpickling."""

    def _step(self, handle: int, cause: bytes | Event) -> Step:
        step = self._steps.get((handle, cause))
        if step is None:
            node = self._load(handle)
            work, facts = run_node(node, cause)
            after = self._save(node)
            self.nodes[node.id - 1], self._loaded[node.id - 1] = node, after
            step = self._steps[handle, cause] = after, tuple(map(self._intern, work)), self._intern(facts)
        return step

    def _extend(self, history: History, facts: tuple[Fact, ...]) -> History:
        after = self._histories.get((history, facts))
        if after is None:
            after = self._histories[history, facts] = self._intern(super()._extend(history, facts))
        return after

    def _intern(self, value: _Value) -> _Value:
        """Return one object for all equal values, which saves memory and comparisons."""
        return cast(_Value, self._interned.setdefault(value, value))

    def _save(self, node: Node) -> int:
        handle = self._handles.setdefault(_encode(node), len(self._pickles))
        if handle == len(self._pickles):
            self._pickles.append(pickle.dumps(node))
        return handle

    def _load(self, handle: int) -> Node:
        if handle in self._loaded:
            return self.nodes[self._loaded.index(handle)]
        return cast(Node, pickle.loads(self._pickles[handle]))


class Search:
    """One depth-first search. `progress` is called now and then with the number of states."""

    def __init__(self, scenario: Scenario, events: int, faults: int, progress: Callable[[int], None]) -> None:
        self._world = _BranchingWorld(scenario)
        self._bounds = events, faults
        self._progress = progress
        self._events = [
            event
            for kind in scenario.events
            for node in scenario.ids
            for event in self._world.events(kind, node)
        ]
        self._moves: list[Move] = []
        self.seen: dict[State, int] = {}
        """The states that offered a choice, each with the `_budgets` for which it was explored."""

    def run(self) -> Find | None:
        """Return the first violation; None: there is none within the bounds."""
        collects = gc.isenabled()
        gc.disable()  # millions of objects stay alive, and none is in a cycle
        try:
            self._visit(self._world.start(), Resume(frozenset()), *self._bounds)
        except Violation as violation:
            return Find(violation, self._moves)
        finally:
            if collects:
                gc.enable()
        return None

    def _visit(self, state: State, move: Move, events: int, faults: int) -> None:
        """Make a move, and try all that can follow it with so many more events and faults."""
        world, moves, depth = self._world, self._moves, len(self._moves)
        for _ in range(BUSY_MOVES_MAX):
            moves.append(move)
            state, move = world.move(state, move), None
            has_choice = faults if state.work else events or state.stalled
            if has_choice and not self._is_new(state, events, faults):
                break
            if not state.work:
                for resume in _resumptions(state.stalled):
                    self._visit(state, resume, events, faults)
                for event in self._events if events else ():
                    self._visit(state, event, events - 1, faults)
                break
            for fault in world.faults(state.work[0]) if faults else ():
                self._visit(state, fault, events, faults - 1)
        else:
            raise endless()
        del moves[depth:]

    def _is_new(self, state: State, events: int, faults: int) -> bool:
        """Note a visit. Return False if an earlier one had at least as many events and faults left."""
        before = self.seen.get(state, 0)
        after = before | _budgets(events, faults, self._bounds[1] + 1)
        if after == before:
            return False
        self.seen[state] = after
        if not before and len(self.seen) % _PROGRESS_STATES == 0:
            self._progress(len(self.seen))
        return True


@cache
def _budgets(events: int, faults: int, width: int) -> int:
    """Return a bit for each pair of at most so many events and faults."""
    return sum(1 << (width * row + column) for row in range(events + 1) for column in range(faults + 1))


@cache
def _resumptions(stalled: frozenset[str]) -> list[Resume]:
    """Any one lane resumes, or all do at once."""
    single = [Resume(frozenset({lane})) for lane in sorted(stalled)]
    return [*single, Resume(stalled)] if len(stalled) > 1 else single
