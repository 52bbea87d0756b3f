"""Measures everything that docs/evidence/performance.md shows, in one run of some 12 minutes.

Run nothing else on the machine during that time. The figures come from `compare`, `idle`, `lag`, `failover`,
`overload`, `jobs` and `agents`.
"""

from __future__ import annotations

import argparse
from typing import Any

from rich.console import Console

from bench import agents, compare, failover, idle, jobs, lag, overload
from bench.compare import Case
from bench.load import OVER_GRPC, Keys
from bench.options import positive, positive_int
from bench.systems import parse_peers

HELP = "measure everything in docs/evidence/performance.md, like `make bench`"
CASES = (
    Case("put", 1),
    Case("put", 64),
    Case("put", 256),
    Case("get", 1),
    Case("get", 64),
    Case("get-follower", 64),
    Case("put-unary", 1),
    Case("put-unary", 64),
    Case("get-unary", 1),
    Case("get-unary", 64),
    Case("put-pipeline", 64),
)
LAG_RATES = (2_000, 8_000, 12_000)
LAG_AGAINST = "99c2b6cc"
"""The last release."""
LAG_SECONDS_PER_SECOND = 2
"""How much longer `lag` runs per load than `compare` per case: it only times 50 writes a second."""
IDLE_SECONDS_PER_SECOND = 2
"""The same for `idle`, which runs only once."""
OVERLOAD_SECONDS_PER_SECOND = 2.5
"""The same for `overload`, which also runs only once. It must outlast a lock's TTL and a read's timeout."""
AGENTS_SECONDS_PER_SECOND = 0.4
"""The same for `agents`, which has many operations and systems."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--seconds", type=positive, default=2.0, help="duration of each run")
    parser.add_argument("--runs", type=positive_int, default=3, help="runs of each system")
    parser.add_argument("--times", type=positive_int, default=8, help="how often a leader is stopped")


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure; return the figures of each part."""
    peers = parse_peers("etcd,redis")
    of_agents = argparse.Namespace(
        seconds=args.seconds * AGENTS_SECONDS_PER_SECOND, runs=args.runs, peers=",".join(agents.PEERS)
    )
    of_jobs = argparse.Namespace(**jobs.SIZES, runs=args.runs, peers=",".join(jobs.PEERS))
    of_lag = argparse.Namespace(
        seconds=args.seconds * LAG_SECONDS_PER_SECOND,
        runs=args.runs,
        peers=lag.BATCHED,
        rates=LAG_RATES,
        against=LAG_AGAINST,
    )
    # Say now what is missing, not after minutes.
    agents.systems(of_agents.peers)
    jobs.systems(of_jobs.peers)
    lag.systems(of_lag.peers)
    silent = argparse.Namespace(times=args.times, peers=",".join(failover.PEERS), stall_seconds=5)
    lags = lag.run(of_lag)
    rows = compare.measure(CASES, peers, Keys("uniform:10000"), seconds=args.seconds, runs=args.runs)
    return {
        "lag": lags | {"against": LAG_AGAINST},
        "compare": [row for row in rows if row["workload"] not in OVER_GRPC],
        "grpc": [row for row in rows if row["workload"] in OVER_GRPC],
        "idle": idle.run(argparse.Namespace(seconds=args.seconds * IDLE_SECONDS_PER_SECOND, peers="etcd")),
        "failover": failover.run(silent),
        "jobs": jobs.run(of_jobs),
        "overload": overload.run(
            argparse.Namespace(seconds=args.seconds * OVERLOAD_SECONDS_PER_SECOND, runs=1)
        ),
        # Last, because LangGraph and the sync client stay in this process, and would slow the other clients.
        "agents": agents.run(of_agents),
    }


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    compare.print_figures(console, figures["compare"] + figures["grpc"])
    overload.print_figures(console, args, figures["overload"])
    idle.print_figures(console, args, figures["idle"])
    lag.print_figures(console, argparse.Namespace(against=LAG_AGAINST), figures["lag"])
    failover.print_figures(console, args, figures["failover"])
    jobs.print_figures(console, args, figures["jobs"])
    agents.print_figures(console, args, figures["agents"])
