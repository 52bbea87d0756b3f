"""Measures the memory of processes together with their children, and the disk space of folders."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from bench.processes import anonymous_bytes, stat_fields


class ProcessTree:
    """Knows the parent of each process. An update only reads the new ones, so it can run often."""

    def __init__(self) -> None:
        self._parents: dict[int, int] = {}
        self._new: set[int] = set()

    def update(self) -> None:
        """Notice the processes that have started or ended."""
        pids = {int(name) for name in os.listdir("/proc") if name.isdigit()}
        self._parents = {pid: parent for pid, parent in self._parents.items() if pid in pids}
        self._new = pids - self._parents.keys()
        for pid in self._new:
            with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
                self._parents[pid] = int(stat_fields(pid)[1])

    def family(self, pid: int) -> list[int]:
        """Return a process and its descendants."""
        found = [pid]
        for member in found:
            found += [child for child, parent in self._parents.items() if parent == member]
        return found

    def anonymous_bytes(self, pid: int) -> int:
        """Return the anonymous memory of a process and its descendants.

        A child counts from the second update that sees it, because it shows its parent's memory until it
        calls exec. Pages that a forked child shares with its parent count twice.
        """
        total = 0
        for member in self.family(pid):
            if member == pid or member not in self._new:
                with suppress(ProcessLookupError):
                    total += anonymous_bytes(member)
        return total


def disk_mb(folder: Path, pattern: str = "**/*") -> float:
    """Return the space that a folder's files take on the disk."""
    total = 0
    for file in folder.glob(pattern):
        with suppress(FileNotFoundError):
            total += file.stat().st_blocks * 512
    return total / 1e6
