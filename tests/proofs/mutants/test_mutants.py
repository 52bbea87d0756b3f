"""Each mutant fits the current product, and the runner counts a mutant as caught only if a check failed."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from raftstate.errors import InvariantError, StorageError
from tests import mutants as runner
from tests.proofs.cases import CASES, find
from tests.proofs.mutants import MUTANTS, tree
from tests.proofs.mutants.failures import is_proof
from tests.proofs.mutants.mutant import Edit, Mutant, misfit
from tests.proofs.mutants.tree import ROOT, Outcome, Verdict

TESTS = """
import time

import pytest
from raftstate.errors import InvariantError

def test_assertion(): assert 1 == 2
def test_nothing_raised():
    with pytest.raises(ValueError):
        pass
def test_invariant(): raise InvariantError("two leaders")
def test_crash(): raise AttributeError("no such attribute")
def test_slow(): time.sleep(60)
"""


@pytest.fixture(scope="module")
def tests_of_cases() -> dict[int, list[str]]:
    return find(ROOT)


def test_every_case_that_has_tests_has_a_mutant(tests_of_cases: dict[int, list[str]]) -> None:
    assert [mutant.case for mutant in MUTANTS] == sorted(
        case for case, tests in tests_of_cases.items() if tests
    )


@pytest.mark.parametrize(
    ("edit", "test", "reason"),
    [
        (Edit("raftstate/a.py", "x = 1", "x = 2"), "test_it", ""),
        (Edit("raftstate/a.py", "x = 3", ""), "test_it", "occurs 0 times in raftstate/a.py, not once"),
        (Edit("raftstate/a.py", "y = 0", ""), "test_it", "occurs 2 times in raftstate/a.py, not once"),
        (Edit("raftstate/b.py", "x = 1", ""), "test_it", "occurs 0 times in raftstate/b.py, not once"),
        (Edit("raftstate/a.py", "x = 1", "x = )"), "test_it", "is no valid Python"),
        (Edit("raftstate/a.py", "x = 1", "x = z"), "test_it", "Undefined name `z`"),
        (Edit("raftstate/a.py", "x = 1", "x = 2"), "test_no", "marked with case 1 has the name test_no"),
    ],
)
def test_a_mutant_that_does_not_fit_says_why(tmp_path: Path, edit: Edit, test: str, reason: str) -> None:
    (tmp_path / "raftstate").mkdir()
    (tmp_path / "raftstate" / "a.py").write_text("x = 1\ny = 0\ny = 0\n")
    told = misfit(Mutant(1, "", edit, caught_by=test), tmp_path, {1: ["test_a.py::test_it"]})
    assert reason in told
    assert bool(told) == bool(reason)


@pytest.mark.parametrize(
    ("error", "proof"),
    [
        (AssertionError("1 == 2"), True),
        (InvariantError("two leaders"), True),
        (pytest.fail.Exception("DID NOT RAISE"), True),
        (pytest.fail.Exception("Timeout (>120.0s) from pytest-timeout."), False),
        (StorageError("the disk failed"), False),
        (TimeoutError(), False),
        (ExceptionGroup("two", [AssertionError(), InvariantError("x")]), True),
        (ExceptionGroup("two", [AssertionError(), KeyError()]), False),
    ],
)
def test_only_failed_checks_count_as_a_proof(error: BaseException, proof: bool) -> None:
    assert is_proof(error) is proof


@pytest.mark.gate
def test_the_report_says_which_failures_are_a_proof(tmp_path: Path) -> None:
    (tmp_path / "test_these.py").write_text(TESTS)
    report = tmp_path / "failures.json"
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "-p",
        "tests.proofs.mutants.failures",
    ]
    command += ["--failures", str(report), "--timeout", "1", str(tmp_path / "test_these.py")]
    subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    told = json.loads(report.read_text("utf-8"))
    assert [(each["test"].partition("::")[2], each["type"], each["proof"]) for each in told] == [
        ("test_assertion", "AssertionError", True),
        ("test_nothing_raised", "Failed", True),
        ("test_invariant", "InvariantError", True),
        ("test_crash", "AttributeError", False),
        ("test_slow", "Failed", False),
    ]


@pytest.mark.slow
def test_a_mutant_whose_test_is_skipped_has_not_survived(tmp_path: Path) -> None:
    test = tmp_path / "test_root.py"
    test.write_text("import pytest\n@pytest.mark.skip(reason='needs root')\ndef test_it(): pass\n")
    folder = tmp_path / "tree"
    folder.mkdir()
    (folder / "tests").symlink_to(ROOT / "tests")
    (folder / "chaos").symlink_to(ROOT / "chaos")
    outcome = tree.run_tests(folder, [str(test)], tmp_path / "scratch")
    assert outcome.verdict is Verdict.SKIPPED, outcome
    assert outcome.detail.endswith("::test_it: Skipped: needs root")


def planted(case: int, new: str, old: str = "sound") -> Mutant:
    return Mutant(case, f"mutant {case}", Edit("raftstate/a.py", old, new), caught_by="test_a")


@pytest.fixture
def product(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the product by a file with one word. The fake checks fail or pass depending on that word."""

    def copy(_source: Path, target: Path) -> Path:
        (target / "raftstate").mkdir(parents=True)
        (target / "raftstate" / "a.py").write_text("# sound")
        (target / "tests").mkdir()
        marks = ", ".join(f"pytest.mark.case({case})" for case in range(1, 7))
        (target / "tests" / "test_a.py").write_text(
            f"pytestmark = [pytest.mark.gate, {marks}]\ndef test_a(): pass\n"
        )
        return target

    def fault_free(copied: Path) -> Outcome:
        failed = (copied / "raftstate" / "a.py").read_text() == "# broken"
        return Outcome(Verdict.FAULT_FREE_FAILED if failed else Verdict.SURVIVED, cpu_s=1)

    def run_tests(copied: Path, _chosen: object, _scratch: Path, *, mutated: bool = True) -> Outcome:
        verdicts = {"# caught": Verdict.CAUGHT, "# crashing": Verdict.CRASHED, "# skipped": Verdict.SKIPPED}
        return Outcome(verdicts.get((copied / "raftstate" / "a.py").read_text(), Verdict.SURVIVED), cpu_s=2)

    monkeypatch.setattr(tree, "copy_tree", copy)
    monkeypatch.setattr(tree, "fault_free", fault_free)
    monkeypatch.setattr(tree, "run_tests", run_tests)
    mutants = (
        planted(1, "caught"),
        planted(2, "caught"),
        planted(3, "unseen"),
        planted(4, "crashing"),
        planted(5, "broken"),
        planted(6, "caught", old="gone"),
    )
    monkeypatch.setattr(runner, "MUTANTS", mutants)


