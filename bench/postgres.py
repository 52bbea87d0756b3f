"""Measures a store in PostgreSQL beside what one would otherwise run on the same server. Subjects take turns.

put       a put beside an INSERT
turn      a turn of LangGraph beside PostgresSaver
jobs      `bench jobs` beside procrastinate
writers   eight processes beside one, with commits of 2 ms
stops     the longest put while another writer is stopped at any moment
size      the size of the tables while jobs pass through; only if named, because it takes long
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import uvloop
from rich.console import Console

import raftstate
from bench import agents, jobs, savers
from bench.compare import in_turns
from bench.options import positive_int
from bench.output import ROOT, describe_machine, progress
from bench.processes import cpu_of_descendants
from bench.queues import Server
from chaos.errors import UnavailableError

HELP = "measure a store in PostgreSQL, beside an INSERT, PostgresSaver and procrastinate"
VALUE = b"x" * 100
STOPS = 100
SAMPLES = 10
_TABLES = """select relname, n_live_tup, n_dead_tup, pg_table_size(relid) >> 10, pg_indexes_size(relid) >> 10
    from pg_stat_user_tables where schemaname = %s and relname in ('keys', 'log') order by 1"""

Figures = dict[str, Any]


class Database:
    """A running server. Each subject gets a schema of its own."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        info = connection.info
        self._url = f"postgresql://{info.user}:{info.password}@{info.host}:{info.port}/{info.dbname}"
        self._numbers = itertools.count()

    def new_store(self) -> str:
        """Return the URL of an empty store."""
        return f"{self._url}?schema=store_{next(self._numbers)}"

    def new_schema(self) -> str:
        """Return a URL for libpq that leads to an empty schema."""
        name = f"peer_{next(self._numbers)}"
        self.connection.execute(f"create schema {name}")
        return f"{self._url}?options=-csearch_path%3D{name}"

    def configure(self, **settings: object) -> None:
        """Change settings of the server."""
        for name, value in settings.items():
            self.connection.execute(f"alter system set {name} = '{value}'")
        self.connection.execute("select pg_reload_conf()")


def _cpu_s() -> float:
    return sum(cpu_of_descendants().values())


def _beside(ours: Callable[[], object], peer: Callable[[], object], runs: int, calls: int) -> Figures:
    """Return the median ms of two calls, their CPU ms in all processes, and the ratios."""
    subjects = {"ours": ours, "peer": peer}
    times_s: dict[str, list[float]] = {name: [] for name in subjects}
    cpu_s = dict.fromkeys(subjects, 0.0)
    for number, name in in_turns(list(subjects), runs + 1):
        before, took_s = _cpu_s(), []
        for _ in range(calls):
            began = time.perf_counter()
            subjects[name]()
            took_s.append(time.perf_counter() - began)
        if number > 1:  # the first run warms up
            times_s[name] += took_s
            cpu_s[name] += _cpu_s() - before
    ms = {name: statistics.median(its) * 1e3 for name, its in times_s.items()}
    return _compared("ms", ms) | _compared(
        "cpu_ms", {name: its * 1e3 / runs / calls for name, its in cpu_s.items()}
    )


def _compared(unit: str, figures: dict[str, float]) -> Figures:
    ours, peer = figures.values()
    return {unit: round(ours, 3), f"peer_{unit}": round(peer, 3), f"{unit}_ratio": round(ours / peer, 2)}


def _put(database: Database, args: argparse.Namespace) -> Figures:
    import psycopg

    keys = (b"%d" % number for number in itertools.count())
    with (
        raftstate.connect(database.new_store(), timeout=60) as store,
        psycopg.connect(database.new_schema(), autocommit=True) as plain,
    ):
        plain.execute("create table pairs (key bytea primary key, value bytea)")
        return _beside(
            lambda: store.put(next(keys), VALUE),
            lambda: plain.execute("insert into pairs values (%s, %s)", [next(keys), VALUE]),
            args.runs,
            300,
        )


def _turn(database: Database, args: argparse.Namespace) -> Figures:
    from langgraph.checkpoint.postgres import PostgresSaver

    from raftstate.integrations.langgraph import RaftSaver

    with (
        RaftSaver(database.new_store()) as ours,
        PostgresSaver.from_conn_string(database.new_schema()) as peer,
    ):
        peer.setup()
        return _beside(agents._turns(ours).__next__, agents._turns(peer).__next__, args.runs, 40)


def _jobs(database: Database, args: argparse.Namespace) -> Figures:
    import psycopg
    from procrastinate.schema import SchemaManager

    runs: dict[str, list[dict[str, float]]] = {"raftstate": [], "procrastinate": []}
    for _, name in in_turns(list(runs), args.runs):
        url = database.new_store() if name == "raftstate" else database.new_schema()
        if name == "procrastinate":
            with psycopg.connect(url) as connection:
                connection.execute(SchemaManager.get_schema())
        sizes = argparse.Namespace(**jobs.SIZES | {"jobs": args.jobs})
        runs[name].append(uvloop.run(jobs.measure_system(name, Server(url, url, ""), sizes)))
    figures: Figures = {}
    for unit in ("done_per_s", "added_per_s", "cpu_us_per_job"):
        figures |= _compared(
            unit, {name: statistics.median(run[unit] for run in its) for name, its in runs.items()}
        )
    return figures


@contextmanager
def _writer(url: str) -> Iterator[Any]:
    """Start a process that runs `_write`."""
    command, pipe = [sys.executable, "-m", "bench.postgres"], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, bufsize=1, cwd=ROOT) as process:
        try:
            print(url, file=process.stdin)
            yield process
        finally:
            process.kill()


