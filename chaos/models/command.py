"""Runs the scenario for `python -m chaos run`, and writes its results."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from chaos.folder.command import WORDS, write_results
from chaos.logs import keeping_logs
from chaos.models.play import logs, play
from chaos.models.verdict import Verdict, judge

HELP = "kill leaders and programs, and shift clocks, under jobs, chats, sessions and forgets with encryption"


def run(
    out: Path, *, seed: int, seconds: float, tell: Callable[[str], None], behind: str | None = None
) -> int:
    """Run and judge the scenario, and write the results to the folder `out`. Return the exit code."""
    with (
        tempfile.TemporaryDirectory(prefix="raftstate-chaos-") as folder,
        keeping_logs(out, partial(logs, Path(folder))),
    ):
        found = play(Path(folder), seed=seed, seconds=seconds, tell=tell, behind=behind)
    verdict = judge(found)
    notes = [*found.notes, *found.effects, *found.jumps]
    return write_results(
        out, "The models under kills and wrong clocks", seconds, verdict, notes, summary(verdict)
    )


def summary(verdict: Verdict) -> str:
    """Return the verdict as a few lines of text."""
    lines = [
        f"{WORDS[verdict.valid]}: {verdict.acknowledged:,} acknowledged logins, questions and forgets,"
        f" {verdict.lost} lost, {verdict.duplicated} duplicated, {verdict.violations} violations,"
        f" {verdict.errors} errors",
        *verdict.reasons,
        "faults: " + ", ".join(f"{count['installed']} x {kind}" for kind, count in verdict.faults.items()),
        f"{verdict.jobs:,} jobs are kept; {verdict.jobs_repeated} of them took more than one try",
        f"steps began {verdict.steps_begun:,} times and returned {verdict.steps_returned:,} times;"
        f" {verdict.steps_repeated} were repeats",
        f"{verdict.forgotten:,} people were forgotten",
        f"clocks jumped {verdict.jumps['ahead'] + verdict.jumps['behind']} times: "
        + ", ".join(f"{count} {kind}" for kind, count in verdict.jumps.items()),
        f"{verdict.refused:,} calls were refused for a clock; the keeper wrote {verdict.kept:,} entries",
    ]
    return "\n  ".join(lines)
