"""Lays out a directed graph in layers, from the top down.

Nodes are in every second layer. An edge has a box of its own in each layer that it crosses, and one of
these holds its label. Boxes never overlap, so no edge runs through a node or a label.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from statistics import fmean

Size = tuple[float, float]
Edge = tuple[str, str]

GAP_X = 22
GAP_Y = 20
_SWEEPS = 8
_BOXES_MAX = 20_000
"""The most boxes that a graph's edges may need. With `_MOVES_MAX`, this keeps a layout to a few seconds."""
_MOVES_MAX = 60_000
"""Roughly the most moves in a layout. A large graph gets fewer rounds of moves."""


class TooLargeError(Exception):
    """The edges of a graph cross too many layers."""


@dataclass(eq=False)
class Box:
    """A node, a label, or a point where an edge passes. `x`, `y`: its centre. `room`: its layer's height."""

    width: float
    height: float
    x: float = 0
    y: float = 0
    room: float = 0
    above: list[Box] = field(default_factory=list)
    below: list[Box] = field(default_factory=list)


@dataclass
class Route:
    """An edge. `boxes`: from the upper node to the lower one. `is_upward`: the edge ends at the first."""

    boxes: list[Box]
    label: Box
    is_upward: bool


def lay_out(
    sizes: Mapping[str, Size], edges: Mapping[Edge, Size]
) -> tuple[dict[str, Box], dict[Edge, Route]]:
    """Return where nodes and edges are. The first node is in the top layer, and the drawing begins at 0, 0.

    Args:
        sizes: the width and height of each node.
        edges: the same for the label of each edge. No edge leads from a node to itself.

    Raises:
        TooLargeError: the layout would take too long.
    """
    ranks = _ranks([*sizes], [*edges])
    if sum(2 * abs(ranks[source] - ranks[target]) for source, target in edges) > _BOXES_MAX:
        raise TooLargeError
    layers: list[list[Box]] = [[] for _ in range(2 * max(ranks.values()) + 1)]
    nodes = {name: Box(*size) for name, size in sizes.items()}
    for name, box in nodes.items():
        layers[2 * ranks[name]].append(box)
    routes = {}
    for edge, size in edges.items():
        upper, lower = sorted(edge, key=ranks.__getitem__)
        crossed = range(2 * ranks[upper] + 1, 2 * ranks[lower])
        is_upward = upper != edge[0]
        between = [Box(0, 0) for _ in crossed]
        label = between[-1 if is_upward else 0]  # next to where the edge begins
        label.width, label.height = size
        for layer, box in zip(crossed, between, strict=True):
            layers[layer].append(box)
        routes[edge] = Route([nodes[upper], *between, nodes[lower]], label, is_upward)
        for one, other in pairwise(routes[edge].boxes):
            one.below.append(other)
            other.above.append(one)
    layers = _order_layers(layers)
    _set_x(layers)
    _straighten(layers, [route.boxes[1:-1] for route in routes.values()])
    _position_layers(layers)
    return nodes, routes


def _ranks(names: Sequence[str], edges: Sequence[Edge]) -> dict[str, int]:
    """Return the rank of each node, such that only edges which close a cycle lead upward."""
    targets: dict[str, list[str]] = {name: [] for name in names}
    for source, target in edges:
        targets[source].append(target)
    order: list[str] = []
    seen: set[str] = set()
    # Order the nodes by depth-first search, in reverse postorder for each root.
    for root in (name for name in names if name not in seen):
        seen.add(root)
        path = [root]
        finished = []
        while path:
            new = next((each for each in targets[path[-1]] if each not in seen), None)
            if new is None:
                finished.append(path.pop())
            else:
                seen.add(new)
                path.append(new)
        order += reversed(finished)
    positions = {name: position for position, name in enumerate(order)}
    ranks = dict.fromkeys(names, 0)
    # For each edge, put the node that is later in that order at least one rank below the other.
    for upper, lower in sorted(sorted(map(positions.__getitem__, edge)) for edge in edges):
        ranks[order[lower]] = max(ranks[order[lower]], ranks[order[upper]] + 1)
    return ranks


