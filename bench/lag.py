"""Measures how soon a follower shows a write, and how much the nodes write to disk meanwhile.

`lag_probe` times single writes, while another process writes at a share of the highest load. That is the load
which 256 writers reach beside the same probe. Each run starts a system afresh, the systems take turns, and
the times of all runs are pooled.

    raftstate      idle, at 50 % and 80 % of its highest load, and with more than it can carry
    etcd-batched   at the same rates, with the puts that are issued together in one transaction
    etcd           with a call for each put, at shares of its own highest load, in one run
    release        an earlier release of raftstate, at the same rates, in one run
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import uvloop
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench.compare import in_turns
from bench.folder import RELEASE, unpack_release
from bench.lag_probe import KEY, Probe
from bench.load import percentile, without_garbage_collection
from bench.load_client import BackgroundLoad, Loaded, background_load
from bench.options import positive, positive_int
from bench.output import progress
from bench.processes import disk_bytes_written, stolen_seconds
from bench.systems import OURS, Followed, UnavailableError, etcd, parse_peers, raftstate

HELP = "measure how soon a follower shows a write, beside etcd"
BATCHED, RELEASED = "etcd-batched", "release"
PEERS = (BATCHED, "etcd", RELEASED)
SHARES = {"idle": 0.0, "load50": 0.5, "load80": 0.8, "overload": 1.5}
WARM_UP_S = 0.5
STOLEN_PERCENT_MAX = 2


@asynccontextmanager
async def _start_release(scratch: Path) -> AsyncIterator[Followed]:
    async with raftstate.start(scratch, command=unpack_release(scratch / "code", RELEASE)) as store:
        yield store


class Subject(NamedTuple):
    """A system. `client`: the one of `load_client.CLIENTS` that loads it. `loads`: of `SHARES`, which are
    shares of the highest load of the system `rated_by`.
    """

    start: Callable[[Path], AbstractAsyncContextManager[Followed]]
    client: str
    rated_by: str
    loads: tuple[str, ...] = ("load50", "load80")
    is_repeated: bool = True


SUBJECTS = {
    OURS: Subject(raftstate.start, OURS, OURS, tuple(SHARES)),
    BATCHED: Subject(etcd.start, BATCHED, OURS),
    "etcd": Subject(etcd.start, "etcd", "etcd", ("idle", "load50", "load80"), is_repeated=False),
    RELEASED: Subject(_start_release, OURS, OURS, is_repeated=False),
}


@dataclass
class Pool:
    """What all runs of a system have measured under one load."""

    times_ms: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    loads: list[Loaded] = field(default_factory=list)
    disk_bytes: int = 0
    stolen_s: float = 0.0
    seconds: float = 0.0

    def figures(self) -> dict[str, Any]:
        """Return the figures of all runs together."""
        load_s = sum(each.seconds for each in self.loads)
        return {
            "load_per_s": round(sum(each.acknowledged for each in self.loads) / load_s) if load_s else 0,
            "unwritten": sum(each.unwritten for each in self.loads),
            "disk_mb_per_s": round(self.disk_bytes / self.seconds / 1e6, 2),
            "stolen_percent": round(100 * self.stolen_s / self.seconds, 1),
            "writes": len(self.times_ms["propagation_ms"]),
            **{name: _summary(times) for name, times in self.times_ms.items() if times},
        }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--seconds", type=positive, default=12.0, help="duration of each load in a run")
    parser.add_argument("--runs", type=positive_int, default=1, help="runs of each system")
    parser.add_argument("--peers", default="", help=f"comma-separated, of: {', '.join(PEERS)}")


def systems(peers: str) -> list[str]:
    """Return the systems to measure. Raises `UnavailableError` that says what is missing."""
    names = parse_peers(peers, PEERS, lambda name: None if name == RELEASED else etcd.missing())
    if RELEASED in names:
        with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch:
            unpack_release(Path(scratch) / "code", RELEASE)
    return [OURS, *names]


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure the systems in turns, and return the figures."""
    names = systems(args.peers)
    pools = {name: {load: Pool() for load in SUBJECTS[name].loads} for name in names}
    highest: dict[str, float] = {}
    for number, name in in_turns(names, args.runs):
        if number > 1 and not SUBJECTS[name].is_repeated:
            continue
        progress(f"run {number} of {args.runs}: {name}, {', '.join(pools[name])}")
        try:
            uvloop.run(_measure_system(name, pools[name], highest, args.seconds))
        except TimeoutError:
            raise UnavailableError(f"a write to {name} has not arrived at its follower") from None
    return {
        "release": RELEASE,
        "highest_per_s": {name: round(per_s) for name, per_s in highest.items()},
        "systems": {
            name: {load: pool.figures() for load, pool in its.items()} for name, its in pools.items()
        },
    }


