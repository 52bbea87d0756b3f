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
GRPC = """
These calls go to the leader with gRPC's generated code alone, as a program in another language makes them.
`put-unary` and `get-unary` are plain calls, one for each put or get. `put-pipeline` sends the puts that are
issued together as one message: to raftstate over
[`Pipeline.Write`](../../proto/raftstate/v1/README.md#the-pipeline), and to etcd as one transaction. None of
them has a session, or uses the Python client's streams over plain TCP.
`python -m bench compare --workload put-unary --concurrency 1,64 --peers etcd` measures one workload alone.
"""
OVERLOAD = """
{writers} programs write as fast as they can, for {seconds:g} s in each run. For `rows`, each keeps 3,000 puts
of 200 bytes under way. For `uploads`, each stores up to 80 values of 4 MB, 32 at a time. Meanwhile another
program makes {reads_per_s} plain gRPC reads a second at the leader, with a deadline of {read_timeout_s:g} s.
The times are those of the reads that got their value. It also holds a lock with `ttl={ttl_s:g}`, and lets new
clients ask all nodes for their status. `python -m bench overload` measures this alone, in three longer runs.
"""
NOT_MEASURED = "not measured"
CPU = """
Microseconds of CPU time for each request under "Requests", without the warm-up: user and system time of
the client and the three servers together, with all their threads. Processes that a server forks are not
counted.
"""
IDLE = """
This is what three idle nodes take together. It is measured once, from two seconds after a client has written
10,000 keys. The client stays connected, but is not counted.
"""
AGENTS = """
Milliseconds for one synchronous call at a time: the median, and in brackets the time within which 90 % ended.
Every write is on disk when its call returns. Only `raftstate` and PostgreSQL with a standby keep a second
copy. `python -m bench agents` measures this alone.
"""
CALLS = {
    "checkpoint": """`checkpoint` of a workflow, with a state that has 256 bytes of new text. LangGraph's
        savers have no workflows, so their figure is a `put` of the same state.""",
    "step": """`step` of a claimed workflow, with a result of that size. The savers' figure is a `put_writes`
        of the same result. That does less: a step first looks for a stored result.""",
    "turn": """one `invoke` with `durability="sync"` of a LangGraph graph with a channel of messages and one
        node, which calls no model. It adds two messages of 256 bytes, and a new thread begins after ten
        turns. The time includes LangGraph's own work.""",
    "checkpoint_1mb": "a checkpoint of 1,000 messages of 1 KB, of which one has changed since the last.",
    "checkpoint_10mb": "the same with 10,000 messages. The first one is stored whole, and takes longer.",
}
JOBS = """
{callers} callers in one process add {jobs:,} jobs that do nothing. Then {workers} worker processes work them
off, each {tasks} at a time. A job counts as done when its end is recorded, and every write waits for the
disk. Only `raftstate` and PostgreSQL with a standby keep a second copy. CPU time is that of workers and
servers together. "Begins after" is the median time from the call that adds a single job to its beginning at
an idle worker. `python -m bench jobs` measures this alone.
"""
LAG = """
Milliseconds until a follower returned a write's value: from the time when the write was due to be sent, and
from its acknowledgement. One process times 50 writes a second, and another one makes the load. The times of
all runs are pooled, and none is left out. The bound is what raftstate's bounded reads promise: an answer has
every write that was acknowledged longer ago. In overload, reads wait for that, so they get slower and their
answers stay fresh. The machine is virtual, and "stolen" is the time that its host gave to others. That raises
the lags. So does a system that can't reach its rate: then up to 4,096 writes queue before it.
[`python -m bench lag`](#fixed-rates-and-another-commit) measures this alone.
"""
LAG_SYSTEMS = """
`etcd-batched` is etcd; its puts that are due together share a transaction, and its reads promise no age.
`{against}` is that earlier commit of raftstate, with its own client.
"""
LAG_PAIRS = """
Today's runs and those of `{against}` took turns. These are the medians of the ratios in each pair of runs,
today's over the earlier commit's.
"""
CALL_RATIOS = (
    ("turn", "raftstate", "langgraph-postgres"),
    ("turn", "raftstate", "langgraph-postgres-standby"),
    ("turn", "raftstate-embedded", "langgraph-postgres"),
    ("checkpoint", "raftstate-embedded", "langgraph-sqlite"),
    ("turn", "raftstate-sqlite", "langgraph-postgres"),
    ("checkpoint", "raftstate-sqlite", "langgraph-sqlite"),
)
SILENCE = """
The leader's process was stopped, and its connections stayed open. These are the times until a write was
acknowledged again, in milliseconds.
"""
STALLS = """
Nodes take checkpoints, cut their logs, send snapshots and delete old history while they serve. These are the
longest single writes meanwhile. Writes that waited while the machine itself stood still are left out.
"""
METHOD = """
Each run starts a system afresh, and the systems take turns, so that noise on the machine affects all of them.
The figures are medians of the runs, and the thin lines in the image go from the lowest to the highest. All
nodes and clients share one machine and its disk. Clients that make a load pause their garbage collection. The
figures compare systems, and do not tell what your machines will do. `python -m bench --help` lists further
measurements.
"""


