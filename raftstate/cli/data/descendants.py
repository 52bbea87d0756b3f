"""Finds and ends the processes that a command has started.

A process group is not enough. At a terminal, the command shares its group with this process and perhaps with
a whole pipeline. And a program may leave its group, as `timeout` and daemons do. So a process counts if its
parent does, if it is in the command's own group, or, on Linux, if it has inherited a mark in its environment.
"""

from __future__ import annotations

import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

MARKS_VARIABLE = "RAFTSTATE_LOCK_MARKS"
"""Each `raftstate lock` adds a random mark to this variable, and its descendants inherit it."""
_POLL_S = 0.05
_START = 16
"""Where /proc/PID/stat has the start time, counted from the field after the group."""


class _Process(NamedTuple):
    pid: int
    parent: int
    group: int
    start: str
    """When it began. The system gives an id to another process later, so the id alone is not enough."""
    environment: bytes


class Descendants:
    """A running command, and all that it has started. Raises OSError if it can't start.

    `has_own_group`: start it in a new process group.
    """

    def __init__(self, command: list[str], environment: dict[str, str], *, has_own_group: bool) -> None:
        self._mark = secrets.token_hex(16)
        marks = f"{environment.get(MARKS_VARIABLE, '')} {self._mark}".strip()
        self.process = subprocess.Popen(
            command, env=environment | {MARKS_VARIABLE: marks}, process_group=0 if has_own_group else None
        )
        self._own_group = self.process.pid if has_own_group else None
        self._known: set[tuple[int, str]] = set()
        """Pids and start times from the last search. A process stays ours after its parent has ended."""
        self._forwarded: set[int] = set()
        """The signals that were sent to the command alone, and not to its descendants."""

    def forward(self, signum: int) -> None:
        """Send a signal to the command's own process group. If it has none, send it to the command."""
        if sys.platform == "win32":
            self.process.send_signal(signum)
        elif self._own_group is None:
            self._find()  # its programs can be found as its children only while it lives
            self._forwarded.add(signum)
            self.process.send_signal(signum)
        elif self.process.poll() is None:
            os.killpg(self._own_group, signum)

    def forward_to_orphans(self) -> None:
        """If a forwarded signal has killed the command, send it to the programs that it leaves in our group.

        A command that handles the signal decides about its programs itself.
        """
        signum = -self.process.returncode
        if signum in self._forwarded:
            _send([each for each in self._find() if each.group == os.getpgrp()], signum)

    def end(self, grace_s: float) -> list[int]:
        """Send SIGTERM to all, and SIGKILL to what is left after `grace_s`. Return the ids of survivors."""
        left: list[_Process] = []
        if sys.platform == "win32":
            self.process.kill()
            self.process.wait()
        else:
            # Only once: a handler of SIGTERM may start programs that clean up.
            _send(self._find(), signal.SIGTERM)
            kill_at = time.monotonic() + grace_s
            give_up_at = kill_at + grace_s
            left = self._find()
            while left and time.monotonic() < give_up_at:
                if time.monotonic() >= kill_at:
                    _send(left, signal.SIGKILL)
                time.sleep(_POLL_S)
                left = self._find()
            self.process.poll()  # so that it leaves no zombie
        return [each.pid for each in left]

    def _find(self) -> list[_Process]:
        """Return the command and its descendants that still run.

        The command comes first, so it is signalled first. Otherwise a script could see its program end, and
        start the next one.
        """
        command = self.process.pid if self.process.poll() is None else None
        running = list(_processes())
        mark = self._mark.encode()
        found = [
            each
            for each in running
            if each.pid == command
            or (each.pid, each.start) in self._known
            or each.group == self._own_group
            or mark in each.environment
        ]
        children = found
        while children:
            pids = {each.pid for each in found}
            children = [each for each in running if each.parent in pids and each.pid not in pids]
            found += children
        self._known = {(each.pid, each.start) for each in found}
        return sorted(found, key=lambda each: (each.pid != self.process.pid, each.pid))


def _send(processes: list[_Process], signum: int) -> None:
    for each in processes:
        with suppress(ProcessLookupError, PermissionError):  # `end` returns those that survive
            os.kill(each.pid, signum)


def _processes() -> Iterator[_Process]:
    """Yield the processes of this machine, except for zombies."""
    return _from_proc() if sys.platform == "linux" else _from_ps()


def _from_proc() -> Iterator[_Process]:
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        try:
            state, parent, group, *rest = Path("/proc", pid, "stat").read_bytes().rpartition(b")")[2].split()
        except (FileNotFoundError, ProcessLookupError, PermissionError):
            continue  # it has ended, or /proc hides other users' processes
        environment = b""
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            environment = Path("/proc", pid, "environ").read_bytes()
        if state != b"Z":
            yield _Process(int(pid), int(parent), int(group), rest[_START].decode(), environment)


def _from_ps() -> Iterator[_Process]:
    columns = ["-o", "pid=", "-o", "ppid=", "-o", "pgid=", "-o", "stat=", "-o", "lstart="]
    for line in subprocess.check_output(["/bin/ps", "-A", *columns], text=True).splitlines():
        pid, parent, group, state, start = line.split(maxsplit=4)
        if not state.startswith("Z"):
            yield _Process(int(pid), int(parent), int(group), start, b"")
