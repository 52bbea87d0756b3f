"""`python -m chaos explore`. Exit codes: 0: no violation; 1: a violation; 2: wrong usage."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, TextIO

import msgspec

from chaos.arguments import positive_int, why_not_written
from chaos.explore import schedule
from chaos.explore.scenarios import SCENARIOS
from chaos.explore.search import Search
from chaos.explore.walks import walk
from chaos.explore.world import Find

HELP = "search the schedules of a few Raft cores for a violation of safety; stops at the first one"

_PROGRESS_S = 10
_BOUND_MAX = 20


class Walks(NamedTuple):
    """A part of a run: one walk for each seed."""

    scenario: str
    seeds: range


class Complete(NamedTuple):
    """A part of a run: all schedules within these bounds."""

    scenario: str
    events: int
    faults: int


class Finding(msgspec.Struct):
    """A violated property, its shortened schedule, and the command that finds it again."""

    property: str
    what: str
    schedule: list[str]
    command: str


class Result(msgspec.Struct):
    """What a part has covered: `walks`, or `states` within `bounds`."""

    scenario: str
    walks: int = 0
    states: int = 0
    bounds: dict[str, int] | None = None
    cpu_s: float = 0.0
    violation: Finding | None = None


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's options."""
    parser.add_argument(
        "scenarios",
        nargs="*",
        type=_scenario,
        metavar="SCENARIO",
        help=f"default: all of {', '.join(SCENARIOS)}",
    )
    extent = parser.add_mutually_exclusive_group()
    extent.add_argument("--quick", action="store_true", help="run for seconds instead of a minute")
    extent.add_argument("--seeds", type=positive_int, metavar="N", help="run only walks, N for each scenario")
    extent.add_argument(
        "--complete",
        type=_bound,
        nargs=2,
        metavar=("EVENTS", "FAULTS"),
        help="try all schedules within these bounds; each step up takes about ten times the time and memory",
    )
    parser.add_argument("--seed-base", type=positive_int, metavar="SEED", help="the first seed (default: 1)")
    parser.add_argument(
        "--json", metavar="FILE|-", help="also write the results; -: to stdout, and the text to stderr"
    )


def run(options: argparse.Namespace) -> int:
    """Explore, print the results, and return the exit code."""
    problem = _why_refused(options)
    if problem:
        print(problem, file=sys.stderr)
        return 2
    lines = sys.stderr if options.json == "-" else sys.stdout
    results = []
    for part in _plan(options):
        results.append(_explore(part))
        _print(results[-1], lines)
        if results[-1].violation:
            break
    violations = int(results[-1].violation is not None)
    walks, states = sum(each.walks for each in results), sum(each.states for each in results)
    print(f"{'a' if violations else 'no'} violation in {walks:,} walks and {states:,} states", file=lines)
    text = json.dumps({"violations": violations, "parts": msgspec.to_builtins(results)}, indent=2) + "\n"
    if options.json == "-":
        sys.stdout.write(text)
    elif options.json is not None:
        Path(options.json).write_text(text, "utf-8")
    return violations


def _scenario(name: str) -> str:
    if name not in SCENARIOS:
        raise argparse.ArgumentTypeError(f"there is no scenario {name!r}; choose from {', '.join(SCENARIOS)}")
    return name


def _bound(text: str) -> int:
    if not text.isdecimal() or int(text) > _BOUND_MAX:
        raise argparse.ArgumentTypeError(f"must be a number from 0 to {_BOUND_MAX}, and was {text}")
    return int(text)


def _why_refused(options: argparse.Namespace) -> str:
    if options.complete and not options.scenarios:
        return "--complete needs a scenario, as in: python -m chaos explore elections --complete 3 2"
    if options.complete and options.seed_base:
        return "--complete uses no seeds; leave out --seed-base"
    return why_not_written(options.json)


def _plan(options: argparse.Namespace) -> Sequence[Walks | Complete]:
    names, first = options.scenarios or list(SCENARIOS), options.seed_base or 1
    if options.complete:
        return [Complete(name, *options.complete) for name in names]
    parts: list[Walks | Complete] = []
    for name in names:
        count = options.seeds or (SCENARIOS[name].quick_walks if options.quick else SCENARIOS[name].walks)
        parts.append(Walks(name, range(first, first + count)))
    if "elections" in names and not options.seeds:
        parts.append(Complete("elections", events=2 if options.quick else 3, faults=1))
    return parts


def _explore(part: Walks | Complete) -> Result:
    scenario, result, began_s = SCENARIOS[part.scenario], Result(part.scenario), time.process_time()
    if isinstance(part, Complete):
        search = Search(scenario, part.events, part.faults, _progress(part.scenario, "states"))
        find = search.run()
        result.states, result.bounds = len(search.seen), {"events": part.events, "faults": part.faults}
        if find:
            result.violation = _finding(part.scenario, find, f"--complete {part.events} {part.faults}")
    else:
        progress = _progress(part.scenario, f"of {len(part.seeds):,} walks")
        for seed in part.seeds:
            find = walk(scenario, seed)
            result.walks += 1
            if find:
                result.violation = _finding(part.scenario, find, f"--seeds 1 --seed-base {seed}")
                break
            progress(result.walks)
    result.cpu_s = round(time.process_time() - began_s, 1)
    return result


def _finding(scenario: str, find: Find, options: str) -> Finding:
    violation, rounds = schedule.shrink(SCENARIOS[scenario], find)
    command = f"python -m chaos explore {scenario} {options}"
    what = str(violation).removeprefix(f"{violation.invariant}: ")
    return Finding(violation.invariant, what, schedule.describe(rounds), command)


def _progress(scenario: str, unit: str) -> Callable[[int], None]:
    """Return a function that prints a count, unless it has just done so."""
    printed_s = time.monotonic()

    def show(count: int) -> None:
        nonlocal printed_s
        if time.monotonic() - printed_s >= _PROGRESS_S:
            printed_s = time.monotonic()
            print(f"  {scenario}: {count:,} {unit} so far", file=sys.stderr, flush=True)

    return show


def _print(result: Result, lines: TextIO) -> None:
    found = result.violation
    extent = f"{result.states:,} states" if result.bounds else f"{result.walks:,} walks"
    if result.bounds and not found:
        extent += ", complete for events <= {events} and faults <= {faults}".format_map(result.bounds)
    print(f"{result.scenario:<12}{'VIOLATED' if found else 'ok'}  {extent}, {result.cpu_s} CPU s", file=lines)
    if found:
        for line in ("n1 leads term 2", *found.schedule, f"=> {found.property}: {found.what}"):
            print(f"  {line}", file=lines)
        print(f"repeat it with: {found.command}", file=lines)
    lines.flush()
