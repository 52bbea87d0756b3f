"""Draws docs/evidence/performance.png from bench/results.json.

    python -m bench.plots

The image contains the figures that it shows, so that a test can detect an outdated image.
"""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

from bench.output import RESULTS, ROOT

PLOT = ROOT / "docs/evidence/performance.png"
COLOURS = {"raftstate": "#2563eb", "etcd": "#94a3b8", "redis": "#fb923c"}


def _parts(results: dict[str, Any]) -> dict[str, list[dict[str, Any]]]:
    """Return the rows of each measured part, by its title."""
    titles = {"compare": "Python clients", "grpc": "gRPC alone"}
    return {title: results[part] for part, title in titles.items() if part in results}


def digest(results: dict[str, Any]) -> str:
    """Return a hash of the figures that are drawn."""
    drawn = [row for rows in _parts(results).values() for row in rows]
    return hashlib.sha256(json.dumps(drawn, sort_keys=True).encode()).hexdigest()


def is_drawn_from(image: Path, results: dict[str, Any]) -> bool:
    """Return whether an image shows these figures."""
    return digest(results).encode() in image.read_bytes()


def draw(results: dict[str, Any], image: Path) -> None:
    """Draw the latency of single requests and the throughput of many, with the range of the runs."""
    from matplotlib.figure import Figure

    parts = _parts(results)
    figure = Figure(figsize=(10, 3.6 * len(parts)), layout="constrained")
    grid = figure.subplots(len(parts), 2, width_ratios=(2, 4), squeeze=False)
    for (title, rows), (latency, throughput) in zip(parts.items(), grid, strict=True):
        _bars(latency, [row for row in rows if row["concurrency"] == 1], "p50_ms")
        latency.set_title(f"{title}, one at a time: median ms")
        _bars(throughput, [row for row in rows if row["concurrency"] > 1], "ops_per_s")
        throughput.set_title(f"{title}, many at a time: operations per second")
        throughput.yaxis.set_major_formatter("{x:,.0f}")
        latency.legend(frameon=False)
    figure.savefig(image, dpi=110, metadata={"Description": digest(results)})


def _bars(axes: Any, rows: list[dict[str, Any]], figure: str) -> None:
    """Draw a group of bars for each row, a bar for each system."""
    names = list(rows[0]["systems"])
    for place, name in enumerate(names):
        medians = [row["systems"][name][figure] for row in rows]
        ranges = [row["systems"][name]["spread"][figure] for row in rows]
        below = [median - lowest for median, (lowest, _) in zip(medians, ranges, strict=True)]
        above = [highest - median for median, (_, highest) in zip(medians, ranges, strict=True)]
        at = [number + (place - (len(names) - 1) / 2) * 0.27 for number in range(len(rows))]
        errors = {"ecolor": "#334155", "elinewidth": 1, "capsize": 2}
        axes.bar(at, medians, 0.25, yerr=(below, above), color=COLOURS[name], label=name, error_kw=errors)
    axes.set_xticks(range(len(rows)), [f"{row['workload']}\nx {row['concurrency']}" for row in rows])
    axes.spines[["top", "right"]].set_visible(False)


if __name__ == "__main__":
    draw(json.loads(RESULTS.read_text()), PLOT)
