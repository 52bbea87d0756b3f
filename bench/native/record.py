"""Puts the output of `python -m bench native --json FILE` into bench/results.json."""

from __future__ import annotations

from typing import Any

from bench.native.tables import CASES, OWN
from bench.record import record


def lack_of(run: dict[str, Any]) -> str | None:
    """Return the cases and peers that the docs show, and that a run has left out."""
    measured = {*run["cases"], *run["systems"]}
    return ", ".join(name for name in (*CASES, OWN, "etcd") if name not in measured) or None


if __name__ == "__main__":
    record("native", lack_of)
