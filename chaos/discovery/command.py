"""Runs the scenario for `python -m chaos run`, and writes its results."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from chaos.discovery.play import play
from chaos.discovery.verdict import RECOVERY_S_MAX, Verdict, judge
from chaos.folder.command import WORDS, write_results
from chaos.logs import keeping_logs
from chaos.models.play import logs

HELP = "make outages of up to three TTLs under 50 registered services, an election and mirrors"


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
    notes = [*found.outages, *found.writes, *found.notes]
    return write_results(out, "Service discovery through outages", seconds, verdict, notes, summary(verdict))


def summary(verdict: Verdict) -> str:
    """Return the verdict as a few lines of text."""
    lines = [
        f"{WORDS[verdict.valid]}: {len(verdict.recoveries)} outages, {verdict.violations} violations,"
        f" {verdict.errors} errors",
        *verdict.reasons,
        f"{verdict.leaders} leaders made {verdict.writes:,} fenced writes; {verdict.refused} were refused",
        f"{verdict.views:,} views of mirrors were compared with the store",
        f"{verdict.restored} registrations were lost and came back",
        f"the registry after each heal (limit: {RECOVERY_S_MAX:g} s):",
    ]
    lines += [
        f"  {each.fault}, for {each.outage_s:g} s:"
        f" {_describe('complete', each.complete_s)}, {_describe('exact', each.exact_s)}"
        for each in verdict.recoveries
    ]
    return "\n  ".join(lines)


def _describe(state: str, after_s: float | None) -> str:
    return f"not {state}" if after_s is None else f"{state} after {after_s:.1f} s"
