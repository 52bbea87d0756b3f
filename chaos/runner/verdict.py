"""What the verdicts of all scenarios with notes have in common."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Protocol

REASONS_MAX = 20
WORDS = {True: "VALID", False: "NOT VALID", None: "UNKNOWN"}
EXIT_CODES = {True: 0, False: 1, None: 2}


class Judged(Protocol):
    """The fields that the report needs. `valid` is None if the run has not exercised every check."""

    scenario: str
    valid: bool | None


def count_faults(kinds: Iterable[str]) -> dict[str, dict[str, int]]:
    """Return the field `faults`, from the kind of each fault that was made."""
    return {kind: {"installed": n, "skipped": 0, "indeterminate": 0} for kind, n in Counter(kinds).items()}


def describe_faults(faults: Mapping[str, Mapping[str, int]]) -> str:
    """Return the field `faults` as a line of the summary."""
    return "faults: " + ", ".join(f"{count['installed']} x {kind}" for kind, count in faults.items())
