"""Runs mutants: `python -m tests.mutants [--dry-run] [--only N,M] [--by unit|sim|any] [--json FILE|-]`.

For each chosen case, the runner copies the product and puts the case's bug back. The mutant counts as caught
if an assertion or an invariant then fails. Any other exception, a crash or a timeout does not count. First,
the runner lists the mutants that no longer fit the changed product, and makes sure that all checks pass on
the unchanged one. A mutant must also work as long as there are no faults.

    --dry-run     only list the mutants that no longer fit
    --only N,M    run only these cases; default: all that have a mutant
    --sample N    run only N of these, chosen by --draw TEXT; another TEXT chooses other cases
    --by          unit: run the tests that the mutant names, some seconds each; sim: run the simulator, always
                  with the same seeds; any: run the tests, and then the simulator if they did not catch it
    --json FILE   also write the results to FILE; -: to stdout, and the progress to stderr

The last line is `N/M caught`, or with --dry-run `N/M fit`. A mutant whose test is skipped here, for example
because it needs root, is listed as skipped and is not counted. Exit codes: 0: all; 1: not all; 2: no mutant
could run.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import signal
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, TextIO

from tests.proofs.cases import CASES, find
from tests.proofs.mutants import MUTANTS, tree
from tests.proofs.mutants.mutant import Mutant, apply, catching_test, misfit
from tests.proofs.mutants.tree import Outcome, Verdict

_DETAIL_CHARACTERS = 160


class Result(NamedTuple):
    """The result of a case. `cpu_s`: the processor time of all its checks, in seconds."""

    case: int
    what: str
    verdict: Verdict
    detail: str
    cpu_s: float


def main(arguments: list[str]) -> int:
    """Run the chosen mutants, and return the exit code."""
    options = _parse(arguments)
    lines = sys.stderr if options.json == "-" else sys.stdout
    with tempfile.TemporaryDirectory(prefix="raftstate-mutants-") as folder:
        work = Path(folder)
        base = tree.copy_tree(tree.ROOT, work / "base")
        simulates = options.by != "unit"
        by_case = {mutant.case: mutant for mutant in MUTANTS}
        only = options.only or sorted(by_case)
        if options.sample is not None:
            only = sorted(random.Random(options.draw).sample(only, min(options.sample, len(only))))
        chosen = [by_case[case] for case in only if case in by_case]
        misfits = _list_misfits(chosen, base)
        if options.dry_run:
            print(f"{len(chosen) - len(misfits)}/{len(chosen)} fit")
            return 1 if misfits else 0
        chosen = [mutant for mutant in chosen if mutant.case not in misfits]
        if not chosen:
            print("none of these cases has a mutant that can run", file=sys.stderr)
            return 2
        first = f"first, the checks of {len(chosen)} mutants run on the unchanged product"
        if simulates:
            first += (
                f", with {tree.SIM_SEEDS} seeds of the simulator; this takes minutes, less with --by unit"
            )
        print(first, file=sys.stderr, flush=True)
        problem = _check_base(base, chosen, work, unit=options.by != "sim", sim=simulates)
        if problem:
            print(f"the checks fail on the unchanged product: {problem}", file=sys.stderr)
            return 2
        print("the checks pass on the unchanged product", file=lines, flush=True)
        results = []
        for case in only:
            if case in misfits:
                results.append(Result(case, by_case[case].what, Verdict.DOES_NOT_APPLY, misfits[case], 0.0))
            else:
                results.append(_judge(case, by_case.get(case), base, work, options.by, simulates=simulates))
            _print(results[-1], lines)
    if options.only is None and options.sample is None:
        missing = [str(case) for case in range(1, CASES + 1) if case not in by_case]
        print(f"cases without a mutant: {', '.join(missing) or 'none'}", file=lines)
    return _report(results, options.json, lines)


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.mutants", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--dry-run", action="store_true")
    parser.add_argument("--only", type=_cases, metavar="N,M")
    parser.add_argument("--sample", type=int, metavar="N")
    parser.add_argument("--draw", default="", metavar="TEXT")
    parser.add_argument("--by", choices=("unit", "sim", "any"), default="any")
    parser.add_argument("--json", metavar="FILE|-")
    return parser.parse_args(arguments)


def _cases(text: str) -> list[int]:
    try:
        cases = sorted({int(part) for part in text.split(",")})
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"must be numbers with commas between them, like 7,8; got {text!r}"
        ) from None
    if not all(1 <= case <= CASES for case in cases):
        raise argparse.ArgumentTypeError(f"the cases are 1 to {CASES}; got {text!r}")
    return cases


def _list_misfits(chosen: Sequence[Mutant], base: Path) -> dict[int, str]:
    """Print which mutants no longer fit the product; return the reason for each of their cases."""
    tests = find(base)
    reasons = {mutant.case: misfit(mutant, base, tests) for mutant in chosen}
    misfits = {case: reason for case, reason in reasons.items() if reason}
    for case, reason in misfits.items():
        print(f"the mutant of case {case} does not fit the product any more: {reason}", file=sys.stderr)
    return misfits


def _check_base(base: Path, chosen: Sequence[Mutant], work: Path, *, unit: bool, sim: bool) -> str:
    """Run the checks of the chosen mutants on the unchanged product; return their failures, or "".

    This also compiles the modules, and each mutant's tree is copied with them.
    """
    outcomes = [tree.fault_free(base)]
    if unit:
        tests = find(base)
        union = sorted({catching_test(mutant, tests) for mutant in chosen})
        outcomes.append(tree.run_tests(base, union, work / "scratch", mutated=False))
    if sim:
        outcomes.append(tree.sim(base, work / "scratch"))
    return "; ".join(outcome.detail for outcome in outcomes if outcome.verdict is not Verdict.SURVIVED)


def _judge(case: int, mutant: Mutant | None, base: Path, work: Path, by: str, *, simulates: bool) -> Result:
    if mutant is None:
        return Result(case, "", Verdict.NO_MUTANT, "write one in tests/proofs/mutants", 0.0)
    mutated = work / "mutated"
    shutil.copytree(base, mutated, symlinks=True)
    try:
        apply(mutant, mutated)
        outcomes = _run_checks(mutant, mutated, work / "scratch", by, simulates=simulates)
    finally:
        shutil.rmtree(mutated)
    last = outcomes[-1]
    if last.verdict is Verdict.SURVIVED:
        last = next((each for each in outcomes if each.verdict is Verdict.SKIPPED), last)
    return Result(case, mutant.what, last.verdict, last.detail, sum(each.cpu_s for each in outcomes))


def _run_checks(mutant: Mutant, mutated: Path, scratch: Path, by: str, *, simulates: bool) -> list[Outcome]:
    """Run the checks one after the other until the verdict is certain; return all outcomes."""
    outcomes = [tree.fault_free(mutated)]
    if outcomes[-1].verdict is Verdict.FAULT_FREE_FAILED:
        return outcomes
    if by != "sim":
        outcomes.append(tree.run_tests(mutated, [catching_test(mutant, find(mutated))], scratch))
    if simulates and outcomes[-1].verdict is not Verdict.CAUGHT:
        outcomes.append(tree.sim(mutated, scratch))
    return outcomes


def _print(result: Result, lines: TextIO) -> None:
    head = f"case {result.case:2}  {result.verdict.value:<17} {result.cpu_s:6.1f} CPU s"
    print(f"{head}  {result.what}", file=lines)
    detail = result.detail if result.verdict is not Verdict.CAUGHT else result.detail[:_DETAIL_CHARACTERS]
    for line in detail.splitlines():
        print(f"         {line}", file=lines)
    lines.flush()


def _report(results: Sequence[Result], file: str | None, lines: TextIO) -> int:
    caught = sum(result.verdict is Verdict.CAUGHT for result in results)
    skipped = sum(result.verdict is Verdict.SKIPPED for result in results)
    tried = len(results) - skipped
    times = [result.cpu_s for result in results if result.cpu_s]
    median_s = statistics.median(times) if times else 0.0
    if file is not None:
        report = {
            "caught": caught,
            "of": tried,
            "cpu_s": {"median": round(median_s, 1), "sum": round(sum(times), 1)},
            "mutants": [
                {**result._asdict(), "verdict": result.verdict.value, "cpu_s": round(result.cpu_s, 1)}
                for result in results
            ],
        }
        text = json.dumps(report, indent=2) + "\n"
        if file == "-":
            sys.stdout.write(text)
        else:
            Path(file).write_text(text, "utf-8")
    print(f"CPU seconds: {median_s:.1f} median, {sum(times):.0f} in all", file=lines)
    print(f"{caught}/{tried} caught" + (f", {skipped} skipped" if skipped else ""), file=lines)
    return 0 if caught == tried else 1


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so the checks are ended, too
    sys.exit(main(sys.argv[1:]))
