"""Tests that no acknowledged write is lost: `python -m tests.proofs.prove [--minutes M] [--seed S] [--json
FILE|-]`.

It runs small clusters of three `raftstate serve` processes, one after the other. While clients write, random
events hit the nodes.

    --minutes M         start no new cluster after M minutes (1)
    --seed S            the seed of the first cluster; the next one has S + 1 (random)
    --scenario NAME     play this scenario instead, or "all" of them; may be repeated
    --list              print the names of the scenarios
    --json FILE         also write the results to FILE; -: to stdout, and the progress to stderr

The same seed gives the same events, but the timing of the processes differs. If a cluster fails, its files
are kept, and everything needed to investigate it is printed. Exit codes: 0: all checks passed; 1: a check
failed; 2: the tests could not run.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import secrets
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from subprocess import TimeoutExpired
from typing import NamedTuple, TextIO

from chaos.live.command import write
from raftstate import RaftstateError
from raftstate.cli._shared.common import interrupted_once
from tests.proofs.prove.events import Cluster, HelplessError, Player
from tests.proofs.prove.nodes import CommandFailedError
from tests.proofs.prove.schedules import SCENARIOS, Schedule, draw

LOG_TAIL_LINES = 30


class Result(NamedTuple):
    """The result of one cluster. `name`: the options that repeat it."""

    name: str
    problems: list[str]
    acknowledged: int
    seconds: float
    events: list[str]
    units: dict[str, str]
    folder: str


def main(arguments: list[str]) -> int:
    """Run the chosen scenarios, and return the exit code."""
    options = _parse(arguments)
    if options.list:
        print("\n".join(SCENARIOS))
        return 0
    lines = sys.stderr if options.json == "-" else sys.stdout
    results = []
    with interrupted_once():
        for name, seed, schedule in _chosen(options):
            results.append(_play(name, seed, schedule, lines))
    failed = [result for result in results if result.problems]
    acknowledged = sum(result.acknowledged for result in results)
    print(
        f"{len(results)} clusters, {acknowledged} acknowledged writes, {len(failed)} clusters failed"
        + "".join(f"\n  {result.name}: {result.problems[0]}" for result in failed),
        file=lines,
    )
    if options.json:
        text = json.dumps({"ok": not failed, "clusters": [result._asdict() for result in results]})
        if options.json == "-":
            print(text)
        else:
            Path(options.json).write_text(text + "\n")
    return 1 if failed else 0


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.proofs.prove",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--scenario", action="append", choices=[*SCENARIOS, "all"])
    parser.add_argument("--list", action="store_true")
    parser.add_argument("--json", metavar="FILE")
    return parser.parse_args(arguments)


def _chosen(options: argparse.Namespace) -> Iterable[tuple[str, int, Schedule]]:
    if options.scenario:
        names = SCENARIOS if "all" in options.scenario else options.scenario
        return [(f"--scenario {name}", 0, SCENARIOS[name]) for name in names]
    return _walk(secrets.randbelow(1_000_000) if options.seed is None else options.seed, options.minutes)


def _walk(seed: int, minutes: float) -> Iterator[tuple[str, int, Schedule]]:
    deadline = time.monotonic() + minutes * 60
    while True:
        yield f"--seed {seed}", seed, draw(random.Random(seed))
        seed += 1
        if time.monotonic() > deadline:
            return


def _play(name: str, seed: int, schedule: Schedule, lines: TextIO) -> Result:
    """Play a schedule on a new cluster. Keep the cluster's folder only if a check failed."""
    print(f"== {name}: configured by {schedule.way}", file=lines, flush=True)
    began_s = time.monotonic()
    events: list[str] = []

    def tell(what: str) -> None:
        events.append(f"{time.monotonic() - began_s:6.1f} s  {what}")
        print(events[-1], file=lines, flush=True)

    folder = Path(tempfile.mkdtemp(prefix="raftstate-prove-"))
    player = Player(folder, schedule, seed, tell)
    acknowledged = 0
    problems: list[str] = []
    try:
        run, verdict = asyncio.run(player.play())
        acknowledged = verdict.acknowledged
        if not verdict.valid:
            problems = verdict.reasons
            write(folder, run, verdict, about=run.scenario, command=f"python -m tests.proofs.prove {name}")
    except (RaftstateError, CommandFailedError, HelplessError, TimeoutError, TimeoutExpired) as error:
        problems = [f"{type(error).__name__}: {error}"]
    finally:
        player.cluster.close()
        if not problems:
            shutil.rmtree(folder)
    units = {node.name: node.unit() for node in player.cluster.nodes}
    seconds = round(time.monotonic() - began_s, 1)
    result = Result(name, problems, acknowledged, seconds, events, units, str(folder) if problems else "")
    if problems:
        _explain(result, player.cluster, lines)
    return result


def _explain(result: Result, cluster: Cluster, lines: TextIO) -> None:
    """Print what is needed to investigate a failure."""
    print(f"\nFAILED: python -m tests.proofs.prove {result.name}", file=lines)
    for problem in result.problems:
        print(f"  - {problem}", file=lines)
    for node in cluster.nodes:
        print(
            f"\n{node.name}: {node.unit()}",
            *node.said().splitlines()[-LOG_TAIL_LINES:],
            sep="\n  ",
            file=lines,
        )
    print(f"\nkept: {result.folder}\n", file=lines, flush=True)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
    except Exception:  # noqa: BLE001 - the traceback is printed; exit code 1 would mean a failed check
        traceback.print_exc()
        sys.exit(2)
