r"""Measures everything that docs/evidence/performance.md shows, in one run of over an hour.

Run nothing else on the machine during that time. This only checks that all parts work:

    python -m bench all --seconds 0.2 --runs 1 --times 1 --jobs 100 --memories 200 --large-keys 2000 \
        --programs 20 --factor 2
"""

from __future__ import annotations

import argparse
import math
import time
from types import ModuleType
from typing import Any

from rich.console import Console

from bench import (
    agents,
    compare,
    counter,
    durable,
    failover,
    features,
    fleet,
    idle,
    jobs,
    keys,
    lag,
    large,
    lone,
    memory,
    native,
    overload,
    sessions,
)
from bench.compare import Case
from bench.large.data import KEYS_DEFAULT
from bench.large.record import recorded_trials
from bench.load import OVER_GRPC, Keys
from bench.options import positive, positive_int
from bench.output import progress
from bench.systems import parse_peers

HELP = "measure everything in docs/evidence/performance.md, like `make bench`"
CASES = (
    Case("put", 64),
    Case("put", 256),
    Case("get", 64),
    Case("get-follower", 64),
    Case("put-unary", 64),
    Case("get-unary", 64),
    Case("put-pipeline", 64),
)
LAG_RATES = "2000,4000,8000,12000,highest"
ONE_CORE_LAG_RATES = "2000,4000,8000,highest"
Parts = dict[str, tuple[ModuleType, argparse.Namespace]]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument(
        "--seconds", type=positive, default=1.5, help="of each case of `compare`; other parts scale with it"
    )
    parser.add_argument(
        "--runs", type=positive_int, default=3, help="runs of each system; the lag gets nearly twice as many"
    )
    parser.add_argument("--times", type=positive_int, default=8, help="how often a leader is stopped")
    parser.add_argument("--jobs", type=positive_int, default=jobs.SIZES["jobs"], help="in each run of `jobs`")
    parser.add_argument("--memories", type=positive_int, default=10_000, help="how many `memory` searches")
    parser.add_argument("--large-keys", type=positive_int, default=KEYS_DEFAULT, help="the keys of `large`")
    parser.add_argument("--programs", type=positive_int, default=fleet.PROGRAMS_DEFAULT, help="of `fleet`")
    parser.add_argument("--factor", type=positive_int, default=features.FACTOR_DEFAULT, help="of `features`")


def _parts(args: argparse.Namespace) -> Parts:
    """Return the parts after `compare` with their options, in the order in which they run."""
    seconds, runs = args.seconds, args.runs
    # The lag's probe times only 50 writes a second, so a p99 needs more time and more runs.
    lag_options = {"seconds": 3 * seconds, "runs": 2 * runs - 1, "peers": lag.BATCHED}
    return {
        "lone": _part(lone, turns=math.ceil(seconds * 20), runs=runs, peers="etcd,redis"),
        "counter": _part(counter, seconds=2 * seconds, runs=runs, peers="etcd,redis"),
        "native": _part(native, seconds=seconds, runs=2 * runs - 1),
        "lag": _part(lag, **lag_options, rates=LAG_RATES),
        "lag_one_core": _part(lag, **lag_options, rates=ONE_CORE_LAG_RATES, cores=1),
        "durable": _part(durable, seconds=seconds / 1.5, runs=runs),
        "idle": _part(idle, seconds=2 * seconds, peers="etcd"),
        "failover": _part(failover, times=args.times, peers="etcd"),
        "jobs": _part(jobs, jobs=args.jobs, runs=runs),
        # It must outlast a lock's TTL and a read's timeout.
        "overload": _part(overload, seconds=3 * seconds, runs=1),
        "keys": _part(keys, seconds=seconds / 6, turns=3 * runs),
        "large": _part(
            large, keys=args.large_keys, runs=runs, samples=math.ceil(large.SAMPLES_DEFAULT * seconds / 1.5)
        ),
        "fleet": _part(fleet, programs=args.programs, runs=runs, parts="all"),
        "features": _part(features, runs=2 * runs - 1, factor=args.factor),
        # Last, because LangGraph, Django and the sync client stay in this process, and would slow the rest.
        "agents": _part(agents, seconds=seconds / 2, runs=runs),
        "sessions": _part(sessions, seconds=3 * seconds),
        "memory": _part(memory, memories=args.memories, searches=3 * runs),
    }


def _part(module: ModuleType, **options: object) -> tuple[ModuleType, argparse.Namespace]:
    """Return a measurement with these options, and its own defaults for the others."""
    parser = argparse.ArgumentParser()
    module.add_arguments(parser)
    return module, parser.parse_args([f"--{name}={value}" for name, value in options.items()])


def _require_peers(parts: Parts) -> None:
    """Raise `UnavailableError` if something is not installed: now, and not after minutes."""
    for name in ("lag", "jobs", "agents"):
        module, options = parts[name]
        module.systems(options.peers)
    durable.available_peers(parts["durable"][1])
    fleet.available_peers(parts["fleet"][1])
    native.available_peers(parts["native"][1])
    features.require_peers([])
    sessions.require_peers()
    memory.require_peers(parts["memory"][1])
    large.systems(parts["large"][1].systems)


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure; return the figures of each part."""
    began_s, parts = time.monotonic(), _parts(args)
    peers = parse_peers("raftstate_grpc,etcd,redis")
    _require_peers(parts)
    rows = compare.measure(CASES, peers, Keys("uniform:10000"), seconds=args.seconds, runs=args.runs)
    figures: dict[str, Any] = {
        "compare": [row for row in rows if row["workload"] not in OVER_GRPC],
        "grpc": [row for row in rows if row["workload"] in OVER_GRPC],
    }
    for name, (module, options) in parts.items():
        progress(f"after {time.monotonic() - began_s:.0f} s: {name}")
        figures[name] = vars(options) | module.run(options)
    return figures | recorded_trials()


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    compare.print_figures(console, figures["compare"] + figures["grpc"])
    for name, (module, options) in _parts(args).items():
        module.print_figures(console, options, figures[name])
