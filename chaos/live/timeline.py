"""The data for the report's timeline.

For each node, it has the faults, the node's role, the answers to its clients, and its lag.

Everything is counted in a few hundred steps, so that half an hour takes no more room than ten seconds.
Positions are percentages, and the page scales them to its width.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from chaos.history import Operation
from chaos.live.clients import written_value
from chaos.live.freshness import Writes
from chaos.live.observer import Spell
from chaos.live.stage import Fault
from chaos.live.verdict import Run

STEPS = 140
"""Maximum number of steps of a timeline. Answers are counted per step."""
STEP_NS_MIN = 100_000_000
"""In shorter steps there would only be a write or two."""
CELLS = 600
"""Number of cells of a timeline. A node has one role in each."""
USUAL = 0.95
"""Share of the steps whose writes fit the scale."""
TICKS = 7
NAMED_FAULTS = 10
"""If a node has more faults than this in a timeline, only long ones are named."""
LETTER = 0.8
"""Width of a letter, in percent of a wide page."""
TICK_ROOM = 0.05
"""Share of the timeline's width that the text of a tick takes."""
SLOWEST_MS = 10_000
"""End of the logarithmic scale of waiting times and lags, which begins at 1 ms."""
MINUTES_FROM_S = 180
EVERYWHERE = "all"
"""Name for the clients that know all nodes."""
CUT_OFF = "cut off"
BEGUN_BEFORE = "begun before"
"""Counted beside the outcomes: writes that were acknowledged during a cut, but began before it."""

FAULTS = {
    "kill": "killed",
    "pause": "paused",
    "upgrade": "upgraded",
    "new member": "joins",
    "removed member": "removed",
    "overload": "overloaded",
}
"""Kind of fault -> its label, if that differs from the kind."""
ROLES = {"pre_candidate": "candidate"}


class Bar(NamedTuple):
    """Something that has a beginning and an end."""

    left: float
    width: float
    kind: str
    label: str
    more: str = ""
    """Extra text that is left out if there is no room for it."""
    row: int = 0


class Lane(NamedTuple):
    """A node, or the clients that know all nodes, which have no roles.

    The fields after `counts` are SVG paths with a width of 1,000. Writes reach up or down to 100, waiting
    times and lags up.
    """

    name: str
    faults: list[Bar]
    roles: list[Bar]
    counts: dict[str, int]
    acknowledged: str
    begun_before: str
    """The part of `acknowledged` that began before the node was cut off, and ended during the cut."""
    refused: str
    unknown: str
    """Area of the writes that were refused or unknown. It lies behind that of the refused ones."""
    slowest: str
    median: str
    highest_lag: str
    median_lag: str


class Timeline(NamedTuple):
    """A part of the run. `moments`: a description of each step; `rate`: the writes per second at height
    100.
    """

    from_ns: int
    to_ns: int
    ticks: list[tuple[float, str]]
    lanes: list[Lane]
    moments: list[tuple[int, str]]
    rate: int


class _Step:
    """The answers to the clients of one side in a step."""

    def __init__(self) -> None:
        self.outcomes: Counter[str] = Counter()
        self.waits_ms: list[float] = []
        self.lags_ms: list[float] = []
        """This node's lags for the writes that any node acknowledged in the step."""


