"""Stores the jobs of `turns` as a release before 0.8.0 has left them. It takes the releases from git:

    .venv/bin/python -m tests.compat.with_turns COMMIT...

Each release's folder gets turns.tar.xz, with a store, an export, and the effects so far of each.

A queue's name ends in its schedule, as in `test_turns`: "r" is a turn of that release, "f" one of 0.8.0, and
"n" is left for the test.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from chaos.live.released import ROOT, released_command
from tests.compat import turns
from tests.compat.releases import FOLDER, NEWEST
from tests.compat.with_waits import pack

UNTYPED = "ef8d5cf5"
"""This release knows neither typed jobs nor retries from a step."""
UNORDERED = UNTYPED, "99c2b6cc"
"""The jobs of these releases don't store the order of their outcomes."""
_PROGRAMS = """
    straight gathers follows_order two_errors parallel_waits task_group refunds_and_waits refunds_and_fails
    inner_steps children tidy_cancel again dies dies_in_gather from_step from_step_in_gather long_names
"""
# Stored tracebacks must not name the folders of this machine.
_CALL = """
import json, re, sys, traceback
from tests.compat import turns

whole = traceback.StackSummary.format_frame_summary
traceback.StackSummary.format_frame_summary = lambda *given, **named: (
    re.sub('File "[^"]*/', 'File "', whole(*given, **named))
)
getattr(turns, sys.argv[1])(*json.loads(sys.argv[2]))
"""


def programs_for(release: str, kind: str) -> list[str]:
    """Return the programs that need no change of code between their turns, and that a release can run."""
    left_out = {*turns.RETRY_FROM} if release == UNTYPED else set()
    if kind == "plain":
        left_out.add("refunds_and_fails")
    if kind == "strict" and release in UNORDERED:
        left_out.add("follows_order")  # the release replays it in another order, and then refuses it
    return [program for program in _PROGRAMS.split() if program not in left_out]


def _kinds(release: str) -> list[str]:
    if release == UNTYPED:
        return ["plain"]
    return ["plain", "strict"] if release in UNORDERED else ["plain", "scoped", "strict"]


def begun_by(release: str) -> dict[str, list[str]]:
    """Return the queues in which the release has taken the first turns, each with its programs."""
    return {
        f"{kind}-{schedule}": programs_for(release, kind)
        for kind in _kinds(release)
        for schedule in ("rnnnn", "rrnnn")
    }


def exported_by(release: str) -> dict[str, list[str]]:
    """Return the same for the export."""
    programs = ["gathers", "two_errors", "dies_in_gather", "task_group", "inner_steps", "children"]
    return {f"{_kinds(release)[-1]}-rnnn": programs}


def shared_by(release: str) -> dict[str, list[str]]:
    """Return the queues in which the release has rewritten the rows of 0.8.0."""
    kind = _kinds(release)[-1]
    queues = {
        f"{kind}-frnnn": programs_for(release, kind),
        "plain-frnn": ["refunds_and_fails"],
        "plain-ffrnnn": ["inserted"],
    }
    return (
        queues if release == UNTYPED else queues | {"typed-frnn": ["other_way"], "typed-ffrnnn": ["inserted"]}
    )


def python_of(release: str, folder: Path) -> list[str]:
    """Unpack a release. Return the command for a Python that has it, and our tests."""
    env, path, python, *_ = released_command(folder, release)
    if release in UNORDERED:  # their exports import PyStemmer, which jobs don't need
        (folder / "Stemmer.py").write_text("class Stemmer: ...\n")
    return [env, f"{path}:{ROOT}", python, "-P"]


def _play(sides: dict[str, list[str]], folder: Path, queues: dict[str, list[str]]) -> None:
    """Add the jobs, and take all turns that aren't left for the test. This code never opens the store."""

    def call(letter: str, *arguments: Any) -> None:
        subprocess.run([*sides[letter], "-c", _CALL, arguments[0], json.dumps(arguments[1:])], check=True)

    url, effects = f"embedded:{folder / 'store'}", folder / "effects"
    effects.mkdir(parents=True)
    for turn in range(3):
        for letter in sides:
            own = [name for name in queues if name.partition("-")[2][turn] == letter]
            if own and not turn:
                call(letter, "add", url, {name: queues[name] for name in own})
            for action in ("unblock", "work") if own else ():
                call(letter, "act", action, url, str(effects), turn, own)


def record(release: str, scratch: Path) -> None:
    """Write a release's archive."""
    sides = {"r": python_of(release, scratch / release), "f": python_of(NEWEST, scratch / NEWEST)}
    folder = scratch / "turns"
    _play(sides, folder, begun_by(release) | shared_by(release))
    exported = folder / "exported"
    _play(sides, exported, exported_by(release))
    export = ["export", exported / "jobs.jsonl", "--url", f"embedded:{exported / 'store'}"]
    subprocess.run([*sides["r"], "-m", "raftstate.cli", *export], check=True)
    shutil.rmtree(exported / "store")
    pack(folder, FOLDER / release)


if __name__ == "__main__":
    for commit in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as name:
            record(commit, Path(name))
