"""The plan of faults for a run, drawn from the seed before anything runs.

A plan is data, so a failing one can be shortened: any part of it is a plan, too. The handlers are in
`operators`, `resizing` and the modules `*_faults`. A fault that does not fit the moment (the node is already
down, or no other node has the record) is skipped, and counted as skipped.

A new kind of fault needs a weight here (which changes the plans of all seeds), a handler there, an end in
`Operators.heal`, a row in chaos/README.md, and, if something has to recover afterwards, a condition in
`Simulation._has_converged`. A fault that makes a node lose acknowledged data must first ask
`Operators.may_lose`, and add the node to `Operators.lost`; no other node loses anything until that one has
recovered. And if a node's time stops or jumps, tell the invariants that depend on time, as
`ObservedNode.resume` does.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import NamedTuple

FAULTS_PER_S = 0.75
"""Per simulated second. Some are skipped, but at least 0.3 must happen."""
BRIEF: dict[str, float] = {
    "crash": 14,
    "crash-all": 2,
    "crash-busy": 5,
    "cold-crash": 4,
    "pause": 6,
    "pause-all": 3,
    "partition": 12,
    "stale-leader": 5,
    "loss": 6,
    "duplicate": 4,
    "delay": 6,
    "slow-link": 4,
    "slow-disk": 5,
    "hung-disk": 3,
    "throttle": 4,
    "disk-error": 4,
    "disk-full": 4,
    "rot": 7,
    "rot-unsent": 4,
    "bad-snapshots": 3,
    "crash-install": 4,
    "slow-install": 3,
    "clock-drift": 6,
    "wall-jump": 4,
    "transfer": 6,
    "rivals": 3,
    "add": 3,
    "add-two": 2,
    "remove": 4,
    "remove-while-short": 2,
    "wipe": 3,
    "begin-alone": 2,
    "change-at-election": 4,
    "crash-after-change": 3,
    "crash-at-change": 3,
    "shrink": 3,
    "flooded-join": 0.8,
    "lost-row": 3,
    "odd-digest": 3,
    "late-write": 4,
    "little-room": 4,
    "lost-session": 3,
    "cut-watch": 3,
}
"""The relative frequency of each kind. These last for seconds, and overlap."""
LASTING: dict[str, float] = {
    "hung-minority": 4,
    "remove-beside-hung": 1,
    "slow-some": 2,
    "slow-all": 2,
    "slow-survivors": 2,
}
"""These run alone, after the brief ones have healed, whatever their `at_s` says."""
KINDS = BRIEF | LASTING
LASTING_SHARE = 0.4
"""Share of the whole runs that have a lasting fault."""
LASTING_S = (30.0, 30.0, 60.0, 180.0)
WHOLE_S = 50.0
"""A shorter run may consist of a single brief fault, and has no lasting one."""
SHAPES = ("isolate", "halves", "bridge", "ring", "one-way", "leader-deaf", "leader-mute")


class Fault(NamedTuple):
    """A fault of a plan.

    `pick`, from 0 to 1, selects the node or the cut in the cluster's state at that moment. `size`, also from
    0 to 1, is the severity. `for_s` is the duration; some kinds (clock-drift, wall-jump) last until the next
    one, or the heal.
    """

    at_s: float
    kind: str
    for_s: float
    pick: float
    size: float

    def __str__(self) -> str:
        """Return a line for people."""
        how = f"(pick {self.pick:.3f}, size {self.size:.3f})"
        return f"{self.at_s:7.3f} s  {self.kind} for {self.for_s:.3f} s {how}"


def plan(seed: int, seconds: float) -> list[Fault]:
    """Return the faults of a run in the order of their times. The same seed gives the same plan."""
    drawn = random.Random(f"{seed}/faults")
    kinds, weights = list(BRIEF), list(BRIEF.values())
    at_s = 1.0  # usually there is a leader by then
    faults = []
    while (at_s := at_s + drawn.expovariate(FAULTS_PER_S)) < seconds:
        [kind] = drawn.choices(kinds, weights)
        for_s = min(drawn.expovariate(1 / 1.5), 8.0)
        pick, size = round(drawn.random(), 3), round(drawn.random(), 3)
        faults.append(Fault(round(at_s, 3), kind, round(for_s, 3), pick, size))
    if seconds >= WHOLE_S and drawn.random() < LASTING_SHARE:
        [kind] = drawn.choices(list(LASTING), list(LASTING.values()))
        pick, size = round(drawn.random(), 3), round(drawn.random(), 3)
        faults.append(Fault(seconds, kind, drawn.choice(LASTING_S), pick, size))
    return faults


def cuts(shape: str, ids: Sequence[int], pick: float, leader: int | None) -> set[tuple[int, int]]:
    """Return the pairs (from, to) that a partition cuts.

    isolate: one node from all others. halves: two sides, one of them a minority. bridge: two sides with one
    node in common. ring: each node only reaches its two neighbours. one-way: one node can't receive, or can't
    send. leader-deaf, leader-mute: the same for the leader.
    """
    nodes = list(ids)
    one = nodes[int(pick * len(nodes)) % len(nodes)]
    others = [node for node in nodes if node != one]
    if shape in ("leader-deaf", "leader-mute", "one-way"):
        target = leader if leader is not None and shape != "one-way" else one
        deaf = shape == "leader-deaf" or (shape == "one-way" and pick * 100 % 1 < 0.5)
        rest = [node for node in nodes if node != target]
        return {(node, target) for node in rest} if deaf else {(target, node) for node in rest}
    if shape == "isolate":
        return {pair for node in others for pair in ((one, node), (node, one))}
    turned = nodes[nodes.index(one) :] + nodes[: nodes.index(one)]
    if shape == "ring" and len(turned) > 3:
        near = {(turned[at], turned[(at + 1) % len(turned)]) for at in range(len(turned))}
        near |= {(second, first) for first, second in near}
        return {(a, b) for a in nodes for b in nodes if a != b and (a, b) not in near}
    sides = turned[1:] if shape == "bridge" else turned
    half = len(sides) // 2
    left, right = sides[:half], sides[half:]
    return {pair for a in left for b in right for pair in ((a, b), (b, a))}


class Injector:
    """Runs the faults of a plan.

    Args:
        handlers: kind -> its handler, which returns a description, or None if the fault was skipped.
        tell: called with each fault and its result.
    """

    def __init__(
        self, handlers: dict[str, Callable[[Fault], str | None]], tell: Callable[[str], None]
    ) -> None:
        self._handlers = handlers
        self._tell = tell
        self.installed: dict[str, int] = {}
        self.skipped: dict[str, int] = {}

    def inject(self, fault: Fault) -> None:
        """Run a fault now."""
        done = self._handlers[fault.kind](fault)
        counted = self.installed if done is not None else self.skipped
        counted[fault.kind] = counted.get(fault.kind, 0) + 1
        if done is not None:
            self._tell(f"fault {fault.kind}: {done}")