class Answers:
    """The writes of a run, grouped by the side of their clients, and ordered by their end."""

    def __init__(self, run: Run) -> None:
        self._ends: dict[str, list[int]] = {}
        self._writes: dict[str, list[Operation]] = {name: [] for name in run.nodes}
        for each in run.operations:
            # A compare-and-set with a false compare is neither acknowledged nor refused.
            if each.f != "read" and (each.f, each.outcome) != ("cas", "fail"):
                self._writes.setdefault(str(each.node), []).append(each)
        for side, writes in self._writes.items():
            writes.sort(key=_end_ns)
            self._ends[side] = [_end_ns(each) for each in writes]
        written = Writes(run.operations, run.stored)
        self._lags = {side: written.lags(side, run.watches) for side in self._writes}
        self._run = run
        self._begun_before = {
            written_value(write)
            for node in run.nodes
            for fault in run.faults
            for write in self.begun_before(fault, node)
        }

    def begun_before(self, fault: Fault, node: str) -> list[Operation]:
        """Return the writes that a node acknowledged while a fault cut it off, but that began earlier."""
        if describe_fault(fault, node, self._run.nodes) != CUT_OFF:
            return []
        ended = self._ended(node, fault.from_ns, fault_end_ns(self._run, fault))
        return [write for write in ended if write.outcome == "ok" and write.invoke_ns < fault.from_ns]

    def _ended(self, side: str, begin_ns: int, end_ns: int) -> list[Operation]:
        ends = self._ends[side]
        return self._writes[side][bisect_left(ends, begin_ns) : bisect_left(ends, end_ns)]

    @property
    def sides(self) -> list[str]:
        """All nodes, then the clients that know all nodes."""
        return list(self._writes)

    def steps(self, side: str, edges: Sequence[int]) -> list[_Step]:
        """Return the answers to a side's clients, for each step between two edges."""
        lags, steps = self._lags[side], []
        for begin_ns, end_ns in itertools.pairwise(edges):
            step = _Step()
            for write in self._ended(side, begin_ns, end_ns):
                step.outcomes[write.outcome] += 1
                step.outcomes[BEGUN_BEFORE] += written_value(write) in self._begun_before
                step.waits_ms.append((_end_ns(write) - write.invoke_ns) / 1e6)
            step.waits_ms.sort()
            first, last = (
                bisect_left(lags, at, key=lambda lag: lag.acknowledged_ns) for at in (begin_ns, end_ns)
            )
            step.lags_ms = sorted(lag.ms for lag in lags[first:last])
            steps.append(step)
        return steps


def _end_ns(operation: Operation) -> int:
    return operation.invoke_ns if operation.end_ns is None else operation.end_ns


def draw(run: Run, answers: Answers, from_ns: int, to_ns: int) -> Timeline:
    """Return the timeline for a part of a run."""
    faults = [each for each in run.faults if each.from_ns < to_ns and fault_end_ns(run, each) >= from_ns]
    edges = _edges(from_ns, to_ns, (at for each in faults for at in (each.from_ns, each.to_ns)))
    steps = {side: answers.steps(side, edges) for side in answers.sides}
    lengths_s = [(after - before) / 1e9 for before, after in itertools.pairwise(edges)]
    rates = sorted(
        max(step.outcomes["ok"], step.outcomes["fail"] + step.outcomes["info"]) / length_s
        for told in steps.values()
        for step, length_s in zip(told, lengths_s, strict=True)
    )
    # When there is a leader again, all waiting writes are answered at once. These peaks are cut off, because
    # everything else would look flat beside them.
    rate = max(1, math.ceil(1.2 * rates[int(USUAL * len(rates))]))
    roles = {
        name: _roles([each for each in run.spells if each.node == name], from_ns, to_ns) for name in run.nodes
    }
    lanes = []
    for side, told in steps.items():
        marks = _marks(run, answers, faults, side, from_ns, to_ns) if side in roles else []
        lanes.append(_lane(side, marks, roles.get(side, []), told, lengths_s, rate))
    moments = [
        (edges[number], _moment(edges[number], edges[number + 1], number, steps, roles))
        for number in range(len(lengths_s))
    ]
    return Timeline(from_ns, to_ns, _ticks(from_ns, to_ns), lanes, moments, rate)


def fault_end_ns(run: Run, fault: Fault) -> int:
    """Return when a fault ended. A cut or kill that was never undone lasts until the end of the run."""
    if fault.to_ns is not None:
        return fault.to_ns
    return run.length_ns if fault.links or fault.kind in ("kill", "pause") else fault.from_ns


def describe_fault(fault: Fault, node: str, nodes: Sequence[str]) -> str:
    """Return a short description of a fault's effect on a node; empty: it does not affect that node."""
    if fault.node and fault.node != node:
        return ""
    if not fault.links or fault.kind == "slow links":
        touched = not fault.links or any(node in link for link in fault.links)
        return FAULTS.get(fault.kind, fault.kind) if touched else ""
    mute = {there for here, there in fault.links if here == node}
    deaf = {here for here, there in fault.links if there == node}
    if mute & deaf == set(nodes) - {node}:
        return CUT_OFF
    parts = {"cut off from": mute & deaf, "can't reach": mute - deaf, "doesn't hear": deaf - mute}
    return ", ".join(f"{what} {', '.join(sorted(which))}" for what, which in parts.items() if which)