def _order_layers(layers: list[list[Box]]) -> list[list[Box]]:
    """Sort each layer by the positions of its neighbours, down and up in turns. Keep the fewest crossings."""
    best = layers
    fewest = None
    for sweep in range(_SWEEPS):
        layers = [[*layer] for layer in layers]
        for fixed, layer in pairwise(layers[::-1] if sweep % 2 else layers):
            positions = {box: position / len(fixed) for position, box in enumerate(fixed)}
            wanted = {}
            for at, box in enumerate(layer):
                neighbours = box.below if sweep % 2 else box.above
                wanted[box] = fmean([positions[each] for each in neighbours] or [at / len(layer)])
            layer.sort(key=wanted.__getitem__)
        crossings = sum(_count_crossings(*pair) for pair in pairwise(layers))
        if fewest is None or crossings < fewest:
            best = layers
            fewest = crossings
    return best


def _count_crossings(upper: list[Box], lower: list[Box]) -> int:
    positions = {box: position for position, box in enumerate(lower)}
    ends = [position for box in upper for position in sorted(positions[each] for each in box.below)]
    crossings = 0
    earlier: list[int] = []
    for end in ends:
        position = bisect_right(earlier, end)
        earlier.insert(position, end)
        crossings += len(earlier) - 1 - position
    return crossings


def _set_x(layers: list[list[Box]]) -> None:
    """Repeatedly move each box towards the mean x of the boxes that it is connected to."""
    for _ in range(min(4 * _SWEEPS, 1 + _MOVES_MAX // sum(map(len, layers)))):
        for layer in (*layers, *reversed(layers)):
            _spread(layer, [fmean([each.x for each in box.above + box.below] or [box.x]) for box in layer])


def _straighten(layers: list[list[Box]], lines: list[list[Box]]) -> None:
    """Put the boxes of each long edge below one another, as far as there is room."""
    pairs = [pair for layer in layers for pair in pairwise(layer)]
    lefts = {right: left for left, right in pairs}
    rights = dict(pairs)
    for line in [line for line in lines if len(line) > 1] * _SWEEPS:  # one may make room for another
        runs: list[tuple[list[Box], float, float]] = []
        for box in line:
            least = lefts[box].x + _min_distance(box, lefts[box]) if box in lefts else -inf
            most = rights[box].x - _min_distance(box, rights[box]) if box in rights else inf
            if runs:  # join the last run of boxes if there is an x that suits all of them
                run, run_least, run_most = runs[-1]
                if max(least, run_least) <= min(most, run_most) + 0.01:
                    runs[-1] = [*run, box], max(least, run_least), min(most, run_most)
                    continue
            runs.append(([box], least, most))
        for run, least, most in runs:
            x = min(max(fmean([run[0].above[0].x, run[-1].below[0].x]), least), most)
            for box in run:
                box.x = x


def _min_distance(one: Box, other: Box) -> float:
    return (one.width + other.width) / 2 + GAP_X


def _position_layers(layers: list[list[Box]]) -> None:
    """Stack the layers from the top down, and shift the drawing so that its left edge is at x = 0."""
    left = min(box.x - box.width / 2 for layer in layers for box in layer)
    top = 0.0
    for layer in layers:
        room = max(box.height for box in layer)
        for box in layer:
            box.x = box.x - left
            box.y = top + room / 2
            box.room = room
        reach = max((abs(box.x + left - each.x) for box in layer for each in box.below), default=0)
        top += room + GAP_Y + min(reach / 5, 2 * GAP_Y)  # flat curves would run into one another


def _spread(layer: list[Box], wanted: list[float]) -> None:
    """Put boxes as near to these positions as their order and widths allow. Touching ones move together."""
    offsets = [0.0]
    for one, other in pairwise(layer):
        offsets.append(offsets[-1] + _min_distance(one, other))
    # `x - offset` is where a box wants the layer to start. Neighbouring groups overlap if the left one wants
    # a later start, so they merge and use their mean.
    groups: list[list[float]] = []
    for x, offset in zip(wanted, offsets, strict=True):
        groups.append([x - offset])
        while len(groups) > 1 and fmean(groups[-2]) > fmean(groups[-1]):
            groups[-2:] = [groups[-2] + groups[-1]]
    starts = [start for group in groups for start in [fmean(group)] * len(group)]
    for box, start, offset in zip(layer, starts, offsets, strict=True):
        box.x = start + offset