def measurements(results: dict[str, Any]) -> str:
    """Return the sections with the measurements of `make bench`."""
    rows, silent = results["compare"], results["failover"]
    names = list(rows[0]["systems"])
    runs = rows[0]["systems"][names[0]]["runs"]
    idle = results["idle"]["systems"]
    housekeeping = silent["stalls"].items()
    parts = [
        f"`make bench` measured this at commit `{results['commit']}` on one machine: {results['machine']}."
        " raftstate, etcd and Redis have three nodes each, and one client process drives them.",
        "![Latency of single requests, and throughput of many, beside other systems](performance.png)",
        "## Requests",
        prose(REQUESTS),
        table(("workload", "at a time", *names, "over etcd"), [_requests(row, names) for row in rows]),
        *_grpc(results.get("grpc")),
        *_overload(results.get("overload")),
        "## CPU",
        prose(CPU),
        table(("workload", "at a time", *names, "over etcd"), [_cpu(row, names) for row in rows]),
        prose(IDLE),
        table(
            ("system", "% of one core"), [(name, f"{its['cpu_percent']:.1f}") for name, its in idle.items()]
        ),
        *_agents(results["agents"]["systems"]),
        *_jobs(results["jobs"]),
        *_lag(results["lag"]),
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


def _grpc(rows: list[dict[str, Any]] | None) -> Iterator[str]:
    yield "## Plain gRPC calls, and the pipeline"
    yield prose(GRPC)
    if rows is None:
        yield f"This was {NOT_MEASURED} at that commit."
        return
    names = list(rows[0]["systems"])
    yield table(
        ("workload", "at a time", *names, "over etcd", "CPU over etcd's"),
        [(*_requests(row, names), f"{row['ratio']['etcd']['cpu']:.2f} x") for row in rows],
    )


def _overload(figures: dict[str, Any] | None) -> Iterator[str]:
    if figures is None:
        return
    yield "## Beside bulk writers"
    yield prose(OVERLOAD.format(**figures))
    reads = ("reads that got their value", "median, ms", "99 %, ms")
    yield table(
        ("bulk", "its writes/s", *reads, "runs that kept the lock", "status calls answered"),
        [
            (
                f"`{kind}`",
                f"{row['written_per_s']:,.0f}",
                f"{row['served_percent']:.1f} % of {row['reads']:,}",
                *("" if row[name] is None else f"{row[name]:,.1f}" for name in ("p50_ms", "p99_ms")),
                f"{row['locks_kept']} of {row['runs']}",
                f"{row['status_answered']} of {row['status_calls']}",
            )
            for kind, row in figures["bulk"].items()
        ],
    )


def _cpu(row: dict[str, Any], names: Iterable[str]) -> tuple[str, ...]:
    cells = [f"{row['systems'][name]['cpu_us_per_op']:,.0f}" for name in names]
    return (f"`{row['workload']}`", str(row["concurrency"]), *cells, f"{row['ratio']['etcd']['cpu']:.2f} x")


def _agents(systems: dict[str, Any]) -> Iterator[str]:
    calls = [call for call in systems["raftstate"] if call != "settings"]
    cell = "{p50_ms:.2f} ({p90_ms:.2f})"
    yield "## What agents wait for"
    yield prose(AGENTS)
    yield table(
        ("call", *systems),
        [(call, *(cell.format(**its[call]) for its in systems.values())) for call in calls],
    )
    yield "\n".join(f"- **{call}:** {prose(CALLS[call])}" for call in calls)
    yield table(
        ("median time of a", "on", "over that on", "ratio"),
        [
            (call, ours, peer, f"{systems[ours][call]['p50_ms'] / systems[peer][call]['p50_ms']:.2f} x")
            for call, ours, peer in CALL_RATIOS
            if peer in systems and ours in systems
        ],
    )
    yield table(("system", "set up as"), [(name, its["settings"]) for name, its in systems.items()])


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


def _lag(figures: dict[str, Any]) -> Iterator[str]:
    systems = figures["systems"]
    columns = {
        "from the sending: median": ("propagation_ms", "p50"),
        "99 %": ("propagation_ms", "p99"),
        "longest": ("propagation_ms", "max"),
        "from the acknowledgement: 99 %": ("after_acknowledgement_ms", "p99"),
        "bound: 99 %": ("bound_ms", "p99"),
    }
    yield "## How far followers are behind"
    yield prose(LAG)
    if "commit" in figures:
        yield (
            f"That command made these figures at commit `{figures['commit']}`, with {figures['runs']} runs of"
            f" {figures['seconds']:g} s, on this machine: {figures['machine']}."
        )
    yield table(
        ("writes/s", "system", "reached", *columns, "disk, MB/s", "stolen CPU, %"),
        [
            (
                _rate(load),
                name,
                f"{row['load_per_s']:,}",
                *(f"{row[kind][figure]:.1f}" if kind in row else "" for kind, figure in columns.values()),
                f"{row['disk_mb_per_s']:.1f}",
                f"{row['stolen_percent']:.1f}",
            )
            for load in systems["raftstate"]
            for name, row in ((name, its[load]) for name, its in systems.items())
        ],
    )
    yield prose(LAG_SYSTEMS.format(**figures))
    yield prose(LAG_PAIRS.format(**figures))
    paired = {"from the sending: median": "propagation_p50_ms", "99 %": "propagation_p99_ms"}
    yield table(
        ("writes/s", *paired),
        [
            (_rate(load), *(f"{its[figure]['median']:.2f} x" for figure in paired.values()))
            for load, its in figures["pairs"].items()
        ],
    )


def _rate(load: str) -> str:
    return f"{int(load.removeprefix('rate')):,}"
