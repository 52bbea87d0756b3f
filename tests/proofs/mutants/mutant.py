"""Defines a mutant: a small defect that the project's own checks must catch."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Edit:
    """Replaces `old` by `new` in `file`, a path relative to the root. `old` must occur there exactly once."""

    file: str
    old: str
    new: str


class Mutant:
    """A defect that brings back the bug of a case.

    Args:
        case: the number of the case.
        what: the bug, in one line.
        edits: changes to files in raftstate/, never to the tests.
        caught_by: the name of the test that must fail. It is marked with the case.
    """

    def __init__(self, case: int, what: str, *edits: Edit, caught_by: str) -> None:
        self.case = case
        self.what = what
        self.edits = edits
        self.caught_by = caught_by


def catching_test(mutant: Mutant, tests: dict[int, list[str]]) -> str:
    """Return the pytest node id of the test that must fail, or "" if none of the case's tests has its name.

    Args:
        tests: the tests of each case, from `tests.proofs.cases.find`.
    """
    return next((test for test in tests[mutant.case] if test.endswith(f"::{mutant.caught_by}")), "")


def apply(mutant: Mutant, tree: Path) -> str:
    """Apply the mutant's edits to the source tree `tree`; return why one does not fit, or ""."""
    for edit in mutant.edits:
        path = tree / edit.file
        text = path.read_text("utf-8") if path.is_file() else ""
        found = text.count(edit.old)
        if found != 1:
            line = edit.old.strip().splitlines()[0]
            return f"the text to be replaced occurs {found} times in {edit.file}, not once: {line!r}"
        path.write_text(text.replace(edit.old, edit.new), "utf-8")
    return ""


def misfit(mutant: Mutant, tree: Path, tests: dict[int, list[str]]) -> str:
    """Return why the mutant does not fit the source tree `tree` any more, or "". This runs no test.

    Args:
        tests: the tests of each case, from `tests.proofs.cases.find`.
    """
    files = {edit.file for edit in mutant.edits}
    with tempfile.TemporaryDirectory(prefix="raftstate-mutant-") as folder:
        copy = Path(folder)
        for file in files:
            (copy / file).parent.mkdir(parents=True, exist_ok=True)
            if (tree / file).is_file():
                shutil.copyfile(tree / file, copy / file)
        problem = apply(mutant, copy)
        if problem:
            return problem
        # F821: names that are not defined. Ruff always reports syntax errors.
        ruff = [sys.executable, "-m", "ruff", "check", "--isolated", "--output-format", "concise"]
        checked = subprocess.run([*ruff, "--select", "F821", "."], cwd=copy, capture_output=True, text=True)
    if checked.returncode:
        return f"the changed file is no valid Python: {checked.stdout.strip() or checked.stderr.strip()}"
    if not catching_test(mutant, tests):
        return f"no test that is marked with case {mutant.case} has the name {mutant.caught_by}"
    return ""
