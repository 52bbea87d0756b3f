"""Draws the table of an agent: as Mermaid, or as an SVG that needs no other program, script or style."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator, Sequence
from html import escape
from itertools import pairwise

from raftstate.errors import InvalidArgumentError
from raftstate.models.agent.graph_layout import Box, Edge, Route, Size, TooLargeError, lay_out
from raftstate.models.agent.rules import States, table_of

_MARGIN = 16
_START = 34
_STATE_PX = 14
_EVENT_PX = 12
_LINE_PX = 16
_ARROW_PX = 8
_PORT_PX = 20

_INK = "#1f2937"
_LINES = "#64748b"
_FILL = "#f1f5f9"
_CURRENT = "#2563eb"
_PAPER = "#ffffff"


def mermaid(states: States, current: str | None = None) -> str:
    """Return a table as a state diagram in Mermaid. `current`: a state to highlight.

    Raises InvalidArgumentError if the table is malformed.
    """
    table = table_of(states)
    ids = {state: f"s{number}" for number, state in enumerate(table)}
    lines = [f'state "{_for_mermaid(state)}" as {id}' for state, id in ids.items()]
    lines.append("[*] --> s0")
    for state, events in table.items():
        lines += [f"{ids[state]} --> {ids[to]}: {_for_mermaid(event)}" for event, to in events.items()]
        lines += [] if events else [f"{ids[state]} --> [*]"]
    if current in ids:
        lines += [f"classDef current fill:{_CURRENT},color:{_PAPER}", f"class {ids[current]} current"]
    return "stateDiagram-v2\n" + "".join(f"    {line}\n" for line in lines)


def _for_mermaid(text: str) -> str:
    text = "".join(each if each.isalnum() or each in " -.,?!'/" else f"#{ord(each)};" for each in text)
    # Mermaid takes any line with "direction LR" in it for that statement, even within quotes.
    return re.sub("(?i)(direction) ", r"\1#32;", text)


def svg(states: States, current: str | None = None) -> str:
    """Return a table as an SVG image, which can also be embedded in HTML. `current`: a state to highlight.

    Events that leave the state as it is are listed inside its box. A last state has a double border.

    Raises InvalidArgumentError if the table is malformed, or too large.
    """
    table = table_of(states)
    labels: dict[Edge, list[str]] = {}
    loops: dict[str, list[str]] = {state: [] for state in table}
    for state, events in table.items():
        for event, target in events.items():
            if target == state:
                loops[state].append(f"↻ {event}")
            else:
                labels.setdefault((state, target), []).append(event)
    sizes = {state: _size(state, loops[state], sum(state in edge for edge in labels)) for state in table}
    label_sizes = {
        edge: (_width(events, _EVENT_PX) + 8, len(events) * _LINE_PX + 2.0) for edge, events in labels.items()
    }
    try:
        nodes, routes = lay_out(sizes, label_sizes)
    except TooLargeError:
        raise InvalidArgumentError(
            "the table is too large for an SVG image; draw it in Mermaid", field="states"
        ) from None

    first = next(iter(nodes.values()))
    top = first.y - first.height / 2
    parts = [f'<circle cx="{first.x:.1f}" cy="{6 - _START}" r="6" fill="{_INK}"/>']
    parts += _arrow(f"M{first.x:.1f} {12 - _START}V{top - _ARROW_PX:.1f}", first.x, top, 1)
    for edge, route in routes.items():
        parts += _edge(route)
        parts += _label(route.label, labels[edge])
    for state, box in nodes.items():
        parts += _state(box, state, loops[state], is_current=state == current, is_last=not table[state])
    boxes = [*nodes.values(), *(box for route in routes.values() for box in route.boxes)]
    width = round(max(box.x + box.width / 2 for box in boxes)) + 2 * _MARGIN
    height = round(max(box.y + box.height / 2 for box in boxes)) + 2 * _MARGIN + _START
    title = f"States: {', '.join(table)}" + (f". Now: {current}" if current in table else "")
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width}'
        f' {height}" role="img" font-family="Helvetica, Arial, sans-serif" text-anchor="middle">\n'
        f"<title>{_for_xml(title)}</title>\n"
        f'<rect width="{width}" height="{height}" rx="8" fill="{_PAPER}"/>\n'
        f'<g transform="translate({_MARGIN} {_MARGIN + _START})">\n' + "\n".join(parts) + "\n</g>\n</svg>\n"
    )


def _size(state: str, loops: Sequence[str], edges: int) -> Size:
    text = max(_width([state], _STATE_PX * 1.06), _width(loops, _EVENT_PX))
    return max(72, text + 28, (edges + 1) * _PORT_PX), 36 + len(loops) * _LINE_PX


def _width(lines: Sequence[str], font_px: float) -> float:
    """Estimate the width of text, since the font is the viewer's."""

    def em_width(character: str) -> float:
        if character in "mwMW@%↻" or unicodedata.east_asian_width(character) in "WF":
            return 1.0
        if character in " ijlft.,:;'!|I":
            return 0.32
        return 0.72 if character.isupper() else 0.58

    return font_px * max((sum(map(em_width, line)) for line in lines), default=0)


