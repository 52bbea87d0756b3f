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
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from tests.system.effects.notes import Note, read_notes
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
    def __init__(self, url: str, folder: Path, seed: int, without: Collection[str]) -> None:
        self._url, self._folder, self._seed, self._without = url, folder, seed, without
        self._is_over = asyncio.Event()
        self.lives: dict[str, Life] = {}

    def end(self) -> None:
        """Let `keep_running` stop its workers and return."""
        self._is_over.set()

    async def keep_running(self, way: str) -> None:
        draw = random.Random(f"{self._seed}/{way}")
        async with asyncio.TaskGroup() as group:
            for number in itertools.count():
                if self._is_over.is_set():
                    return
                # The first life is short, so that any run has a SIGTERM. Children take long to start.
                life_s = (
                    draw.uniform(1, 24 if "processes" in way else 8) if number else draw.uniform(0.3, 1.5)
                )
                fate = draw.choice(["sigterm"] * 8 + ["kill", "pause"]) if number else "sigterm"
                fate = "sigterm" if "kill" in self._without else fate
                life = Life(self._folder / f"{way}-{number}", has_short_lease=fate != "sigterm")
                self.lives[life.file.name], is_leaving = life, asyncio.Event()
                life_s = None if "sigterm" in self._without else life_s
                group.create_task(self._live(way, life, life_s, fate, is_leaving))
                await is_leaving.wait()

    async def _live(
        self, way: str, life: Life, life_s: float | None, fate: str, is_leaving: asyncio.Event
    ) -> None:
        process = self._start(way, life)
        try:
            while process.poll() is None and not read_notes(life.file):  # noqa: ASYNC110 - it is in a file
                await asyncio.sleep(0.05)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_over.wait(), life_s if process.poll() is None else 0.5)
            is_leaving.set()
            life.fate = "" if self._is_over.is_set() or process.poll() is not None else fate
            if life.fate == "pause":
                process.send_signal(signal.SIGSTOP)
                await asyncio.sleep(_SHORT_TTL_S + 1)
                process.send_signal(signal.SIGCONT)
                await asyncio.sleep(1)
            life.signalled_at_s = time.monotonic()
            process.send_signal(signal.SIGKILL if life.fate == "kill" else signal.SIGTERM)
            while process.poll() is None and time.monotonic() < life.signalled_at_s + 4 * GRACE_S:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            life.exit_code = process.poll()
        finally:
            process.kill()
            process.communicate()
            life.ended_at_s, life.notes = time.monotonic(), read_notes(life.file)

    def _start(self, way: str, life: Life) -> subprocess.Popen[bytes]:
        ttl_s = _SHORT_TTL_S if life.has_short_lease else _TTL_S
        rate = 0 if "faults" in self._without else _FAULT_RATE
        setup = Setup(self._url, way, str(life.file), f"{self._seed}/{life.file.name}", ttl_s, rate)
        command = [sys.executable, "-X", "faulthandler", "-m", "tests.system.effects.worker"]
        with life.file.with_suffix(".log").open("wb") as log:
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log, cwd=ROOT, bufsize=0)
        process.stdin.write(
            msgspec.json.encode(setup) + b"\n"
        )  # not an argument: the URL may have a password
        return process