def _marks(
    run: Run, answers: Answers, faults: Iterable[Fault], node: str, from_ns: int, to_ns: int
) -> list[Bar]:
    """Return the faults of a node, each in the first free row, so that the names of a few can be read."""
    labels = [(fault, describe_fault(fault, node, run.nodes)) for fault in faults]
    own = sorted(
        (fault.from_ns, fault_end_ns(run, fault), label, len(answers.begun_before(fault, node)))
        for fault, label in labels
        if label
    )
    marks: list[Bar] = []
    ends: list[float] = []
    for begin_ns, end_ns, label, earlier in own:
        more = f"{earlier} acknowledged that began before" if earlier else ""
        left, width = _place(begin_ns, end_ns, from_ns, to_ns)
        row = next((row for row, end in enumerate(ends) if end <= left), len(ends))
        room = len(label + more) * LETTER if len(own) <= NAMED_FAULTS else 0
        ends[row : row + 1] = [left + max(width, room)]
        marks.append(Bar(left, width, "named" if room else "", label, more, row))
    return marks


def _place(begin_ns: int, end_ns: int, from_ns: int, to_ns: int) -> tuple[float, float]:
    begin, end = (
        100 * (min(max(at, from_ns), to_ns) - from_ns) / (to_ns - from_ns) for at in (begin_ns, end_ns)
    )
    return round(begin, 2), round(end - begin, 2)