async def _write(url: str) -> None:
    """For each line on stdin, put for so many seconds in so many tasks. Then print the number of puts."""
    count = 0

    async def put(end: float) -> None:
        nonlocal count
        while not count or time.monotonic() < end:
            await store.put(b"%d" % time.monotonic_ns(), VALUE)
            count += 1

    async with raftstate.connect_async(url, timeout=60) as store:
        while line := (await asyncio.to_thread(sys.stdin.readline)).split():
            count, end = 0, time.monotonic() + float(line[0])
            await asyncio.gather(*(put(end) for _ in range(int(line[1]))))
            print(count, flush=True)


def _puts_per_s(writers: list[Any], seconds: float) -> float:
    began = time.perf_counter()
    for writer in writers:
        print(seconds, 1, file=writer.stdin)
    return sum(int(writer.stdout.readline()) for writer in writers) / (time.perf_counter() - began)


def _writers(database: Database, args: argparse.Namespace) -> Figures:
    url, rates = database.new_store(), {"8": list[float](), "1": list[float]()}
    with ExitStack() as started:
        writers = [started.enter_context(_writer(url)) for _ in range(8)]
        _puts_per_s(writers, 0)
        database.configure(commit_delay=2_000, commit_siblings=0)
        started.callback(database.configure, commit_delay=0)
        for _, count in in_turns(list(rates), args.runs):
            rates[count].append(_puts_per_s(writers[: int(count)], 1))
    return _compared("puts_per_s", {count: statistics.median(its) for count, its in rates.items()})


def _stops(database: Database, args: argparse.Namespace) -> Figures:
    url, waits_s = database.new_store(), []
    with raftstate.connect(url, timeout=60) as store, _writer(url) as writer:
        store.put("a", b"")
        _puts_per_s([writer], 0)
        print(3_600, 32, file=writer.stdin)
        for number in range(STOPS):
            time.sleep(0.003 + number % 7 * 0.002)
            writer.send_signal(signal.SIGSTOP)
            began = time.perf_counter()
            store.put("a", b"")
            waits_s.append(time.perf_counter() - began)
            writer.send_signal(signal.SIGCONT)
    return {"stops": STOPS, "longest_put_ms": round(max(waits_s) * 1e3, 1)}


def _size(database: Database, args: argparse.Namespace) -> Figures:
    """Jobs are kept for a second, and history for ten. Autovacuum looks every ten seconds."""
    url, sizes, room, done = database.new_store(), [], asyncio.Semaphore(256), itertools.count(1)
    schema = url.rpartition("=")[2]
    database.configure(autovacuum_naptime="10s")

    async def do(job: object) -> None:
        room.release()
        if not (count := next(done)) % max(1, args.size_jobs // SAMPLES):
            [status] = await store.status()
            sizes.append(round((status.log_bytes + status.state_bytes) / 1e6))
            tables = database.connection.execute(_TABLES, [schema]).fetchall()
            progress(f"{count:,} jobs: {sizes[-1]} MB; rows, dead rows, kB of table and indexes: {tables}")
        if count == args.size_jobs:
            has_ended.set()

    async def add(numbers: Iterator[int]) -> None:
        for number in numbers:
            await room.acquire()
            await queue.add({"to": f"customer-{number}@example.com"})

    async def run() -> None:
        async with store:
            await store.put("a", b"")
            database.connection.execute(f"update {schema}.meta set retention = '10 s'")
            numbers, working = iter(range(args.size_jobs)), asyncio.create_task(queue.work(do, tasks=64))
            await asyncio.gather(*(add(numbers) for _ in range(64)), has_ended.wait())
            working.cancel()
            await asyncio.wait([working])

    store, has_ended, began = raftstate.connect_async(url, timeout=60), asyncio.Event(), time.perf_counter()
    queue = store.queue("bench", keep=1)
    uvloop.run(run())
    return {"jobs": args.size_jobs, "seconds": round(time.perf_counter() - began), "megabytes": sizes}


PARTS = {"put": _put, "turn": _turn, "jobs": _jobs, "writers": _writers, "stops": _stops, "size": _size}
_MODULES = {"turn": "langgraph.checkpoint.postgres", "jobs": "procrastinate"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--parts", default="put,turn,jobs,writers,stops", help=f"some of {','.join(PARTS)}")
    parser.add_argument("--runs", type=positive_int, default=3, help="turns of each subject")
    parser.add_argument("--jobs", type=positive_int, default=jobs.SIZES["jobs"], help="in each run of jobs")
    parser.add_argument("--size-jobs", type=positive_int, default=1_000_000, help="for the part size")


def run(args: argparse.Namespace) -> Figures:
    """Measure the chosen parts on one new server, and return the figures."""
    names = args.parts.split(",")
    if unknown := set(names) - set(PARTS):
        raise UnavailableError(f"there is no part {', '.join(unknown)}; there are {', '.join(PARTS)}")
    modules = (_MODULES[name] for name in names if name in _MODULES)
    if missing := savers.missing_postgres() or savers.missing_module("psycopg", *modules):
        raise UnavailableError(missing)
    import psycopg

    with (
        tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch,
        savers.postgres(Path(scratch)) as address,
        psycopg.connect(address, autocommit=True) as connection,
    ):
        database, figures = Database(connection), {}
        for name in names:
            progress(f"measuring {name}")
            figures[name] = PARTS[name](database, args)
    return {"figures": figures}


def print_figures(console: Console, args: argparse.Namespace, figures: Figures) -> None:
    """Print the figures for people."""
    console.print(describe_machine())
    for part, its in figures["figures"].items():
        console.print(f"[bold]{part}[/]: " + ", ".join(f"{name} {value}" for name, value in its.items()))


if __name__ == "__main__":
    uvloop.run(_write(input()))
