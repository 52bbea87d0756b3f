"""Measures single puts and gets, one at a time, for each way to reach a system.

The time of a lone call depends on the moment: a disk's syncs get slower and faster, and a node that was just
under load still has work to do. So all systems run side by side, without other load, and the callers take
short turns. A turn's first call is not timed, because it wakes a system that was idle.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, NamedTuple

import uvloop
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench.compare import SEED, TIMEOUT_S, in_turns, summary
from bench.load import VALUE_BYTES, Keys, percentile, prefill, without_garbage_collection
from bench.options import positive_int
from bench.output import progress
from bench.systems import OURS, parse_peers, system
from bench.systems.workloads import Operation
from chaos.errors import UnavailableError

HELP = "measure one put or get at a time, by each client and transport, in turns"
PEERS = ("etcd", "redis")
KEYS = Keys("uniform:1000")
TURN_CALLS = 20


class Caller(NamedTuple):
    """A way to reach a system. `put` and `get` are its workloads, of `bench.load.WORKLOADS`."""

    system: str
    put: str = "put"
    get: str = "get"


CALLERS = {
    OURS: Caller(OURS),
    "raftstate_grpc": Caller("raftstate_grpc"),
    "raftstate_unary": Caller(OURS, "put-unary", "get-unary"),
    "etcd": Caller("etcd"),
    "redis": Caller("redis"),
}
Call = tuple[str, str]
"""A caller's name, and "put" or "get"."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument(
        "--turns", type=positive_int, default=25, help=f"in a run, of {TURN_CALLS} calls each"
    )
    parser.add_argument("--runs", type=positive_int, default=3, help="each starts all systems afresh")
    parser.add_argument("--peers", default="", help=f"comma-separated, of: {', '.join(PEERS)}")


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure, and return the figures of each caller."""
    names = [name for name in CALLERS if name not in PEERS] + parse_peers(args.peers, PEERS)
    runs = []
    for number in range(1, args.runs + 1):
        progress(f"run {number} of {args.runs}: {', '.join(names)}")
        runs.append(uvloop.run(_run_once(names, args.turns)))
    return {
        "systems": {
            name: {kind: summary([each[name, kind] for each in runs]) for kind in ("put", "get")}
            for name in names
        }
    }


async def _run_once(names: Sequence[str], turns: int) -> dict[Call, dict[str, float]]:
    """Start the callers' systems, and return the times of each call.

    Raises `UnavailableError` if a system does not start, or stops answering.
    """
    async with AsyncExitStack() as running:
        stores = {}
        for name in dict.fromkeys(CALLERS[name].system for name in names):
            scratch = running.enter_context(tempfile.TemporaryDirectory(prefix="raftstate-bench-"))
            stores[name] = await running.enter_async_context(system(name).start(Path(scratch)))
            await prefill(stores[name].put, KEYS, SEED)
        operations = {}
        for name in names:
            caller = CALLERS[name]
            for kind, workload in (("put", caller.put), ("get", caller.get)):
                operations[name, kind] = await running.enter_async_context(
                    stores[caller.system].workload(workload)
                )
        with without_garbage_collection():
            times_s = await time_in_turns(operations, KEYS.stream(SEED), turns)
    return {
        call: {"p50_ms": statistics.median(times) * 1e3, "p99_ms": percentile(sorted(times), 0.99) * 1e3}
        for call, times in times_s.items()
    }


async def time_in_turns(
    operations: Mapping[Call, Operation], keys: Iterator[bytes], turns: int
) -> dict[Call, list[float]]:
    """Give each operation so many turns, and return the seconds of its calls."""
    value = random.Random(SEED).randbytes(VALUE_BYTES)
    times_s = defaultdict(list)
    for _, call in in_turns(list(operations), turns):
        operation = operations[call]
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await operation(next(keys), value)
                for _ in range(TURN_CALLS):
                    key, began = next(keys), time.perf_counter()
                    await operation(key, value)
                    times_s[call].append(time.perf_counter() - began)
        except TimeoutError:
            raise UnavailableError(f"{call[0]} left a {call[1]} without an answer") from None
    return times_s


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    table = Table(box=SIMPLE_HEAD, pad_edge=False, caption="Median ms of a call, and the range of the runs")
    table.add_column("caller")
    for column in ("put", "range", "get", "range"):
        table.add_column(column, justify="right")
    for name, kinds in figures["systems"].items():
        cells = []
        for its in kinds.values():
            cells += [f"{its['p50_ms']:.2f}", "{:.2f}-{:.2f}".format(*its["spread"]["p50_ms"])]
        table.add_row(name, *cells)
    console.print(table)