def _edges(from_ns: int, to_ns: int, faults_ns: Iterable[int | None]) -> list[int]:
    """Return the edges of equal steps, but move an edge to a fault nearby. Otherwise a write acknowledged
    just before a cut would seem to be acknowledged during it.
    """
    number = max(1, min(STEPS, (to_ns - from_ns) // STEP_NS_MIN))
    length = (to_ns - from_ns) / number
    edges = [from_ns + round(length * step) for step in range(number + 1)]
    for at_ns in faults_ns:
        if at_ns is not None and 0 < (step := round((at_ns - from_ns) / length)) < number:
            edges[step] = at_ns
    return edges


def _roles(spells: Iterable[Spell], from_ns: int, to_ns: int) -> list[Bar]:
    """Return the roles that a node reported: in each cell the longest one, but a claim to lead always
    shows.
    """
    cell_ns = (to_ns - from_ns) / CELLS
    cells: list[tuple[tuple[bool, float], str, int] | None] = [None] * CELLS
    for spell in spells:
        if spell.to_ns < from_ns or spell.from_ns >= to_ns:
            continue
        first, last = ((at - from_ns) / cell_ns for at in (spell.from_ns, spell.to_ns))
        for cell in range(max(0, math.floor(first)), min(CELLS, math.floor(last) + 1)):
            weight = (spell.role == "leader", min(last, cell + 1) - max(first, cell))
            held = cells[cell]
            if held is None or weight > held[0]:
                role = ROLES.get(spell.role, spell.role)
                cells[cell] = (weight, role, spell.term if role == "leader" else 0)
    bars: list[Bar] = []
    for number, held in enumerate(cells):
        if held is None:
            if bars and number + 1 < CELLS and cells[number + 1] is not None:  # between two observations
                bars[-1] = bars[-1]._replace(width=bars[-1].width + 1)
            continue
        _, role, term = held
        more = f"term {term}" if role == "leader" else ""
        last_bar = bars[-1] if bars else Bar(-1, 0, "", "")
        if (last_bar.label, last_bar.more, last_bar.left + last_bar.width) == (role, more, number):
            bars[-1] = last_bar._replace(width=last_bar.width + 1)
        else:
            bars.append(Bar(number, 1, role, role, more))
    scale = 100 / CELLS
    return [bar._replace(left=round(bar.left * scale, 2), width=round(bar.width * scale, 2)) for bar in bars]


def _lane(
    name: str, faults: list[Bar], roles: list[Bar], told: list[_Step], lengths_s: list[float], rate: int
) -> Lane:
    ends = [round(1000 * sum(lengths_s[: number + 1]) / sum(lengths_s)) for number in range(len(lengths_s))]

    def heights(*outcomes: str) -> list[float]:
        return [
            min(100, 100 * sum(step.outcomes[each] for each in outcomes) / length_s / rate)
            for step, length_s in zip(told, lengths_s, strict=True)
        ]

    total = sum((step.outcomes for step in told), Counter[str]())
    return Lane(
        name=name,
        faults=faults,
        roles=roles,
        counts={"acknowledged": total["ok"], "refused": total["fail"], "unknown": total["info"]},
        acknowledged=_area(ends, [-each for each in heights("ok")]),
        begun_before=_area(ends, [-each for each in heights(BEGUN_BEFORE)]),
        refused=_area(ends, heights("fail")),
        unknown=_area(ends, heights("fail", "info")),
        slowest=_area(ends, [-_wait_height(step.waits_ms[-1:]) for step in told]),
        median=_area(ends, [-_wait_height(step.waits_ms[len(step.waits_ms) // 2 :]) for step in told]),
        highest_lag=_area(ends, [-_wait_height(step.lags_ms[-1:]) for step in told]),
        median_lag=_area(ends, [-_wait_height(step.lags_ms[len(step.lags_ms) // 2 :]) for step in told]),
    )


def _wait_height(waits_ms: Sequence[float]) -> float:
    """Return the height on the scale of the first of these waiting times; 0: there is none."""
    return scale_height(waits_ms[0]) if waits_ms else 0.0


def scale_height(duration_ms: float) -> float:
    """Return the height of a duration on the logarithmic scale, up to 100."""
    return 100 * math.log10(min(max(duration_ms, 1.1), SLOWEST_MS)) / math.log10(SLOWEST_MS)


def _area(ends: Sequence[int], heights: Sequence[float]) -> str:
    """Return the path of an area with a flat top for each step."""
    path, at, before = ["M0 0"], 0, 0
    for end, height in zip(ends, map(round, heights), strict=True):
        if height != before:
            path.append(f"H{at}V{height}")
        at, before = end, height
    return "".join([*path, f"H{at}V0Z"]) if len(path) > 1 else ""


def _moment(
    begin_ns: int, end_ns: int, number: int, steps: dict[str, list[_Step]], roles: dict[str, list[Bar]]
) -> str:
    """Return a description of a step, with a line for each side."""
    lines = [f"{seconds(begin_ns)} to {seconds(end_ns)}"]
    for side, told in steps.items():
        step = told[number]
        middle = 100 * (number + 0.5) / len(told)
        said = next(
            (
                f"{bar.label} {bar.more}".rstrip()
                for bar in roles.get(side, [])
                if bar.left <= middle < bar.left + bar.width
            ),
            "",
        )
        words = {"acknowledged": "ok", "refused": "fail", "unknown": "info"}
        parts = [f"{step.outcomes[key]} {word}" for word, key in words.items() if step.outcomes[key]]
        if step.outcomes[BEGUN_BEFORE]:
            parts[0] += f" ({step.outcomes[BEGUN_BEFORE]} began before the cut)"
        if step.waits_ms:
            parts.append(f"in {milliseconds(step.waits_ms[-1])} or less")
        if step.lags_ms:
            parts.append(f"lag up to {milliseconds(step.lags_ms[-1])}")
        who = side_name(side) + (f" ({said})" if said else "")
        lines.append(f"{who}: {', '.join(parts) or 'nothing'}")
    return "\n".join(lines)


def side_name(side: str) -> str:
    """Return the name for the clients of a side."""
    return "all nodes" if side == EVERYWHERE else side


def seconds(at_ns: float) -> str:
    """Return a moment of the run as text."""
    return f"{at_ns / 1e9:.1f} s" if at_ns < MINUTES_FROM_S * 1e9 else clock(at_ns)


def clock(at_ns: float) -> str:
    """Return a moment of a long run as text."""
    minutes, tenths = divmod(round(at_ns / 1e8), 600)
    return f"{minutes}:{tenths // 10:02}" + (f".{tenths % 10}" if tenths % 10 else "") + " min"


def milliseconds(value: float | None) -> str:
    """Return a duration as text."""
    if value is None:
        return "not known"
    return f"{value:.0f} ms" if value < 1000 else f"{value / 1000:.1f} s"


def percent(share: float | None) -> str:
    """Return a share as text. It is rounded down, so that 100 % means all."""
    return "not known" if share is None else f"{math.floor(100 * share)} %"


def _ticks(from_ns: int, to_ns: int) -> list[tuple[float, str]]:
    span_s = (to_ns - from_ns) / 1e9
    steps = (0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600)
    step_s = next((step for step in steps if span_s / step <= TICKS), span_s)
    first = math.ceil(from_ns / 1e9 / step_s)
    ticks = []
    for number in range(first, math.floor(to_ns / 1e9 / step_s) + 1):
        at_s = number * step_s
        if at_s * 1e9 > to_ns - TICK_ROOM * (to_ns - from_ns):
            break
        text = f"{at_s:g} s" if to_ns < MINUTES_FROM_S * 1e9 else f"{int(at_s) // 60}:{int(at_s) % 60:02}"
        ticks.append((round(100 * (at_s * 1e9 - from_ns) / (to_ns - from_ns), 2), text))
    return ticks
