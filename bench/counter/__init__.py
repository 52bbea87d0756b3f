"""Measures one counter that many callers in several processes add to. Each caller learns its new total.

raftstate uses `store.counter`. etcd has no counter, so its callers compare and swap, and retry with the value
that a failed compare returns. Redis is one server that syncs each write, and replicates nothing.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import shutil
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from pathlib import Path
from threading import Barrier
from typing import Any

import grpc
import uvloop
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

import raftstate
from bench.compare import TIMEOUT_S, in_turns, summary
from bench.etcd_members import Members
from bench.options import positive, positive_int
from bench.output import progress
from bench.systems import OURS, parse_peers
from chaos.errors import UnavailableError
from raftstate.pb.etcd import rpc_pb2
from raftstate.supervisor import LocalCluster, free_ports

HELP = "measure one counter that many callers add to"
PEERS = ("etcd", "redis")

Add = Callable[[], Awaitable[int]]
Adds = list[tuple[int, float]]
"""The total that each add has returned, and its seconds."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--processes", type=positive_int, default=4)
    parser.add_argument("--callers", type=positive_int, default=16, help="in each process")
    parser.add_argument("--seconds", type=positive, default=3.0, help="of each run")
    parser.add_argument("--runs", type=positive_int, default=3)
    parser.add_argument("--peers", default="", help=f"comma-separated, of: {', '.join(PEERS)}")


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure, and return the figures of each system: the median rate, and the worst wait and share."""
    names = [OURS, *parse_peers(args.peers, PEERS)]
    runs: dict[str, list[dict[str, float]]] = {name: [] for name in names}
    spawn = multiprocessing.get_context("spawn")
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftstate-bench-")))
        addresses = {name: stack.enter_context(_SERVERS[name](scratch)) for name in names}
        pool = stack.enter_context(spawn.Pool(args.processes))
        ready = stack.enter_context(spawn.Manager()).Barrier(args.processes)
        for number, name in in_turns(names, args.runs):
            progress(f"run {number} of {args.runs}: {name}")
            work = name, addresses[name], f"counter/{number}", args.callers, args.seconds, ready
            runs[name].append(figures_of(name, pool.starmap(_process, [work] * args.processes, chunksize=1)))
    return {
        "processes": args.processes,
        "callers": args.callers,
        "runs": args.runs,
        "systems": {
            name: summary(its)
            | {
                "longest_wait_s": max(each["longest_wait_s"] for each in its),
                "smallest_share": min(each["smallest_share"] for each in its),
            }
            for name, its in runs.items()
        },
    }


def figures_of(name: str, processes: list[tuple[Adds, float]]) -> dict[str, float]:
    """Return the figures of a run, from each process's adds and seconds. Raises `UnavailableError`."""
    totals = sorted(total for adds, _ in processes for total, _ in adds)
    if totals != [*range(1, len(totals) + 1)]:
        raise UnavailableError(f"{name} did not give each total exactly once")
    return {
        "adds_per_s": len(totals) / max(took_s for _, took_s in processes),
        "longest_wait_s": max(wait_s for adds, _ in processes for _, wait_s in adds),
        "smallest_share": min(len(adds) for adds, _ in processes) * len(processes) / len(totals),
    }


# ---- the servers


@contextmanager
def _our_nodes(scratch: Path) -> Iterator[str]:
    with LocalCluster(scratch / "nodes", nodes=3, port=0) as cluster:
        yield cluster.url


@contextmanager
def _etcd_members(scratch: Path) -> Iterator[str]:
    with closing(Members([scratch / f"e{number}" for number in range(3)], ["etcd"])) as members:
        members.start_all()
        with raftstate.connect(f"etcd://{','.join(members.addresses)}", timeout=TIMEOUT_S) as store:
            store.put("ready", b"")
        yield members.addresses[0]


@contextmanager
def _redis_server(scratch: Path) -> Iterator[str]:
    [port] = free_ports(1)
    options = f"--bind 127.0.0.1 --port {port} --appendonly yes --appendfsync always".split()
    command = [shutil.which("redis-server") or "redis-server", *options]
    with subprocess.Popen(command, cwd=scratch, stdout=subprocess.DEVNULL) as server:
        try:
            yield f"127.0.0.1:{port}"
        finally:
            server.kill()


_SERVERS = {OURS: _our_nodes, "etcd": _etcd_members, "redis": _redis_server}


# ---- the callers


@asynccontextmanager
async def _our_counter(url: str, key: str) -> AsyncIterator[Add]:
    async with raftstate.connect_async(url, timeout=TIMEOUT_S) as store:
        await store.get(key)
        yield lambda: store.counter(key).add()


@asynccontextmanager
async def _etcd_counter(address: str, key: str) -> AsyncIterator[Add]:
    name = key.encode()
    read = rpc_pb2.RangeRequest(key=name)
    async with grpc.aio.insecure_channel(address) as channel:
        get, txn = (
            channel.unary_unary(f"/etcdserverpb.KV/{method}", request.SerializeToString, response.FromString)
            for method, request, response in (
                ("Range", rpc_pb2.RangeRequest, rpc_pb2.RangeResponse),
                ("Txn", rpc_pb2.TxnRequest, rpc_pb2.TxnResponse),
            )
        )

        async def add() -> int:
            pairs = (await get(read)).kvs
            while True:
                total, revision = (int(pairs[0].value), pairs[0].mod_revision) if pairs else (0, 0)
                swap = rpc_pb2.TxnRequest()
                swap.compare.add(key=name, target=rpc_pb2.Compare.MOD, mod_revision=revision)
                swap.success.add(request_put=rpc_pb2.PutRequest(key=name, value=b"%d" % (total + 1)))
                swap.failure.add(request_range=read)
                done = await txn(swap)
                if done.succeeded:
                    return total + 1
                pairs = done.responses[0].response_range.kvs

        await get(read)
        yield add


@asynccontextmanager
async def _redis_counter(address: str, key: str) -> AsyncIterator[Add]:
    from redis.asyncio import Redis

    async with Redis.from_url(f"redis://{address}") as client:
        await client.get(key)
        yield lambda: client.incr(key)


_COUNTERS = {OURS: _our_counter, "etcd": _etcd_counter, "redis": _redis_counter}


def _process(
    name: str, address: str, key: str, callers: int, seconds: float, ready: Barrier
) -> tuple[Adds, float]:
    """Add for some seconds. Return the adds, and the seconds until the last one had ended."""
    adds: Adds = []

    async def call(add: Add, until_s: float) -> None:
        while (began_s := time.monotonic()) < until_s:
            adds.append((await add(), time.monotonic() - began_s))

    async def main() -> float:
        async with _COUNTERS[name](address, key) as add:
            await asyncio.to_thread(ready.wait, TIMEOUT_S)
            began_s = time.monotonic()
            await asyncio.gather(*(call(add, began_s + seconds) for _ in range(callers)))
            return time.monotonic() - began_s

    return adds, uvloop.run(main())


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    caption = f"{args.processes} processes with {args.callers} callers each. A share of 1 is an even one"
    table = Table("system", box=SIMPLE_HEAD, pad_edge=False, caption=caption)
    for column in ("adds a second", "raftstate's ratio", "longest wait", "smallest share"):
        table.add_column(column, justify="right")
    ours = figures["systems"][OURS]["adds_per_s"]
    for name, its in figures["systems"].items():
        rate = its["adds_per_s"]
        cells = f"{rate:,.0f}", f"{ours / rate:.2f}", f"{its['longest_wait_s']:.2f} s"
        table.add_row(name, *cells, f"{its['smallest_share']:.2f}")
    console.print(table)
