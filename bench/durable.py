"""Measures jobs with steps on each engine, beside DBOS on the same PostgreSQL and beside an earlier commit.

    lone       the time from adding a job of ten steps to its result, and its requests to the store
    many       such jobs a second, with 32 at once
    exchange   the time from sending a message to the effect of the step that follows, for a waiting job
               that has had 10 exchanges, and 300
    plain      jobs without steps a second, with 32 at once

The systems don't do the same work. A job of raftstate goes through its queue, so any worker could take it.
While it waits it holds no worker, and each message replays it. DBOS gets its fastest path: a workflow is a
plain function that runs in the thread that calls it, without a queue, and stays in memory while it waits.
Both commit every step.

Each run has an empty store and one new process, which is both client and worker. The steps do nothing. All
settings are the defaults, except that a worker runs 32 jobs at once. The systems take turns, as in `compare`.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import against, durable_client, options, savers
from bench.compare import in_turns, summary
from bench.output import describe_machine, progress
from bench.systems import OURS, parse_peers
from bench.workflows import AT_ONCE, STEPS
from chaos.errors import UnavailableError
from raftstate.supervisor import LocalCluster

HELP = "measure jobs with steps and messages, beside DBOS and an earlier commit"
ENGINES = ("postgres", "sqlite", "folder", "nodes")
CASES = ("lone", "many", "exchange", "plain")
PEERS = ("dbos",)
TIMEOUT_S = 300.0
"""A run that takes this much longer than its cases' `--seconds` counts as stuck."""
_TITLES = {
    "lone_ms": f"lone job of {STEPS} steps, ms",
    "requests": "its requests",
    "many_per_s": "such jobs/s",
    "plain_per_s": "jobs without steps/s",
}


class Subject(NamedTuple):
    """A module of `bench.workflows`, and the raftstate that it gets."""

    system: str
    code: against.Code


def _some_of(known: Sequence[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        names = text.split(",")
        if not set(names) <= set(known):
            raise argparse.ArgumentTypeError(f"got {text!r}; it must be some of {','.join(known)}")
        return list(dict.fromkeys(names))

    return parse


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    for name, known in (("engines", ENGINES), ("cases", CASES)):
        listed = ",".join(known)
        parser.add_argument(f"--{name}", type=_some_of(known), default=listed, help=f"some of {listed}")
    against.add_option(parser)
    parser.add_argument("--peers", default=",".join(PEERS), help="on PostgreSQL only; '' for none")
    parser.add_argument("--runs", type=options.positive_int, default=3, help="runs of each system")
    parser.add_argument("--seconds", type=options.positive, default=1.0, help="for lone, many and plain")
    parser.add_argument("--exchanges", type=options.numbers, default="10,300", help="that the job has had")
    parser.add_argument(
        "--one-by-one",
        action="store_true",
        help="let the job wait before every earlier message, too, instead of sending those in advance; slow",
    )


def available_peers(args: argparse.Namespace) -> list[str]:
    """Return the peers to measure. Raises `UnavailableError` that says what to install."""
    has_postgres = "postgres" in args.engines
    peers = parse_peers(args.peers, PEERS, lambda name: savers.missing_module(name) if has_postgres else None)
    if has_postgres and (missing := savers.missing_postgres() or savers.missing_module("psycopg")):
        raise UnavailableError(missing)
    return peers


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure the systems in turns on each engine, and return the figures."""
    peers = available_peers(args)
    figures = {}
    with against.versions(args.against, peers) as codes:
        ours = {name: Subject(OURS, code) for name, code in codes.items()}
        for engine in args.engines:
            others = {peer: Subject(peer, codes[OURS]) for peer in peers if engine == "postgres"}
            figures[engine] = _measure_engine(engine, ours | others, args)
    return {"figures": figures}


def _measure_engine(engine: str, subjects: dict[str, Subject], args: argparse.Namespace) -> dict[str, Any]:
    runs: dict[str, list[dict[str, float]]] = {name: [] for name in subjects}
    with ExitStack() as running:
        if engine == "postgres":
            scratch = running.enter_context(tempfile.TemporaryDirectory(prefix="raftstate-bench-"))
            server = running.enter_context(savers.postgres(Path(scratch)))
        for number, name in in_turns(list(subjects), args.runs):
            progress(f"run {number} of {args.runs}: {name} on {engine}")
            subject = subjects[name]
            with _new_database(server) if engine == "postgres" else _new_store(engine, subject) as url:
                runs[name].append(_run_once(name, subject, url, args))
    systems = {name: summary(its) for name, its in runs.items()}
    ratio = {
        name: {key: round(systems[OURS][key] / its[key], 3) for key in its["spread"]}
        for name, its in systems.items()
        if name != OURS
    }
    return {"systems": systems, "ratio": ratio}


@contextmanager
def _new_database(server: str) -> Iterator[str]:
    """Yield the URL of an empty database. It is dropped afterwards, so its vacuum can't slow the next run."""
    import psycopg

    with psycopg.connect(server, autocommit=True) as admin:
        admin.execute("create database durable")
        yield f"postgresql://{admin.info.user}:{admin.info.password}@127.0.0.1:{admin.info.port}/durable"
        admin.execute("drop database durable with (force)")


@contextmanager
def _new_store(engine: str, subject: Subject) -> Iterator[str]:
    """Yield the URL of an empty store."""
    with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch:
        if engine == "sqlite":
            yield f"sqlite:///{scratch}/state.db"
        elif engine == "folder":
            yield f"embedded:{scratch}/raftstate"
        else:
            command = subject.code.node_command
            with LocalCluster(Path(scratch, "raftstate"), nodes=3, port=0, command=command) as cluster:
                cluster.wait_for_leader()
                yield cluster.url


def _run_once(name: str, subject: Subject, url: str, args: argparse.Namespace) -> dict[str, float]:
    """Return the figures of a new process. Raises `UnavailableError` if it fails or is stuck."""
    wanted = durable_client.Run(
        subject.system, url, args.cases, args.seconds, args.exchanges, args.one_by_one
    )
    limit_s = TIMEOUT_S + len(args.cases) * args.seconds
    return against.run_with(subject.code, name, durable_client.measure, wanted._asdict(), limit_s=limit_s)


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    titles = _TITLES | {f"exchange_{had}_ms": f"exchange after {had}, ms" for had in args.exchanges}
    console.print(describe_machine())
    table = Table(
        box=SIMPLE_HEAD,
        pad_edge=False,
        collapse_padding=True,
        caption=f"Medians of the runs, and their range; rates: with {AT_ONCE} jobs at once;"
        " ratio: raftstate's median over the other's",
    )
    for column in ("engine", "case", "system"):
        table.add_column(column, no_wrap=True)
    for column in ("median", "range", "ratio"):
        table.add_column(column, justify="right")
    for engine, measured in figures["figures"].items():
        for key in measured["systems"][OURS]["spread"]:
            for name, its in measured["systems"].items():
                if key in its:
                    case = (engine, titles[key]) if name == OURS else ("", "")
                    ratio = "" if name == OURS else f"{measured['ratio'][name][key]:.2f}"
                    table.add_row(
                        *case,
                        name,
                        against.short(its[key]),
                        "-".join(map(against.short, its["spread"][key])),
                        ratio,
                    )
        table.add_section()
    console.print(table)
