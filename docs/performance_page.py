"""Turns the results of `make bench` into the figures of evidence/performance.md, for generate.py."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from text_blocks import prose, table

REQUESTS = """
Requests per second, and the median time of one, with this many in flight. Keys are drawn from 10,000,
and values have 256 bytes. `get-follower` reads from a node that does not lead. The last column is raftstate's
figure over etcd's: the median time for one request at a time (lower is better), and otherwise the requests
per second (higher is better).
"""
CPU = """
Microseconds of CPU time for each request in the same runs, without the warm-up: user and system time of the
client and the three servers together, with all their threads. Processes that a server forks are not counted.
"""
IDLE = """
This is what three idle nodes take together. It is measured once, from two seconds after a client has written
10,000 keys. The client stays connected, but is not counted.
"""
AGENTS = """
Milliseconds for one synchronous call at a time: the median, and in brackets the time within which 90 % ended.
Every write is on disk when its call returns. Only `raftstate` keeps it on more than one node.
`python -m bench agents` measures this alone.
"""
AGENT_CALLS = """
- **checkpoint:** `checkpoint` of a workflow, with a state that has 256 bytes of new text. LangGraph's savers
  have no workflows, so their figure is a `put` of the same state.
- **step:** `step` of a claimed workflow, with a result of that size. The savers' figure is a `put_writes` of
  the same result. That does less: a step first looks for a stored result.
- **turn:** one `invoke` with `durability="sync"` of a LangGraph graph with a channel of messages and one
  node, which calls no model. It adds two messages of 256 bytes, and a new thread begins after ten turns. The
  time includes LangGraph's own work.
