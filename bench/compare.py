"""Compares raftstate with other systems under the same load, in turns.

Each run starts a system from scratch in its own processes. The systems take turns, so that disturbances of
the machine affect all of them. The figures are medians of the runs. `spread` has the lowest and the highest
value. With `--against`, `pairs` compares each run of that commit with raftstate's of the same number.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import against
from bench.load import WORKLOADS, Keys, Measurement, prefill, run_closed
from bench.options import keys, numbers, positive, positive_int
from bench.output import commit, describe_machine, progress
from bench.systems import OURS, PEERS, parse_peers, system
from chaos.errors import UnavailableError

HELP = "compare raftstate with other systems"
SEED = 20_250_101
TIMEOUT_S = 60.0
"""A system that takes this much longer than planned counts as stuck."""
Name = TypeVar("Name")


class Case(NamedTuple):
    """A workload, and the number of concurrent requests."""

    workload: str
    concurrency: int


Results = dict[Case, dict[str, list[Measurement]]]
"""The runs of each system, for each case."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    meanings = "; ".join(f"{name}: {meaning}" for name, meaning in WORKLOADS.items())
    parser.add_argument("--workload", choices=WORKLOADS, default="put", help=meanings.replace("%", "%%"))
    parser.add_argument("--peers", default="", help=f"comma-separated, of: {', '.join(PEERS)}")
    against.add_option(parser)
    add_load_arguments(parser)


def add_load_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options for the kind and duration of the load."""
    parser.add_argument(
        "--concurrency", type=numbers, default="256", help="one number, or a comma-separated list"
    )
    parser.add_argument("--seconds", type=positive, default=5.0, help="duration of each run")
    parser.add_argument("--runs", type=positive_int, default=3, help="runs of each system")
    parser.add_argument(
        "--keys", type=keys, default="uniform:10000", help="uniform:N (prefilled) or sequential"
    )


def run(args: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure, and return the figures of each concurrency."""
    cases = [Case(args.workload, concurrency) for concurrency in args.concurrency]
    peers = parse_peers(args.peers)
    for name in peers:
        if args.workload not in (known := system(name).WORKLOADS):
            raise UnavailableError(f"{name} has no {args.workload} here; it has {', '.join(known)}")
    return measure(cases, peers, args.keys, seconds=args.seconds, runs=args.runs, other=args.against)


def measure(
    cases: Sequence[Case],
    peers: Sequence[str],
    keys: Keys,
    *,
    seconds: float,
    runs: int,
    other: str | None = None,
) -> list[dict[str, Any]]:
    """Measure raftstate, the commit `other` and `peers` in turns, and return the figures of each case.

    A peer is left out of the cases whose workload it lacks.
    """
    results: Results = {case: {} for case in cases}
    settings = {}
    with against.versions(other, peers) as codes:
        for number, name in in_turns([*codes, *peers], runs):
            kind = OURS if name in codes else name
            its_cases = [case for case in cases if case.workload in system(kind).WORKLOADS]
            progress(f"run {number} of {runs}: {name}, {len(its_cases)} x {seconds:g} s")
            settings[name], measured = against.run_with(
                codes.get(name, codes[OURS]), name, _measure_system, kind, its_cases, keys.spec, seconds
            )
            for case, figures in zip(its_cases, measured, strict=True):
                results[case].setdefault(name, []).append(Measurement(**figures))
    rows = []
    for case, of_case in results.items():
        row = figures_of(case, keys, settings, of_case)
        if other:
            ours, theirs = ([asdict(each) for each in of_case[name]] for name in (OURS, other))
            row |= {"against": other, "pairs": against.pairs(ours, theirs)}
        rows.append(row)
    return rows


def in_turns(names: Sequence[Name], runs: int) -> Iterator[tuple[int, Name]]:
    """Yield the number of each run, from 1, with each system. Every second run is in reverse order."""
    for number in range(1, runs + 1):
        for name in names if number % 2 else reversed(names):
            yield number, name


