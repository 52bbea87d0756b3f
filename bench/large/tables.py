"""Lays out the figures of a large store as rows of text, for the terminal and for the manual."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from bench.against import short

COSTS = {
    "fill_s": "fill, s",
    "disk_mb": "a node's disk, MB",
    "anonymous_mb": "a node's anonymous memory, MB",
    "restart_s": "restart after kill -9, s",
    "scan_s": "full scan, s",
    "join_s": "a wiped member catches up under load, s",
    "join_growth_mb": "growth of the leader's file meanwhile, MB",
    "replace_s": "a replaced member catches up under load, s",
    "compact_s": "compaction, s",
    "compact_cpu_s": "compaction, CPU s",
    "backup_s": "backup, s",
    "backup_cpu_s": "backup, CPU s",
    "restore_s": "restore, s",
    "restored_mb": "the restored file, MB",
    "put_device_kb": "written for a late put, kB",
    "mean_put_device_kb": "written for a mean put, kB",
}
PEAKS = {
    "fill_peak_mb": "a node, during the fill",
    "restart_peak_mb": "a node, during the restart",
    "scan_peak_mb": "a node, during the scan",
    "join_peak_mb": "a node, during the join",
    "compact_peak_mb": "a node, during the compaction",
    "backup_peak_mb": "a node, during the backup",
    "backup_command_peak_mb": "the backup command",
    "restore_command_peak_mb": "the restore command",
    "restore_peak_mb": "the restored node",
}
LOADS = {
    "steady": "steady",
    "restart": "restart",
    "join": "join",
    "replace": "replacement",
    "compact": "compaction",
    "backup": "backup",
}
LAGS = {
    "lag_p99_ms": "p99, ms",
    "lag_over_steady": "over steady",
    "lag_samples": "samples",
    "elections": "elections",
    "writes_per_s": "writes/s",
}
NOT_AVAILABLE = "not available"


class Rows(NamedTuple):
    """A table."""

    headings: tuple[str, ...]
    rows: list[tuple[str, ...]]


def costs(figures: Mapping[str, Any]) -> Rows:
    """Return the costs of each system, and the ratios of raftstate's to the others'."""
    return _compared(figures, "", COSTS)


def peaks(figures: Mapping[str, Any]) -> Rows:
    """Return the peaks of anonymous memory, like `costs`."""
    return _compared(figures, "peak of anonymous memory, MB", PEAKS)


def lags(figures: Mapping[str, Any]) -> Rows:
    """Return the lag and the elections under each load."""
    rows = [
        (name, title, *(cell(its, f"{load}_{figure}") for figure in LAGS))
        for name, its in figures["systems"].items()
        for load, title in LOADS.items()
        if f"{load}_lag_samples" in its
    ]
    return Rows(("system", "during", *LAGS.values()), rows)


def caveats(figures: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each figure that doesn't mean what its row says."""
    found = ["etcd had no limit of memory."] if figures["memory"] and "etcd" in figures["systems"] else []
    for name, its in figures["systems"].items():
        spread = its["spread"]
        if "join_snapshots" in spread and not spread["join_snapshots"][0]:
            found.append(f"The wiped member of {name} caught up from the log, without a snapshot.")
        if spread.get("killed_for_memory", (0, 0))[1]:
            found.append(f"The kernel killed a process of {name} at the limit of memory.")
        found += [
            f"The load on {name} ended before the {title} did, so those figures are too good."
            for load, title in LOADS.items()
            if load != "steady" and spread.get(f"{load}_load_cut", (0, 0))[1]
        ]
    return found


def describe_size(figures: Mapping[str, Any]) -> str:
    """Return the size of a trial in words."""
    limit = f", {_binary(figures['memory'])} of memory" if figures["memory"] else ""
    return f"{figures['keys']:,} values of {_binary(figures['value_bytes'])}{limit}"


def cell(its: Mapping[str, Any], figure: str) -> str:
    """Return a system's median, and the range of its runs if they differ."""
    if figure not in its:
        return NOT_AVAILABLE if "_device_" in figure else ""
    lowest, highest = map(short, its["spread"][figure])
    return short(its[figure]) + ("" if lowest == highest else f" ({lowest} to {highest})")


def _compared(figures: Mapping[str, Any], heading: str, titles: Mapping[str, str]) -> Rows:
    systems, ratios = figures["systems"], figures["ratio"]
    rows = []
    for figure, title in titles.items():
        cells = [cell(its, figure) for its in systems.values()]
        if any(cells):
            shown = (f"{its[figure]:.2f}" if figure in its else "" for its in ratios.values())
            rows.append((title, *cells, *shown))
    return Rows((heading, *systems, *(f"over {name}" for name in ratios)), rows)


def _binary(size_bytes: int) -> str:
    for unit, shift in (("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size_bytes % (1 << shift) == 0:
            return f"{size_bytes >> shift} {unit}"
    return f"{size_bytes:,} bytes"
