"""Long explorations of the core. They are the checks of `tests.proofs.mutants.schedules`."""

from __future__ import annotations

import pytest

from chaos.explore.scenarios import SCENARIOS
from chaos.explore.walks import walk

pytestmark = [pytest.mark.prove, pytest.mark.timeout(1_800)]

WALKS = 1_000


def explore(scenario: str) -> None:
    for seed in range(1, WALKS + 1):
        find = walk(SCENARIOS[scenario], seed)
        assert not find, f"{find.violation}; python -m chaos explore {scenario} --seeds 1 --seed-base {seed}"


@pytest.mark.case(171)
@pytest.mark.case(172)
@pytest.mark.case(173)
def test_elections_are_safe() -> None:
    explore("elections")


@pytest.mark.case(174)
def test_late_votes_are_safe() -> None:
    explore("late-votes")


@pytest.mark.case(175)
def test_commits_are_safe() -> None:
    explore("commits")


@pytest.mark.case(176)
@pytest.mark.case(177)
def test_reads_are_fresh() -> None:
    explore("reads")


@pytest.mark.case(178)
@pytest.mark.case(180)
def test_members_leave_safely() -> None:
    explore("leaving")


@pytest.mark.case(179)
def test_voters_change_safely() -> None:
    explore("voters")


@pytest.mark.case(181)
def test_snapshots_are_safe() -> None:
    explore("snapshots")
