"""Measures the CPU that three nodes take while nobody asks them anything.

A client first writes 10,000 keys, because a cluster that was never used takes less. The client stays
connected, but its own CPU time is not counted.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from pathlib import Path
from typing import Any

import uvloop
from rich.console import Console

from bench.compare import SEED, TIMEOUT_S
from bench.load import Keys, prefill
from bench.options import positive
from bench.output import progress
from bench.processes import cpu_seconds
from bench.systems import OURS, PEERS, parse_peers, system

HELP = "measure the CPU that three idle nodes take"
SETTLE_S = 2.0
"""Time for the nodes to finish the work that the writes left, which is not measured."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--seconds", type=positive, default=5.0, help="duration for each system")
    parser.add_argument("--peers", default="", help=f"comma-separated, of: {', '.join(PEERS)}")


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure one system after the other, and return the figures."""
    systems = {}
    for name in [OURS, *parse_peers(args.peers)]:
        progress(f"{name}: idle for {args.seconds:g} s")
        systems[name] = {"cpu_percent": round(100 * uvloop.run(_cores(name, args.seconds)), 2)}
    return {"systems": systems}


async def _cores(name: str, seconds: float) -> float:
    """Return how many cores a system's idle servers take together."""
    with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch:
        async with system(name).start(Path(scratch)) as store:
            await asyncio.wait_for(prefill(store.put, Keys("uniform:10000"), SEED), TIMEOUT_S)
            await asyncio.sleep(SETTLE_S)
            began, before = time.perf_counter(), cpu_seconds(store.pids)
            await asyncio.sleep(seconds)
            return (cpu_seconds(store.pids) - before) / (time.perf_counter() - began)


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    for name, its in figures["systems"].items():
        console.print(f"{name}: three idle nodes take {its['cpu_percent']:.1f} % of one core")
