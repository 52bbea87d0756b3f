"""Times each feature at two sizes, beside its peer or a floor, and counts its requests.

`catalog` lists the features, and `feature` says how to describe one. `stage` has the stores and the data.
`timer` makes the calls, in one process for each commit's code, and `turns` compares them.
"""

from __future__ import annotations

import argparse
import shutil
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, get_args

from rich.console import Console

from bench import against, options, savers
from bench.features import tables
from bench.features.catalog import FEATURES
from bench.features.feature import Feature
from bench.features.stage import Engine
from bench.features.turns import measure, remote_timer
from bench.output import progress
from bench.systems import etcd, redis
from chaos.errors import UnavailableError

HELP = "time each feature at two sizes, beside its peer or a floor, and count its requests"
FACTOR_DEFAULT = 100


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument(
        "--only",
        type=_names,
        default=[],
        metavar="NAMES",
        help="features, groups and engines, such as queue,cache.set,sqlite; default: all",
    )
    parser.add_argument("--list", action="store_true", help="list the features, and measure nothing")
    parser.add_argument("--seed", type=options.count, default=0, help="for the sizes and the data")
    parser.add_argument(
        "--factor", type=options.positive_int, default=FACTOR_DEFAULT, help="the larger size over the smaller"
    )
    parser.add_argument("--runs", type=options.positive_int, default=5, help="turns of each side; 3 if slow")
    parser.add_argument("--seconds", type=options.positive, default=0.05, help="of each turn")
    against.add_option(parser)


def _names(text: str) -> list[str]:
    known = {*FEATURES, *(feature.group for feature in FEATURES.values()), *get_args(Engine)}
    names = text.split(",")
    for name in names:
        if name not in known:
            raise argparse.ArgumentTypeError(f"{name!r} is no feature, group or engine; --list shows them")
    if not chosen(names):
        raise argparse.ArgumentTypeError("none of these features is timed on these engines; see --list")
    return names


def chosen(only: Sequence[str]) -> list[tuple[Feature, Engine]]:
    """Return the features that `--only` names, each on the engines that it names."""
    engines = {*only} & {*get_args(Engine)}
    names = {*only} - engines
    return [
        (feature, engine)
        for feature in FEATURES.values()
        for engine in feature.peers
        if (not names or names & {feature.name, feature.group}) and (not engines or engine in engines)
    ]


def require_peers(only: Sequence[str]) -> None:
    """Raise `UnavailableError` if something is not installed: now, and not after minutes."""
    no_etcdctl = None if shutil.which("etcdctl") else "etcdctl is not installed (Debian: etcd-client)"
    missing = {
        "etcd": etcd.missing(),
        "etcdctl": etcd.missing() or no_etcdctl,
        "Redis": redis.missing() or savers.missing_module("django"),
        "SqliteStore": savers.missing_module("langgraph.store.sqlite"),
        "procrastinate": savers.missing_postgres() or savers.missing_module("procrastinate"),
        **dict.fromkeys(
            ("postgres", "floor: pg_dump", "floor: pg_restore"),
            savers.missing_postgres() or savers.missing_module("psycopg"),
        ),
    }
    needed = {name for feature, engine in chosen(only) for name in (engine, feature.peers[engine].name)}
    faults = sorted({fault for name, fault in missing.items() if fault and name in needed})
    if faults:
        raise UnavailableError("; ".join(faults))


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure; return a row of figures for each feature, engine and size."""
    rows: list[dict[str, Any]] = []
    if args.list:
        return {"rows": rows}
    require_peers(args.only)
    cases = chosen(args.only)
    began_s = time.monotonic()
    with against.versions(args.against, ()) as versions, ExitStack() as running:
        timers = {
            name: running.enter_context(remote_timer(name, code, args.seed))
            for name, code in versions.items()
        }
        for number, (feature, engine) in enumerate(cases, 1):
            spent_s = time.monotonic() - began_s
            progress(f"after {spent_s:.0f} s, {number} of {len(cases)}: {feature.name}, {engine}")
            sizes = [1] if feature.sizes is None else sorted({*feature.sizes.drawn(args.seed, args.factor)})
            rows += measure(timers, feature, engine, sizes, args.runs, args.seconds)
    return {"rows": rows}


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    if args.list:
        tables.print_catalog(console, chosen(args.only))
    else:
        tables.print_rows(console, figures["rows"], args.against)
