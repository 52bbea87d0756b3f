"""Measures queues of jobs: raftstate's beside procrastinate on PostgreSQL and dramatiq on Redis.

A run has three parts. First, callers in one process add all jobs. Then worker processes connect, and are
timed from a common start until the end of the last job is recorded. Finally, single jobs are added for the
idle workers. The jobs do nothing. The systems take turns, as in `compare`.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import uvloop
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench.agents import EMBEDDED, SQLITE
from bench.compare import in_turns, summary
from bench.job_worker import Workers, workers
from bench.options import positive_int
from bench.output import describe_machine, progress
from bench.processes import cpu_of_descendants
from bench.queues import Data, Queue, Server, add_in_tasks, system
from bench.systems import OURS, parse_peers
from chaos.errors import UnavailableError
from raftstate import connect_async
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.worker.finder import JobFinder

HELP = "measure queues of jobs, beside procrastinate and dramatiq"
PEERS = ("procrastinate", "procrastinate-standby", "dramatiq")
SIZES = {"jobs": 2_500, "callers": 64, "workers": 4, "tasks": 16, "delayed": 10_000}
FEW_DELAYED = 10
SINGLE_JOBS = 15
IDLE_S = 0.05
"""The pause before each single job."""
LOOKS = 201
POLL_S = 0.005
SECONDS_PER_JOB_MAX = 0.05
TIMEOUT_S = 60.0
"""A run that takes this much longer than `SECONDS_PER_JOB_MAX` allows counts as stuck."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    meanings = {
        "jobs": "jobs in each run",
        "callers": "how many add jobs at once",
        "workers": "worker processes",
        "tasks": "jobs that each worker runs at once",
        "delayed": "jobs that are not due, for the time of a look",
    }
    for name, meaning in meanings.items():
        parser.add_argument(f"--{name}", type=positive_int, default=SIZES[name], help=meaning)
    parser.add_argument("--runs", type=positive_int, default=3, help="runs of each system")
    parser.add_argument("--peers", default=",".join(PEERS), help="comma-separated; '' for none")


