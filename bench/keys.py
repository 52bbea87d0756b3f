"""What encryption costs: the same writes on a plain and an encrypted cluster of three nodes, in turns."""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import count, cycle
from pathlib import Path
from typing import Any, NamedTuple

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import options
from bench.output import progress
from bench.processes import cpu_seconds
from bench.systems.workloads import checkpoints
from raftstate import AsyncClient, Keyring, connect_async
from raftstate.supervisor import LocalCluster

HELP = "measure puts and checkpoints with and without keys"
_KEYS, _VALUE_BYTES, _OWNERS = 10_000, 100, 100

Write = Callable[[], Awaitable[object]]


def _puts(client: AsyncClient, owners: list[str | None]) -> Write:
    keys, value = [b"bench/%05d" % number for number in range(_KEYS)], os.urandom(_VALUE_BYTES)
    random.Random(0).shuffle(keys)
    next_key, next_owner = cycle(keys).__next__, cycle(owners).__next__
    return lambda: client.put(next_key(), value, owner=next_owner())


def _owners(client: AsyncClient) -> list[str | None]:
    return [None] if client.encryption is None else [f"owner {number}" for number in range(_OWNERS)]


def _small_checkpoints(client: AsyncClient) -> Write:
    workflow, steps = client.workflow("small", owner=_owners(client)[0]), count()
    return lambda: workflow.checkpoint({"step": next(steps), "text": "some words " * 100})


CASES: dict[str, tuple[Callable[[AsyncClient], Write], int]] = {
    "put, 1 at a time": (lambda client: _puts(client, [None]), 1),
    "put, 64 at once": (lambda client: _puts(client, [None]), 64),
    "put, 1,024 at once": (lambda client: _puts(client, [None]), 1_024),
    f"put for {_OWNERS} owners, 64 at once": (lambda client: _puts(client, _owners(client)), 64),
    "checkpoint of 1 KB, with an owner": (_small_checkpoints, 1),
    "checkpoint of 500 KB": (lambda client: partial(checkpoints(client), b"", b""), 1),
}
"""What makes the write, and how many are under way together."""


class _Turn(NamedTuple):
    per_s: float
    cpu_us: float
    """For one write, of the client and all nodes."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--seconds", type=options.positive, default=1.0, help="of each turn")
    parser.add_argument("--turns", type=options.positive_int, default=9, help="for each case and cluster")


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Return the figures. Ratios are encrypted over plain, and medians over the pairs of turns."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as running:
        clusters = [running.enter_context(LocalCluster(Path(folder, it), nodes=3, port=0)) for it in "ab"]
        for cluster in clusters:
            cluster.wait_for_leader()
        return {"cases": asyncio.run(_cases(clusters, args))}


async def _cases(clusters: list[LocalCluster], args: argparse.Namespace) -> dict[str, Any]:
    master, figures = os.urandom(32), {}
    async with (
        connect_async(clusters[0].url, timeout=60) as plain,
        connect_async(clusters[1].url, timeout=60, keys=Keyring(lambda _: master, "bench")) as encrypted,
    ):
        for name, (make, at_once) in CASES.items():
            progress(name)
            writes, turns = (make(plain), make(encrypted)), (list[_Turn](), list[_Turn]())
            for side in _sides(args.turns + 1):
                pids = [os.getpid(), *(node.pid for node in clusters[side].nodes if node.pid)]
                turns[side].append(await _turn(writes[side], at_once, args.seconds, pids))
            pairs = list(zip(*turns, strict=True))[1:]  # the first pair warms up
            figures[name] = {
                "plain_per_s": statistics.median(one.per_s for one, _ in pairs),
                "encrypted_per_s": statistics.median(other.per_s for _, other in pairs),
                "ratio": statistics.median(other.per_s / one.per_s for one, other in pairs),
                "cpu_ratio": statistics.median(
                    other.cpu_us / one.cpu_us for one, other in pairs if one.cpu_us
                ),
            }
    return figures


def _sides(pairs: int) -> Iterator[int]:
    for number in range(pairs):
        yield from (1, 0) if number % 2 else (0, 1)


async def _turn(write: Write, at_once: int, seconds: float, pids: list[int]) -> _Turn:
    began_cpu_s, began_s, done = cpu_seconds(pids), time.monotonic(), 0

    async def keep_writing() -> None:
        nonlocal done
        while not done or time.monotonic() < began_s + seconds:
            await write()
            done += 1

    await asyncio.gather(*(keep_writing() for _ in range(at_once)))
    return _Turn(done / (time.monotonic() - began_s), 1e6 * (cpu_seconds(pids) - began_cpu_s) / done)


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures as a table."""
    table = Table("", "plain, 1/s", "encrypted, 1/s", "ratio", "CPU for each, ratio", box=SIMPLE_HEAD)
    for name, each in figures["cases"].items():
        rates = (f"{each[side]:,.0f}" for side in ("plain_per_s", "encrypted_per_s"))
        table.add_row(name, *rates, f"{each['ratio']:.2f}", f"{each['cpu_ratio']:.2f}")
    console.print(table)
