"""Keeps a worker process running for each way, and replaces it again and again, as a deploy would.

Most have a long lease and end by SIGTERM, so they have no excuse for repeating a step. A few have a short
lease, which a stall of the store ends. They are killed or paused.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from tests.system.effects.notes import Note, read_notes
from tests.system.effects.programs import Program
from tests.system.effects.worker import GRACE_S, Setup

ROOT = Path(__file__).resolve().parents[3]
FAULTS = "faults", "sigterm", "kill"
"""What a run can spare its workers."""
_TTL_S, _SHORT_TTL_S = 40.0, 2.0
_FAULT_RATE = 0.04


@dataclass
class Life:
    """One worker process. `fate`: "sigterm", "kill", "pause", or "" if it lived until the run's end."""

    file: Path
    has_short_lease: bool
    fate: str = ""
    signalled_at_s: float = math.inf
    ended_at_s: float = math.inf
    exit_code: int | None = None
    notes: list[Note] = field(default_factory=list)

    def noted_at_s(self, kind: str) -> float:
        return next((note.at_s for note in self.notes if note.kind == kind), math.inf)

    @property
    def may_have_lost_claims(self) -> bool:
        is_out_of_grace = self.ended_at_s - self.signalled_at_s >= GRACE_S
        return self.has_short_lease or is_out_of_grace or self.noted_at_s("lost its lease") < math.inf


class Workers:
    """A life is measured in programs that end. By the clock, a slow machine would do nothing but restart."""

    def __init__(
        self, url: str, folder: Path, seed: int, without: Collection[str], programs: list[Program]
    ) -> None:
        self._url, self._folder, self._seed, self._without = url, folder, seed, without
        self._programs = len(programs)
        self._kinds = {(program.way, program.is_typed) for program in programs}
        self.lives: dict[str, Life] = {}
        self.programs_ended = 0
        self.is_over = False
        """Set this to let `keep_running` stop its workers and return."""

    async def keep_running(self, way: str) -> None:
        draw = random.Random(f"{self._seed}/{way}")
        longest = max(60, self._programs / 8) * (
            3 if "processes" in way else 1
        )  # children take long to start
        async with asyncio.TaskGroup() as group:
            for number in itertools.count():
                if self.is_over:
                    return
                fate = draw.choice(["sigterm"] * 6 + ["kill", "pause"])
                if not number or "kill" in self._without:
                    fate = "sigterm"
                # The first life is short, so that any run has a SIGTERM.
                length = draw.uniform(0.2, 1) * longest if number else 0
                length /= 1 if fate == "sigterm" else 5  # most runs should have no excuse
                length = math.inf if "sigterm" in self._without else length
                life = Life(self._folder / f"{way}-{number}", has_short_lease=fate != "sigterm")
                self.lives[life.file.name], is_leaving = life, asyncio.Event()
                group.create_task(self._live(way, life, length, draw.uniform(0.3, 1.5), fate, is_leaving))
                await is_leaving.wait()

    async def _live(
        self, way: str, life: Life, length: float, extra_s: float, fate: str, is_leaving: asyncio.Event
    ) -> None:
        process = self._start(way, life)
        try:
            await _until(process, lambda: read_notes(life.file))
            last = self.programs_ended + length
            await _until(process, lambda: self.is_over or self.programs_ended >= last)
            await asyncio.sleep(0 if self.is_over else extra_s)
            is_leaving.set()
            life.fate = "" if self.is_over or process.poll() is not None else fate
            if life.fate == "pause":
                process.send_signal(signal.SIGSTOP)
                await asyncio.sleep(_SHORT_TTL_S + 1)
                process.send_signal(signal.SIGCONT)
                await asyncio.sleep(1)
            life.signalled_at_s = time.monotonic()
            process.send_signal(signal.SIGKILL if life.fate == "kill" else signal.SIGTERM)
            await _until(process, lambda: time.monotonic() > life.signalled_at_s + 4 * GRACE_S)
            life.exit_code = process.poll()
        finally:
            process.kill()
            process.communicate()
            life.ended_at_s, life.notes = time.monotonic(), read_notes(life.file)

    def _start(self, way: str, life: Life) -> subprocess.Popen[bytes]:
        ttl_s = _SHORT_TTL_S if life.has_short_lease else _TTL_S
        rate = 0 if "faults" in self._without else _FAULT_RATE
        scale = 0.125 if life.has_short_lease else min(1, self._programs / 120)
        seed, kinds = f"{self._seed}/{life.file.name}", [(way, each) in self._kinds for each in (False, True)]
        setup = Setup(self._url, way, str(life.file), seed, ttl_s, rate, scale, *kinds)
        command = [sys.executable, "-X", "faulthandler", "-m", "tests.system.effects.worker"]
        with life.file.with_suffix(".log").open("wb") as log:
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log, cwd=ROOT, bufsize=0)
        process.stdin.write(
            msgspec.json.encode(setup) + b"\n"
        )  # not an argument: the URL may have a password
        return process


async def _until(process: subprocess.Popen[bytes], condition: Callable[[], object]) -> None:
    """Wait for a condition, or for the end of a process."""
    while process.poll() is None and not condition():  # noqa: ASYNC110 - no event tells of these
        await asyncio.sleep(0.05)
