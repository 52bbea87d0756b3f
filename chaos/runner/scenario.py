"""Runs a scenario for `python -m chaos run`, and writes its results."""

from __future__ import annotations

import html
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from chaos.logs import keeping_logs
from chaos.runner.members import LOG
from chaos.runner.verdict import EXIT_CODES, Judged

SECONDS = 60.0
_PAGE = """<!doctype html>
<html lang="en"><meta charset="utf-8"><title>raftstate chaos: {scenario}</title>
<h1>{title}</h1>
<p><code>python -m chaos run {scenario} --seed {seed} --seconds {seconds:g}</code></p>
<pre>{summary}</pre>
<p><a href="verdict.json">verdict.json</a>, <a href="notes.jsonl">notes.jsonl</a></p>
</html>
"""
_Run = TypeVar("_Run")
_Verdict = TypeVar("_Verdict", bound=Judged)


@dataclass(frozen=True, kw_only=True)
class Scenario(Generic[_Run, _Verdict]):
    """A scenario with a store, a load and a verdict of its own."""

    help: str
    title: str
    play: Callable[..., _Run]
    """Takes an empty folder, and the keywords of `run`."""
    judge: Callable[[_Run], _Verdict]
    summary: Callable[[_Verdict], str]
    notes: Callable[[_Run], Sequence[object]]
    """Returns the lines of notes.jsonl."""
    prepare: Callable[[], str] = lambda: ""
    """Prepares this process, and returns why the scenario can't run here. Empty: it can."""
    has_logs: bool = True
    seconds: float = SECONDS
    """The default of --seconds."""

    def run(self, out: Path, *, seed: int, seconds: float, **options: object) -> int:
        """Play and judge the scenario, and write the results to the folder `out`. Return the exit code."""
        if why_not := self.prepare():
            print(why_not, file=sys.stderr)
            return 2
        with (
            tempfile.TemporaryDirectory(prefix="raftstate-chaos-") as folder,
            keeping_logs(out, partial(_logs, Path(folder))) if self.has_logs else nullcontext(),
        ):
            found = self.play(Path(folder), seed=seed, seconds=seconds, **options)
        verdict = self.judge(found)
        text = self.summary(verdict)
        (out / "verdict.json").write_bytes(msgspec.json.format(msgspec.json.encode(verdict)) + b"\n")
        (out / "notes.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(self.notes(found)))
        page = _PAGE.format(
            scenario=verdict.scenario, title=self.title, seed=seed, seconds=seconds, summary=html.escape(text)
        )
        (out / "report.html").write_text(page, encoding="utf-8")
        print(text)
        print(f"report: {out / 'report.html'}")
        return EXIT_CODES[verdict.valid]


def _logs(folder: Path) -> dict[str, str]:
    """Return the log of each node that ran in a folder, and that of the members."""
    files = {file.parent.name: file for file in folder.glob("nodes/*/node.log")}
    files |= {file.stem: file for file in folder.glob(LOG)}
    return {name: file.read_text("utf-8", errors="replace") for name, file in files.items()}
