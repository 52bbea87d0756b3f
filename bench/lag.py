"""Measures the lag: the time from a write's acknowledgement until a follower shows it.

The probe of `raftstate lag` times single writes, while another process writes at a share of the highest load.
That is the load which 4,096 writers reach beside the same probe. Each run starts a system afresh, the systems
take turns, and the times of all runs are pooled. `spread` has the lowest and the highest figure of a run.

    raftstate      idle, at 50 % and 80 % of its highest load, with more than it can carry, and at the highest
    etcd-batched   at the same rates and at its own highest, with concurrent puts in one transaction
    etcd           with a call for each put, at shares of its own highest load, in one run
    release        raftstate 0.8.0, at the same rates, in one run

An overloaded leader may answer so late that its follower shows a write first. That counts as a lag of 0, and
can hold for a whole run of etcd. The time from the sending is not flattered by that.

A share rises with every gain in speed. `--rates` gives all systems the same fixed rates instead. `--against`
adds a commit with the loads of raftstate, and compares each of its runs with raftstate's of the same number.
"""

from __future__ import annotations

import argparse
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import against, lag_run
from bench.compare import in_turns
from bench.folder import unpack_release
from bench.options import numbers, positive, positive_int
from bench.output import progress
from bench.processes import on_cores
from bench.systems import OURS, etcd, parse_peers
from chaos.live.released import RELEASE
from raftstate.admin.lag_probe import summary

HELP = "measure how soon a follower shows a write, beside etcd"
BATCHED, RELEASED = "etcd-batched", "release"
PEERS = (BATCHED, "etcd", RELEASED)
HIGHEST = "highest"
SHARES = {"idle": 0.0, "load50": 0.5, "load80": 0.8, "overload": 1.5, HIGHEST: None}
STOLEN_PERCENT_MAX = 2
REACHED_SHARE_MIN = 0.95
_CAUSES = "cpu_wait_ms_per_s", "shown_first_percent", "disk_mb_per_s"
_PAIRED = {
    "after_acknowledgement_p99_ms": "lag p99",
    "watch_p99_ms": "watch p99",
    "propagation_p99_ms": "sent p99",
    "acknowledged_p99_ms": "write p99",
    "load_per_s": "writes/s",
}


class Subject(NamedTuple):
    """A system. `client`: the one of `load_client.CLIENTS` that loads it. `loads`: of `SHARES`, which are
    shares of the highest load of the system `rated_by`.
    """

    client: str
    rated_by: str
    loads: tuple[str, ...] = ("load50", "load80")
    is_repeated: bool = True


