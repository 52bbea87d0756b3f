"""Measures how long writes wait when the leader goes silent, and during a node's housekeeping.

The leader's process is repeatedly stopped (SIGSTOP): its connections stay open, and only its silence tells
the others. From then on, a new write is sent every 20 ms, and the measured time ends with the first
acknowledgement. Then the old leader continues, and the next round begins when all nodes agree again.

`stalls` has the slowest single writes during housekeeping (`bench.housekeeping`).
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import signal
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any, cast

import uvloop
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import housekeeping
from bench.options import count, positive_int
from bench.output import progress
from bench.systems import OURS, SelfHealing, parse_peers, system
from chaos.errors import UnavailableError

HELP = "measure how long writes wait for a new leader, and for housekeeping"
PEERS = ("etcd",)
KEY = b"failover"
SEED = 20_250_101
WRITE_EVERY_S = 0.02
TIMEOUT_S = 30.0
QUIET_S = (0.3, 0.6)
"""Range of the random pause between rounds, so that stops don't coincide with periodic work of the
cluster.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--times", type=positive_int, default=25)
    parser.add_argument("--peers", default="", help=f"comma-separated, of: {', '.join(PEERS)}")
    parser.add_argument(
        "--stall-seconds", type=count, default=5, help="duration of the first part of `stalls`; 0 skips them"
    )


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure a new instance of each system, and return the figures."""
    systems = {}
    for name in (OURS, *parse_peers(args.peers, PEERS)):
        progress(f"{name}: its leader falls silent, {args.times} times")
        systems[name] = uvloop.run(_measure_system(name, args.times))
    stalls = {}
    if args.stall_seconds:
        progress("writes while nodes do their housekeeping")
        stalls = uvloop.run(housekeeping.measure(args.stall_seconds))
    return {"systems": systems, "stalls": stalls}


async def _measure_system(name: str, times: int) -> dict[str, Any]:
    draw = random.Random(SEED)
    with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch:
        async with system(name).start(Path(scratch)) as store:
            healing = cast(SelfHealing, store)
            took_ms = []
            for number in range(times):
                leader = await healing.leader_pid()
                await asyncio.sleep(draw.uniform(*QUIET_S))
                took_ms.append(round(await _silence(healing, leader) * 1e3, 1))
                progress(f"  {number + 1} of {times}: {took_ms[-1]:,.0f} ms")
            return {
                "median_ms": round(statistics.median(took_ms), 1),
                "max_ms": max(took_ms),
                "all_ms": took_ms,
                "settings": store.settings,
            }


async def _silence(store: SelfHealing, leader: int) -> float:
    """Stop the leader. Return the seconds until a write that was sent later is acknowledged.

    Raises `UnavailableError` if none is.
    """
    acknowledged: asyncio.Future[float] = asyncio.get_running_loop().create_future()
    writes: list[asyncio.Task[None]] = []

    async def write() -> None:
        await store.put_anywhere(KEY, b"%d" % len(writes))
        if not acknowledged.done():
            acknowledged.set_result(time.perf_counter())

    os.kill(leader, signal.SIGSTOP)
    began = time.perf_counter()
    try:
        while not acknowledged.done() and time.perf_counter() - began < TIMEOUT_S:
            writes.append(asyncio.create_task(write()))
            await asyncio.wait([acknowledged], timeout=WRITE_EVERY_S)
    finally:
        os.kill(leader, signal.SIGCONT)
        for each in writes:
            each.cancel()
        # Some writes fail while there is no leader. The last error only matters if no write succeeds.
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
    if not acknowledged.done():
        raise UnavailableError(
            f"no write was acknowledged in {TIMEOUT_S:g} s without the leader: {outcomes[0]!r}"
        )
    return acknowledged.result() - began


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    console.print("ms from the stop of the leader to the next acknowledged write:")
    table = Table(box=SIMPLE_HEAD)
    for column in ("system", "median", "longest"):
        table.add_column(column, justify="left" if column == "system" else "right")
    for name, row in figures["systems"].items():
        table.add_row(name, f"{row['median_ms']:,.0f}", f"{row['max_ms']:,.0f}")
    console.print(table)
    for name, row in figures["stalls"].items():
        what = name.replace("_", " ")
        left_out = f" ({row['left_out']} left out)" if row["left_out"] else ""
        console.print(f"longest of {row['writes']:,} writes during {what}: {row['max_ms']:.0f} ms{left_out}")
