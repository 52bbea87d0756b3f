"""Runs random jobs under faults, and checks their effects. The exit code is 1 after a violation."""

from __future__ import annotations

import argparse
import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.system.effects.checks import violations
from tests.system.effects.play import play
from tests.system.effects.programs import FEATURES, draw_program
from tests.system.effects.report import counts, shown
from tests.system.effects.stores import ENGINES
from tests.system.effects.workers import FAULTS


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.effects", description=__doc__)
    parser.add_argument("--programs", type=int, default=200, metavar="N")
    parser.add_argument("--engine", choices=ENGINES, default="folder")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--stalls", type=int, default=2, metavar="N", help="how often the whole store stalls")
    parser.add_argument("--without", nargs="+", choices=FEATURES + FAULTS, default=[], help="leave these out")
    parser.add_argument(
        "--replay", type=int, metavar="NUMBER", help="run copies of this program, and no others"
    )
    parser.add_argument("--out", type=Path, help="a new folder in which to keep the notes and the logs")
    given = parser.parse_args(arguments)

    numbers = range(given.programs) if given.replay is None else [given.replay] * given.programs
    programs = [draw_program(f"{given.seed}/{number}", given.without) for number in numbers]
    with tempfile.TemporaryDirectory(prefix="raftstate-effects-") as folder:
        results = play(
            programs,
            (given.out or Path(folder)).resolve(),
            engine=given.engine,
            seed=given.seed,
            stalls=given.stalls,
            without=given.without,
            tell=partial(print, flush=True),
        )
        found = violations(results)

    exercised = counts(results)
    for what, count in sorted(exercised.items()):
        print(f"{count:8,} {what}")
    if found:
        print("\n".join(shown(found, results.lives)))
        print("To run one of them again, repeat the command with --replay NUMBER.")
        return 1
    needed = {"steps returned": "", "faults": "faults", "SIGTERMs": "sigterm"}
    if missing := [what for what, off in needed.items() if not exercised[what] and off not in given.without]:
        print(f"This run proves too little: it had no {' and no '.join(missing)}. Give it more programs.")
        return 1
    print(f"No violation in {len(programs):,} programs.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
