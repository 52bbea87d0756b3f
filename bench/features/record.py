"""Puts the output of `python -m bench features --json FILE` into bench/results.json."""

from __future__ import annotations

from typing import Any

from bench.features.tables import SHOWN
from bench.record import record


def lack_of(run: dict[str, Any]) -> str | None:
    """Return the features that the docs show, and that a run has left out."""
    measured = {(row["feature"], row["engine"]) for row in run["rows"]}
    return (
        ", ".join(f"{name} on {engine}" for name, engine in SHOWN if (name, engine) not in measured) or None
    )


if __name__ == "__main__":
    record("features", lack_of)
