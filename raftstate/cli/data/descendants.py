"""Finds and ends the processes that a command has started.

A process group is not enough. At a terminal, the command shares its group with this process and perhaps with
a whole pipeline. And a program may leave its group, as `timeout` and daemons do. So a process counts if its
parent does, if it is in the command's own group, or if it has inherited a mark in its environment.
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
from typing import NamedTuple

import psutil

MARKS_VARIABLE = "RAFTSTATE_LOCK_MARKS"
"""Each `raftstate lock` adds a random mark to this variable, and its descendants inherit it."""
_POLL_S = 0.05


class _Process(NamedTuple):
    pid: int
    parent: int
    group: int
    identity: psutil.Process
    """Compares by id and start. The id alone is not enough: the system gives it to another process later."""
    marks: str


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
        self._known: set[psutil.Process] = set()
        """The processes of the last search. A process stays ours after its parent has ended."""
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
        found = [
            each
            for each in running
            if each.pid == command
            or each.identity in self._known
            or each.group == self._own_group
            or self._mark in each.marks
        ]
        children = found
        while children:
            pids = {each.pid for each in found}
            children = [each for each in running if each.parent in pids and each.pid not in pids]
            found += children
        self._known = {each.identity for each in found}
        return sorted(found, key=lambda each: (each.pid != self.process.pid, each.pid))


def _send(processes: list[_Process], signum: int) -> None:
    for each in processes:
        with suppress(ProcessLookupError, PermissionError):  # `end` returns those that survive
            os.kill(each.pid, signum)


def _processes() -> Iterator[_Process]:
    """Yield the processes of this machine, except for zombies."""
    for pid in psutil.pids():  # `process_iter` may take a new process for an ended one with the same id
        try:
            process = psutil.Process(pid)
            found = process.as_dict(["ppid", "status", "environ"])  # None for what this user may not read
            group = os.getpgid(pid)
        except (psutil.NoSuchProcess, psutil.AccessDenied, ProcessLookupError, PermissionError):
            continue  # it has ended, or the system hides other users' processes
        if found["status"] != psutil.STATUS_ZOMBIE:
            marks = (found["environ"] or {}).get(MARKS_VARIABLE, "")
            yield _Process(pid, found["ppid"], group, process, marks)
