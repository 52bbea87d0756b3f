"""Measures what a large store costs to run, beside etcd: three nodes each, with random keys and values.

    fill      always runs. Then a node's folder and anonymous memory are measured. The bytes written for a put
              are those of one node: in the fill's last tenth ("late"), and in all of it ("mean"). The device
              also counts other programs, so run nothing else
    restart   from a follower's start after kill -9 until it answers a linearizable read
    scan      of all keys
    join      a wiped member, under load, until it answers a linearizable read. Then its data are verified
    replace   the same, after an operator has told the cluster that the member is lost. etcd always needs
              that. raftstate doesn't, but then waits 5 s before it lets an empty node in
    compact   after a tenth of the keys was overwritten, until all nodes have deleted the history
    backup    the command
    restore   the command, until the new node answers a read. Then its data are verified. It needs a backup
    lag       the load alone ("steady"). For raftstate, also restart, compact and backup again under the load,
              each repeated until there are --samples

The load overwrites 2,000 random keys a second, or 4 MiB if that is less. CPU time is that of all nodes, the
commands and the client. It includes child processes, as memory does, which is sampled ten times a second.
The files are in TMPDIR. `python -m bench.large.record` adds the output of --json to the manual's figures.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import against
from bench.compare import in_turns
from bench.large import etcd, tables, trial
from bench.large.cgroups import memory_groups
from bench.large.data import KEYS_DEFAULT, VALUE_BYTES_DEFAULT, load_per_s
from bench.options import positive, positive_int, size_bytes
from bench.output import progress
from bench.systems import OURS, parse_peers
from chaos.errors import UnavailableError

HELP = "measure restarts, new members, compaction and backups of a large store, beside etcd"
SYSTEMS = (OURS, "etcd")
SAMPLES_DEFAULT = 500
KEYS_MIN = 10
VALUE_BYTES_MIN, VALUE_BYTES_MAX = 8, 1 << 20
COPIES = 5
"""The least room that a run needs, in copies of the values: three nodes, and two snapshots or backups."""
_PAIRED = {
    "join_s": "join s",
    "compact_cpu_s": "compaction CPU s",
    "backup_s": "backup s",
    "restore_s": "restore s",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.description, parser.formatter_class = __doc__, argparse.RawDescriptionHelpFormatter
    add = parser.add_argument
    add("--keys", type=_keys, default=KEYS_DEFAULT, help="default: %(default)s")
    add(
        "--value-bytes", type=_value_bytes, default=VALUE_BYTES_DEFAULT, help="such as 256 (default) or 64KiB"
    )
    add(
        "--memory",
        type=size_bytes,
        help="such as 1GiB: a limit, with page cache, for each node and command of raftstate (needs root)",
    )
    add("--systems", default=",".join(SYSTEMS), help="comma-separated; default: %(default)s")
    add("--parts", type=_parts, default=list(trial.PARTS), help="comma-separated; default: all; '': the fill")
    add("--runs", type=positive_int, default=1, help="runs of each system")
    add(
        "--samples",
        type=positive_int,
        default=SAMPLES_DEFAULT,
        help="the least times for a p99 of the lag, taken at 50 a second; default: %(default)s",
    )
    add("--load-seconds", type=positive, default=900.0, help="the longest load; default: %(default)s")
    against.add_option(parser)


def _keys(text: str) -> int:
    if positive_int(text) < KEYS_MIN:
        raise argparse.ArgumentTypeError(f"got {text!r}; it must be at least {KEYS_MIN}")
    return int(text)


def _value_bytes(text: str) -> int:
    size = size_bytes(text)
    if not VALUE_BYTES_MIN <= size <= VALUE_BYTES_MAX:
        raise argparse.ArgumentTypeError(f"got {text!r}; it must be from {VALUE_BYTES_MIN} to 1MiB")
    return size


def _parts(text: str) -> list[str]:
    parts = [part for part in text.split(",") if part not in ("", "fill")]
    if not set(parts) <= set(trial.PARTS):
        raise argparse.ArgumentTypeError(f"got {text!r}; the parts are {', '.join(trial.PARTS)}")
    return parts


def systems(text: str) -> list[str]:
    """Return the systems to measure. Raises `UnavailableError` that says what is missing."""
    names = parse_peers(text, SYSTEMS, lambda name: None if name == OURS else etcd.missing())
    if not names:
        raise UnavailableError(f"--systems names no system; known: {', '.join(SYSTEMS)}")
    return [name for name in SYSTEMS if name in names]


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure the systems in turns, and return the figures."""
    names = systems(args.systems)
    if args.against and OURS not in names:
        raise UnavailableError(f"--against compares with {OURS}; add that to --systems")
    _require_room(COPIES * args.keys * args.value_bytes)
    options = {name: getattr(args, name) for name in trial.Plan._fields}
    runs: dict[str, list[dict[str, float]]] = defaultdict(list)
    settings = {}
    with against.versions(args.against, SYSTEMS) as codes:
        for number, name in in_turns([*names, *(name for name in codes if name != OURS)], args.runs):
            progress(f"run {number} of {args.runs}: {name}, {tables.describe_size(vars(args))}")
            # These belong to this process, so that they are removed even if the run's process is killed.
            with (
                tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch,
                memory_groups(args.memory if name in codes else None) as groups,
            ):
                code = codes.get(name, codes[OURS])
                measured = against.run_with(code, name, trial.measure, name, options, scratch, groups)
            runs[name].append(measured["figures"])
            settings[name] = measured["settings"]
    figures = {"load_per_s": load_per_s(args.value_bytes), **summarize(runs, settings)}
    if args.against:
        figures["pairs"] = against.pairs(runs[OURS], runs[args.against])
    return figures


