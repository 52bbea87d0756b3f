"""Measures a store in a SQLite file. Subjects take turns, and the times of all runs are pooled.

calls   a checkpoint, a step and a LangGraph turn, beside a folder and PostgresSaver
start   from the start of Python to the first write in a new store, beside a folder
jobs    `bench jobs` beside procrastinate
idle    the CPU of one idle worker, and how soon it begins a job that another process adds
"""

from __future__ import annotations

import argparse
import asyncio
import random
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import uvloop
from rich.console import Console

from bench import agents, jobs, savers
from bench.agents import EMBEDDED, SQLITE
from bench.compare import in_turns
from bench.job_worker import workers
from bench.load import percentile
from bench.options import positive_int
from bench.output import ROOT, describe_machine, progress
from bench.processes import cpu_seconds
from bench.queues import system
from chaos.errors import UnavailableError

HELP = "measure a store in a SQLite file, beside a folder, PostgresSaver and procrastinate"
CALLS = {"checkpoint": 100, "step": 100, "turn": agents.THREAD_TURNS}
"""The calls of a subject in one of its turns."""
TURNS_IN_A_RUN = 5
IDLE_S = 10
SINGLE_JOBS = 40
_FIRST_WRITE = """import sys, time, raftstate
with raftstate.connect(sys.argv[1], timeout=60) as store:
    store.put("a", b"")
    print(time.monotonic())"""

Figures = dict[str, dict[str, float]]


def _scratch() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="raftstate-bench-")


def _medians(samples: dict[str, list[float]]) -> dict[str, float]:
    """Return each subject's median, and the file's over each of the others."""
    found = {name: median(its) for name, its in samples.items()}
    return found | {f"over {name}": found[SQLITE] / its for name, its in found.items() if name != SQLITE}


def _calls(args: argparse.Namespace) -> Figures:
    from langsmith import tracing_context

    names = [SQLITE, EMBEDDED, savers.POSTGRES]
    took_ms: dict[str, dict[str, list[float]]] = {call: defaultdict(list) for call in CALLS}
    with tracing_context(enabled=False), ExitStack() as stack:
        enter = stack.enter_context
        subjects = {name: enter(agents.SUBJECTS[name](Path(enter(_scratch())))) for name in names}
        for number, name in in_turns(names, args.runs * TURNS_IN_A_RUN + 1):
            for call, count in CALLS.items():
                for _ in range(count):
                    began = time.perf_counter()
                    next(subjects[name].operations[call])
                    if number > 1:  # the first turn warms up
                        took_ms[call][name].append((time.perf_counter() - began) * 1e3)
    return {f"{call}, ms": _medians(its) for call, its in took_ms.items()}


def _start(args: argparse.Namespace) -> Figures:
    subjects = {SQLITE: ("sqlite:///", ROOT), EMBEDDED: ("embedded:", ROOT)}
    if args.release:
        subjects["the release's folder"] = "embedded:", args.release
    took_ms = defaultdict(list)
    for _, name in in_turns(list(subjects), args.runs * TURNS_IN_A_RUN):
        scheme, source = subjects[name]
        with _scratch() as scratch:
            # -E: the environment may forbid cached bytecode.
            command = [sys.executable, "-E", "-c", _FIRST_WRITE, f"{scheme}{scratch}/state"]
            began = time.monotonic()
            took_ms[name].append((float(subprocess.check_output(command, cwd=source)) - began) * 1e3)
    return {"first write, ms": _medians(took_ms)}


def _jobs(args: argparse.Namespace) -> Figures:
    runs = defaultdict(list)
    for _, name in in_turns([SQLITE, "procrastinate"], args.runs):
        with _scratch() as scratch, system(name).serve(Path(scratch)) as server:
            runs[name].append(uvloop.run(jobs.measure_system(name, server, argparse.Namespace(**jobs.SIZES))))
    return {
        f"jobs {what} a second": _medians(
            {name: [run[f"{what}_per_s"] for run in runs[name]] for name in runs}
        )
        for what in ("added", "done")
    }


async def _idle_worker(url: str) -> Figures:
    async with system(SQLITE).connect(url, 1) as queue, workers(SQLITE, url, 1, 1) as started:
        started.tell("work")
        await asyncio.sleep(1)
        pids, waits_ms = [started.processes[0].pid], []
        before_s = cpu_seconds(pids)
        await asyncio.sleep(IDLE_S)
        percent = 100 * (cpu_seconds(pids) - before_s) / IDLE_S
        for _ in range(SINGLE_JOBS):
            await asyncio.sleep(random.uniform(0.1, 0.2))  # out of step with the worker's polls
            await queue.add([{"sent_s": time.monotonic()}], 1)
            waits_ms.append(float(await started.hear()) * 1e3)
    begins = {"median": median(waits_ms), "p90": percentile(sorted(waits_ms), 0.9), "most": max(waits_ms)}
    return {"an idle worker": {"% of a core": percent}, "it begins a job after, ms": begins}


def _idle(args: argparse.Namespace) -> Figures:
    with _scratch() as scratch, system(SQLITE).serve(Path(scratch)) as server:
        return uvloop.run(_idle_worker(server.address))


PARTS = {"calls": _calls, "start": _start, "jobs": _jobs, "idle": _idle}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--runs", type=positive_int, default=3, help="runs of each subject")
    parser.add_argument("--release", type=Path, help="a checkout of another commit, for `start`")


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure the parts. Raises `UnavailableError` that says what to install."""
    fault = savers.missing(savers.POSTGRES) or system("procrastinate").missing()
    if fault and {"calls", "jobs"} & set(args.parts):
        raise UnavailableError(fault)
    if args.release and not (args.release / "raftstate").is_dir():
        raise UnavailableError(f"{args.release} is no checkout of raftstate")
    rows: Figures = {}
    for part in args.parts:
        progress(part)
        rows |= PARTS[part](args)
    return {"rows": rows}


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    console.print(describe_machine())
    for row, its in figures["rows"].items():
        console.print(f"{row}: " + "; ".join(f"{name} {value:,.2f}" for name, value in its.items()))
