"""A measured figure with its range over the runs, as the README and evidence/performance.md show it."""

from __future__ import annotations

from typing import Any, NamedTuple

MS = " ms"
RATE = ""
"""The units of a time and of a rate."""


class Figure(NamedTuple):
    """A figure of all runs together, and the lowest and the highest that a single run had."""

    value: float
    lowest: float
    highest: float

    def text(self, unit: str = "") -> str:
        """Return for example "12.5 ms (11.0 to 14.2)"."""
        return f"{_short(self.value)}{unit} ({_short(self.lowest)} to {_short(self.highest)})"


def _short(number: float) -> str:
    """Return a number with three digits, or as a whole number."""
    return f"{number:,.{0 if number >= 100 else 1 if number >= 10 else 2}f}"


def of_runs(summary: dict[str, Any], name: str) -> Figure:
    """Return a figure of `bench.compare.summary`: the median of the runs."""
    return Figure(summary[name], *summary["spread"][name])


def lag_ms(load: dict[str, Any]) -> Figure:
    """Return the p99 of the lag under a load of `bench.lag`."""
    return Figure(load["after_acknowledgement_ms"]["p99"], *load["spread"]["p99_ms"])


def lag_rate(load: dict[str, Any]) -> Figure:
    """Return the writes a second that a load of `bench.lag` has reached."""
    return of_runs(load, "load_per_s")


def failover_ms(system: dict[str, Any]) -> Figure:
    """Return the time of a system's failovers."""
    return Figure(system["median_ms"], min(system["all_ms"]), system["max_ms"])
