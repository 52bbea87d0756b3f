"""Decides from a judge's results whether it passes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

Outcome = Literal["passed", "failed", "skipped"]
COLUMNS = ("passed", "expected", "left out", "FAILED")


class Result(NamedTuple):
    test: str
    outcome: Outcome
    detail: str = ""


@dataclass
class Verdict:
    """The results of one judge. `expected` and `left_out` map the names of tests to reasons."""

    expected: Mapping[str, str]
    left_out: Mapping[str, str]
    total: int | None = None
    """How many tests there must be, including those that are left out. None: any number."""
    problems: list[str] = field(default_factory=list)
    """The judge passes if this is empty after `finish`."""
    seconds: float = 0

    def __post_init__(self) -> None:
        self.counts = Counter({"left out": len(self.left_out)})

    def add(self, result: Result) -> tuple[str, str]:
        """Count a result. Return its column, and a remark. A skip fails unless it is listed as a skip."""
        reason = self.expected.get(f"{result.test} skips" if result.outcome == "skipped" else result.test)
        if result.outcome == "passed":
            column, remark = "passed", "although it is listed as a failure" if reason else result.detail
        elif reason:
            column, remark = "expected", reason
        else:
            column, remark = "FAILED", result.detail
            self.problems.append(f"{result.test} {result.outcome}: {result.detail}")
        self.counts[column] += 1
        return column, remark

    def finish(self, exit_code: int) -> None:
        if exit_code:
            self.problems.append(f"it crashed with exit code {exit_code}")
        elif self.counts.total() == len(self.left_out):
            self.problems.append("it ran no test")
        elif self.total is not None and self.counts.total() != self.total:
            self.problems.append(f"it has {self.counts.total()} tests, but expected.py says {self.total}")
