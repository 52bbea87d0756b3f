"""Measures a fleet of programs on three nodes. Each program is a client with connections of its own.

A service registers a key with a TTL of 10 s, watches the settings, and makes a put or a get about once a
minute. Every twentieth also holds a lock. CPU time and memory are those of the three nodes together.
"""

from __future__ import annotations

import argparse
import resource
import shutil
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import against
from bench.fleet import tables
from bench.fleet.clusters import ETCD
from bench.fleet.one_run import Result, measure
from bench.fleet.parts import PARTS, ROUND_S
from bench.options import positive, positive_int
from bench.output import progress
from bench.systems import OURS, parse_peers
from chaos.errors import UnavailableError

HELP = "measure a thousand programs on one cluster, beside etcd"
PROGRAMS_DEFAULT = 1_000
_FILES_EACH, _FILES_SPARE = 4, 1_024
"""The leader, and a process with half of the programs, each need up to four files for a program."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.description, parser.formatter_class = __doc__, argparse.RawDescriptionHelpFormatter
    about = (f"  {name:9}{part.describe(PROGRAMS_DEFAULT)}" for name, part in PARTS.items())
    parser.epilog = "\n".join(["parts:", *about])
    usual = [name for name in PARTS if name != "hold"]
    parser.add_argument("--parts", type=_parts, default=usual, help="with commas, or `all` (all but hold)")
    parser.add_argument(
        "--programs",
        type=positive_int,
        default=PROGRAMS_DEFAULT,
        help="of the part fleet; the others scale with it",
    )
    parser.add_argument("--peers", default=ETCD, help="etcd, or empty for none")
    parser.add_argument("--runs", type=positive_int, default=1, help="of each system, in turns (1)")
    parser.add_argument("--rounds", type=positive_int, default=2, help="of renewals while a fleet idles (2)")
    parser.add_argument(
        "--wait",
        type=positive,
        default=30.0,
        help="seconds for 1,000 programs to start, or for an answer (30)",
    )
    against.add_option(parser)


def _parts(text: str) -> list[str]:
    names = list(PARTS if text == "all" else dict.fromkeys(text.split(",")))
    if not PARTS.keys() >= set(names):
        raise argparse.ArgumentTypeError(f"got {text!r}; it must be `all`, or some of {','.join(PARTS)}")
    return names


def available_peers(args: argparse.Namespace) -> list[str]:
    """Return the peers. Raises `UnavailableError` if one is missing, or the limit of files is too low."""
    peers = parse_peers(args.peers, [ETCD])
    if peers and "tls" in args.parts and not shutil.which("etcdctl"):
        raise UnavailableError("etcdctl is not installed (Debian: apt-get install etcd-client)")
    programs = max((PARTS[name].size(args.programs) for name in args.parts if name != "expiry"), default=0)
    needed = _FILES_EACH * programs + _FILES_SPARE
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < needed:
        raise UnavailableError(
            f"{programs:,} programs need {needed:,} open files in a process, but the hard limit is {hard:,};"
            " raise it (ulimit -Hn), or give fewer --programs"
        )
    return peers


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure; return the figures of each system and part, and the ratios."""
    peers = available_peers(args)
    with against.versions(args.against, [ETCD]) as versions:
        codes = versions | {peer: against.Code(node_command=[peer]) for peer in peers}
        systems: dict[str, dict[str, Any]] = {name: {} for name in codes}
        for part in args.parts:
            plan = PARTS[part].size(args.programs), args.rounds * ROUND_S, args.wait
            results: dict[str, list[Result]] = {
                name: [] for name in codes if (name, part) != (ETCD, "workers")
            }
            for number in range(1, args.runs + 1):
                for name in results if number % 2 else reversed(results):
                    progress(f"{name}, run {number} of {args.runs}: {PARTS[part].describe(args.programs)}")
                    code, system = codes[name], ETCD if name == ETCD else OURS
                    results[name].append(
                        against.run_with(code, name, measure, system, code.node_command, part, *plan)
                    )
            for name, its in results.items():
                systems[name][part] = tables.combine(its)
    return {"programs": args.programs, "systems": systems, "ratios": tables.ratios(systems)}


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    first, *others = tables.headings(figures)
    table = Table(
        first,
        title="A fleet: lower is better; CPU and memory are of all three nodes",
        box=SIMPLE_HEAD,
        pad_edge=False,
        collapse_padding=True,
    )
    for heading in others:
        table.add_column(heading.replace(" ", "\n"), justify="right", overflow="fold")
    for title, lines in tables.sections(figures):
        table.add_row(title, style="bold")
        for label, *cells in lines:
            table.add_row(f"  {label}", *cells)
        table.add_section()
    console.print(table)
    for caveat in tables.caveats(figures):
        console.print(caveat, highlight=False, markup=False)
