"""Turns the results of `make bench` into the figures of evidence/performance.md, for generate.py."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from tools.docs.features_section import features
from tools.docs.figures import compared, exactly, failover_ms, lag_ms, lag_rate, of_runs, ratio, short
from tools.docs.fleet_section import fleet
from tools.docs.large_sections import describe_runs, further_trials, large_store
from tools.docs.native_section import native
from tools.docs.text_blocks import prose, table

COUNTER = """
{processes} processes with {callers} callers each add to one number, and each caller learns its total
(`counter`). On etcd they compare and swap. Redis is one server that syncs each write, and keeps one copy. A
process with an even part of the adds has a *share* of 1. Waits and shares are the worst of all runs.
"""
METHOD = """
This page compares raftstate with other systems. [`bench/results.json`](../../bench/results.json) has all raw
figures, their ranges, and each system's settings.

A column "over X" holds a *ratio*: our figure divided by that of X. So below 1 is good for a time or a cost,
and above 1 for a rate. **Bold marks where we lose.** A ≈ means that the ranges of the two systems' runs
overlap, so the difference may be noise. A figure of a single run has no range, and gets no ≈.

One run of `make bench` measured this at commit `{commit}`, on one machine: {machine}. All nodes and clients
share its cores and its disk. So the figures compare systems, and don't tell what your machines will do.

Unless a section says otherwise, raftstate and etcd have three nodes, values have 256 bytes, and a figure is
the median of {runs} runs. Every write waits for the disk. Each run starts a system afresh, and the systems
take turns, so that noise affects all of them. Clients that make a load pause their garbage collection. Each
section names its part of the benchmark, and `python -m bench PART` runs that part alone.

