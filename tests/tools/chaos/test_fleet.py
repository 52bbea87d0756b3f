"""Tests the scenario `fleet`, and that each check of its verdict can fail."""

from __future__ import annotations

import json
import resource
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.fleet.member import SETTINGS, Fenced, Held, Lost, Note, Seen, Written
from chaos.fleet.play import SCENARIO
from chaos.fleet.verdict import Outage, Run, Stored, judge, summary

A, B = SETTINGS + "a", SETTINGS + "b"
KILL = Outage(
    fault="kill the leader",
    began_s=10,
    ended_s=25,
    no_majority_s=0,
    back_s=1,
    absent=[],
    unregistered=[],
    elections=1,
    status_calls=40,
)
LONG = replace(KILL, fault="kill all nodes", began_s=30, ended_s=60, no_majority_s=12)
FIRST, SECOND, WRITE = Seen(0, A, 5), Seen(0, B, 8), Written("data", 6)
HOLDERS = [Held("x", 1, 0, 1), Held("x", 1, 0, 2), Held("x", 3, 3, 4), Held("y", 2, 0, 4)]
LOCKS = [*HOLDERS, Fenced("x", 3, 7), Fenced("x", 1, 4), Fenced("y", 2, 9), Lost("x", 40)]
STORED = {B: Stored(8, 1), A: Stored(5, 1), "data": Stored(6, 1), "unacknowledged": Stored(10, 1)}
GOOD = Run(1, 1, [KILL, LONG], [FIRST, SECOND, WRITE, *LOCKS], STORED)


def also(note: Note) -> dict[str, Any]:
    return {"notes": [*GOOD.notes, note]}


def delivered(*seen: Seen) -> dict[str, Any]:
    return {"notes": [*seen, WRITE, *LOCKS]}


def long_outage(**changes: object) -> dict[str, Any]:
    return {"outages": [KILL, replace(LONG, **changes)]}


def test_a_good_history_is_valid_and_shows_elections_and_status_calls() -> None:
    verdict = judge(GOOD)
    assert (verdict.valid, verdict.reasons, verdict.lock_holders, verdict.locks_lost) == (True, [], 3, 1)
    assert "kill the leader: back after 1.0 s; elections: 1; status calls: 40 in 15 s" in summary(verdict)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        (long_outage(absent=["lock x"]), "1 did not come back, such as lock x"),
        (long_outage(back_s=31), "the fleet took 31 s"),
        (long_outage(unregistered=["services/0"]), "1 registrations were lost"),
        (long_outage(no_majority_s=3), "after 'kill all nodes', 1 locks were lost"),
        (also(Lost("y", 12)), "after 'kill the leader', 1 locks were lost"),
        (also(Lost("y", 61)), "outside the recorded faults, 1 locks were lost"),
        (also(Held("x", 1, 0, 3.5)), "holder 3 had the lock x before holder 1 had ended"),
        (also(Fenced("x", 1, 11)), "holder 1 of the lock x wrote after holder 3"),
        (also(Written("gone", 11)), "lacks the acknowledged put of gone"),
        ({"stored": STORED | {"data": Stored(11, 1)}}, "lacks the acknowledged put of data"),
        ({"stored": STORED | {"unacknowledged": Stored(11, 2)}}, "applied 2 times"),
        (delivered(FIRST), "service 0 delivered nothing"),
        (delivered(SECOND), "service 0 delivered (8,"),
        (delivered(SECOND, FIRST), "service 0 delivered (8,"),
        (delivered(FIRST, FIRST, SECOND), "service 0 delivered (5,"),
        (also(Seen(0, SETTINGS + "never stored", 11)), "when nothing was next"),
        ({"services": 2}, "service 1 delivered nothing"),
        ({"errors": ["the run broke off"], "stored": None}, "broke off"),
    ],
)
def test_a_bad_history_is_not_valid(changes: dict[str, Any], reason: str) -> None:
    verdict = judge(replace(GOOD, **changes))
    assert (verdict.valid, len(verdict.reasons)) == (False, 1)
    assert reason in summary(verdict)


@pytest.mark.parametrize(
    ("changes", "gap"),
    [
        ({"outages": [replace(LONG, elections=0)]}, "election"),
        ({"notes": [FIRST, SECOND, *LOCKS]}, "acknowledged write"),
        (delivered() | {"stored": {"data": STORED["data"]}}, "change that a watch delivered"),
        ({"notes": [FIRST, SECOND, WRITE, *HOLDERS[2:]]}, "second holder of a lock"),
    ],
)
def test_a_run_that_leaves_a_check_unused_is_unknown(changes: dict[str, Any], gap: str) -> None:
    verdict = judge(replace(GOOD, **changes))
    assert (verdict.valid, verdict.reasons) == (None, [f"the run had no {gap}"])


def test_a_low_limit_of_files_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, 1_024))
    assert SCENARIO.run(tmp_path, seed=1, seconds=1, tell=print) == 2
    assert "needs 4,096 open files, but `ulimit -Hn` is 1,024" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_the_shortest_run_of_a_small_fleet_is_valid(tmp_path: Path) -> None:
    assert SCENARIO.run(tmp_path, seed=1, seconds=1, tell=print, services=22) == 0
    assert "22 services, 3 outages, 0 violations" in (tmp_path / "report.html").read_text()
    verdict = json.loads((tmp_path / "verdict.json").read_text())
    assert verdict["locks_lost"] >= 2  # the kept locks, while all nodes were dead
    assert all(outage["elections"] > 0 and outage["status_calls"] > 0 for outage in verdict["outages"])
