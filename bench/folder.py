"""What sharing a folder costs: lone calls of several processes in turns, and the wait for a new host."""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import options
from bench.folder_client import KEYS
from bench.output import ROOT, progress
from chaos.errors import UnavailableError
from chaos.live.released import RELEASE, released_command
from raftstate.errors import FailedPreconditionError

HELP = "measure a folder's host and guest, and how long a guest waits when the host ends"
RATIOS = {
    "alone_over_released_put": ("alone put", "released put"),
    "guest_over_host_put": ("guest put", "host put"),
    "guest_over_host_get": ("guest get", "host get"),
}
_PUTTING_S = 0.3
"""How long a guest writes before its host ends."""


class _Process:
    """Runs `bench.folder_client` on a folder, with the raftstate in `code`, until `running` ends."""

    def __init__(self, running: ExitStack, folder: Path, code: Path = ROOT) -> None:
        command = [sys.executable, "-P", str(ROOT / "bench" / "folder_client.py"), str(folder)]
        environment = os.environ | {"PYTHONPATH": str(code)}
        self._process = running.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
        )
        running.callback(self.kill)
        if not Path(used := self.answer()).is_relative_to(code):
            raise UnavailableError(f"a process imported {used}, and not the code in {code}")

    def ask(self, command: str) -> Any:
        assert self._process.stdin is not None
        self._process.stdin.write(command.encode() + b"\n")
        self._process.stdin.flush()
        return self.answer()

    def answer(self) -> Any:
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise UnavailableError(f"a process ended with exit code {self._process.wait()}")
        return json.loads(line)

    def close(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--seconds", type=options.positive, default=0.4, help="of each turn")
    parser.add_argument("--turns", type=options.positive_int, default=15, help="for each kind of call")
    parser.add_argument("--keys", type=options.positive_int, default=100_000, help="when the host ends")
    parser.add_argument("--times", type=options.positive_int, default=5, help="for each end of the host")
    parser.add_argument("--release", default=RELEASE, help="the commit to compare with")


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Return the figures. Times are medians of the turns' medians; ratios are medians over the rounds."""
    with tempfile.TemporaryDirectory() as folder:
        return _lone_calls(Path(folder), args) | {"host_ends": _host_ends(Path(folder, "large"), args)}


def unpack_release(folder: Path, release: str) -> Sequence[str]:
    """Call `released_command`. Raises `UnavailableError` if this clone lacks the release."""
    try:
        return released_command(folder, release)
    except FailedPreconditionError as error:
        raise UnavailableError(error.message) from None


def _lone_calls(folder: Path, args: argparse.Namespace) -> dict[str, Any]:
    progress("lone calls")
    unpack_release(folder / "code", args.release)
    with ExitStack() as running:
        processes = {
            "alone": _Process(running, folder / "alone"),
            "released": _Process(running, folder / "released", folder / "code"),
            "host": _Process(running, folder / "shared"),
            "guest": _Process(running, folder / "shared"),
        }
        for name in ("alone", "released", "host"):
            processes[name].ask(f"fill {KEYS}")
        times: dict[str, list[float]] = {case: [] for pair in RATIOS.values() for case in pair}
        for turn in range(args.turns + 1):
            for case in reversed(times) if turn % 2 else times:
                name, call = case.split()
                time_ms = processes[name].ask(f"{call} {args.seconds}")
                if turn:  # the first one warms up
                    times[case].append(time_ms)
    return {
        "p50_ms": {case: statistics.median(each) for case, each in times.items()},
        "ratio": {
            name: statistics.median(a / b for a, b in zip(times[one], times[other], strict=True))
            for name, (one, other) in RATIOS.items()
        },
    }


def _host_ends(folder: Path, args: argparse.Namespace) -> dict[str, Any]:
    """End the host while a guest writes. That guest is the next host."""
    progress("the host ends")
    found: dict[str, list[dict[str, float]]] = {"killed": [], "closes": []}
    with ExitStack() as running:
        host = _Process(running, folder)
        host.ask(f"fill {args.keys}")
        for how in [*found] * args.times:
            guest = _Process(running, folder)
            guest.ask("take-over")
            time.sleep(_PUTTING_S)
            (host.kill if how == "killed" else host.close)()
            found[how].append(guest.answer())
            host = guest
    return {
        how: {
            "p50_ms": statistics.median(it["wait_ms"] for it in each),
            "max_ms": max(it["wait_ms"] for it in each),
            "errors": sum(it["errors"] for it in each),
        }
        for how, each in found.items()
    }


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures as two tables."""
    calls = Table("a lone call", "ms", "compared with", "ms", "ratio", box=SIMPLE_HEAD)
    for name, pair in RATIOS.items():
        cells = (cell for case in pair for cell in (case, f"{figures['p50_ms'][case]:.2f}"))
        calls.add_row(*cells, f"{figures['ratio'][name]:.2f}")
    ends = Table(f"host of {args.keys:,} keys", "median wait, ms", "longest, ms", "errors", box=SIMPLE_HEAD)
    for how, each in figures["host_ends"].items():
        ends.add_row(how, f"{each['p50_ms']:.0f}", f"{each['max_ms']:.0f}", str(each["errors"]))
    console.print(calls, ends)