By default, the Python client uses a TCP stream of our own, because a message of gRPC costs Python several
times as much. It falls back to gRPC if it can't reach that port, for example behind a proxy. Programs in
other languages use *generated gRPC code* for [our contract](../../proto/raftstate/v1/README.md), or etcd's
client. Our Python programs call etcd with generated code, too.
"""
LAG = """
The lag is the time from a write's acknowledgement until a read at a follower shows the write (`lag`). Its p99
should stay under 50 ms. The probe of [`raftstate lag`](../operations/monitoring.md#measure-the-lag) times 50
writes a second, while another process makes the load. The p99 covers all writes of {runs} runs of
{seconds:g} s. Brackets, and the bands in the plot, go from the lowest p99 of a run to the highest.

![The lag of raftstate and etcd over the load, on all cores and on one](lag.png)

etcd gets the puts that are due together in one transaction, because our client batches its puts, too. At the
highest load, 4,096 writers send their next put as soon as they have an answer. "One core" has all nodes, the
load and the probe on a single core (`lag --cores 1`).
"""
LAG_NOTES = """
"From the sending" is the p99 counted from the moment at which the write was due, so it includes the write's
own time. "By a watch" ends when a watch at the follower delivers the write. These two have no ranges. The
virtual machine's host took up to {ours:.1f} % of the CPU time under a load of ours, and {etcds:.1f} % under
one of etcd's. That raises the lags.
"""
SILENCE = """
The leader's process is stopped {times} times, and its connections stay open (`failover`). A write is
acknowledged again after {ours}. The ratio to etcd is {over}. The default election timeouts make most of the
difference: 400 ms in raftstate, and 1,000 ms in etcd. Both can be changed.

During maintenance, the longest single write took {stalls}. That leaves out writes that waited while the
machine itself stood still.
"""
LONE = """
These are the times of one call from Python, without other load (`lone`). Gets are linearizable, except on
Redis.
"""
CALLERS = {
    "raftstate": "our client",
    "raftstate_grpc": "our client over gRPC",
    "raftstate_unary": "generated gRPC code",
}
REQUESTS = """
One Python process makes concurrent requests for 10,000 keys (`compare`). Our client batches them, and the
peers' clients here don't; the [next section](#plain-grpc-calls-and-the-pipeline) has etcd with batches. Redis
has two replicas, and waits for one of them at each write. `get-follower` reads from a node that does not
lead; our reads there are at most 50 ms old. CPU time is that of the client and the servers for one request,
without processes that a server forks.
"""
PLOT = """
![The rates of concurrent requests, beside other systems](performance.png)

The thin lines go from the lowest run to the highest.
"""
GRPC = """
Here both systems get generated gRPC code in Python, at the leader and without a session (`compare`). That
client takes much of the cores, and so hides how far the servers differ. `put-unary` and `get-unary` make one
call for each request. `put-pipeline` sends the puts that are issued together as one message: to raftstate
over [`Pipeline.Write`](../../proto/raftstate/v1/README.md#the-pipeline), and to etcd as one transaction.
"""
OVERLOAD = """
In one run, {writers} programs write as fast as they can for {seconds:g} s (`overload`). For `rows`, each
keeps 3,000 puts of 200 bytes under way. For `uploads`, each stores up to 80 values of 4 MB, 32 at a time.
Meanwhile another program makes {reads_per_s} plain gRPC reads a second at the leader, with a deadline of
{read_timeout_s:g} s. It also holds a lock with `ttl={ttl_s:g}`, and lets new clients ask all nodes for their
status.
"""
IDLE = """
Three idle nodes with 10,000 keys take {ours:.1f} % of one core, in one run (`idle`). The ratio to etcd is
{over}.
"""
JOBS = """
{callers} callers in one process add {jobs:,} jobs that do nothing (`jobs`). Then {workers} worker processes
work them off, each {tasks} at a time. CPU time is that of workers and servers together. procrastinate runs on
one PostgreSQL, alone or with a synchronous standby. dramatiq runs on one Redis without a replica, and is the
only one that deletes ended jobs.
"""
JOB_FIGURES = {
    "jobs added a second": "added_per_s",
    "jobs done a second": "done_per_s",
    "CPU for a job, µs": "cpu_us_per_job",
    "until an idle worker begins a job, ms": "begin_ms",
}
JOB_PEERS = {
    "procrastinate": "procrastinate",
    "procrastinate-standby": "procrastinate with a standby",
    "dramatiq": "dramatiq",
}
DURABLE = """
Typed async jobs run on each engine, and DBOS runs on the same PostgreSQL as raftstate (`durable`). One
process is both client and worker, and the steps do nothing. The rates come from 32 callers that each wait for
a result before they add the next job. An exchange runs from sending a message to a waiting job to the effect
of its next step.

The two systems don't do the same work, though both commit every step. A job of raftstate goes through its
queue, holds no worker while it waits, and is replayed for each message. DBOS gets its fastest path: a
workflow runs in the thread that calls it, without a queue, and stays in memory while it waits.
"""
DURABLE_ENGINES = {"sqlite": "SQLite", "folder": "a folder", "nodes": "three nodes"}
DURABLE_CASES = {
    "a lone job of ten steps, ms": "lone_ms",
    "such jobs a second": "many_per_s",
    "jobs without steps a second": "plain_per_s",
    "the 10th exchange, ms": "exchange_10_ms",
    "the 300th exchange, ms": "exchange_300_ms",
}
AGENTS = """
These are the times of one synchronous call, beside LangGraph's `PostgresSaver` and `SqliteSaver` (`agents`).
A checkpoint is compared with a saver's `put`, and a step with its `put_writes`. A step does more: it first
looks for a stored result. A turn is one `invoke` with `durability="sync"` of a graph with one node, which
calls no model. It includes LangGraph's own work.
"""
CALLS = {
    "checkpoint": "a checkpoint with 256 new bytes",
    "step": "a step",
    "turn": "a turn of a chat",
    "checkpoint_1mb": "a checkpoint of 1 MB, with 1 KB changed",
    "checkpoint_10mb": "the same with 10 MB",
}
POSTGRES_SAVERS = {
    "langgraph-postgres": "PostgreSQL",
    "langgraph-postgres-standby": "PostgreSQL with a standby",
}
CHATS = """
Next, {chats} chats run at once, each on a thread of one program. They share one `RaftSaver`. With PostgreSQL,
each has its own `PostgresSaver`, and they share a pool of connections.
"""
DISKS = {"plain": "as it is", "slow_sync": "with 1 ms added to each sync"}
MEMORY = """
One owner has {memories:,} memories, with embeddings of {numbers} numbers (`memory`). These are medians of
{searches} searches with numpy, without the time of `embed`. The peer is LangGraph's `InMemoryStore`.
`add_many` stored {added_per_s:,.0f} memories a second. See also
[how much a search finds](#how-much-a-search-finds).
"""
SEARCHES = {
    "vectors": "by meaning",
    "words": "by words",
    "RaftStore": "[`RaftStore`](../integrations/langgraph.md#long-term-memory-and-cache), which has no index",
}
SESSIONS = """
A single request changes a number, with one read and one write (`sessions`). The peer is Django's `cached_db`
on PostgreSQL, with its cache in the process. It keeps one copy on one disk, and of two concurrent requests it
loses the changes of one.
"""
SESSION_SYSTEMS = {
    "session": "`store.session`, three nodes",
    "django": "Django's session, three nodes",
    "django-embedded": "Django's session, a folder",
}
KEYS = "A plain and an encrypted cluster take {turns} turns each (`keys`)."


def measurements(results: dict[str, Any]) -> str:
    """Return the sections with the measurements of `make bench`."""
    sections: list[tuple[str, str, Callable[[Any], Iterator[str]]]] = [
        ("When the leader falls silent", "failover", _failover),
        ("One call at a time", "lone", _lone),
        ("Requests", "compare", _requests),
        ("Plain gRPC calls, and the pipeline", "grpc", _grpc),
        ("Single calls from Go", "native", _native),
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
    blocks += ["## How far followers are behind", *_lag(results["lag"], results["lag_one_core"])]
    for heading, part, blocks_of in sections:
        blocks += [f"## {heading}", *blocks_of(results[part])]
    blocks += ["## A hot counter", *_own_run(results["counter"]), *_counter(results["counter"])]
    if "features" in results:
        blocks += ["## Single features", *_own_run(results["features"]), *features(results["features"])]
    if "fleet" in results:
        blocks += ["## A fleet of programs", *_own_run(results["fleet"]), *fleet(results["fleet"])]
    if "large" in results:
        blocks += ["## A large store", *_own_run(results["large"]), *large_store(results["large"])]
    if "large_trials" in results:
        blocks += ["## Sizes that were tried", *further_trials(results["large_trials"])]
    return "\n\n".join(blocks)


def _paragraphs(text: str) -> list[str]:
    return [prose(paragraph) for paragraph in text.split("\n\n")]


def _over(peers: Iterable[str]) -> list[str]:
    return [f"over {peer}" for peer in peers]


def _lag(figures: dict[str, Any], on_one_core: dict[str, Any]) -> Iterator[str]:
    pairs = []
    for prefix, systems in (("", figures["systems"]), ("one core, ", on_one_core["systems"])):
        for load, ours in systems["raftstate"].items():
            title = load if load == "highest" else f"{int(load.removeprefix('rate')):,}"
            pairs.append((prefix + title, ours, systems["etcd-batched"][load]))
    yield from _paragraphs(LAG.format(**figures))
    headings = ("load", "writes/s", "over etcd", "p99 of the lag, ms", "over etcd")
    further = ("from the sending, ms", "over etcd", "by a watch, over etcd")
    yield table((*headings, *further), [(title, *_lag_cells(ours, etcd)) for title, ours, etcd in pairs])
    our_stolen = max(ours["stolen_percent"] for _, ours, _ in pairs)
    etcds_stolen = max(etcd["stolen_percent"] for _, _, etcd in pairs)
    yield prose(LAG_NOTES.format(ours=our_stolen, etcds=etcds_stolen))


def _lag_cells(ours: dict[str, Any], etcd: dict[str, Any]) -> list[str]:
    def p99_ratio(kind: str) -> str:
        return ratio(exactly(ours[kind]["p99"]), exactly(etcd[kind]["p99"]))

    return [
        short(lag_rate(ours).value),
        ratio(lag_rate(ours), lag_rate(etcd), is_rate=True),
        lag_ms(ours).text(),
        ratio(lag_ms(ours), lag_ms(etcd)),
        short(ours["propagation_ms"]["p99"]),
        p99_ratio("propagation_ms"),
        p99_ratio("watch_ms"),
    ]


def _failover(figures: dict[str, Any]) -> Iterator[str]:
    ours, etcd = (failover_ms(figures["systems"][name]) for name in ("raftstate", "etcd"))
    stalls = ", ".join(
        f"{its['max_ms']:,.0f} ms ({name.replace('_', ' ')})" for name, its in figures["stalls"].items()
    )
    yield from _paragraphs(
        SILENCE.format(times=figures["times"], ours=ours.text(" ms"), over=ratio(ours, etcd), stalls=stalls)
    )


def _lone(figures: dict[str, Any]) -> Iterator[str]:
    systems = figures["systems"]
    rows = []
    for call in ("put", "get"):
        peers = [systems[peer][call] for peer in ("etcd", "redis")]
        rows += [
            (f"{call}, {caller}", *compared(systems[name][call], "p50_ms", *peers))
            for name, caller in CALLERS.items()
        ]
    yield prose(LONE)
    yield table(("a call", "ms", "over etcd", "over Redis"), rows)


def _workload(row: dict[str, Any]) -> str:
    return f"`{row['workload']}`, {row['concurrency']} at a time"


def _requests(workloads: list[dict[str, Any]]) -> Iterator[str]:
    rows = []
    for row in workloads:
        ours, over_grpc, *peers = (
            row["systems"][name] for name in ("raftstate", "raftstate_grpc", "etcd", "redis")
        )
        _, *cpu_ratios = compared(ours, "cpu_us_per_op", *peers)
        grpc_rate = short(over_grpc["ops_per_s"])
        rows.append((_workload(row), *compared(ours, "ops_per_s", *peers), *cpu_ratios, grpc_rate))
    headings = ("requests/s", "over etcd", "over Redis", "CPU over etcd", "CPU over Redis")
    yield prose(REQUESTS)
    yield table(("", *headings, "requests/s with gRPC"), rows)
    yield from _paragraphs(PLOT)


def _grpc(workloads: list[dict[str, Any]]) -> Iterator[str]:
    rows = [
        (_workload(row), *compared(row["systems"]["raftstate"], "ops_per_s", row["systems"]["etcd"]))
        for row in workloads
    ]
    yield prose(GRPC)
    yield table(("", "requests/s", "over etcd"), rows)


def _native(figures: dict[str, Any]) -> Iterator[str]:
    yield from _own_run(figures)
    yield from native(figures)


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
    ours, etcd = (figures["systems"][name]["cpu_percent"] for name in ("raftstate", "etcd"))
    yield prose(IDLE.format(ours=ours, over=ratio(exactly(ours), exactly(etcd))))


def _jobs(figures: dict[str, Any]) -> Iterator[str]:
    systems = figures["systems"]
    peers = [systems[name] for name in JOB_PEERS]
    engines = [systems[name] for name in ("raftstate-embedded", "raftstate-sqlite")]
    rows = [
        (title, *compared(systems["raftstate"], name, *peers), *(short(its[name]) for its in engines))
        for title, name in JOB_FIGURES.items()
    ]
    yield prose(JOBS.format(**figures))
    yield table(("", "three nodes", *_over(JOB_PEERS.values()), "a folder", "SQLite"), rows)


def _own_run(figures: dict[str, Any]) -> Iterator[str]:
    """Name the commit and the machine of a part that was measured apart from the others."""
    if "commit" in figures:
        runs = describe_runs(figures["runs"])
        yield f"This part had {runs} at commit `{figures['commit']}`: {figures['machine']}."


def _counter(figures: dict[str, Any]) -> Iterator[str]:
    systems = figures["systems"]
    ours = of_runs(systems["raftstate"], "adds_per_s")
    rows = [
        (
            name,
            short(its["adds_per_s"]),
            "" if name == "raftstate" else ratio(ours, of_runs(its, "adds_per_s"), is_rate=True),
            short(its["longest_wait_s"]),
            short(its["smallest_share"]),
        )
        for name, its in systems.items()
    ]
    yield prose(COUNTER.format(**figures))
    yield table(("system", "adds/s", "raftstate over it", "longest wait, s", "smallest share"), rows)


def _durable(figures: dict[str, Any]) -> Iterator[str]:
    postgres = figures["figures"]["postgres"]["systems"]
    engines = [figures["figures"][engine]["systems"]["raftstate"] for engine in DURABLE_ENGINES]
    rows = [
        (
            case,
            *compared(postgres["raftstate"], name, postgres["dbos"]),
            *(short(its[name]) for its in engines),
        )
        for case, name in DURABLE_CASES.items()
    ]
    yield from _paragraphs(DURABLE)
    yield table(("", "PostgreSQL", "over DBOS", *DURABLE_ENGINES.values()), rows)


def _agents(figures: dict[str, Any]) -> Iterator[str]:
    systems = figures["systems"]
    rows = []
    for call, title in CALLS.items():
        peers = [systems[name][call] for name in POSTGRES_SAVERS]
        on_nodes = compared(systems["raftstate"][call], "p50_ms", *peers)
        on_sqlite = compared(systems["raftstate-sqlite"][call], "p50_ms", systems["langgraph-sqlite"][call])
        rows.append((title, *on_nodes, *on_sqlite, short(systems["raftstate-embedded"][call]["p50_ms"])))
    over_postgres = _over(POSTGRES_SAVERS.values())
    yield prose(AGENTS)
    yield table(("ms", "three nodes", *over_postgres, "SQLite", "over `SqliteSaver`", "a folder"), rows)
    if "many_chats" in figures:
        rows = []
        for disk, its in figures["many_chats"].items():
            peers = [its.get(name, {}) for name in POSTGRES_SAVERS]
            rows.append((DISKS[disk], *compared(its["raftstate"], "turns_per_s", *peers)))
        yield prose(CHATS.format(**figures))
        yield table(("the disk", "turns/s on three nodes", *over_postgres), rows)


def _memory(figures: dict[str, Any]) -> Iterator[str]:
    peer = exactly(figures["systems"]["InMemoryStore"]["p50_ms"])
    rows = []
    for name, title in SEARCHES.items():
        its = figures["systems"][name]
        wrong = " **(wrong results)**" if its["same_as_plain_loop"] is False else ""
        over = "" if name == "words" else ratio(exactly(its["p50_ms"]), peer)  # it can't search by words
        first = "" if its["first_ms"] is None else short(its["first_ms"])
        rows.append((title + wrong, short(its["p50_ms"]), over, first))
    yield prose(MEMORY.format(**figures))
    yield table(("a search", "ms", "over `InMemoryStore`", "the first of a process, ms"), rows)


def _sessions(figures: dict[str, Any]) -> Iterator[str]:
    times = {name: exactly(its["p50_ms"]) for name, its in figures["systems"].items()}
    rows = [
        (title, short(times[name].value), ratio(times[name], times["cached_db"]))
        for name, title in SESSION_SYSTEMS.items()
    ]
    yield prose(SESSIONS)
    yield table(("a request", "ms", "over `cached_db`"), rows)


def _keys(figures: dict[str, Any]) -> Iterator[str]:
    yield KEYS.format(**figures)
    yield table(
        ("write", "rate with encryption, over the rate without"),
        [(name, f"{its['ratio']:.2f}") for name, its in figures["cases"].items()],
    )
