"""Runs the scenario for `python -m chaos run`, and writes its results."""

from __future__ import annotations

import resource
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from chaos.fleet.play import play
from chaos.fleet.verdict import RECOVERY_S_MAX, Verdict, judge
from chaos.folder.command import WORDS, write_results
from chaos.logs import keeping_logs
from chaos.models.play import logs

SERVICES = 300
HELP = f"kill, cut off and restart nodes under {SERVICES} services, each with a client of its own"
_FILES_MIN = 4_096


def run(
    out: Path,
    *,
    seed: int,
    seconds: float,
    tell: Callable[[str], None],
    services: int = SERVICES,
    behind: str | None = None,
) -> int:
    """Run and judge the scenario, and write the results to the folder `out`. Return the exit code."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= hard < _FILES_MIN:
        print(
            f"fleet needs {_FILES_MIN:,} open files, but `ulimit -Hn` is {hard:,}: raise it", file=sys.stderr
        )
        return 2
    if 0 <= soft < _FILES_MIN:
        resource.setrlimit(resource.RLIMIT_NOFILE, (_FILES_MIN, hard))
    with (
        tempfile.TemporaryDirectory(prefix="raftstate-chaos-") as folder,
        keeping_logs(out, partial(logs, Path(folder))),
    ):
        found = play(Path(folder), seed=seed, seconds=seconds, services=services, tell=tell, behind=behind)
    verdict = judge(found)
    notes = [*found.outages, *found.notes]
    return write_results(out, "A fleet through outages", seconds, verdict, notes, summary(verdict))


def summary(verdict: Verdict) -> str:
    """Return the verdict as a few lines of text."""
    lines = [
        f"{WORDS[verdict.valid]}: {verdict.services} services, {len(verdict.outages)} outages,"
        f" {verdict.violations} violations, {verdict.errors} errors",
        *verdict.reasons,
        f"{verdict.acknowledged:,} writes were acknowledged; watches delivered {verdict.watched:,} changes",
        f"locks had {verdict.lock_holders:,} holders; {verdict.locks_lost} locks or places were lost",
        f"the fleet after each heal (limit: {RECOVERY_S_MAX:g} s):",
    ]
    lines += [
        f"  {each.fault}: {'not back' if each.absent else 'back'} after {each.back_s:.1f} s;"
        f" elections: {each.elections};"
        f" status calls: {each.status_calls:,} in {each.ended_s - each.began_s:.0f} s"
        for each in verdict.outages
    ]
    return "\n  ".join(lines)
