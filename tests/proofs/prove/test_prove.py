"""Tests the random schedules. `python -m tests.proofs.prove` runs the schedules on real nodes."""

from __future__ import annotations

import random
import signal
from pathlib import Path

import pytest

from raftstate._util.lifeline import Lifeline
from tests.proofs.prove import nodes
from tests.proofs.prove.schedules import FOUNDED, GROWN, NAMES, Schedule, draw
from tests.support.waiting import until


def test_the_same_seed_gives_the_same_events() -> None:
    assert [draw(random.Random(seed)) for seed in range(20)] == [
        draw(random.Random(seed)) for seed in range(20)
    ]


def check_possible(schedule: Schedule) -> None:
    """Assert that each step is possible when its turn comes, and that a round loses one disk at most."""
    up: set[str] = set()
    for steps in schedule.rounds:
        lost = 0
        for step in steps:
            verb, _, name = step.partition(" ")
            if verb in ("start", "add"):
                assert name not in up, steps
                up.add(name)
            elif verb in ("stop", "kill"):
                assert name in up, steps
                up.remove(name)
            elif verb in ("pause", "resume"):
                assert name in up, steps
            elif verb == "alone":
                assert up == set(NAMES), steps  # others must call the node
                lost += 1
            elif verb != "write":
                assert name not in up, steps
                lost += verb in ("empty", "delete", "unmount", "detach")
        assert lost <= 1, steps
        up = set(NAMES)


def test_every_drawn_schedule_is_possible() -> None:
    drawn = [draw(random.Random(seed)) for seed in range(500)]
    for schedule in drawn:
        check_possible(schedule)
    assert {schedule.way for schedule in drawn} == {*FOUNDED, *GROWN}


def until_said(node: nodes.Node, text: str) -> None:
    until(lambda: text in node.said(), node.said)


@pytest.mark.slow
@pytest.mark.processes
def test_the_first_node_of_a_grown_cluster_advises_to_name_all_members_in_its_settings(
    tmp_path: Path,
) -> None:
    [node] = nodes.by_environment(tmp_path, ["n1"])
    lifeline = Lifeline()
    try:
        node.start(lifeline)
        nodes.add(tmp_path, "environment", "n2", node.address)
        until_said(node, nodes.ADVICE)
        for is_told in (True, False):
            if not is_told:
                nodes.name_all_members(node, node.address)
            node.end(signal.SIGTERM)
            node.start(lifeline)
            until_said(node, "[info     ] serving")
            assert (nodes.ADVICE in node.said()) == is_told
    finally:
        node.end(signal.SIGKILL)
        lifeline.close()