async def _measure_system(
    name: str, cases: Sequence[tuple[str, int]], key_spec: str, seconds: float
) -> tuple[str, list[dict[str, float]]]:
    """Start a new instance of a system, prefill it, and run each case. Returns (settings, results).

    Raises `UnavailableError` if it does not start, or stops answering.
    """
    keys = Keys(key_spec)
    with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch:
        async with system(name).start(Path(scratch)) as store:
            results: list[tuple[Case, Measurement]] = []
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    await prefill(store.put, keys, SEED)
                for case in map(Case._make, cases):
                    async with asyncio.timeout(seconds + TIMEOUT_S):
                        measured = await run_closed(
                            store, case.workload, keys, case.concurrency, seconds, SEED
                        )
                    results.append((case, measured))
            except TimeoutError:
                done = ", ".join(f"{case.workload} x {case.concurrency}" for case, _ in results) or "nothing"
                raise UnavailableError(
                    f"{name} left requests without an answer for {TIMEOUT_S:g} s; measured before: {done}"
                ) from None
            return store.settings, [asdict(measured) for _, measured in results]


def figures_of(
    case: Case, keys: Keys, settings: dict[str, str], results: dict[str, list[Measurement]]
) -> dict[str, Any]:
    """Return the figures of each system's runs, and the ratios of raftstate's to the others'."""
    systems = {
        name: {**summary([asdict(each) for each in runs]), "settings": settings[name]}
        for name, runs in results.items()
    }
    ours = systems[OURS]
    ratio = {
        name: {
            "ops_per_s": round(ours["ops_per_s"] / its["ops_per_s"], 3),
            "p50": round(ours["p50_ms"] / its["p50_ms"], 3),
            "cpu": round(ours["cpu_us_per_op"] / its["cpu_us_per_op"], 3),
        }
        for name, its in systems.items()
        if name != OURS
    }
    about = {"keys": keys.spec, "machine": describe_machine(), "commit": commit()}
    return {**case._asdict(), **about, "systems": systems, "ratio": ratio}


def summary(runs: list[dict[str, float]]) -> dict[str, Any]:
    """Return the median of each figure, with the lowest and the highest value."""
    figures = {name: [run[name] for run in runs] for name in runs[0]}
    return {
        **{name: round(statistics.median(values), 4) for name, values in figures.items()},
        "runs": len(runs),
        "spread": {name: [round(min(values), 4), round(max(values), 4)] for name, values in figures.items()},
    }


def print_figures(console: Console, rows: list[dict[str, Any]]) -> None:
    """Print the figures for people."""
    first = rows[0]
    console.print(f"256-byte values, keys {first['keys']}; {first['machine']}, commit {first['commit']}")
    table = Table(
        box=SIMPLE_HEAD,
        pad_edge=False,
        collapse_padding=True,
        caption="Medians of the runs; range: of their ops/s; CPU: of client and servers for each operation;"
        " ratio: raftstate's ops/s over the other's",
    )
    for column in ("workload", "system", "ops/s", "range", "p50 ms", "p99 ms", "CPU us", "ratio"):
        justify = "left" if column in ("workload", "system") else "right"
        table.add_column(column, justify=justify, no_wrap=column != "workload")
    for row in rows:
        for name, figures in row["systems"].items():
            lowest, highest = figures["spread"]["ops_per_s"]
            table.add_row(
                f"{row['workload']} x {row['concurrency']}",
                name,
                f"{figures['ops_per_s']:,.0f}",
                f"{lowest:,.0f}-{highest:,.0f}",
                f"{figures['p50_ms']:.2f}",
                f"{figures['p99_ms']:.2f}",
                f"{figures['cpu_us_per_op']:,.0f}",
                "" if name == OURS else f"{row['ratio'][name]['ops_per_s']:.2f}",
            )
    console.print(table)
    headings = {"ops_per_s": "ops/s", "p50_ms": "p50 ms", "p99_ms": "p99 ms"}
    for row in rows:
        if "pairs" in row:
            title = f"{row['workload']} x {row['concurrency']}: {OURS}/{row['against']}, and their ratio"
            against.print_pairs(console, title, row["pairs"], headings)
