"""Turns the results of `python -m bench large` into sections of evidence/performance.md."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from bench.large import tables
from bench.systems import OURS
from tools.docs.figures import compared, short
from tools.docs.text_blocks import prose, table

STORE = """
Three nodes hold {size}, under random keys (`large`). The values can't be compressed, and all figures are
costs. The load overwrites {load_per_s:,} random keys a second. Here the lag runs from a write's planned
sending, so it includes the write's own time.
"""
NOTES = """
A member is *replaced* if an operator has told the cluster that it is lost. etcd always needs that. raftstate
doesn't, but then it waits 5 s before it lets the *wiped* node in. Restarts, catching up and restores last
until the node answers a read. etcd's backup copies a file, and verifies no single row. A *late* put is one in
the last tenth of the fill. Its bytes are those that the device gets, for each node.
Memory is the anonymous memory of the largest node.
"""
TRIALS = """
These sizes were tried with `python -m bench large`, on three nodes of raftstate. They are separate runs on
other machines, so don't compare the times. A limit of memory includes the page cache, and applies to each
node and to the commands. An empty cell was not measured.
"""
COSTS = (
    "fill_s",
    "disk_mb",
    "anonymous_mb",
    "restart_s",
    "scan_s",
    "join_s",
    "replace_s",
    "compact_s",
    "compact_cpu_s",
    "backup_s",
    "restore_s",
    "put_device_kb",
)
TITLES = {
    **{name: tables.COSTS[name] for name in COSTS},
    "fill_peak_mb": "a node's peak memory during the fill, MB",
    "backup_command_peak_mb": "the backup command's peak memory, MB",
    "restore_command_peak_mb": "the restore command's peak memory, MB",
    **{f"{load}_lag_p99_ms": f"p99 of the lag, {title}, ms" for load, title in tables.LOADS.items()},
}
ELECTIONS = {f"{load}_elections": f"elections, {title}" for load, title in tables.LOADS.items()}


def large_store(figures: dict[str, Any]) -> Iterator[str]:
    """Yield the blocks about the comparison with etcd."""
    ours = figures["systems"][OURS]
    etcd = figures["systems"].get("etcd", {})
    rows = [(title, *compared(ours, name, etcd)) for name, title in TITLES.items() if name in ours]
    rows += [(*row, "") for row in _elections([ours])]
    yield prose(STORE.format(size=tables.describe_size(figures), load_per_s=figures["load_per_s"]))
    yield table(("", "raftstate", "over etcd"), rows)
    yield prose(NOTES)
    yield from tables.caveats(figures)


def _elections(summaries: list[dict[str, Any]]) -> Iterator[tuple[str, ...]]:
    """Yield a row for each load under which a run had an election, with a cell for each summary."""
    for name, title in ELECTIONS.items():
        if any(its["spread"][name][1] for its in summaries if name in its):
            yield title, *(tables.cell(its, name) for its in summaries)


def further_trials(trials: list[dict[str, Any]]) -> Iterator[str]:
    """Yield the blocks about the other sizes that were tried."""
    ours = [trial["systems"][OURS] for trial in trials]
    rows = [("the load, writes/s", *(f"{trial['load_per_s']:,}" for trial in trials))]
    rows += [
        (title, *(short(its[name]) if name in its else "" for its in ours))
        for name, title in TITLES.items()
        if any(name in its for its in ours)
    ]
    yield prose(TRIALS)
    yield table(("", *map(tables.describe_size, trials)), [*rows, *_elections(ours)])
    yield "\n".join(
        " ".join(
            [
                f"- **{tables.describe_size(trial)}:** {describe_runs(trial['runs'])}",
                f"at commit `{trial['commit']}`: {trial['machine']}.",
                *tables.caveats(trial | {"systems": {OURS: trial["systems"][OURS]}}),
            ]
        )
        for trial in trials
    )


def describe_runs(runs: int) -> str:
    """Return a number of runs in words."""
    return "one run" if runs == 1 else f"{runs} runs"
