"""The scenario `discovery`: its verdict on good and bad histories, and a short real run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.discovery.member import Refused, View
from chaos.discovery.play import SCENARIO
from chaos.discovery.verdict import Look, Outage, Recovery, Run, Write, judge, summary

FIRST, LAST = Look(0.5, 3, [], []), Look(16.1, 6, [], [])
SNAPSHOT, ITEMS, REFUSED = View(0, "snapshot", 4, "b"), View(0, "items", 4, "c"), Refused(0, token=1)


def outage(*looks: Look) -> dict[str, Any]:
    return {"outages": [Outage("kill", 9, [0], list(looks))]}


GOOD = Run(
    seed=1,
    **outage(FIRST, LAST),
    notes=[SNAPSHOT, ITEMS, REFUSED],
    writes=[Write(3, token=1, leader=1), Write(5, token=2, leader=2)],
    digests={3: "a", 4: "b", 5: "c", 6: "d"},
    restored=1,
)


def test_a_registry_has_recovered_from_the_moment_at_which_it_stays_right() -> None:
    looks = FIRST, Look(2, 3, ["ann"], []), Look(3, 4, [], []), Look(4, 4, [], ["bob"]), Look(5, 5, [], [])
    verdict = judge(replace(GOOD, **outage(*looks, LAST)))
    assert (verdict.valid, verdict.reasons) == (True, [])
    assert verdict.recoveries == [Recovery("kill", 9, complete_s=3, exact_s=5)]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        (outage(FIRST, LAST._replace(missing=["ann"])), "the registry lacks ['ann']"),
        (outage(FIRST, LAST._replace(dead=["bob"])), "has the dead ['bob']"),
        (outage(FIRST._replace(missing=["ann"]), LAST), "the registry took 16.1 s"),
        ({"writes": [*GOOD.writes, Write(6, 1, 1)]}, "leader 1 wrote at revision 6, after leader 2"),
        ({"writes": [*GOOD.writes, Write(6, 2, 0)]}, "leader 2 wrote at revision 6, when it did not lead"),
        ({"writes": [Write(2, 1, 1), Write(3, 2, 2)]}, "no leader wrote"),
        ({"notes": [*GOOD.notes, View(1, "snapshot", 4, "half")]}, "snapshot() of member 1 differs"),
        ({"notes": [*GOOD.notes, View(1, "snapshot", 4, "c")]}, "snapshot() of member 1 differs"),
        ({"notes": [*GOOD.notes, View(1, "snapshot", 7, "d")]}, "snapshot() of member 1 differs"),
        ({"notes": [*GOOD.notes, View(1, "items", 4, "half")]}, "items() of member 1 differs"),
        ({"notes": [*GOOD.notes, View(1, "items", 4, "a")]}, "items() of member 1 differs"),
        ({"notes": [View(0, "snapshot", 3, "a"), View(1, "items", 4, "b"), REFUSED]}, "member 0 stood still"),
        ({"errors": ["member 0 ended with exit code 1"]}, "exit code 1"),
    ],
)
def test_a_bad_history_is_not_valid(changes: dict[str, Any], reason: str) -> None:
    verdict = judge(replace(GOOD, **changes))
    assert (verdict.valid, len(verdict.reasons)) == (False, 1)
    assert reason in summary(verdict)


@pytest.mark.parametrize(
    ("changes", "gap"),
    [
        ({"outages": []}, "outage"),
        ({"restored": 0}, "registration that came back"),
        ({"writes": GOOD.writes[1:]}, "second leader"),
        ({"notes": [SNAPSHOT, ITEMS]}, "refused write of a former leader"),
        ({"notes": [ITEMS, REFUSED]}, "view by snapshot()"),
        ({"notes": [SNAPSHOT, REFUSED]}, "view by items()"),
    ],
)
def test_a_run_that_leaves_a_check_unused_is_unknown(changes: dict[str, Any], gap: str) -> None:
    verdict = judge(replace(GOOD, **changes))
    assert (verdict.valid, verdict.reasons) == (None, [f"the run had no {gap}"])


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_the_shortest_run_is_valid(tmp_path: Path) -> None:
    assert SCENARIO.run(tmp_path, seed=1, seconds=1, tell=print) == 0
    assert "2 outages, 0 violations" in (tmp_path / "report.html").read_text()
