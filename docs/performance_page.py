"""Turns the results of `make bench` into the figures of evidence/performance.md, for generate.py."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from figures import failover_ms, lag_ms, lag_rate, of_runs
from fleet_section import fleet
from large_sections import describe_runs, further_trials, large_store
from native_section import native
from text_blocks import prose, table

METHOD = """
One run of `make bench` measured this at commit `{commit}`, on one machine: {machine}. All nodes and clients
share its cores and its disk. So the figures compare systems, and don't tell what your machines will do.

Every write waits for the disk. Unless a section says otherwise, each system has {runs} runs. A figure is the
median of the runs, and brackets hold the lowest and the highest run. Each run starts a system afresh, and the
systems take turns, so that noise affects all of them. Clients that make a load pause their garbage
collection. Each section names its part of the benchmark, and `python -m bench PART` runs that part alone.

A program can reach raftstate in three ways, and they differ in speed:
"""
TRANSPORTS = {
    "raftstate": """The Python client, with its default settings. It sends reads, writes and watches over
        **a TCP stream of our own**, because a message of gRPC costs Python several times as much. All
        figures of raftstate are measured this way, unless their row says otherwise.""",
    "raftstate_grpc": """The Python client **over gRPC alone**. It falls back to that if it can't reach the
        port of the streams, for example behind a proxy, or if the nodes have `listen_streams = "off"`.""",
    "generated gRPC code": """Calls by [the contract](../../proto/raftstate/v1/README.md), without our client.
        Programs in other languages work this way. Our Python programs call etcd this way, too.""",
}
LAG = """
The lag is the time from a write's acknowledgement until a read at a follower shows the write (`lag`). The
probe of [`raftstate lag`](../operations/monitoring.md#measure-the-lag) times 50 writes a second, while
another process makes the load. Each system has {runs} runs of {seconds:g} s at each load. The percentiles are
those of all runs' writes together, and no write is left out. All times are in milliseconds.

![The lag of raftstate and etcd over the load, on all cores and on one](lag.png)

The bands go from the lowest p99 of a run to the highest.
"""
ONE_CORE = """
The next table has all nodes, the load and the probe on a single core (`lag --cores 1`). It shows what to
expect when the nodes are short of CPU time.
"""
LAG_NOTES = {
    "etcd-batched": """etcd, with the puts that are due together in one transaction. raftstate's client
        batches puts by itself, so this is the fair comparison.""",
    "highest": """4,096 writers send their next put as soon as they have an answer. If a system can't reach a
        fixed rate, as many writes wait for it.""",
    "by a watch": "the lag until a watch at the follower delivers the write.",
    "from the sending": "the lag, counted from the moment at which the write was due to be sent.",
    "bound": "the age that each of raftstate's bounded reads promised not to exceed. etcd reports no age.",
    "stolen CPU": "the time that the virtual machine's host gave to others. It raises the lags.",
}
SILENCE = """
The leader's process is stopped, and its connections stay open (`failover`). These are the milliseconds until
a write is acknowledged again. Each system has its default election timeout, and that makes most of the
difference: 400 ms in raftstate, and 1,000 ms in etcd. Both can be changed.
"""
STALLS = """
The same part times the longest single write while the nodes do maintenance. It leaves out writes that waited
while the machine itself stood still.
"""
LONE = """
These are the milliseconds of one call, without other load (`lone`). The values have 256 bytes, and gets are
linearizable, except on Redis. All systems run side by side, and the callers take turns of 20 calls, so that
a slow moment of the disk affects all of them.
"""
CALLERS = {
    "raftstate": ("raftstate", "Python client, own TCP stream"),
    "raftstate_grpc": ("raftstate", "Python client, gRPC"),
    "raftstate_unary": ("raftstate", "generated gRPC code"),
    "etcd": ("etcd", "generated gRPC code"),
    "redis": ("Redis", "redis-py, Redis's protocol"),
}
REQUESTS = """
These are the requests a second that one Python process reaches (`compare`). Keys are drawn from 10,000, and
values have 256 bytes. `get-follower` reads from a node that does not lead. raftstate's client batches
concurrent requests, and the peers' clients here don't; the [next section](#plain-grpc-calls-and-the-pipeline)
has etcd with batches.
"""
PLOT = """
![The rates of concurrent requests, beside other systems](performance.png)

The thin lines go from the lowest run to the highest.
"""
GRPC = """
These are the requests a second with generated gRPC code in Python (`compare`). That client takes much of the
cores, and so hides how far the servers differ; [calls from Go](#single-calls-from-go) show that.
The requests go to the leader, and use no session. `put-unary` and `get-unary` make one call for each
request. `put-pipeline` sends the puts that are issued together as one message: to raftstate over
[`Pipeline.Write`](../../proto/raftstate/v1/README.md#the-pipeline), and to etcd as one transaction.
"""
OVERLOAD = """
In one run, {writers} programs write as fast as they can for {seconds:g} s (`overload`). For `rows`, each
keeps 3,000 puts of 200 bytes under way. For `uploads`, each stores up to 80 values of 4 MB, 32 at a time.
Meanwhile another program makes {reads_per_s} plain gRPC reads a second at the leader, with a deadline of
{read_timeout_s:g} s. It also holds a lock with `ttl={ttl_s:g}`, and lets new clients ask all nodes for their
status.
"""
CPU = """
The next table has the CPU time for each of these requests, in microseconds, of the client and the three
servers together. Processes that a server forks are not counted.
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
    "a lone job of ten steps, ms": "lone_ms",
    "such jobs a second": "many_per_s",
    "jobs without steps a second": "plain_per_s",
    "the 10th exchange, ms": "exchange_10_ms",
    "the 300th exchange, ms": "exchange_300_ms",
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
These are the milliseconds of one synchronous call, without other load (`agents`).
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
CHATS = """
These are the turns a second of {chats} chats at once, each on a thread of one program. They share one
`RaftSaver`. With PostgreSQL, each has its own `PostgresSaver`, and they share a pool of connections.
"""
DISKS = {"plain": "as the disk is", "slow_sync": "with 1 ms added to each sync"}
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
    blocks = [*_paragraphs(METHOD.format(**results)), _terms(TRANSPORTS)]
    blocks += ["## How far followers are behind", *_lag(results["lag"], results["lag_one_core"])]
    for heading, part, blocks_of in sections:
        blocks += [f"## {heading}", *blocks_of(results[part])]
    if "fleet" in results:
        blocks += ["## A fleet of programs", *_own_run(results["fleet"]), *fleet(results["fleet"])]
    if "large" in results:
        blocks += ["## A large store", *_own_run(results["large"]), *large_store(results["large"])]
    if "large_trials" in results:
        blocks += ["## Sizes that were tried", *further_trials(results["large_trials"])]
    return "\n\n".join(blocks)


def _paragraphs(text: str) -> list[str]:
    return [prose(paragraph) for paragraph in text.split("\n\n")]


def _terms(meanings: dict[str, str]) -> str:
    return "\n".join(f"- **{term}:** {prose(meaning)}" for term, meaning in meanings.items())


def _settings(systems: dict[str, Any]) -> str:
    return _terms({name: its["settings"] for name, its in systems.items()})


def _lag(figures: dict[str, Any], on_one_core: dict[str, Any]) -> Iterator[str]:
    yield from _paragraphs(LAG.format(**figures))
    yield _lag_table(figures["systems"])
    yield _terms(LAG_NOTES)
    yield prose(ONE_CORE)
    yield _lag_table(on_one_core["systems"])


def _lag_table(systems: dict[str, Any]) -> str:
    further = {
        "by a watch, p99": "watch_ms",
        "from the sending, p99": "propagation_ms",
        "bound, p99": "bound_ms",
    }
    rows = []
    for load in systems["raftstate"]:
        rate = load if load == "highest" else f"{int(load.removeprefix('rate')):,}"
        for name, loads in systems.items():
            row = loads[load]
            lag = row["after_acknowledgement_ms"]
            lags = f"{lag['p50']:.1f}", lag_ms(row).text(), f"{lag['max']:.1f}"
            others = (f"{row[kind]['p99']:.1f}" if kind in row else "" for kind in further.values())
            rows.append((rate, name, lag_rate(row).text(), *lags, *others, f"{row['stolen_percent']:.1f}"))
    return table(
        ("writes/s", "system", "reached", "median", "p99", "longest", *further, "stolen CPU, %"), rows
    )


def _failover(figures: dict[str, Any]) -> Iterator[str]:
    yield prose(SILENCE)
    yield table(
        ("system", "failovers", "ms"),
        [
            (name, str(len(its["all_ms"])), failover_ms(its).text())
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


def _lone(figures: dict[str, Any]) -> Iterator[str]:
    yield prose(LONE)
    yield table(
        ("system", "reached by", "put", "get"),
        [
            (*CALLERS[name], *(of_runs(its[kind], "p50_ms").text() for kind in ("put", "get")))
            for name, its in figures["systems"].items()
        ],
    )


def _workloads(rows: list[dict[str, Any]], figure: str = "ops_per_s") -> str:
    """Return a table with a row for each workload, and a column for each system."""
    names = list(rows[0]["systems"])
    return table(
        ("workload", "at a time", *names),
        [
            (
                f"`{row['workload']}`",
                str(row["concurrency"]),
                *(of_runs(row["systems"][name], figure).text() for name in names),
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
    yield _workloads(rows, "cpu_us_per_op")


def _grpc(rows: list[dict[str, Any]]) -> Iterator[str]:
    yield prose(GRPC)
    yield _workloads(rows)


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
    shares = ", and ".join(
        f"{its['cpu_percent']:.1f} % for {name}" for name, its in figures["systems"].items()
    )
    yield f"Three idle nodes with 10,000 keys take this share of one core, in one run (`idle`): {shares}."


def _jobs(figures: dict[str, Any]) -> Iterator[str]:
    systems, look = figures["systems"], figures["look_ms"]
    columns = {
        "added/s": "added_per_s",
        "done/s": "done_per_s",
        "CPU for each job done, us": "cpu_us_per_job",
        "begins after, ms": "begin_ms",
    }
    yield prose(JOBS.format(**figures))
    rows = [(name, *(of_runs(its, key).text() for key in columns.values())) for name, its in systems.items()]
    yield table(("system", *columns), rows)
    yield (
        f"On three nodes, a worker's search for jobs takes {look['few']:.2f} ms if the queue holds"
        f" {figures['few_delayed']} jobs that are not due, and {look['many']:.2f} ms if it holds"
        f" {figures['delayed']:,}."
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
    yield table(
        ("", *DURABLE_SYSTEMS),
        [(case, *(of_runs(its, key).text() for its in systems)) for case, key in DURABLE_CASES.items()],
    )
    yield from _paragraphs(DURABLE_NOTES)


def _agents(figures: dict[str, Any]) -> Iterator[str]:
    systems = figures["systems"]
    yield prose(AGENTS)
    yield table(
        ("system", *CALLS),
        [(name, *(of_runs(its[call], "p50_ms").text() for call in CALLS)) for name, its in systems.items()],
    )
    yield _terms(CALLS)
    yield "The systems are set up like this:"
    yield _settings(systems)
    if "many_chats" in figures:
        disks = figures["many_chats"]
        yield prose(CHATS.format(**figures))
        yield table(
            ("system", *(DISKS[disk] for disk in disks)),
            [
                (name, *(of_runs(its[name], "turns_per_s").text() for its in disks.values()))
                for name in disks["plain"]
            ],
        )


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
