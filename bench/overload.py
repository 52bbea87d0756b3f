"""Measures what three bulk writers do to the other clients of three nodes.

Meanwhile one program reads with plain gRPC calls at the leader, at a fixed rate. Another one holds a lock,
and new clients ask for the status. Each run starts a cluster afresh, and the counts of all runs are pooled.

    rows      each writer keeps 3,000 puts of 200 bytes under way
    uploads   each writer stores up to 80 values of 4 MB, 32 at a time
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import grpc.aio
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench.compare import in_turns
from bench.load import percentile, without_garbage_collection
from bench.options import positive, positive_int
from bench.output import progress
from bench.systems import raftstate
from chaos.errors import UnavailableError
from chaos.live.bulk_writer import KINDS
from chaos.live.overload import TTL_S, WRITERS, Overload, overload
from raftstate import RaftstateError
from raftstate.admin.lag_probe import PACE_S
from raftstate.pb.v1 import kv_pb2, kv_pb2_grpc

HELP = "measure plain gRPC reads, a lock and status calls beside three bulk writers"
READS_PER_S = 300
READ_TIMEOUT_S = 3.0
KEY, VALUE = b"motto", b"hello"


class Run(NamedTuple):
    """`reads_ms`: the time of each read; None: it did not get its value."""

    reads_ms: list[float | None]
    seconds: float
    beside: Overload


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--seconds", type=positive, default=10.0, help="duration of each run")
    parser.add_argument("--runs", type=positive_int, default=3, help="runs of each kind of bulk")


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure each kind of bulk in turns, and return the figures."""
    runs: dict[str, list[Run]] = {kind: [] for kind in KINDS}
    for number, kind in in_turns(list(KINDS), args.runs):
        progress(f"run {number} of {args.runs}: beside {kind}, {args.seconds:g} s")
        try:
            # Not uvloop: it would fork this process, with gRPC's threads, to start the writers.
            runs[kind].append(asyncio.run(_measure(kind, args.seconds)))
        except RaftstateError as error:
            raise UnavailableError(f"the run beside {kind} broke off: {error}") from None
    return {
        "writers": WRITERS,
        "reads_per_s": READS_PER_S,
        "read_timeout_s": READ_TIMEOUT_S,
        "ttl_s": TTL_S,
        "seconds": args.seconds,
        "bulk": {kind: pooled(its) for kind, its in runs.items()},
    }


async def _measure(kind: str, seconds: float) -> Run:
    with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch:
        async with raftstate.start(Path(scratch)) as store, store.channel() as channel:
            await store.put(KEY, VALUE)
            stub = kv_pb2_grpc.KVStub(channel)
            reads: list[asyncio.Task[float | None]] = []
            with without_garbage_collection():
                async with overload(store.address, kind) as beside:
                    began = time.perf_counter()
                    while (now := time.perf_counter() - began) < seconds:
                        while len(reads) < now * READS_PER_S:
                            reads.append(asyncio.create_task(_read(stub)))
                        await asyncio.sleep(PACE_S)
                    # The writers go on meanwhile. Otherwise their end would rescue the waiting reads.
                    reads_ms = await asyncio.gather(*reads)
                    written_s = time.perf_counter() - began
            return Run(reads_ms, written_s, beside)


async def _read(stub: kv_pb2_grpc.KVStub) -> float | None:
    began = time.perf_counter()
    try:
        got = await stub.Get(kv_pb2.GetRequest(key=KEY), timeout=READ_TIMEOUT_S)
    except grpc.aio.AioRpcError:
        return None
    return (time.perf_counter() - began) * 1e3 if got.kv.value == VALUE else None


def pooled(runs: list[Run]) -> dict[str, Any]:
    """Return the figures of all runs together. The times are those of the reads that got their value."""
    reads = sum(len(each.reads_ms) for each in runs)
    seconds = sum(each.seconds for each in runs)
    served_ms = sorted(ms for each in runs for ms in each.reads_ms if ms is not None)
    return {
        "runs": len(runs),
        "written_per_s": round(sum(each.beside.written for each in runs) / seconds, 1),
        "reads": reads,
        "reads_served": len(served_ms),
        "served_percent": 1_000 * len(served_ms) // reads / 10,  # rounded down: 100 means all
        "p50_ms": round(percentile(served_ms, 0.5), 1) if served_ms else None,
        "p99_ms": round(percentile(served_ms, 0.99), 1) if served_ms else None,
        "locks_kept": sum(each.beside.lock_kept for each in runs),
        "status_calls": sum(each.beside.status_calls for each in runs),
        "status_answered": sum(each.beside.status_answered for each in runs),
    }


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    table = Table(
        box=SIMPLE_HEAD,
        pad_edge=False,
        collapse_padding=True,
        caption=f"served: plain reads that got their value, at {READS_PER_S} a second; ms: of those;"
        f" lock kept: in runs, with ttl={TTL_S:g}; status: calls of new clients that all nodes answered",
    )
    for column in ("bulk", "writes/s", "reads", "served", "p50 ms", "p99 ms", "lock kept", "status"):
        table.add_column(column, justify="left" if column == "bulk" else "right")
    for kind, row in figures["bulk"].items():
        table.add_row(
            kind,
            f"{row['written_per_s']:,.0f}",
            f"{row['reads']:,}",
            f"{row['served_percent']:.1f} %",
            *("" if row[name] is None else f"{row[name]:,.1f}" for name in ("p50_ms", "p99_ms")),
            f"{row['locks_kept']} of {row['runs']}",
            f"{row['status_answered']} of {row['status_calls']}",
        )
    console.print(table)
