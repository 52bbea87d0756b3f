"""Draws the plots of docs/evidence/performance.md and the README from bench/results.json.

    python -m bench.plots

Each image contains a hash of the figures, so that a test can detect an outdated image.
"""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

from bench.output import RESULTS, ROOT

RATES_PLOT = ROOT / "docs/evidence/performance.png"
LAG_PLOT = ROOT / "docs/evidence/lag.png"
LAG_TARGET_MS = 50
STYLES = {
    "raftstate": ("raftstate", "#2563eb"),
    "raftstate_grpc": ("raftstate, gRPC alone", "#93c5fd"),
    "etcd": ("etcd", "#64748b"),
    "etcd-batched": ("etcd, with batched puts", "#64748b"),
    "redis": ("Redis", "#fb923c"),
}
"""The label and the colour of each system."""
RATE_PARTS = {"compare": "Python clients", "grpc": "Generated gRPC code"}
LAG_PARTS = ("lag", "lag_one_core")


def digest(results: dict[str, Any]) -> str:
    """Return a hash of the figures that are drawn."""
    drawn = [results[part] for part in (*RATE_PARTS, *LAG_PARTS)]
    return hashlib.sha256(json.dumps(drawn, sort_keys=True).encode()).hexdigest()


def is_drawn_from(image: Path, results: dict[str, Any]) -> bool:
    """Return whether an image shows these figures."""
    return digest(results).encode() in image.read_bytes()


def draw_rates(results: dict[str, Any], image: Path) -> None:
    """Draw the rates of concurrent requests, with the range of the runs."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 3.8), layout="constrained")
    panels = figure.subplots(1, len(RATE_PARTS), width_ratios=(3, 2), sharey=True)
    for (part, title), axes in zip(RATE_PARTS.items(), panels, strict=True):
        _bars(axes, results[part])
        axes.set_title(title)
        _tidy(axes)
    panels[0].set_ylabel("requests a second")
    panels[0].yaxis.set_major_formatter("{x:,.0f}")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False)
    figure.savefig(image, dpi=110, metadata={"Description": digest(results)})


def _bars(axes: Any, rows: list[dict[str, Any]]) -> None:
    """Draw a group of bars for each row, with a bar for each system."""
    names = list(rows[0]["systems"])
    width = 0.2
    for place, name in enumerate(names):
        medians = [row["systems"][name]["ops_per_s"] for row in rows]
        ranges = [row["systems"][name]["spread"]["ops_per_s"] for row in rows]
        below = [median - lowest for median, (lowest, _) in zip(medians, ranges, strict=True)]
        above = [highest - median for median, (_, highest) in zip(medians, ranges, strict=True)]
        at = [number + (place - (len(names) - 1) / 2) * width for number in range(len(rows))]
        label, colour = STYLES[name]
        errors = {"ecolor": "#334155", "elinewidth": 1, "capsize": 2}
        axes.bar(at, medians, 0.9 * width, yerr=(below, above), color=colour, label=label, error_kw=errors)
    axes.set_xticks(range(len(rows)), [f"{row['workload']}\n{row['concurrency']} at a time" for row in rows])


def draw_lag(results: dict[str, Any], image: Path) -> None:
    """Draw the lag over the rate that each system has reached, with the range of the runs as a band."""
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch
    from matplotlib.ticker import LogLocator, NullLocator

    figure = Figure(figsize=(10, 3.8), layout="constrained")
    panels = figure.subplots(1, len(LAG_PARTS), sharey=True)
    for part, axes in zip(LAG_PARTS, panels, strict=True):
        for name, loads in results[part]["systems"].items():
            rows = sorted(loads.values(), key=lambda row: row["load_per_s"])
            rates = [row["load_per_s"] for row in rows]
            lowest, highest = zip(*(row["spread"]["p99_ms"] for row in rows), strict=True)
            label, colour = STYLES[name]
            lags = [row["after_acknowledgement_ms"]["p99"] for row in rows]
            axes.plot(rates, lags, "o-", color=colour, label=label)
            axes.fill_between(rates, lowest, highest, color=colour, alpha=0.15, linewidth=0)
        axes.axhline(LAG_TARGET_MS, color="#b91c1c", dashes=(4, 3), linewidth=1, label=f"{LAG_TARGET_MS} ms")
        cores = results[part]["cores"]
        axes.set_title(f"All nodes and clients on {'one core' if cores == 1 else f'{cores} cores'}")
        axes.set(xlabel="writes a second", yscale="log", xlim=(0, None))
        axes.locator_params(axis="x", nbins=5)  # more labels would touch each other
        axes.xaxis.set_major_formatter("{x:,.0f}")
        _tidy(axes)
    panels[0].set_ylabel("a follower's lag, p99 in ms")
    panels[0].yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    panels[0].yaxis.set_minor_locator(NullLocator())
    panels[0].yaxis.set_major_formatter("{x:,.0f}")
    handles, _ = panels[0].get_legend_handles_labels()
    band = Patch(color="#64748b", alpha=0.15, linewidth=0, label="lowest to highest p99 of a run")
    figure.legend(handles=[*handles, band], loc="outside lower center", ncols=4, frameon=False)
    figure.savefig(image, dpi=110, metadata={"Description": digest(results)})


def _tidy(axes: Any) -> None:
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(axis="y", color="#e2e8f0")
    axes.set_axisbelow(True)


if __name__ == "__main__":
    stored = json.loads(RESULTS.read_text())
    draw_rates(stored, RATES_PLOT)
    draw_lag(stored, LAG_PLOT)
