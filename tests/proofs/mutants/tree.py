"""Runs checks in copies of the source tree.

Each check runs in a process group of its own, with a time limit. Its outcome includes the processor time of
all its processes.
"""

from __future__ import annotations

import json
import os
import resource
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from tests.proofs.mutants.failures import SKIPPED

ROOT = Path(__file__).resolve().parents[3]
_NOT_COPIED = (
    *(".git", ".venv", "__pycache__", ".*_cache", ".hypothesis", "build", "dist", "*.egg-info"),
    *("out", "site"),  # out/ has an environment for each framework
)

_FAULT_FREE_LIMIT_S = 180
_TESTS_LIMIT_S = 600
_BASE_LIMIT_S = 3_600
"""The limit for the tests of all mutants together, which run one after the other on the unchanged product."""
_SIM_LIMIT_S = 3_600
_OUTPUT_TAIL_LINES = 12

SIM_SEEDS = 100


class Verdict(Enum):
    """The result of a mutant, or of a check in a mutant's tree."""

    CAUGHT = "caught"
    SURVIVED = "survived"
    CRASHED = "crashed"
    """A check ended with another error or took too long, so it found nothing. This does not count as
    caught."""
    SKIPPED = "skipped"
    """Its test can't run here, for example because it needs root."""
    DOES_NOT_APPLY = "does not apply"
    FAULT_FREE_FAILED = "fault-free failed"
    NO_MUTANT = "has no mutant"


class Outcome(NamedTuple):
    """A verdict, its reason, and the processor time in seconds."""

    verdict: Verdict
    detail: str = ""
    cpu_s: float = 0.0


class _Ended(NamedTuple):
    status: int | None  # None: the time limit was reached
    output: str
    cpu_s: float


def copy_tree(source: Path, target: Path) -> Path:
    """Copy a source tree without caches, builds and the like; return `target`."""
    shutil.copytree(source, target, symlinks=True, ignore=shutil.ignore_patterns(*_NOT_COPIED))
    return target


def fault_free(tree: Path) -> Outcome:
    """Run operations without any faults: SURVIVED if all answers are right."""
    ended = _run(tree, [sys.executable, "-m", "tests.proofs.mutants.fault_free"], _FAULT_FREE_LIMIT_S)
    if ended.status == 0:
        return Outcome(Verdict.SURVIVED, cpu_s=ended.cpu_s)
    return Outcome(Verdict.FAULT_FREE_FAILED, _why(ended), ended.cpu_s)


def run_tests(tree: Path, chosen: Sequence[str], scratch: Path, *, mutated: bool = True) -> Outcome:
    """Run tests until one fails, without those marked slow.

    Args:
        tree: the copy of the source tree that has the tests and the product.
        chosen: pytest node ids or files.
        scratch: a directory for the tests' files; it is emptied first.
        mutated: whether these are the tests of a single mutant. All tests together get more time.
    """
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir()
    report = scratch / "failures.json"
    command = [sys.executable, "-m", "pytest", "-x", "-q", "--no-header", "-p", "no:cacheprovider"]
    command += ["-p", "tests.proofs.mutants.failures", "--failures", str(report)]
    command += ["-m", "not slow", "--basetemp", str(scratch / "tmp"), *chosen]
    ended = _run(tree, command, _TESTS_LIMIT_S if mutated else _BASE_LIMIT_S)
    failures = json.loads(report.read_text("utf-8")) if report.exists() else []
    for failure in failures:
        if failure["proof"]:
            return Outcome(Verdict.CAUGHT, _tell(failure), ended.cpu_s)
    if ended.status != 0:
        errors = [failure for failure in failures if failure["type"] != SKIPPED]
        return Outcome(Verdict.CRASHED, _tell(errors[0]) if errors else _why(ended), ended.cpu_s)
    if failures and mutated:
        return Outcome(Verdict.SKIPPED, _tell(failures[0]), ended.cpu_s)
    return Outcome(Verdict.SURVIVED, "all of its tests passed", ended.cpu_s)


def sim(tree: Path, scratch: Path) -> Outcome:
    """Run the first seeds of the simulator until a violation. All mutants get the same seeds."""
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir()
    report = scratch / "sim.json"
    command = [sys.executable, "-m", "chaos", "sim", "--seeds", str(SIM_SEEDS), "--seed-base", "1"]
    ended = _run(tree, [*command, "--stop-at-first", "--no-shrink", "--json", str(report)], _SIM_LIMIT_S)
    if not report.exists():
        return Outcome(Verdict.CRASHED, _why(ended), ended.cpu_s)
    figures = json.loads(report.read_text("utf-8"))
    found = f"{figures['violations']} violations in {figures['seeds']} seeds of the simulator"
    if figures["violations"] > figures["broken"]:
        return Outcome(Verdict.CAUGHT, found, ended.cpu_s)
    if figures["broken"]:
        return Outcome(Verdict.CRASHED, f"{found}, by exceptions only: {_why(ended)}", ended.cpu_s)
    if ended.status == 0:
        return Outcome(Verdict.SURVIVED, f"no violation in {SIM_SEEDS} seeds of the simulator", ended.cpu_s)
    return Outcome(Verdict.CRASHED, _why(ended), ended.cpu_s)


def _tell(failure: dict[str, str]) -> str:
    return f"{failure['test']}: {failure['type']}: {failure['message']}"


def _why(ended: _Ended) -> str:
    if ended.status is None:
        return "the time limit was reached"
    tail = "\n".join(ended.output.strip().splitlines()[-_OUTPUT_TAIL_LINES:])
    return f"exit code {ended.status}: {tail}"


def _run(tree: Path, command: Sequence[str], limit_s: float) -> _Ended:
    """Run a command in the tree. Python finds the tree's modules before any installed ones."""
    # The folder for temporary files is beside the tree, so it is deleted together with the tree.
    temporary = tree.parent / "tmp"
    temporary.mkdir(exist_ok=True)
    before = _children_cpu_s()
    process = subprocess.Popen(
        command,
        cwd=tree,
        env={**os.environ, "PYTHONPATH": str(tree), "TMPDIR": str(temporary)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        start_new_session=True,
    )
    try:
        output, _ = process.communicate(timeout=limit_s)
        status: int | None = process.returncode
    except subprocess.TimeoutExpired:
        output, status = "", None
    finally:
        # Kill the processes that the command left, or all of them if this process was interrupted. Nodes in
        # process groups of their own end when the process that started them ends.
        _kill_group(process)
    return _Ended(status, output, _children_cpu_s() - before)


def _kill_group(process: subprocess.Popen[str]) -> None:
    try:
        os.killpg(process.pid, signal.SIGKILL)
    except ProcessLookupError:
        return
    process.wait()


def _children_cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime
