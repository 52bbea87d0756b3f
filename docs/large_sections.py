"""Turns the results of `python -m bench large` into sections of evidence/performance.md."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from text_blocks import prose, table

sys.path.append(str(Path(__file__).resolve().parents[1]))  # bench is not installed

from bench.large import tables
from bench.systems import OURS

STORE = """
Three nodes hold {size}, under random keys (`large`). The values can't be compressed. All figures are costs,
so a ratio below 1 favours raftstate. Brackets hold the range of the runs. CPU time is that of all nodes with
their child processes, the commands and the client.
"""
STEPS = {
    "restart": "from a follower's start until it answers a linearizable read.",
    "wiped member": """the same, while a client overwrites {load_per_s:,} random keys a second. Afterwards,
        and after the restore, the node's number of keys and a sample of its values are verified.""",
    "replaced member": """the same, after an operator has told the cluster that the member is lost. etcd
        always needs that, so its two rows measure the same. raftstate doesn't, but then it waits 5 s before
        it lets an empty node in.""",
    "compaction": "after a tenth of the keys was overwritten, until all nodes have deleted the history.",
    "backup and restore": """the commands; a restore lasts until the new node answers a read. etcd's backup
        copies a file, and etcd verifies no single row.""",
    "written for a put": """by one node, in the last tenth of the fill ("late") and in all of it ("mean"). The
        kernel counts the pages that a process makes dirty, and the device counts what it gets.""",
}
PEAKS = """
Memory is sampled ten times a second. A node's figure includes its child processes, and is that of the
largest node.
"""
LAG = """
Here the lag runs from a write's planned sending until a read at a follower shows it, under {load_per_s:,}
writes a second. So it includes the write's own time. "Steady" is that load alone. raftstate's restart,
compaction and backup run again under it, until there are {samples:,} samples.
"""
TRIALS = """
These sizes were tried with `python -m bench large`, on three nodes of raftstate. The rows are those of the
comparison with etcd. But these are separate runs on other machines, so don't compare the times. A limit of
memory includes the page cache, and applies to each node and to the commands. An empty cell was not measured.
"""


def large_store(figures: dict[str, Any]) -> Iterator[str]:
    """Yield the blocks about the comparison with etcd."""
    yield prose(STORE.format(size=tables.describe_size(figures)))
    yield table(*tables.costs(figures))
    yield "\n".join(f"- **{step}:** {prose(text.format(**figures))}" for step, text in STEPS.items())
    yield "The systems are set up like this:"
    yield "\n".join(f"- **{name}:** {its['settings']}" for name, its in figures["systems"].items())
    yield prose(PEAKS)
    yield table(*tables.peaks(figures))
    lags = tables.lags(figures)
    if lags.rows:
        yield prose(LAG.format(**figures))
        yield table(*lags)
    yield from tables.caveats(figures)


def further_trials(trials: list[dict[str, Any]]) -> Iterator[str]:
    """Yield the blocks about the other sizes that were tried."""
    yield prose(TRIALS)
    yield table(*tables.trials(trials))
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