async def _measure_system(
    name: str, pools: dict[str, Pool], highest: dict[str, float], seconds: float
) -> None:
    """Add a run to the pools. The first run of a system may add its highest load."""
    subject = SUBJECTS[name]
    with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch:
        async with (
            subject.start(Path(scratch)) as store,
            background_load(subject.client, store.address) as load,
        ):
            await store.put_for_revision(KEY)  # clients connect at their first call
            await store.read_at_follower(KEY)
            if subject.rated_by not in highest:
                pool = Pool()
                await _under_load(store, load, None, seconds, pool)
                highest[name] = pool.figures()["load_per_s"]
            for each, pool in pools.items():
                share = SHARES[each]
                duration_s = seconds if 0 < share < 1 else seconds / 2
                await _under_load(store, load, highest[subject.rated_by] * share, duration_s, pool)


async def _under_load(
    store: Followed, load: BackgroundLoad, per_s: float | None, seconds: float, pool: Pool
) -> None:
    """Run the probe under a load (None: the highest), and add the results to the pool."""
    with without_garbage_collection():
        loading = asyncio.create_task(load.write(per_s, WARM_UP_S + seconds))
        try:
            await asyncio.sleep(WARM_UP_S)
            began, written, stolen_s = time.perf_counter(), disk_bytes_written(), stolen_seconds()
            for kind, times in (await Probe(store).run(seconds)).items():
                pool.times_ms[kind] += times
            pool.disk_bytes += disk_bytes_written() - written
            pool.stolen_s += stolen_seconds() - stolen_s
            pool.seconds += time.perf_counter() - began
            pool.loads.append(await loading)
        finally:
            loading.cancel()


def _summary(values: list[float]) -> dict[str, float]:
    values.sort()
    return {
        "p50": round(percentile(values, 0.5), 3),
        "p99": round(percentile(values, 0.99), 3),
        "max": round(values[-1], 3),
    }


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    table = Table(
        box=SIMPLE_HEAD,
        pad_edge=False,
        collapse_padding=True,
        caption="ms from the sending of a write until a follower shows it; ack: from its acknowledgement;"
        " bound: p99 of the age that reads promised; MB/s: written to all disks of the machine",
    )
    for column in ("system", "load", "writes/s", "p50", "p99", "max", "ack p99", "bound", "MB/s"):
        table.add_column(column, justify="left" if column in ("system", "load") else "right")
    for name, loads in figures["systems"].items():
        for load, row in loads.items():
            lag = row["propagation_ms"]
            bound = row.get("bound_ms", {}).get("p99")
            cells = (*lag.values(), row["after_acknowledgement_ms"]["p99"], bound, row["disk_mb_per_s"])
            texts = ("" if cell is None else f"{cell:.1f}" for cell in cells)
            table.add_row(name, load, f"{row['load_per_s']:,}", *texts)
    console.print(table)
    stolen = max(row["stolen_percent"] for loads in figures["systems"].values() for row in loads.values())
    if stolen >= STOLEN_PERCENT_MAX:
        console.print(f"The machine's host took up to {stolen:.0f} % of its CPU time; that raises the lags.")
    for name, per_s in figures["highest_per_s"].items():
        console.print(f"highest load of {name}: {per_s:,} writes/s")