"""
JOBS = """
{callers} callers in one process add {jobs:,} jobs that do nothing. Then {workers} worker processes work them
off, each {tasks} at a time. A job counts as done when its end is recorded, and every write waits for the
disk. Only `raftstate` keeps its jobs on more than one node. CPU time is that of workers and servers together.
"Begins after" is the median time from the call that adds a single job to its beginning at an idle worker.
`python -m bench jobs` measures this alone.
"""
LAG = """
Milliseconds from the time when a write was due to be sent until a follower returned its value. The bound is
what a bounded read promises: its answer has every write that was acknowledged longer ago.
"""
SILENCE = """
The leader's process was stopped, and its connections stayed open. These are the times until a write was
acknowledged again, in milliseconds.
"""
STALLS = """
Nodes take checkpoints, cut their logs, send snapshots and delete old history while they serve. These are the
longest single writes meanwhile. Writes that waited while the machine itself stood still are left out.
"""
METHOD = """
Each run starts a system afresh, and the systems take turns, so that noise on the machine affects all of
them. The figures are medians of the runs, and the thin lines in the image go from the lowest to the highest.
All nodes and clients share one machine and its disk. So the figures compare systems, and do not tell what
your machines will do. `python -m bench --help` lists further measurements.
"""


def measurements(results: dict[str, Any]) -> str:
    """Return the sections with the measurements of `make bench`."""
    rows, lag, silent = results["compare"], results["lag"], results["failover"]
    names = list(rows[0]["systems"])
    runs = rows[0]["systems"][names[0]]["runs"]
    idle, agents = results["idle"]["systems"], results["agents"]["systems"]
    housekeeping = silent["stalls"].items()
    parts = [
        f"`make bench` measured this at commit `{results['commit']}` on one machine: {results['machine']}."
        " raftstate, etcd and Redis have three nodes each, and one client process drives them.",
        "![Latency of single requests, and throughput of many, beside other systems](performance.png)",
        "## Requests",
        prose(REQUESTS),
        table(("workload", "at a time", *names, "over etcd"), [_requests(row, names) for row in rows]),
        "## CPU",
        prose(CPU),
        table(("workload", "at a time", *names, "over etcd"), [_cpu(row, names) for row in rows]),
        prose(IDLE),
        table(
            ("system", "% of one core"), [(name, f"{its['cpu_percent']:.1f}") for name, its in idle.items()]
        ),
        "## What agents wait for",
        prose(AGENTS),
        table(("call", *agents), [_waits(call, agents) for call in ("checkpoint", "step", "turn")]),
        AGENT_CALLS.strip(),
        table(("system", "set up as"), [(name, its["settings"]) for name, its in agents.items()]),
        *_jobs(results["jobs"]),
        "## How far followers are behind",
        prose(LAG),
        table(
            ("writes per second", "median", "99 %", "longest", "bound: median", "bound: 99 %"),
            [_lag(lag[load]) for load in ("idle", "load50", "load80")],
        ),
        f"The last two rows are at 50 % and 80 % of the highest load, {lag['highest_per_s']:,} writes/s.",
        "## When the leader falls silent",
        prose(SILENCE),
        table(
            ("system", "times", "median", "longest"),
            [
                (name, str(len(its["all_ms"])), f"{its['median_ms']:,.0f}", f"{its['max_ms']:,.0f}")
                for name, its in silent["systems"].items()
            ],
        ),
        "## During maintenance",
        prose(STALLS),
        table(
            ("meanwhile", "writes", "longest, ms"),
            [
                (name.replace("_", " "), f"{its['writes']:,}", f"{its['max_ms']:,.0f}")
                for name, its in housekeeping
            ],
        ),
        "## Method",
        f"{prose(METHOD)} There were {runs} runs of each system.",
        table(("system", "set up as"), [(name, rows[0]["systems"][name]["settings"]) for name in names]),
    ]
    return "\n\n".join(parts)


def _requests(row: dict[str, Any], names: Iterable[str]) -> tuple[str, ...]:
    systems = [row["systems"][name] for name in names]
    cells = [f"{its['ops_per_s']:,.0f}/s, {its['p50_ms']:.2g} ms" for its in systems]
    ratio = row["ratio"]["etcd"]
    over = (
        f"{ratio['p50']:.2f} x the time"
        if row["concurrency"] == 1
        else f"{ratio['ops_per_s']:.2f} x the rate"
    )
    return (f"`{row['workload']}`", str(row["concurrency"]), *cells, over)


def _cpu(row: dict[str, Any], names: Iterable[str]) -> tuple[str, ...]:
    cells = [f"{row['systems'][name]['cpu_us_per_op']:,.0f}" for name in names]
    return (f"`{row['workload']}`", str(row["concurrency"]), *cells, f"{row['ratio']['etcd']['cpu']:.2f} x")


def _waits(call: str, systems: dict[str, Any]) -> tuple[str, ...]:
    return (call, *(f"{its[call]['p50_ms']:.2f} ({its[call]['p90_ms']:.2f})" for its in systems.values()))


def _jobs(figures: dict[str, Any]) -> Iterator[str]:
    systems, look = figures["systems"].items(), figures["look_ms"]
    columns = {
        "added/s": "{added_per_s:,.0f}",
        "done/s": "{done_per_s:,.0f}",
        "CPU for each job done, us": "{cpu_us_per_job:,.0f}",
        "begins after, ms": "{begin_ms:.1f}",
    }
    yield "## Jobs"
    yield prose(JOBS.format(**figures))
    rows = [(name, *(cell.format(**its) for cell in columns.values())) for name, its in systems]
    yield table(("system", *columns), rows)
    yield table(
        ("done/s over that of", "raftstate", "raftstate-embedded"),
        [
            (peer, f"{ratio['done_per_s']:.2f} x", f"{ratio['embedded_done_per_s']:.2f} x")
            for peer, ratio in figures["ratio"].items()
        ],
    )
    yield (
        f"On three nodes, a worker's search for jobs takes {look['few']:.2f} ms past {figures['few_delayed']}"
        f" that are not due, and {look['many']:.2f} ms past {figures['delayed']:,}."
    )
    yield table(("system", "set up as"), [(name, its["settings"]) for name, its in systems])


def _lag(of_load: dict[str, Any]) -> tuple[str, ...]:
    lag, bound = of_load["propagation_ms"], of_load["bound_ms"]
    figures = (lag["p50"], lag["p99"], lag["max"], bound["p50"], bound["p99"])
    return (f"{of_load['load_per_s']:,}", *(f"{figure:.1f}" for figure in figures))
