"""Starts and ends the processes of members. Each must end by itself when its stdin is closed."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from chaos.live.released import ROOT

LOG = "members.log"


class Members:
    """The running members, by their numbers. If one ends in another way than planned, `errors` gets a line.

    `own_sessions`: give each member a session, because Linux may share the cores out by session.
    """

    def __init__(self, folder: Path, errors: list[str], *, own_sessions: bool = False) -> None:
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self._log = folder / LOG
        self._errors = errors
        self._own_sessions = own_sessions

    def start(
        self, number: int, module: str, *arguments: object, env: Mapping[str, str] | None = None
    ) -> None:
        """Run a module as a member."""
        with self._log.open("ab") as log:
            self.processes[number] = subprocess.Popen(
                [sys.executable, "-m", module, *map(str, arguments)],
                bufsize=0,
                stdin=subprocess.PIPE,
                stderr=log,
                cwd=ROOT,
                env=env,
                start_new_session=self._own_sessions,
            )

    def send(self, number: int, line: str) -> None:
        """Write a line to a member's stdin."""
        pipe = self.processes[number].stdin
        assert pipe is not None
        pipe.write(f"{line}\n".encode())

    def kill(self, number: int) -> None:
        """Kill a member, and wait for its end."""
        self.processes[number].kill()
        self.finish(number, exit_code=-signal.SIGKILL)

    def finish(self, number: int, *, exit_code: int = 0, timeout_s: float | None = None) -> None:
        """Close a member's stdin, and wait until it ends with this exit code. Raises `TimeoutExpired`."""
        self.processes[number].communicate(timeout=timeout_s)
        found = self.processes.pop(number).returncode
        if found != exit_code:
            last = self._log.read_text(errors="replace").strip().rpartition("\n")[2]
            self._errors.append(f"member {number} ended with exit code {found}; the log ends with: {last}")

    def close(self) -> None:
        """Kill all members."""
        for number in list(self.processes):
            self.kill(number)
