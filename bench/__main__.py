"""The command line of the benchmarks.

    python -m bench all --json bench/results.json
    python -m bench compare --workload get --concurrency 1,64 --peers etcd,redis --seconds 5 --json -
    python -m bench compare --workload put-unary --concurrency 1,64 --peers etcd
    python -m bench compare --workload put --concurrency 1 --runs 7 --against 9e859e1d
    python -m bench write --concurrency 1,64,256,1024 --seconds 5
    python -m bench features --against 9e859e1d
    python -m bench features --only queue,cache.set --seed 7
    python -m bench lone --peers etcd,redis
    python -m bench counter --peers etcd,redis
    python -m bench native
    python -m bench native --cases put,lone-get --peers etcd --runs 1 --seconds 0.5
    python -m bench native --cases many-put,secure-put --against 9e859e1d
    python -m bench idle --peers etcd
    python -m bench calls --against 9e859e1d
    python -m bench calls --cases put,watched-put --modules --trace out/calls
    python -m bench agents --json -
    python -m bench sessions
    python -m bench jobs --peers dramatiq
    python -m bench durable --engines postgres --against 9e859e1d --runs 5
    python -m bench follow
    python -m bench pages
    python -m bench memory --memories 100000 --alone
    python -m bench recall locomo10.json --embed models:embed
    python -m bench keys
    python -m bench folder
    python -m bench postgres --parts put,jobs
    python -m bench sqlite --parts calls start
    python -m bench lag --runs 3 --peers etcd-batched,etcd,release
    python -m bench lag --rates 2000,8000,12000 --runs 7 --peers etcd-batched --against 9e859e1d
    python -m bench lag --rates 2000,4000,highest --cores 1 --peers etcd-batched
    python -m bench overload --runs 3
    python -m bench failover --times 25 --peers etcd
    python -m bench fleet
    python -m bench fleet --parts burst,expiry --runs 3 --against 9e859e1d
    python -m bench growth
    python -m bench recovery --megabytes 1024
    python -m bench large --keys 300000 --runs 3
    python -m bench large --keys 131072 --value-bytes 64KiB --memory 1GiB --systems raftstate

`write` is `compare --workload put` without other systems. Exit codes: 0: measured; 1: a named system is
unknown, is not installed, did not start or failed; 2: wrong usage.
"""

from __future__ import annotations

import argparse
import signal
import sys
from typing import Any

from rich.console import Console

from bench import (
    agents,
    calls,
    compare,
    counter,
    durable,
    failover,
    features,
    fleet,
    folder,
    follow,
    growth,
    idle,
    jobs,
    keys,
    lag,
    large,
    lone,
    memory,
    native,
    overload,
    pages,
    postgres,
    recall,
    recovery,
    sessions,
    sqlite,
    suite,
)
from bench.options import output
from bench.output import commit, describe_machine, progress, write_json
from chaos.errors import UnavailableError

ALONE = {
    "all": suite,
    "features": features,
    "lone": lone,
    "counter": counter,
    "native": native,
    "idle": idle,
    "calls": calls,
    "agents": agents,
    "sessions": sessions,
    "jobs": jobs,
    "durable": durable,
    "follow": follow,
    "pages": pages,
    "memory": memory,
    "recall": recall,
    "keys": keys,
    "folder": folder,
    "postgres": postgres,
    "sqlite": sqlite,
    "lag": lag,
    "overload": overload,
    "failover": failover,
    "fleet": fleet,
    "growth": growth,
    "recovery": recovery,
    "large": large,
}
"""Measurements that return a single set of figures."""


def parse_arguments(arguments: list[str]) -> argparse.Namespace:
    """Return the parsed command line. Exits with 2 if it is wrong."""
    parser = argparse.ArgumentParser(
        prog="python -m bench", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    commands = parser.add_subparsers(dest="command", required=True)
    compare.add_arguments(commands.add_parser("compare", help=compare.HELP))
    write = commands.add_parser("write", help="measure puts on three durable local nodes")
    write.set_defaults(workload="put", peers="", against=None)
    compare.add_load_arguments(write)
    for name, module in ALONE.items():
        module.add_arguments(commands.add_parser(name, help=module.HELP))
    for command in commands.choices.values():
        command.add_argument("--json", type=output, metavar="FILE|-", help="write the figures there")
    return parser.parse_args(arguments)


def measure(console: Console, args: argparse.Namespace) -> Any:
    """Run the chosen measurement, print its figures, and return them for `--json`."""
    if args.command in ("compare", "write"):
        rows = compare.run(args)
        compare.print_figures(console, rows)
        return rows if len(rows) > 1 else rows[0]
    module = ALONE[args.command]
    progress(f"measuring {args.command}")
    figures = module.run(args)
    module.print_figures(console, args, figures)
    sizes = {name: value for name, value in vars(args).items() if name not in ("command", "json")}
    return {"workload": args.command, **sizes, "machine": describe_machine(), "commit": commit(), **figures}


def main() -> int:
    """Run the command line; returns the exit code."""
    args = parse_arguments(sys.argv[1:])
    console = Console(stderr=args.json == "-")
    # Stop all started processes, whichever signal ends this one.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        figures = measure(console, args)
    except UnavailableError as error:
        console.print(f"not measured: {error}", style="red", highlight=False, markup=False)
        return 1
    except KeyboardInterrupt:
        progress("interrupted: nothing was written")
        return 130
    if args.json:
        write_json(args.json, figures)
    return 0


if __name__ == "__main__":
    sys.exit(main())