def _port(node: Box, side: list[Box], toward: Box) -> float:
    """Return where an edge meets a node. The edges of one side keep their order, and some distance."""
    position = sorted(side, key=lambda box: box.x).index(toward)
    step = min(3.5 * _PORT_PX, (node.width - _PORT_PX) / len(side))
    return node.x + (position - (len(side) - 1) / 2) * step


def _edge(route: Route) -> Iterator[str]:
    """Yield a line that is straight within layers, and bends only between them."""
    upper, *between, lower = route.boxes
    xs = [
        _port(upper, upper.below, between[0]),
        *(box.x for box in between),
        _port(lower, lower.above, between[-1]),
    ]
    top = upper.y + upper.height / 2
    bottom = lower.y - lower.height / 2
    first = top + _ARROW_PX * route.is_upward
    last = bottom - _ARROW_PX * (not route.is_upward)
    path = f"M{xs[0]:.1f} {first:.1f}"
    for (one, other), (x, next_x) in zip(pairwise(route.boxes), pairwise(xs), strict=True):
        y = max(first, one.y + one.room / 2)
        next_y = min(last, other.y - other.room / 2)
        middle = (y + next_y) / 2
        path += f"V{y:.1f}C{x:.1f} {middle:.1f} {next_x:.1f} {middle:.1f} {next_x:.1f} {next_y:.1f}"
    path += f"V{last:.1f}"
    return _arrow(path, xs[0], top, -1) if route.is_upward else _arrow(path, xs[-1], bottom, 1)


def _arrow(path: str, x: float, y: float, down: int) -> Iterator[str]:
    """Yield a line and its tip at x, y. A marker would need an id, and a page may show several drawings."""
    yield f'<path d="{path}" fill="none" stroke="{_LINES}" stroke-width="1.4"/>'
    yield f'<path d="M{x:.1f} {y:.1f}l-4.5 {-down * _ARROW_PX}h9z" fill="{_LINES}"/>'


def _label(box: Box, events: Sequence[str]) -> Iterator[str]:
    yield _rectangle(box, 0, f'fill="{_PAPER}"')
    for number, event in enumerate(events):
        yield _text(event, box, 13 + number * _LINE_PX, f'font-size="{_EVENT_PX}" fill="{_INK}"')


def _state(box: Box, state: str, loops: Sequence[str], *, is_current: bool, is_last: bool) -> Iterator[str]:
    fill, ink = (_CURRENT, _PAPER) if is_current else (_FILL, _INK)
    yield _rectangle(
        box, 0, f'fill="{fill}" stroke="{_CURRENT if is_current else _LINES}" stroke-width="1.2"'
    )
    if is_last:
        yield _rectangle(box, 3.5, f'fill="none" stroke="{_PAPER if is_current else _LINES}"')
    yield _text(state, box, 23, f'font-size="{_STATE_PX}" font-weight="bold" fill="{ink}"')
    for number, event in enumerate(loops):
        yield _text(event, box, 41 + number * _LINE_PX, f'font-size="{_EVENT_PX}" fill="{ink}"')


def _rectangle(box: Box, inset: float, paint: str) -> str:
    width = box.width - 2 * inset
    height = box.height - 2 * inset
    return (
        f'<rect x="{box.x - width / 2:.1f}" y="{box.y - height / 2:.1f}" width="{width:.1f}"'
        f' height="{height:.1f}" rx="{9 - inset:g}" {paint}/>'
    )


def _text(text: str, box: Box, below_top: float, paint: str) -> str:
    return (
        f'<text x="{box.x:.1f}" y="{box.y - box.height / 2 + below_top:.1f}" {paint}>{_for_xml(text)}</text>'
    )


def _for_xml(text: str) -> str:
    return escape("".join(each if each.isprintable() else " " for each in text))