def systems(peers: str) -> list[str]:
    """Return the systems to measure. Raises `UnavailableError` that says what to install."""
    return [OURS, EMBEDDED, SQLITE, *parse_peers(peers, PEERS, lambda name: system(name).missing())]


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure the systems in turns, and return the figures."""
    names = systems(args.peers)
    runs: dict[str, list[dict[str, float]]] = {name: [] for name in names}
    settings = {}
    for number, name in in_turns(names, args.runs):
        progress(f"run {number} of {args.runs}: {name}, {args.jobs:,} jobs")
        with (
            tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch,
            system(name).serve(Path(scratch)) as server,
        ):
            settings[name] = server.settings
            runs[name].append(uvloop.run(measure_system(name, server, args)))
            if name == OURS and number == args.runs:
                look_ms = uvloop.run(time_looks(server.address, args))
    figures = {name: {**summary(its), "settings": settings[name]} for name, its in runs.items()}
    ratio = {
        peer: {
            key: round(figures[ours]["done_per_s"] / figures[peer]["done_per_s"], 3)
            for key, ours in (("done_per_s", OURS), ("embedded_done_per_s", EMBEDDED))
        }
        for peer in names
        if peer in PEERS
    }
    sizes = {name: getattr(args, name) for name in SIZES}
    return {**sizes, "few_delayed": FEW_DELAYED, "systems": figures, "ratio": ratio, "look_ms": look_ms}


async def measure_system(name: str, server: Server, args: argparse.Namespace) -> dict[str, float]:
    """Return the figures of one run. Raises `UnavailableError` if it is stuck."""
    limit_s = TIMEOUT_S + args.jobs * SECONDS_PER_JOB_MAX
    try:
        async with asyncio.timeout(limit_s), system(name).connect(server.address, args.callers) as queue:
            # The last job makes its worker speak up. Asking the server all the time would slow it.
            jobs = [*map(_data, range(args.jobs - 1)), _timed()]
            began = time.perf_counter()
            await queue.add(jobs, args.callers)
            added_s = time.perf_counter() - began
            async with workers(name, server.address_for_workers, args.workers, args.tasks) as started:
                done_s, cpu_s = await _work_off(queue, started)
                if (done := await queue.count_done()) not in (None, args.jobs):
                    raise RuntimeError(f"{name} has done {done:,} jobs instead of {args.jobs:,}")
                waits_s = [await _time_to_begin(queue, started) for _ in range(SINGLE_JOBS)]
    except TimeoutError:
        raise UnavailableError(f"{name} has not done {args.jobs:,} jobs within {limit_s:g} s") from None
    return {
        "added_per_s": args.jobs / added_s,
        "done_per_s": args.jobs / done_s,
        "cpu_us_per_job": cpu_s / args.jobs * 1e6,
        "begin_ms": statistics.median(waits_s) * 1e3,
    }


def _data(number: int) -> Data:
    return {"to": f"customer-{number}@example.com", "order": number}


def _timed() -> Data:
    return {"sent_s": time.monotonic()}


async def _work_off(queue: Queue, started: Workers) -> tuple[float, float]:
    """Let the workers do all jobs. Return the seconds that it took, and the CPU seconds of all processes."""
    before = cpu_of_descendants()
    began = time.perf_counter()
    started.tell("work")
    await started.hear()
    while not await queue.is_empty():  # noqa: ASYNC110 - not every system can tell when it is
        await asyncio.sleep(POLL_S)
    took_s = time.perf_counter() - began
    return took_s, sum(cpu_s - before.get(pid, 0) for pid, cpu_s in cpu_of_descendants().items())


async def _time_to_begin(queue: Queue, started: Workers) -> float:
    """Return the seconds from the call that adds a job to its beginning at an idle worker."""
    await asyncio.sleep(IDLE_S)
    await queue.add([_timed()], 1)
    return float(await started.hear())


async def time_looks(url: str, args: argparse.Namespace) -> dict[str, float]:
    """Return the median ms of a worker's look for jobs, past a few that are not due and past many.

    Raises `RuntimeError` if a look finds a job.
    """
    counts = {"few": FEW_DELAYED, "many": args.delayed}
    took_s: dict[str, list[float]] = {name: [] for name in counts}
    async with connect_async(url, timeout=30) as store:
        for name, count in counts.items():
            add = partial(store.queue(name).add, delay=86_400)
            await add_in_tasks(add, map(_data, range(count)), args.callers)
        for _, name in in_turns(list(counts), LOOKS):
            finder = JobFinder(JobRows(store, name), 1)  # a new one knows nothing of delayed jobs
            began = time.perf_counter()
            found = await finder.poll(args.tasks)
            took_s[name].append(time.perf_counter() - began)
            if found:
                raise RuntimeError(f"a look has found {len(found)} jobs that are not due")
    return {name: round(statistics.median(its) * 1e3, 3) for name, its in took_s.items()}


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    sizes = "{jobs:,} jobs, {callers} callers, {workers} workers with {tasks} jobs at a time".format(
        **figures
    )
    console.print(f"{sizes}; {describe_machine()}")
    table = Table(
        box=SIMPLE_HEAD,
        pad_edge=False,
        collapse_padding=True,
        caption="Medians of the runs; range: of their done/s; CPU: of workers and servers for each job;"
        " begins: after add, at an idle worker; ratio: done/s of 3 nodes, and of embedded, over the other's",
    )
    table.add_column("system", no_wrap=True)
    for column in ("added/s", "done/s", "range", "CPU us", "begins ms", "ratio"):
        table.add_column(column, justify="right")
    for name, its in figures["systems"].items():
        table.add_row(
            name,
            f"{its['added_per_s']:,.0f}",
            f"{its['done_per_s']:,.0f}",
            "{:,.0f}-{:,.0f}".format(*its["spread"]["done_per_s"]),
            f"{its['cpu_us_per_job']:,.0f}",
            f"{its['begin_ms']:.1f}",
            ", ".join(f"{ratio:.2f}" for ratio in figures["ratio"].get(name, {}).values()),
        )
    console.print(table)
    look = figures["look_ms"]
    console.print(
        f"A look past jobs that are not due: {look['few']:.2f} ms past {FEW_DELAYED},"
        f" {look['many']:.2f} ms past {figures['delayed']:,}"
    )
