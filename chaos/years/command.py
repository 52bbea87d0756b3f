"""`python -m chaos run years`: runs the parts side by side, and writes the results."""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from pathlib import Path

import msgspec

from chaos.arguments import positive_float, why_not_written
from chaos.live.released import ROOT
from chaos.runner.verdict import EXIT_CODES
from chaos.years.parts import PARTS, QUICK, QUICK_SCALE
from chaos.years.play import RESULT, read_played
from chaos.years.report import render
from chaos.years.verdict import PartVerdict, Played, Verdict, describe, judge, judge_part, summary

NAME = "years"
HELP = "packs years into repetitions on every engine, and finds what still grows after its plateau"
OPTIONS = ("only", "quick", "scale", "json")
AT_ONCE = 4
"""A part spends over half of its time at rest, so four keep two cores busy."""
_PART_S_MAX = 1_800


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the `OPTIONS`."""
    group = parser.add_argument_group(f"only for {NAME}", f"Its parts are {', '.join(PARTS)}.")
    group.add_argument("--only", metavar="WORDS", help="run these parts, such as models-sqlite,moments,tls")
    group.add_argument("--quick", action="store_true", default=None, help="judge counts only, of a few parts")
    group.add_argument("--scale", type=positive_float, help="a factor for the repetitions in a round (1)")
    group.add_argument("--json", metavar="FILE", help="also write the verdict there; -: to stdout")


def chosen_parts(only: str) -> list[str]:
    """Return the parts whose name, or half of it, is one of some words. Raises ValueError."""
    by_word = {word: [name for name in PARTS if word in (name, *name.split("-"))] for word in only.split(",")}
    for word, names in by_word.items():
        if not names:
            raise ValueError(f"--only: no part is called {word!r}; there are {', '.join(PARTS)}")
    return [name for name in PARTS if any(name in names for names in by_word.values())]


def run(options: argparse.Namespace) -> int:
    """Play and judge the parts, and write the report. Return the exit code."""
    try:
        names = chosen_parts(options.only) if options.only else list(QUICK if options.quick else PARTS)
        wrong = why_not_written(options.json) if sys.platform == "linux" else f"{NAME} needs Linux"
    except ValueError as error:
        wrong = str(error)
    if wrong:
        print(f"chaos: {wrong}", file=sys.stderr)
        return 2
    options.out.mkdir(parents=True, exist_ok=True)
    scale = options.scale or (QUICK_SCALE if options.quick else 1)
    with redirect_stdout(sys.stderr if options.json == "-" else sys.stdout):
        verdict = _Run(options.out, scale, counts_only=bool(options.quick)).play(names)
        text = msgspec.json.format(msgspec.json.encode(verdict)).decode() + "\n"
        (options.out / "verdict.json").write_text(text, "utf-8")
        (options.out / "report.html").write_text(render(verdict), "utf-8")
        print(summary(verdict))
        print(f"report: {options.out / 'report.html'}")
    if options.json == "-":
        sys.stdout.write(text)
    elif options.json:
        Path(options.json).write_text(text, "utf-8")
    return EXIT_CODES[verdict.valid]


class _Run:
    def __init__(self, out: Path, scale: float, *, counts_only: bool) -> None:
        self._out = out
        self._scale = scale
        self._counts_only = counts_only
        self._skipped: dict[str, str] = {}
        self._processes: list[subprocess.Popen[str]] = []

    def play(self, names: Sequence[str]) -> Verdict:
        began_s = time.monotonic()
        self._skipped = {name: why for name in names if (why := PARTS[name].obstacle())}
        names = [name for name in names if name not in self._skipped]
        print(f"{NAME}: {', '.join(names)}", flush=True)
        threads = ThreadPoolExecutor(AT_ONCE)
        try:
            parts = list(threads.map(self._play_part, names))
        finally:
            threads.shutdown(wait=False, cancel_futures=True)
            for process in self._processes:  # after Ctrl-C, each part cleans up
                assert process.stdin is not None
                process.stdin.close()
            threads.shutdown()
        return judge(parts, self._skipped, counts_only=self._counts_only, seconds=time.monotonic() - began_s)

    def _play_part(self, name: str) -> PartVerdict:
        began_s = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="raftstate-chaos-") as temporary:
            folder = Path(temporary)
            broke_off = self._run_process(name, folder)
            played = read_played(folder / RESULT) if (folder / RESULT).exists() else Played(part=name)
            self._keep_files(name, folder)
        played.broke_off, played.seconds = broke_off, time.monotonic() - began_s
        self._skipped |= {f"{activity} in {name}": why for activity, why in played.skipped.items()}
        verdict = judge_part(played, counts_only=self._counts_only)
        print(f"  {describe(verdict)}\n", end="", flush=True)
        return verdict

    def _run_process(self, name: str, folder: Path) -> str:
        """Run a part's process, and show its progress. Return why it broke off; empty: it didn't."""
        command = [sys.executable, "-m", "chaos.years.play", name, str(folder), str(self._scale)]
        log = folder / "client.log"
        with (
            log.open("wb") as errors,
            subprocess.Popen(
                [*command, *["counts"] * self._counts_only],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                cwd=ROOT,
                text=True,
                start_new_session=True,  # so that Ctrl-C doesn't end its programs before it
            ) as process,
        ):
            assert process.stdin is not None
            assert process.stdout is not None
            self._processes.append(process)
            limit = threading.Timer(_PART_S_MAX, process.stdin.close)
            limit.start()
            for line in process.stdout:
                print(f"  {name}: {line}", end="", flush=True)
            process.wait()
            limit.cancel()
        last = log.read_text(errors="replace").strip().rpartition("\n")[2]
        return f"exit code {process.returncode}; the log ends with: {last}" if process.returncode else ""

    def _keep_files(self, name: str, folder: Path) -> None:
        """Copy a part's logs and censuses to `parts/NAME`."""
        kept = self._out / "parts" / name
        shutil.rmtree(kept, ignore_errors=True)
        kept.mkdir(parents=True)
        for file in (*folder.glob("*.log"), *folder.glob(RESULT)):
            shutil.copy(file, kept)
        for file in folder.glob("nodes/*/node.log"):
            shutil.copy(file, kept / f"{file.parent.name}.log")
