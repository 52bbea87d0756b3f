"""Runs commands as a user would type them. A judge's namespace ends those that still run at its end."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable
from pathlib import Path

from tests.support.waiting import HANG_S, until


def run(command: str) -> str:
    """Return the standard output of a command that must succeed."""
    done = subprocess.run(["bash", "-ec", command], capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def output_of(command: str) -> str:
    """Return all output of a command that may fail."""
    done = subprocess.run(
        ["bash", "-c", command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=HANG_S
    )
    return done.stdout.decode(errors="replace")


def point_etcdctl_at(endpoints: Iterable[str]) -> None:
    os.environ["ETCDCTL_ENDPOINTS"] = ",".join(endpoints)
    for kind in ("DIAL", "COMMAND", "KEEPALIVE"):
        os.environ[f"ETCDCTL_{kind}_TIMEOUT"] = "60s"


class Program:
    """A command that runs in the background. Its output goes to the file `name`.log."""

    def __init__(self, name: str, command: str) -> None:
        self._log = Path(f"{name}.log")
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"], stdin=subprocess.PIPE, stdout=log, stderr=log, text=True
            )

    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_for(self, text: str) -> None:
        until(lambda: text in self.output(), self.output)

    def type(self, line: str) -> None:
        print(line, file=self.process.stdin, flush=True)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
