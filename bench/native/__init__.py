"""Measures single gRPC calls with etcd's Go client, which takes far less CPU time than one in Python.

The same program calls raftstate through both contracts, etcd, and an empty handler (`floor`). It spreads its
calls over all three nodes, as etcd's clients do.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import tempfile
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

import uvloop
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import against, lag_run
from bench.compare import in_turns, summary
from bench.load import percentile, without_garbage_collection
from bench.native import go_client, tables
from bench.native.go_client import Running
from bench.native.tables import CALL_TIMEOUT_S, CASES, FLOOR, LAG, MANY_CALLERS, MANY_CLIENTS, OWN, Load
from bench.options import positive, positive_int
from bench.output import progress
from bench.processes import cpu_seconds
from bench.systems import OURS, Followed, etcd, floor, parse_peers, raftstate, secure
from chaos.errors import UnavailableError

HELP = "measure single gRPC calls with etcd's Go client, beside etcd and an empty handler"
NEWER_ETCD = "etcd-3.5"
"""The name of its program on the PATH."""
PEERS = (OWN, "etcd", NEWER_ETCD, FLOOR)
WARM_UP_FRACTION = 0.15

Start = Callable[[Path], AbstractAsyncContextManager[Running]]


class System(NamedTuple):
    """`start_secure`: with TLS and a user; None: it skips those cases. `options`: for the Go client."""

    start: Start
    start_secure: Start | None
    options: Sequence[str] = ()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument(
        "--seconds", type=positive, default=1.5, help="of each case; the lag gets twice as many"
    )
    parser.add_argument("--runs", type=positive_int, default=5, help="each starts a system afresh")
    parser.add_argument(
        "--callers", type=positive_int, default=64, help="of the cases without lone or many in their names"
    )
    parser.add_argument(
        "--cases",
        type=_cases,
        default=list(CASES),
        help=f"comma-separated, by default all: {', '.join(CASES)}. many: {MANY_CALLERS} callers on"
        f" {MANY_CLIENTS} clients. secure: with TLS and a user",
    )
    parser.add_argument(
        "--peers",
        default=",".join(name for name in PEERS if name != NEWER_ETCD or shutil.which(name)),
        help=f"comma-separated, of: {', '.join(PEERS)}; by default all, {NEWER_ETCD} only if installed."
        f" {FLOOR} is the port with an empty handler",
    )
    against.add_option(parser)


def _cases(text: str) -> list[str]:
    names = text.split(",")
    if not set(names) <= set(CASES):
        raise argparse.ArgumentTypeError(f"got {text!r}; the cases are {', '.join(CASES)}")
    return [name for name in CASES if name in names]


def available_peers(args: argparse.Namespace) -> list[str]:
    """Return the peers. Raises `UnavailableError` if one of them, or Go, is not installed."""
    fault = go_client.missing()
    if fault is not None:
        raise UnavailableError(fault)
    return parse_peers(args.peers, PEERS, _missing)


def _missing(peer: str) -> str | None:
    if peer == NEWER_ETCD and not shutil.which(peer):
        return f"{peer} is not on the PATH; give that name to the program in Debian sid's etcd-server"
    return etcd.missing() if peer == "etcd" else None


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure, and return the figures of each system, and their ratios."""
    peers = available_peers(args)
    with (
        against.versions(args.against, PEERS) as codes,
        tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch,
    ):
        progress("building the Go client")
        program = go_client.build(Path(scratch))
        systems = {
            name: System(
                partial(raftstate.start, command=code.node_command, etcd="grpc"),
                partial(secure.start_raftstate, command=code.node_command),
            )
            for name, code in codes.items()
        }
        systems |= {OWN: systems[OURS]._replace(options=["-own"]), FLOOR: System(floor.start, None)}
        for name in ("etcd", NEWER_ETCD):
            systems[name] = System(
                partial(etcd.start, program=name), partial(secure.start_etcd, program=name)
            )
        runs: dict[str, list[dict[str, dict[str, float]]]] = {name: [] for name in (*codes, *peers)}
        for number, name in in_turns(list(runs), args.runs):
            progress(f"run {number} of {args.runs}: {name}")
            runs[name].append(uvloop.run(_run_once(systems[name], program, args)))
    return figures_of(runs, args.against)


