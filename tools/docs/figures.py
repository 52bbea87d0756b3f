"""Measured figures and their ratios, as the README and evidence/performance.md show them."""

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
        return f"{short(self.value)}{unit} ({short(self.lowest)} to {short(self.highest)})"


def exactly(value: float) -> Figure:
    """Return a figure for which no range was recorded."""
    return Figure(value, value, value)


def ratio(ours: Figure, peer: Figure, *, is_rate: bool = False) -> str:
    """Return our figure over the peer's: bold if ours is worse, and after a ≈ if their ranges overlap."""
    if peer.value <= 0:
        return ""
    quotient = round(ours.value / peer.value, 2)
    is_close = ours.lowest <= peer.highest and peer.lowest <= ours.highest
    is_worse = quotient < 1 if is_rate else quotient > 1
    text = f"≈{quotient:.2f}" if is_close else f"{quotient:.2f}"
    return f"**{text}**" if is_worse else text


def compared(ours: dict[str, Any], name: str, *peers: dict[str, Any]) -> list[str]:
    """Return cells with our figure of a summary, and its ratio to each peer's. Empty: the peer lacks it."""
    figure = of_runs(ours, name)
    is_rate = name.endswith("_per_s")
    ratios = [ratio(figure, of_runs(peer, name), is_rate=is_rate) if name in peer else "" for peer in peers]
    return [short(figure.value), *ratios]


def short(number: float) -> str:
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
