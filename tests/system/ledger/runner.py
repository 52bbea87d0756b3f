"""Runs many cases at once: in this process, in several, or on the code of an earlier commit."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TypedDict

from raftstate.models.queue.run import journal
from tests.system.ledger.cases import Case
from tests.system.ledger.judge import SOUND
from tests.system.ledger.trial import Trial
from tests.system.ledger.world import EARLIER_VARIABLE

ROOT = Path(__file__).resolve().parents[3]
_IN_MEMORY = Path("/dev/shm")
_PROGRESS_EVERY = 250
_TIMES_ON_RELEASE = 3


class Result(TypedDict):
    verdict: str
    ledger: list[str]
    story: list[str]


class _Logs(logging.Handler):
    """Gives each record of the queues' logger to the trial that it names."""

    def __init__(self) -> None:
        super().__init__()
        self.trials: dict[str, Trial] = {}

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        named = re.search(r"case\d+x", text)
        if named and record.name == "raftstate.queue" and named[0] in self.trials:
            self.trials[named[0]].books.logged.append(text)
            self.trials[named[0]].world.tell(f"    log: {text:.300}")


@contextmanager
def _prepared(logs: _Logs) -> Generator[None]:
    """Catch the logs of planned failures, and shorten a replay's wait for a removed call."""
    loggers = [logging.getLogger(name) for name in ("raftstate", "asyncio")]
    timeouts_s = journal.CALL_TIMEOUT_S, journal.GAP_TIMEOUT_S
    journal.CALL_TIMEOUT_S, journal.GAP_TIMEOUT_S = 1.0, 0.5
    for each in loggers:
        each.addHandler(logs)
    try:
        yield
    finally:
        journal.CALL_TIMEOUT_S, journal.GAP_TIMEOUT_S = timeouts_s
        for each in loggers:
            each.removeHandler(logs)


def run_here(cases: Sequence[Case], lanes: int) -> dict[str, Result]:
    """Run the cases in this process, `lanes` at once. Return their results by name."""
    results: dict[str, Result] = {}
    logs, numbered = _Logs(), enumerate(cases)

    async def run_once(case: Case, name: str, answers_yes: bool) -> Result:
        trial = logs.trials[name] = Trial(case, name, Path(folder, name), answers_yes)
        verdict = await trial.run()
        del logs.trials[name]
        return Result(verdict=verdict, ledger=list(trial.books.effects.values()), story=trial.world.story)

    async def take_turns() -> None:
        for number, case in numbered:
            result = await run_once(case, f"case{number}x", answers_yes=False)
            if result["verdict"] == "held" and case.may_answer_yes:
                second = await run_once(case, f"case0{number}x", answers_yes=True)
                if second["verdict"].startswith("wrong"):
                    result = second | {"verdict": f"{second['verdict']}, after the answer yes"}
            results[case.name] = result
            if len(results) % _PROGRESS_EVERY == 0:
                wrong = sum(each["verdict"].startswith("wrong") for each in results.values())
                print(
                    f"{len(results):,} of {len(cases):,} cases, {wrong:,} wrong", file=sys.stderr, flush=True
                )

    async def run_all() -> None:
        await asyncio.gather(*(take_turns() for _ in range(lanes)))

    parent = _IN_MEMORY if _IN_MEMORY.is_dir() else None
    with tempfile.TemporaryDirectory(prefix="raftstate-ledger-", dir=parent) as folder, _prepared(logs):
        asyncio.run(run_all())
    return {case.name: results[case.name] for case in cases}


def run_apart(cases: Sequence[Case], lanes: int, processes: int, code: Path = ROOT) -> dict[str, Result]:
    """Run the cases in new processes, which import `raftstate` from the folder `code`."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(code), str(ROOT)])}
    if code != ROOT:
        environment[EARLIER_VARIABLE] = "1"
    results: dict[str, Result] = {}
    with tempfile.TemporaryDirectory(prefix="raftstate-ledger-") as folder:
        files, running = [Path(folder, f"{number}.json") for number in range(processes)], []
        try:
            for number, file in enumerate(files):
                file.write_text(json.dumps([case.name for case in cases[number::processes]]))
                # -P: without it, the current folder would come first.
                command = sys.executable, "-P", "-m", __package__, "--share", str(file), "--lanes", str(lanes)
                running.append(subprocess.Popen(command, env=environment))
            for process, file in zip(running, files, strict=True):
                if process.wait():
                    raise subprocess.CalledProcessError(process.returncode, process.args)
                results |= json.loads(file.read_text())
        finally:
            for process in running:
                process.kill()
                process.wait()
    return {case.name: results[case.name] for case in cases}


def regressions(
    cases: Sequence[Case],
    results: dict[str, Result],
    released: dict[str, Result],
    run_release: Callable[[Sequence[Case]], dict[str, Result]],
) -> list[Case]:
    """Return the cases whose ledgers are wrong now, but right in `released` and in each further run."""
    left = [case for case in cases if results[case.name]["verdict"] not in SOUND]
    left = [case for case in left if case.shape.exception != "tasks that are done"]  # right only by chance
    for run in range(_TIMES_ON_RELEASE):
        if run and left:
            released = run_release(left)
        left = [case for case in left if released[case.name]["verdict"] in SOUND]
    return left


def holds_compared(cases: Sequence[Case], results: dict[str, Result], released: dict[str, Result]) -> str:
    """Return the figures of the holds, now and on a release."""
    pairs = {case: (released[case.name]["verdict"], results[case.name]["verdict"]) for case in cases}
    moves = Counter(pairs.values())
    harmless = [pair for case, pair in pairs.items() if case.has_harmless_edit]
    then, now = (sum(pair[side] == "held" for pair in harmless) for side in (0, 1))
    return (
        f"{moves['right', 'held']:,} cases went from right to held, and {moves['held', 'right']:,} back."
        f" Of {len(harmless):,} with a harmless edit, {then:,} were held, and {now:,} are held now."
    )