SUBJECTS = {
    OURS: Subject(OURS, OURS, tuple(SHARES)),
    BATCHED: Subject(BATCHED, OURS, ("load50", "load80", HIGHEST)),
    "etcd": Subject("etcd", "etcd", ("idle", "load50", "load80"), is_repeated=False),
    RELEASED: Subject(OURS, OURS, is_repeated=False),
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--seconds", type=positive, default=12.0, help="duration of each load in a run")
    parser.add_argument("--runs", type=positive_int, default=1, help="runs of each system")
    parser.add_argument("--peers", default="", help=f"comma-separated, of: {', '.join(PEERS)}")
    parser.add_argument(
        "--rates",
        type=_rates,
        help=f"comma-separated writes a second or `{HIGHEST}`, instead of shares of the highest load",
    )
    parser.add_argument("--cores", type=positive_int, help="keep all servers and clients on so many cores")
    against.add_option(parser)


def _rates(text: str) -> list[int | None]:
    return [None if word == HIGHEST else numbers(word)[0] for word in text.split(",")]


def systems(peers: str) -> list[str]:
    """Return the systems to measure. Raises `UnavailableError` that says what is missing."""
    names = parse_peers(peers, PEERS, lambda name: None if name == RELEASED else etcd.missing())
    if RELEASED in names:
        with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch:
            unpack_release(Path(scratch) / "code", RELEASE)
    return [OURS, *names]


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure the systems in turns, and return the figures."""
    peers = systems(args.peers)[1:]
    runs: dict[str, dict[str, list[dict[str, Any]]]] = defaultdict(lambda: defaultdict(list))
    highest: dict[str, float] = {}
    with against.versions(args.against, peers) as codes, on_cores(args.cores) as cores:
        for number, name in in_turns([*codes, *peers], args.runs):
            subject = SUBJECTS[OURS if name in codes else name]
            if number > 1 and not subject.is_repeated:
                continue
            finds_highest = not args.rates and subject.rated_by not in highest
            loads = _loads(subject, args, highest.get(subject.rated_by, 1.0))
            progress(f"run {number} of {args.runs}: {name}, {', '.join(loads)}")
            is_release = name == RELEASED and name not in codes
            wanted = subject.client, is_release, list(loads.values()), args.seconds if finds_highest else None
            measured = against.run_with(codes.get(name, codes[OURS]), name, lag_run.measure, *wanted)
            if finds_highest:
                highest[name] = measured["highest"]
            for load, each in zip(loads, measured["loads"], strict=True):
                runs[name][load].append(each)
    figures = {
        "release": RELEASE,
        "cores": cores,
        "highest_per_s": {name: round(per_s) for name, per_s in highest.items()},
        "systems": {
            name: {load: pooled(each) | {"spread": spread(each)} for load, each in its.items()}
            for name, its in runs.items()
        },
    }
    if args.against:
        figures["pairs"] = {
            load: against.pairs(_of_each(ours), _of_each(runs[args.against][load]))
            for load, ours in runs[OURS].items()
        }
    return figures


def _loads(
    subject: Subject, args: argparse.Namespace, highest: float
) -> dict[str, tuple[float | None, float]]:
    """Return the writes per second of each load (None: the highest), and its seconds."""
    if args.rates:
        return {HIGHEST if rate is None else f"rate{rate}": (rate, args.seconds) for rate in args.rates}
    loads = {}
    for load in subject.loads:
        share = SHARES[load]
        seconds = args.seconds / 2 if load in ("idle", "overload") else args.seconds
        loads[load] = None if share is None else share * highest, seconds
    return loads


def pooled(runs: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the figures of some runs under one load together."""
    total = {name: sum(run[name] for run in runs) for name in runs[0] if name != "times_ms"}
    times_ms = {kind: [ms for run in runs for ms in run["times_ms"][kind]] for kind in runs[0]["times_ms"]}
    lags_ms = times_ms["after_acknowledgement_ms"]
    return {
        "load_per_s": round(total["acknowledged"] / total["load_s"]),
        "unwritten": total["unwritten"],
        "disk_mb_per_s": round(total["disk_bytes"] / total["seconds"] / 1e6, 2),
        "stolen_percent": round(100 * total["stolen_s"] / total["seconds"], 1),
        "cpu_wait_ms_per_s": round(1_000 * total["cpu_wait_s"] / total["seconds"]),
        "shown_first_percent": round(100 * lags_ms.count(0) / len(lags_ms)),
        "writes": len(times_ms["propagation_ms"]),
        **{kind: summary(times) for kind, times in times_ms.items() if times},
    }


def spread(runs: Sequence[dict[str, Any]]) -> dict[str, list[float]]:
    """Return the lowest and the highest value that a single run had, of the lag's p99 and of the rate."""
    rows = [pooled([run]) for run in runs]
    figures = {
        "p99_ms": [row["after_acknowledgement_ms"]["p99"] for row in rows],
        "load_per_s": [row["load_per_s"] for row in rows],
    }
    return {name: [min(values), max(values)] for name, values in figures.items()}


def _of_each(runs: Sequence[dict[str, Any]]) -> list[dict[str, float]]:
    """Return the figures of each run that are compared in pairs."""
    kinds = ("propagation", "after_acknowledgement", "watch", "acknowledged", "bound")
    return [
        {f"{kind}_{rank}_ms": row[f"{kind}_ms"][rank] for kind in kinds for rank in ("p50", "p99")}
        | {"load_per_s": row["load_per_s"]}
        for row in (pooled([run]) for run in runs)
    ]


def _table(columns: Sequence[str], caption: str) -> Table:
    table = Table("system", "load", box=SIMPLE_HEAD, pad_edge=False, collapse_padding=True, caption=caption)
    for column in columns:
        table.add_column(column, justify="right", overflow="fold")
    return table


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    times = _table(
        ("writes/s", "p50", "p99", "range", "watch", "sent", "bound"),
        "p50 and p99 of the lag: ms from a write's acknowledgement until reads at a follower show it."
        " Range: of the runs' p99. Further p99s: the lag by a watch; from the sending; the age that reads"
        " promised",
    )
    causes = _table(
        ("CPU wait, ms/s", "shown first, %", "disks, MB/s"),
        "CPU wait: how long the threads of one node were ready, but got no CPU. Shown first: writes that the"
        " follower showed before their acknowledgement, which counts as a lag of 0",
    )
    for name, loads in figures["systems"].items():
        for load, row in loads.items():
            lag = row["after_acknowledgement_ms"]
            others = (row.get(f"{kind}_ms", {}).get("p99") for kind in ("watch", "propagation", "bound"))
            further = ("" if cell is None else f"{cell:.1f}" for cell in others)
            lags = f"{lag['p50']:.1f}", f"{lag['p99']:.1f}", "{:.0f}-{:.0f}".format(*row["spread"]["p99_ms"])
            times.add_row(name, load, f"{row['load_per_s']:,}", *lags, *further)
            causes.add_row(name, load, *(f"{row[each]:,}" for each in _CAUSES))
    console.print(times)
    console.print(causes)
    for load, compared in figures.get("pairs", {}).items():
        against.print_pairs(console, f"{load}: {OURS}/{args.against}, and their ratio", compared, _PAIRED)
    for name, loads in figures["systems"].items():
        for load, row in loads.items():
            if load not in SHARES and row["load_per_s"] < REACHED_SHARE_MIN * int(load.removeprefix("rate")):
                console.print(f"{name} reached only {row['load_per_s']:,} writes/s at {load}.")
    stolen = max(row["stolen_percent"] for loads in figures["systems"].values() for row in loads.values())
    if stolen >= STOLEN_PERCENT_MAX:
        console.print(f"The machine's host took up to {stolen:.0f} % of its CPU time; that raises the lags.")
    for name, per_s in figures["highest_per_s"].items():
        console.print(f"highest load of {name}: {per_s:,} writes/s")
