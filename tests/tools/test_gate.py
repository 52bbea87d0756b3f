"""The gate goes on after a failure, keeps the results, and ends with all that has failed."""

from __future__ import annotations

import re
import runpy
import shlex
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.integrations.__main__ import FRAMEWORKS

ROOT = Path(__file__).parents[2]
gate = SimpleNamespace(**runpy.run_path(str(ROOT / ".ci" / "gate.py")))
Step = gate.Step

PLANTED = """
def test_passes(tmp_path):
    (tmp_path / "other.txt").write_text("")

def test_fails(tmp_path):
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "node.log").write_text("lost the election")
    raise ValueError("planted")
"""


def summary(results: Path) -> list[str]:
    """Return the summary's lines, without times and padding."""
    text = (results / "summary.txt").read_text().replace(str(results), "RESULTS")
    return [" ".join(re.sub(r"[\d.]+ (s|minutes)\b", "", line).split()) for line in text.splitlines()]


def test_later_steps_run_after_a_failure_and_the_summary_names_each_failure(tmp_path: Path) -> None:
    stages = [
        [Step("first", "sh -c 'echo broken; exit 3'")],
        [Step("missing", "./no-such-program")],
        [Step("left", "echo 1"), Step("right", "echo 2")],
    ]
    assert gate.run(stages, tmp_path / "results", copy=tmp_path / "copy") == 1
    assert summary(tmp_path / "copy") == [
        *("== steps", "first FAILED", "missing FAILED", "left ok", "right ok"),
        "== took ; the results are in RESULTS",
        "== first FAILED with exit code 3: RESULTS/first/output.txt",
        "broken",
        "== missing FAILED with exit code 127: RESULTS/missing/output.txt",
        "[Errno 2] No such file or directory: './no-such-program'",
        "== FAILED: first missing",
    ]
    assert (tmp_path / "copy" / "right" / "output.txt").read_text() == "2\n"


def test_nothing_runs_after_a_failed_install(tmp_path: Path) -> None:
    assert gate.run([[Step("setup", "false", is_needed=True)], [Step("test", "true")]], tmp_path) == 1
    assert summary(tmp_path)[1:3] == ["setup FAILED", "test not run"]


def test_a_run_that_passes_leaves_no_results_of_an_earlier_one(tmp_path: Path) -> None:
    gate.run([[Step("old", "false")]], tmp_path)
    assert gate.run([[Step("new", "true")]], tmp_path) == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["new", "summary.txt"]


@pytest.mark.parametrize("copies", [False, True])
def test_resume_skips_only_the_steps_that_passed_on_the_same_tree(tmp_path: Path, copies: bool) -> None:
    log, tree = tmp_path / "log", tmp_path / "tree"

    def ran(last: str = "true", *, resume: bool = True) -> tuple[int, str]:
        log.write_text("")
        stages = [
            [Step(name, f"sh -c 'printf {name} >> {log}; {command}'", is_needed=name == "a")]
            for name, command in zip("abc", ("true", "true", last), strict=True)
        ]
        copy = tmp_path / "copy" if copies else None
        code = gate.run(stages, tmp_path / "results", copy=copy, resume=resume, hash_tree=tree.read_text)
        return code, log.read_text()

    tree.write_text("1")
    assert [ran("false"), ran("false"), ran(), ran()] == [(1, "abc"), (1, "ac"), (0, "ac"), (0, "")]
    assert "b ok in an earlier run" in summary(tmp_path / "results")
    assert ran(f"echo edited > {tree}", resume=False) == (0, "abc")
    assert "files have changed" in summary(tmp_path / "results")[-1]
    tree.write_text("1")
    assert ran() == (0, "ac")
    for other in ("2", "", ""):
        tree.write_text(other)
        assert ran() == (0, "abc")


def test_a_single_step_keeps_the_results_of_the_others_that_passed(tmp_path: Path) -> None:
    for name in "ab":
        gate.run([[Step(name, "true")]], tmp_path, hash_tree=lambda: "1")
    assert gate.passed_steps(tmp_path, "1") == {"a", "b"}


def test_the_verdict_names_a_step_that_can_not_run_here(tmp_path: Path) -> None:
    assert gate.run([[Step("test", "true"), Step("root", "false", obstacle="no root")]], tmp_path) == 0
    assert summary(tmp_path)[2::2] == [
        "root SKIPPED, because no root",
        "== SKIPPED: root; all other steps passed",
    ]


def test_the_hash_of_a_tree_changes_with_each_file_that_git_does_not_ignore(tmp_path: Path) -> None:
    def after(command: str) -> str:
        subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
        return gate.tree_hash(tmp_path)

    assert after("true") == ""
    first = after("git init -q; echo out > .gitignore; touch a")
    assert after("touch out; git add .") == first
    changes = "echo 1 > a", "chmod +x a", "mv a b", "rm b"
    assert len({first, *map(after, changes)}) == 1 + len(changes)


def test_each_step_that_samples_a_mark_keeps_the_required_tests() -> None:
    keeping = {step.name for stage in gate.STAGES for step in stage if "--keep-required" in step.command}
    assert keeping == {"gate", "slow", "sample", "postgres"}


@pytest.mark.gate
def test_a_failed_test_is_named_and_its_logs_are_kept(tmp_path: Path) -> None:
    (tmp_path / "test_planted.py").write_text(PLANTED)
    command = [sys.executable, "-m", "pytest", "-ra", "-p", "tests.support.results", "--results={results}"]
    command += [f"--basetemp={tmp_path / 'temporary'}", str(tmp_path / "test_planted.py")]
    results = tmp_path / "results"
    assert gate.run([[Step("test", shlex.join(command))]], results) == 1
    [failed] = [line for line in summary(results) if line.startswith("FAILED")]
    assert "test_planted.py::test_fails" in failed
    assert [log.read_text() for log in results.glob("test/logs/test_fails-*/*/n1/node.log")] == [
        "lost the election"
    ]
    assert 'failures="1"' in (results / "test" / "junit.xml").read_text()


@pytest.mark.parametrize(
    ("names", "run"),
    [(["verify"], ["setup", "verify"]), (["keys", "demo"], ["setup", "demo", "frameworks", "keys"])],
)
def test_named_steps_run_after_the_installs_that_they_need(names: list[str], run: list[str]) -> None:
    assert [step.name for stage in gate.chosen(gate.STAGES, names) for step in stage] == run


def test_each_framework_has_a_step() -> None:
    assert sorted(gate.FRAMEWORKS) == sorted(FRAMEWORKS)