@pytest.mark.slow
@pytest.mark.usefixtures("product")
def test_the_last_line_counts_only_caught_mutants(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    report = tmp_path / "report.json"
    assert runner.main(["--only", "1,2,3,4,5,6,7", "--by", "unit", "--json", str(report)]) == 1
    assert capsys.readouterr().out.splitlines()[-1] == "2/7 caught"
    told = json.loads(report.read_text("utf-8"))
    assert [(each["case"], each["verdict"], each["cpu_s"]) for each in told["mutants"]] == [
        (1, "caught", 3),
        (2, "caught", 3),
        (3, "survived", 3),
        (4, "crashed", 3),
        (5, "fault-free failed", 1),
        (6, "does not apply", 0),
        (7, "has no mutant", 0),
    ]
    assert (told["caught"], told["of"], told["cpu_s"]["median"]) == (2, 7, 3)
    assert runner.main(["--only", "2,1", "--by", "unit"]) == 0
    assert capsys.readouterr().out.splitlines()[-1] == "2/2 caught"
    assert runner.main(["--only", "2,1", "--by", "unit", "--sample", "1", "--draw", "monday"]) == 0
    assert capsys.readouterr().out.splitlines()[-1] == "1/1 caught"


@pytest.mark.gate
@pytest.mark.usefixtures("product")
def test_a_skipped_mutant_is_named_and_fails_nothing(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(runner, "MUTANTS", (planted(1, "caught"), planted(2, "skipped")))
    assert runner.main(["--only", "1,2", "--by", "unit"]) == 0
    assert capsys.readouterr().out.splitlines()[-1] == "1/1 caught, 1 skipped"


@pytest.mark.gate
@pytest.mark.usefixtures("product")
def test_a_dry_run_lists_every_mutant_that_does_not_fit(capsys: pytest.CaptureFixture[str]) -> None:
    assert runner.main(["--dry-run"]) == 1
    told = capsys.readouterr()
    assert told.out == "5/6 fit\n"
    assert "the mutant of case 6 does not fit the product any more" in told.err


@pytest.mark.usefixtures("product")
def test_no_mutant_runs_if_the_checks_fail_on_the_unchanged_product(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    red = Outcome(Verdict.CAUGHT, "tests/test_a.py: AssertionError")
    monkeypatch.setattr(tree, "run_tests", lambda *_arguments, **_settings: red)
    assert runner.main(["--only", "1", "--by", "unit"]) == 2
    told = capsys.readouterr()
    assert told.out == ""
    assert "the checks fail on the unchanged product: tests/test_a.py: AssertionError" in told.err


@pytest.mark.parametrize("only", ["", "1,x", "0", str(CASES + 1)])
def test_unknown_cases_are_refused(only: str) -> None:
    with pytest.raises(SystemExit) as refused:
        runner.main(["--only", only])
    assert refused.value.code == 2


SIMULATOR = """
import json, sys

assert sys.argv[1:-1] == "sim --seeds {seeds} --seed-base 1 --stop-at-first --no-shrink --json".split()
violations = {violations}
if violations is not None:
    with open(sys.argv[-1], "w") as file:
        json.dump({{"seeds": 3, "violations": violations, "broken": {broken}}}, file)
sys.exit({status})
"""


@pytest.mark.parametrize(
    ("violations", "broken", "status", "verdict"),
    [
        (2, 0, 1, Verdict.CAUGHT),
        (2, 1, 1, Verdict.CAUGHT),
        (2, 2, 1, Verdict.CRASHED),  # only exceptions: no check failed
        (0, 0, 0, Verdict.SURVIVED),
        (0, 0, 1, Verdict.CRASHED),  # another error of the simulator
        (None, 0, 1, Verdict.CRASHED),
    ],
)
def test_only_a_violation_counts_as_caught_by_the_simulator(
    tmp_path: Path, violations: int | None, broken: int, status: int, verdict: Verdict
) -> None:
    copied = tmp_path / "tree"
    (copied / "chaos").mkdir(parents=True)
    (copied / "chaos" / "__init__.py").touch()  # or Python would prefer the package of this clone
    (copied / "chaos" / "__main__.py").write_text(
        SIMULATOR.format(seeds=tree.SIM_SEEDS, violations=violations, broken=broken, status=status)
    )
    assert tree.sim(copied, tmp_path / "scratch").verdict is verdict
