"""Drawings of an agent's table."""

from __future__ import annotations

import itertools
import random
from xml.etree import ElementTree

import pytest

from raftstate.errors import InvalidArgumentError
from raftstate.models.agent.drawing import mermaid, svg
from raftstate.models.agent.graph_layout import lay_out

STATES = {"idle": {"go; <b>": 'say "hi"', "tick": "idle"}, 'say "hi"': {}}


def test_mermaid_has_each_state_and_event_escaped():
    assert [line.strip() for line in mermaid(STATES, "idle").splitlines()] == [
        "stateDiagram-v2",
        'state "idle" as s0',
        'state "say #34;hi#34;" as s1',
        "[*] --> s0",
        "s0 --> s1: go#59; #60;b#62;",
        "s0 --> s0: tick",
        "s1 --> [*]",
        "classDef current fill:#2563eb,color:#ffffff",
        "class s0 current",
    ]


def test_mermaid_takes_no_name_for_its_own_statement():
    assert 'state "set Direction#32;LR" as s0' in mermaid({"set Direction LR": {}})


def test_a_table_with_too_many_lines_gets_no_svg():
    states = {f"{number}": {"next": f"{(number + 1) % 250}", "reset": "0"} for number in range(250)}
    with pytest.raises(InvalidArgumentError, match="too large for an SVG image; draw it in Mermaid"):
        svg(states)


def test_an_svg_has_names_as_text_and_never_as_markup():
    image = ElementTree.fromstring(svg({**STATES, "nul\0": {}}, "idle"))
    assert [text.text for text in image.findall(".//{*}text")] == [
        "go; <b>",
        "idle",
        "↻ tick",
        'say "hi"',
        "nul ",
    ]


@pytest.mark.parametrize("seed", range(12))
def test_no_two_boxes_of_a_random_graph_overlap(seed):
    draw = random.Random(seed)
    sizes = {f"{number}": (draw.randrange(70, 200), draw.choice([36, 68])) for number in range(1 + seed)}
    edges = {
        edge: (draw.randrange(20, 120), 18)
        for edge in itertools.permutations(sizes, 2)
        if draw.random() < 0.2
    }
    nodes, routes = lay_out(sizes, edges)
    boxes = {*nodes.values(), *(box for route in routes.values() for box in route.boxes)}
    for one, other in itertools.combinations(boxes, 2):
        assert (
            2 * abs(one.x - other.x) > one.width + other.width
            or 2 * abs(one.y - other.y) > one.height + other.height
        )
    for (source, target), route in routes.items():
        assert route.boxes[-route.is_upward] is nodes[source]
        assert route.boxes[route.is_upward - 1] is nodes[target]
    assert nodes["0"].y == min(box.y for box in boxes)