def figures_of(
    runs: dict[str, list[dict[str, dict[str, float]]]], commit: str | None = None
) -> dict[str, Any]:
    """Return the medians of each system's runs, and their ratios to etcd's and `commit`'s, if measured."""
    systems = {
        name: {case: summary([each[case] for each in its]) for case in its[0]} for name, its in runs.items()
    }

    def ratios_to(base: str | None) -> dict[str, dict[str, float]]:
        if base not in systems:
            return {}
        return {name: {case: ratio(name, base, case) for case in its} for name, its in systems.items()}

    def ratio(name: str, base: str, case: str) -> float:
        figure = CASES[case].figure
        return round(float(systems[name][case][figure] / systems[base][case][figure]), 3)

    return {
        "against": commit,
        "systems": systems,
        "ratio": ratios_to("etcd"),
        "ratio_against": ratios_to(commit),
    }


async def _run_once(system: System, program: Path, args: argparse.Namespace) -> dict[str, dict[str, float]]:
    """Return the figures of each case. A cluster is started only if a case needs it."""
    measured = {}
    for is_secure, start in ((False, system.start), (True, system.start_secure)):
        names = [name for name in args.cases if (CASES[name].load == "secure") == is_secure]
        if start is None or not names:
            continue
        with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch:
            async with start(Path(scratch)) as store:
                for load, its_names in groupby(names, lambda name: CASES[name].load):
                    callers, options = _callers_and_options(load, args.callers)
                    async with go_client.running(program, store, [*system.options, *options]) as client:
                        measured |= await _cases_of_client(store, client, its_names, callers, args.seconds)
    return measured


def _callers_and_options(load: Load, callers: int) -> tuple[int, list[str]]:
    if load == "shared":
        return callers, []
    callers, clients = (MANY_CALLERS, MANY_CLIENTS) if load == "many" else (callers, 1)
    return callers, [f"-clients={clients}", f"-leases={callers}", f"-timeout={CALL_TIMEOUT_S}s"]


async def _cases_of_client(
    store: Running, client: go_client.GoClient, names: Iterable[str], callers: int, seconds: float
) -> dict[str, dict[str, float]]:
    measured = {}
    for name in names:
        if name != LAG:
            case = CASES[name]
            measured[name] = await _calls(store, client, case.call, 1 if case.is_lone else callers, seconds)
        elif isinstance(store, raftstate.RaftstateStore | etcd.EtcdStore):
            measured[name] = await _lag(store, client, callers, 2 * seconds)
    return measured


async def _calls(
    store: Running, client: go_client.GoClient, call: str, callers: int, seconds: float
) -> dict[str, float]:
    await client.measure(call, callers, seconds * WARM_UP_FRACTION)
    processes = {"cpu_us_per_op": store.pids, "client_cpu_us_per_op": [client.pid]}
    before_s = {name: cpu_seconds(pids) for name, pids in processes.items()}
    figures = await client.measure(call, callers, seconds)
    calls = figures.pop("calls")
    return figures | {
        name: (cpu_seconds(pids) - before_s[name]) * 1e6 / calls for name, pids in processes.items()
    }


async def _lag(store: Followed, client: go_client.GoClient, callers: int, seconds: float) -> dict[str, float]:
    """Run the probe of `bench lag` while the client puts as fast as it can."""
    await store.put_for_revision(lag_run.KEY)  # clients connect at their first call
    await store.read_at_follower(lag_run.KEY)
    await client.measure("put", callers, 0)
    try:
        with without_garbage_collection():
            load, times_ms = await asyncio.gather(
                client.measure("put", callers, seconds), lag_run.time_writes(store, seconds)
            )
    except TimeoutError:
        raise UnavailableError("a write has not arrived at its follower") from None
    lags_ms = sorted(times_ms["after_acknowledgement_ms"])
    return {"ops_per_s": load["ops_per_s"], "lag_p99_ms": percentile(lags_ms, 0.99)}


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    caption = f"{args.callers} callers, unless the case says otherwise. Medians, ± the farthest run"
    headings = [heading.replace(", ", ",\n") for heading in tables.headings(figures)]
    table = Table(*headings, box=SIMPLE_HEAD, pad_edge=False, collapse_padding=True, caption=caption)
    for title, rows in tables.sections(figures):
        table.add_row(title, style="bold")
        for row in rows:
            table.add_row(*row)
    console.print(table)