def _require_room(needed_bytes: int) -> None:
    folder = tempfile.gettempdir()
    free_bytes = shutil.disk_usage(folder).free
    if free_bytes < needed_bytes:
        raise UnavailableError(
            f"this needs at least {needed_bytes / 1e9:,.1f} GB, and {folder} has {free_bytes / 1e9:,.1f} GB"
            " free; choose a smaller size, or set TMPDIR"
        )


def summarize(runs: dict[str, list[dict[str, float]]], settings: dict[str, str]) -> dict[str, Any]:
    """Return each system's medians with their ranges, and the ratios of raftstate's costs to the others'."""
    medians = {name: _medians(its) | {"settings": settings[name]} for name, its in runs.items()}
    ours = medians.get(OURS, {})
    costs = [figure for figure in ours if figure.endswith(("_s", "_ms", "_mb", "_kb"))]
    costs = [figure for figure in costs if not figure.endswith("_per_s")]
    ratios = {
        name: {figure: round(ours[figure] / its[figure], 3) for figure in costs if its.get(figure, 0) > 0}
        for name, its in medians.items()
        if ours and name != OURS
    }
    return {"systems": medians, "ratio": ratios}


def _medians(runs: Sequence[dict[str, float]]) -> dict[str, Any]:
    values = {figure: [round(run[figure], 3) for run in runs] for figure in runs[0]}
    medians = {figure: round(statistics.median(each), 3) for figure, each in values.items()}
    return {**medians, "spread": {figure: [min(each), max(each)] for figure, each in values.items()}}


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    runs = "one run" if args.runs == 1 else f"medians and ranges of {args.runs} runs"
    _print(console, f"{tables.describe_size(vars(args))}; {runs}", tables.costs(figures))
    _print(console, None, tables.peaks(figures))
    _print(console, f"the lag under {figures['load_per_s']:,} writes a second", tables.lags(figures))
    if args.against:
        paired = {figure: title for figure, title in _PAIRED.items() if figure in figures["pairs"]}
        title = f"{OURS}/{args.against}, and their ratio"
        against.print_pairs(console, title, figures["pairs"], paired or {"fill_s": "fill s"})
    for caveat in tables.caveats(vars(args) | figures):
        console.print(caveat, highlight=False)


def _print(console: Console, title: str | None, rows: tables.Rows) -> None:
    table = Table(rows.headings[0], title=title, box=SIMPLE_HEAD, pad_edge=False, collapse_padding=True)
    for heading in rows.headings[1:]:
        table.add_column(heading, justify="right")
    for row in rows.rows:
        table.add_row(*row)
    if rows.rows:
        console.print(table)
