"""Runs the scenario for `python -m chaos run`, and writes its results."""

from __future__ import annotations

import html
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

import msgspec

from chaos.folder.play import play
from chaos.folder.verdict import Verdict, judge

HELP = "kill one of eight processes that share a folder, every second"
WORDS = {True: "VALID", False: "NOT VALID", None: "UNKNOWN"}
_PAGE = """<!doctype html>
<html lang="en"><meta charset="utf-8"><title>raftstate chaos: {scenario}</title>
<h1>{title}</h1>
<p><code>python -m chaos run {scenario} --seed {seed} --seconds {seconds:g}</code></p>
<pre>{summary}</pre>
<p><a href="verdict.json">verdict.json</a>, <a href="notes.jsonl">notes.jsonl</a></p>
</html>
"""


def run(out: Path, *, seed: int, seconds: float, tell: Callable[[str], None]) -> int:
    """Run and judge the scenario, and write the results to the folder `out`. Return the exit code."""
    with tempfile.TemporaryDirectory(prefix="raftstate-chaos-") as folder:
        found = play(Path(folder), seed=seed, seconds=seconds, tell=tell)
    verdict = judge(found)
    return write_results(
        out, "Eight processes on one folder", seconds, verdict, found.notes, summary(verdict)
    )


class Judged(Protocol):
    """What the verdicts of the scenarios with notes have in common."""

    scenario: str
    seed: int
    valid: bool | None


def write_results(
    out: Path, title: str, seconds: float, verdict: Judged, notes: Sequence[object], text: str
) -> int:
    """Write a verdict, its notes and a page with its `text` to the folder `out`. Return the exit code."""
    (out / "verdict.json").write_bytes(msgspec.json.format(msgspec.json.encode(verdict)) + b"\n")
    (out / "notes.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(notes))
    page = _PAGE.format(
        scenario=verdict.scenario, title=title, seed=verdict.seed, seconds=seconds, summary=html.escape(text)
    )
    (out / "report.html").write_text(page, encoding="utf-8")
    print(text)
    print(f"report: {out / 'report.html'}")
    return {True: 0, False: 1, None: 2}[verdict.valid]


def summary(verdict: Verdict) -> str:
    """Return the verdict as a few lines of text."""
    word = WORDS[verdict.valid]
    waits = verdict.unavailable_ms
    lines = [
        f"{word}: {verdict.acknowledged:,} acknowledged writes, {verdict.lost} lost,"
        f" {verdict.duplicated} duplicated, {verdict.violations} violations, {verdict.errors} errors",
        *verdict.reasons,
        "faults: " + ", ".join(f"{count['installed']} x {kind}" for kind, count in verdict.faults.items()),
        f"at a change of host, others waited {waits['p50']:.0f} ms (median), at most {waits['max']:.0f} ms",
        f"watches delivered {verdict.watched:,} changes",
        f"the lock had {verdict.lock_holders:,} holders, and none for at most {verdict.lock_pause_ms:,} ms",
        f"{verdict.jobs:,} jobs are done, {verdict.jobs_repeated} of them after a worker had gone;"
        f" the longest wait was {verdict.job_wait_ms:,} ms",
    ]
    return "\n  ".join(lines)
