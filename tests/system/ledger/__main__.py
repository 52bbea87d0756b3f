"""Runs jobs through deploys and faults, and judges their ledgers. The exit code is 1 if one is wrong."""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from raftstate.errors import FailedPreconditionError
from tests.system.ledger.cases import Case, all_cases, quick_cases, sample
from tests.system.ledger.judge import SOUND, VERDICTS
from tests.system.ledger.runner import Result, holds_compared, regressions, run_apart, run_here

_STORIES_MAX = 5


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.system.ledger", description=__doc__)
    add = parser.add_argument
    add(
        "--match",
        nargs="+",
        default=[],
        metavar="TEXT",
        help="a full name, or texts that a name must all have",
    )
    add("--one-in", type=int, default=1, metavar="N", help="run a fixed sample of this share")
    add("--quick", action="store_true", help="run a case of each shape, edit and fault")
    add("--lanes", type=int, default=8, metavar="N", help="how many cases overlap in a process")
    add("--processes", type=int, default=1, metavar="N")
    add("--json", type=Path, metavar="FILE", help="write the results to this file")
    add("--reuse", type=Path, metavar="FILE", help="take the results from the --json of an earlier run")
    add("--against", metavar="COMMIT", help="fail if a ledger is wrong now, but right on this commit")
    add("--share", type=Path, help=argparse.SUPPRESS)  # a child's file: it has names, and gets results
    return parser.parse_args()


def _chosen(given: argparse.Namespace) -> list[Case]:
    cases = all_cases()
    named = [case for case in cases if case.name in given.match]
    cases = named or [case for case in cases if all(text in case.name for text in given.match)]
    return quick_cases(cases) if given.quick else sample(cases, given.one_in)


def _details(name: str, result: Result, with_story: bool) -> Iterator[str]:
    yield f"\n{name}\n    {result['verdict']}\n    ledger: {', '.join(result['ledger']):.400}"
    if with_story:
        yield from (f"    {line}" for line in result["story"])


def _table(cases: list[Case], results: dict[str, Result]) -> Iterator[str]:
    rows: dict[str, Counter[str]] = defaultdict(Counter)
    for case in cases:
        rows[case.shape.name][results[case.name]["verdict"].partition(":")[0]] += 1
    rows["all"] = sum(rows.values(), Counter())
    yield f"\n{'':32}" + "".join(f"{each:>9}" for each in VERDICTS)
    for name, counts in rows.items():
        yield f"{name:32}" + "".join(f"{counts[each] or '.':>9}" for each in VERDICTS)


def _is_no_worse(given: argparse.Namespace, cases: list[Case], results: dict[str, Result]) -> bool:
    from chaos.live.released import released_command  # not at the top, which also runs on that commit

    with tempfile.TemporaryDirectory(prefix="raftstate-ledger-") as folder:
        code = Path(folder, "release")
        try:
            released_command(code, given.against)
        except (FailedPreconditionError, FileNotFoundError) as error:
            print(f"SKIPPED the comparison with {given.against}: {error}")
            return True
        run_release = partial(run_apart, lanes=given.lanes, processes=given.processes, code=code)
        released = run_release(cases)
        worse = regressions(cases, results, released, run_release)
    # The load can decide which task gets a cancel. So give this code the same small run.
    again = run_apart(worse, given.lanes, given.processes) if worse else {}
    worse = [case for case in worse if again[case.name]["verdict"] not in SOUND]
    for case in worse:
        print(*_details(f"WORSE: {case.name}", results[case.name], with_story=False))
    print(f"\nOn {given.against}, with its safe options:", list(_table(cases, released))[-1], sep="\n")
    print(holds_compared(cases, results, released))
    print(f"{len(worse):,} cases always have a right ledger on {given.against}, and not now")
    return not worse


def main() -> int:
    given, began_s = _arguments(), time.monotonic()
    if given.share:
        by_name = {case.name: case for case in all_cases()}
        share = [by_name[name] for name in json.loads(given.share.read_text())]
        given.share.write_text(json.dumps(run_here(share, given.lanes)))
        return 0

    cases = _chosen(given)
    if given.reuse:
        results = json.loads(given.reuse.read_text())
        cases = [case for case in cases if case.name in results]
    elif given.processes > 1:
        results = run_apart(cases, given.lanes, given.processes)
    else:
        results = run_here(cases, given.lanes)
    if not cases:
        print("No case has such a name.")
        return 2
    if given.json:
        given.json.write_text(json.dumps(results, indent=1))

    wrong = [case for case in cases if results[case.name]["verdict"].startswith("wrong")]
    for case in cases if len(cases) == 1 else wrong:
        # A case that goes wrong only by chance can't tell its story in a second run.
        print(*_details(case.name, results[case.name], with_story=len(wrong) <= _STORIES_MAX), sep="\n")
    print(*_table(cases, results), sep="\n")
    took = f"{time.monotonic() - began_s:.0f} s, and {sum(os.times()[:4]):.0f} s of CPU"
    print(f"{len(wrong):,} of {len(cases):,} cases are wrong, in {took}")
    if len(wrong) > _STORIES_MAX:
        print("To see the story of a case, add --match with its full name.")
    is_no_worse = given.against is None or _is_no_worse(given, cases, results)
    return 0 if is_no_worse and not wrong else 1


if __name__ == "__main__":
    sys.exit(main())
