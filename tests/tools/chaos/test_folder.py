"""Tests the scenario `folder`, and that its verdict notices each kind of fault."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.__main__ import main
from chaos.folder.member import Added, Failed, Held, Ran, Saw, Watching, Wrote
from chaos.folder.play import MEMBERS, is_under_way
from chaos.folder.verdict import Fault, Run, Stored, judge
from chaos.live.released import ROOT

MS = 1_000_000


def good_run() -> Run:
    """Member 0 is killed as the host, while it holds the lock and works a job. Member 1 takes over."""
    notes = [
        Wrote(1, 1 * MS, "a", revision=1, began_ns=0),
        Watching(1, 2 * MS, revision=1),
        Added(1, 3 * MS, "job"),
        Ran(0, 4 * MS, "job", token=5),
        Held(0, 5 * MS, token=6),
        Wrote(1, 50 * MS, "b", revision=7, began_ns=9 * MS),
        Saw(1, 51 * MS, "a", revision=1),
        Saw(1, 52 * MS, "b", revision=7),
        Held(1, 60 * MS, token=8),
        Ran(1, 61 * MS, "job", token=9),
    ]
    stored = {"a": Stored(1, version=1), "b": Stored(7, version=1)}
    return Run(1, 0, 100 * MS, [Fault(0, 10 * MS, "kill", True)], notes, [], stored, {"job": 9})


def reasons_against(run: Run) -> list[str]:
    verdict = judge(run)
    assert verdict.valid is False
    return verdict.reasons


def test_a_good_run_is_valid_and_tells_how_long_survivors_waited() -> None:
    verdict = judge(good_run())
    assert (verdict.valid, verdict.reasons, verdict.jobs_repeated) == (True, [], 1)
    assert verdict.unavailable_ms == {"p50": 41, "p99": 41, "max": 41}


def test_a_run_without_a_change_of_host_is_unknown() -> None:
    run = good_run()
    run.faults.clear()
    assert judge(run).valid is None


def test_a_lost_write_is_noticed() -> None:
    run = good_run()
    run.notes.append(Wrote(1, 70 * MS, "c", revision=10, began_ns=69 * MS))
    assert reasons_against(run) == ["c was acknowledged, and is lost"]


def test_a_doubled_write_is_noticed() -> None:
    run = good_run()
    run.stored["b"] = Stored(7, version=2)
    assert reasons_against(run) == ["b was stored 2 times"]


def test_a_gap_in_a_watch_is_noticed() -> None:
    run = good_run()
    run.stored["unseen"] = Stored(3, version=1)
    assert reasons_against(run) == ["the watch of member 1 delivered (7, 'b') in place of (3, 'unseen')"]


def test_a_repeat_in_a_watch_is_noticed() -> None:
    run = good_run()
    run.notes.append(Saw(1, 70 * MS, "b", revision=7))
    assert reasons_against(run) == ["the watch of member 1 delivered (7, 'b') in place of None"]


@pytest.mark.parametrize("token", [6, 8])
def test_two_holders_are_noticed(token: int) -> None:
    run = good_run()
    run.notes.append(Held(0, 70 * MS, token))
    assert reasons_against(run) == [f"member 0 held the lock with token {token} after member 1 with token 8"]


def test_a_lock_that_stays_with_a_dead_holder_is_noticed() -> None:
    run = good_run()
    run.ended_ns = 40_060 * MS
    assert reasons_against(run) == ["the lock stood still for 40000 ms; the limit is 30000"]


def test_a_job_that_is_not_done_or_ran_after_its_result_is_noticed() -> None:
    run = good_run()
    run.results = {"job": 5}
    assert reasons_against(run) == ["job job has the result of attempt 5, and its attempts were [5, 9]"]
    run.results = {}
    assert reasons_against(run) == ["job job is not done"]


def test_an_error_of_a_survivor_is_noticed() -> None:
    run = good_run()
    run.notes.append(Failed(1, 70 * MS, "NoLeaderError()"))
    assert reasons_against(run) == ["member 1 got NoLeaderError()"]


def test_faults_begin_only_when_the_verdict_has_all_that_it_needs() -> None:
    notes = [Wrote(member, 0, f"key {member}", revision=member, began_ns=0) for member in range(MEMBERS)]
    notes += [Held(0, 0, token=9), Added(1, 0, "job")]
    assert is_under_way(notes)
    for missing in notes:
        assert not is_under_way([note for note in notes if note is not missing])


def test_options_for_clusters_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "folder", "--nodes", "5"]) == 2
    assert "has no cluster" in capsys.readouterr().err


@pytest.mark.gate
@pytest.mark.processes
def test_eight_processes_share_a_folder_while_they_are_killed(tmp_path: Path) -> None:
    # Beside other tests, a member can miss the renewal of the scenario's short leases.
    program = (
        "import runpy, chaos.folder.member as member; member.TTL_S = 9.0;"
        " runpy.run_module('chaos', run_name='__main__')"
    )
    arguments = ["run", "folder", "--seconds", "4", "--seed", "1", "--out", str(tmp_path)]
    command = [sys.executable, "-c", program, *arguments]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    verdict = json.loads((tmp_path / "verdict.json").read_text())
    assert verdict["valid"] is True
    assert verdict["faults"]["kill host"]["installed"] >= 2
    assert "VALID" in (tmp_path / "report.html").read_text()
