"""Turns the results of `make bench` into the figures of evidence/performance.md, for generate.py."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from large_sections import describe_runs, further_trials, large_store
from text_blocks import prose, table

NOT_MEASURED = "not measured"
METHOD = """
`make bench` measured this at commit `{commit}` on one machine: {machine}. All nodes and clients share its
cores and its disk, so the figures compare systems, and don't tell what your machines will do.

Every write waits for the disk. Unless a section says otherwise, each system has {runs} runs, and the figures
are their medians. Each run starts a system afresh, and the systems take turns, so that noise affects all of
them. Clients that make a load pause their garbage collection. `python -m bench PART` runs one part alone;
the sections name their parts.
"""
LAG = """
The lag is the time from a write's acknowledgement until a follower shows it, here in milliseconds (`lag`).
The probe is that of
[`raftstate lag`](../operations/monitoring.md#measure-the-lag). It times 50 writes a second, while another
process makes the load. The times of all runs are pooled, and none is left out.
"""
LAG_NOTES = """
The bound is the age that raftstate's bounded reads promised.
`etcd-batched` is etcd, with the puts that are due together in one transaction; its reads promise
no age. If a system can't reach its rate, up to 4,096 writes queue before it. "Stolen" is the time that the
virtual machine's host gave to others. Both raise the lags.
"""
SILENCE = """
The leader's process is stopped, and its connections stay open (`failover`). These are the milliseconds until
a write is acknowledged again.
"""
STALLS = """
The same part times the longest single write while the nodes do maintenance. It leaves out writes that waited
while the machine itself stood still.
"""
REQUESTS = """
Requests a second, and the median time of one, from one Python process (`compare`). Keys are drawn from
10,000, and values have 256 bytes. `get-follower` reads from a node that does not lead. raftstate's client
batches concurrent requests, and the peers' clients here don't.
"""
PLOT = """
![Latency of single requests, and throughput of many, beside other systems](performance.png)

The thin lines go from the lowest run to the highest.
"""
GRPC = """
These calls go to the leader with gRPC's generated code alone, without a session, as a program in another
language makes them. `put-unary` and `get-unary` make one call for each request. `put-pipeline` sends the puts
that are issued together as one message: to raftstate over
[`Pipeline.Write`](../../proto/raftstate/v1/README.md#the-pipeline), and to etcd as one transaction.
"""
OVERLOAD = """
{writers} programs write as fast as they can for {seconds:g} s (`overload`). For `rows`, each keeps 3,000 puts
of 200 bytes under way. For `uploads`, each stores up to 80 values of 4 MB, 32 at a time. Meanwhile another
program makes {reads_per_s} plain gRPC reads a second at the leader, with a deadline of {read_timeout_s:g} s.
It also holds a lock with `ttl={ttl_s:g}`, and lets new clients ask all nodes for their status.
"""
CPU = """
These are the microseconds of CPU time for each request above, of the client and the three servers together.
Processes that a server forks are not counted.
"""
JOBS = """
{callers} callers in one process add {jobs:,} jobs that do nothing (`jobs`). Then {workers} worker processes
work them off, each {tasks} at a time. A job is done when its end is recorded. CPU time is that of workers and
servers together. "Begins after" is the median time from adding a single job to its start at an idle worker.
"""
DURABLE = """
Typed async jobs run on each engine, and DBOS runs on the same PostgreSQL (`durable`). One process is both
client and worker, and the steps do nothing. All settings are the defaults, except that a worker runs 32 jobs
at once.
"""
DURABLE_SYSTEMS = {
    "PostgreSQL": ("postgres", "raftstate"),
    "DBOS": ("postgres", "dbos"),
    "SQLite": ("sqlite", "raftstate"),
    "folder": ("folder", "raftstate"),
    "three nodes": ("nodes", "raftstate"),
}
DURABLE_CASES = {
    "a lone job of ten steps, ms": "{lone_ms:.1f}",
    "such jobs a second": "{many_per_s:,.0f}",
    "jobs without steps a second": "{plain_per_s:,.0f}",
    "the 10th exchange, ms": "{exchange_10_ms:.1f}",
    "the 300th exchange, ms": "{exchange_300_ms:.1f}",
}
DURABLE_NOTES = """
A job's time runs from adding it to its result. The rates come from 32 callers that each wait for a result
before they add the next job. An exchange runs from sending a message to a waiting job to the effect of its
next step. The figure is the median of the nine around the 10th or the 300th; earlier messages are sent in
advance.

The two systems don't do the same work, though both commit every step. A job of raftstate goes through its
queue, holds no worker while it waits, and is replayed for each message. DBOS gets its fastest path: a
workflow runs in the thread that calls it, without a queue, and stays in memory while it waits.
"""
AGENTS = """
Milliseconds for one synchronous call at a time (`agents`): the median, and in brackets the time within which
90 % ended.
"""
CALLS = {
    "checkpoint": """a workflow's `checkpoint` with 256 bytes of new text, or a saver's `put` of the same
        state.""",
    "step": """a claimed workflow's `step` with a result of that size, or a saver's `put_writes`. A step does
        more: it first looks for a stored result.""",
    "turn": """one `invoke` with `durability="sync"` of a LangGraph graph with one node, which calls no model.
        It adds two messages of 256 bytes, and a new thread begins after ten turns. The time includes
        LangGraph's own work.""",
    "checkpoint_1mb": "a checkpoint of 1,000 messages of 1 KB, of which one has changed since the last.",
    "checkpoint_10mb": "the same with 10,000 messages. The first one is stored whole, and takes longer.",
}
MEMORY = """
One owner has {memories:,} memories on three nodes, with embeddings of {numbers} numbers (`memory`). These are
medians of {searches} searches with numpy, without the time of `embed`. `add_many` stored {added_per_s:,.0f}
memories a second. See also [how much a search finds](#how-much-a-search-finds).
"""
SEARCHES = {
    "vectors": "by meaning",
    "words": "by words",
    "RaftStore": "[`RaftStore`](../integrations/langgraph.md#long-term-memory-and-cache), which has no index",
    "InMemoryStore": "LangGraph's `InMemoryStore`",
}
SESSIONS = """
A single request changes a number, with one read and one write (`sessions`). Django's `cached_db` keeps one
copy on one disk, and of two concurrent requests it loses the changes of one.
"""
SESSION_SYSTEMS = {
    "get-and-put": "`get` and `put` of one key, three nodes",
    "session": "`store.session`, three nodes",
    "django": "Django's session, three nodes",
    "django-embedded": "Django's session, a folder",
    "cached_db": "Django's `cached_db` on PostgreSQL, with its cache in the process",
}
KEYS = "A plain and an encrypted cluster take {turns} turns each (`keys`)."


def measurements(results: dict[str, Any]) -> str:
    """Return the sections with the measurements of `make bench`."""
    sections: list[tuple[str, str, Callable[[Any], Iterator[str]]]] = [
        ("How far followers are behind", "lag", _lag),
        ("When the leader falls silent", "failover", _failover),
        ("Requests", "compare", _requests),
        ("Plain gRPC calls, and the pipeline", "grpc", _grpc),
        ("Beside bulk writers", "overload", _overload),
        ("Idle nodes", "idle", _idle),
        ("Jobs", "jobs", _jobs),
        ("Jobs with steps", "durable", _durable),
        ("What agents wait for", "agents", _agents),
        ("Memory search", "memory", _memory),
        ("Web sessions", "sessions", _sessions),
        ("Encryption", "keys", _keys),
    ]
    blocks = _paragraphs(METHOD.format(**results))
    for heading, part, blocks_of in sections:
        blocks.append(f"## {heading}")
        blocks += (
            blocks_of(results[part]) if part in results else [f"This was {NOT_MEASURED} at that commit."]
        )
    if "large" in results:
        blocks += ["## A large store", *_own_run(results["large"]), *large_store(results["large"])]
    if "large_trials" in results:
        blocks += ["## Sizes that were tried", *further_trials(results["large_trials"])]
    return "\n\n".join(blocks)


def _paragraphs(text: str) -> list[str]:
    return [prose(paragraph) for paragraph in text.split("\n\n")]


def _settings(systems: dict[str, Any]) -> str:
    return "\n".join(f"- **{name}:** {its['settings']}" for name, its in systems.items())


def _lag(figures: dict[str, Any]) -> Iterator[str]:
    systems = figures["systems"]
    columns = {
        "lag by reads: median": ("after_acknowledgement_ms", "p50"),
        "99 %": ("after_acknowledgement_ms", "p99"),
        "longest": ("after_acknowledgement_ms", "max"),
        "by a watch: 99 %": ("watch_ms", "p99"),
        "from the sending: 99 %": ("propagation_ms", "p99"),
        "bound: 99 %": ("bound_ms", "p99"),
    }
    rows = []
    for load in systems["raftstate"]:
        rate = load if load == "highest" else f"{int(load.removeprefix('rate')):,}"
        for name, loads in systems.items():
            row = loads[load]
            lags = [f"{row[kind][rank]:.1f}" if kind in row else "" for kind, rank in columns.values()]
            rows.append((rate, name, f"{row['load_per_s']:,}", *lags, f"{row['stolen_percent']:.1f}"))
    yield prose(LAG)
    yield from _own_run(figures)
    if figures["against"]:
        yield f"`{figures['against']}` is raftstate at that commit, in the same runs."
    yield table(("writes/s", "system", "reached", *columns, "stolen CPU, %"), rows)
    yield prose(LAG_NOTES)


def _failover(figures: dict[str, Any]) -> Iterator[str]:
    yield prose(SILENCE)
    yield table(
        ("system", "times", "median", "longest"),
        [
            (name, str(len(its["all_ms"])), f"{its['median_ms']:,.0f}", f"{its['max_ms']:,.0f}")
            for name, its in figures["systems"].items()
        ],
    )
    yield prose(STALLS)
    yield table(
        ("during", "writes", "longest, ms"),
        [
            (name.replace("_", " "), f"{its['writes']:,}", f"{its['max_ms']:,.0f}")
            for name, its in figures["stalls"].items()
        ],
    )


def _workloads(rows: list[dict[str, Any]], cell: str = "{ops_per_s:,.0f}/s, {p50_ms:.2f} ms") -> str:
    """Return a table with a row for each workload, and a column for each system."""
    names = list(rows[0]["systems"])
    return table(
        ("workload", "at a time", *names),
        [
            (
                f"`{row['workload']}`",
                str(row["concurrency"]),
                *(cell.format(**row["systems"][name]) for name in names),
            )
            for row in rows
        ],
    )


def _requests(rows: list[dict[str, Any]]) -> Iterator[str]:
    yield prose(REQUESTS)
    yield _workloads(rows)
    yield _settings(rows[0]["systems"])
    yield from _paragraphs(PLOT)
    yield prose(CPU)
    yield _workloads(rows, "{cpu_us_per_op:,.0f}")


def _grpc(rows: list[dict[str, Any]]) -> Iterator[str]:
    yield prose(GRPC)
    yield _workloads(rows)


def _overload(figures: dict[str, Any]) -> Iterator[str]:
    yield prose(OVERLOAD.format(**figures))
    reads = ("reads that got their value", "their median, ms", "99 %, ms")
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


def _idle(figures: dict[str, Any]) -> Iterator[str]:
    shares = ", and ".join(
        f"{its['cpu_percent']:.1f} % for {name}" for name, its in figures["systems"].items()
    )
    yield f"Three idle nodes with 10,000 keys take this share of one core, in one run (`idle`): {shares}."


def _jobs(figures: dict[str, Any]) -> Iterator[str]:
    systems, look = figures["systems"], figures["look_ms"]
    columns = {
        "added/s": "{added_per_s:,.0f}",
        "done/s": "{done_per_s:,.0f}",
        "CPU for each job done, us": "{cpu_us_per_job:,.0f}",
        "begins after, ms": "{begin_ms:.1f}",
    }
    yield prose(JOBS.format(**figures))
    rows = [(name, *(cell.format(**its) for cell in columns.values())) for name, its in systems.items()]
    yield table(("system", *columns), rows)
    yield (
        f"On three nodes, a worker's search for jobs takes {look['few']:.2f} ms past {figures['few_delayed']}"
        f" that are not due, and {look['many']:.2f} ms past {figures['delayed']:,}."
    )
    yield _settings(systems)


def _own_run(figures: dict[str, Any]) -> Iterator[str]:
    """Name the commit and the machine of a part that was measured apart from the others."""
    if "commit" in figures:
        runs = describe_runs(figures["runs"])
        yield f"This part had {runs} at commit `{figures['commit']}`: {figures['machine']}."


def _durable(figures: dict[str, Any]) -> Iterator[str]:
    systems = [figures["figures"][engine]["systems"][name] for engine, name in DURABLE_SYSTEMS.values()]
    yield prose(DURABLE)
    yield from _own_run(figures)
    yield table(
        ("", *DURABLE_SYSTEMS),
        [(case, *(cell.format(**its) for its in systems)) for case, cell in DURABLE_CASES.items()],
    )
    yield from _paragraphs(DURABLE_NOTES)


def _agents(figures: dict[str, Any]) -> Iterator[str]:
    systems, cell = figures["systems"], "{p50_ms:.2f} ({p90_ms:.2f})"
    yield prose(AGENTS)
    yield table(
        ("system", *CALLS),
        [(name, *(cell.format(**its[call]) for call in CALLS)) for name, its in systems.items()],
    )
    yield "\n".join(f"- **{call}:** {prose(meaning)}" for call, meaning in CALLS.items())
    yield "The systems are set up like this:"
    yield _settings(systems)


def _memory(figures: dict[str, Any]) -> Iterator[str]:
    rows = []
    for name, title in SEARCHES.items():
        its = figures["systems"][name]
        wrong = " **(wrong results)**" if its["same_as_plain_loop"] is False else ""
        first = "" if its["first_ms"] is None else f"{its['first_ms']:,.0f}"
        rows.append((title + wrong, f"{its['p50_ms']:,.1f}", first))
    yield prose(MEMORY.format(**figures))
    yield table(("a search", "ms", "the first of a process, ms"), rows)


def _sessions(figures: dict[str, Any]) -> Iterator[str]:
    yield prose(SESSIONS)
    yield table(
        ("a request", "median, ms"),
        [(title, f"{figures['systems'][name]['p50_ms']:.1f}") for name, title in SESSION_SYSTEMS.items()],
    )


def _keys(figures: dict[str, Any]) -> Iterator[str]:
    yield KEYS.format(**figures)
    yield table(
        ("write", "rate with encryption, over the rate without"),
        [(name, f"{its['ratio']:.2f}") for name, its in figures["cases"].items()],
    )
