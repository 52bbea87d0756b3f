"""Limits the memory of processes, including their page cache, with cgroups of version 1 or 2."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from chaos.errors import UnavailableError

CGROUPS = Path("/sys/fs/cgroup")
GROUPS = ("node-0", "node-1", "node-2", "commands")
"""A node keeps its group when it restarts, and the commands share one. A cached page counts only for the
group that read or wrote it first, so a new group would get the old one's pages for free.
"""
_REMOVAL_TIMEOUT_S = 10.0


@contextmanager
def memory_groups(limit_bytes: int | None) -> Iterator[list[str]]:
    """Create `GROUPS`, each with this limit, and yield their folders. None: no groups.

    Raises `UnavailableError` if this user or this machine can't.
    """
    if limit_bytes is None:
        yield []
        return
    if os.geteuid() != 0:
        raise UnavailableError("--memory needs root, because it creates cgroups; run as root, or omit it")
    with ExitStack() as undo:
        try:
            groups = [_create(undo, name, limit_bytes) for name in GROUPS]
        except OSError as error:
            raise UnavailableError(f"--memory needs cgroups with the memory controller: {error}") from None
        yield [str(group) for group in groups]


def entering(group: str) -> tuple[str, ...]:
    """Return the words to put before a command, so that it runs in a group from its start."""
    return "sh", "-c", 'echo $$ > "$0" && exec "$@"', f"{group}/cgroup.procs"


def killed_for_memory(group: str) -> bool:
    """Return whether the kernel has killed a process because the group was at its limit."""
    for file in (Path(group, "memory.oom_control"), Path(group, "memory.events")):
        if file.exists():
            return dict(line.split() for line in file.read_text().splitlines()).get("oom_kill", "0") != "0"
    return False


def _create(undo: ExitStack, name: str, limit_bytes: int) -> Path:
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    own = {controller: path for _, controller, path in lines}.get("memory")
    if own is None:  # version 2, where a group with processes can't have limited children
        parent, limit, swap, swap_bytes = CGROUPS, "memory.max", "memory.swap.max", 0
    else:
        parent = CGROUPS / "memory" / own.lstrip("/")
        limit, swap, swap_bytes = "memory.limit_in_bytes", "memory.memsw.limit_in_bytes", limit_bytes
    group = parent / f"raftstate-bench-{os.getpid()}-{name}"
    group.mkdir()
    undo.callback(_remove, group)
    with (group / limit).open("r+") as file:  # "w" would create a plain file if this is no cgroup
        file.write(str(limit_bytes))
    if (group / swap).exists():
        (group / swap).write_text(str(swap_bytes))
    return group


def _remove(group: Path) -> None:
    """Remove a group, after killing what a failed run has left in it."""
    deadline_s = time.monotonic() + _REMOVAL_TIMEOUT_S
    members = group / "cgroup.procs"
    while members.exists() and time.monotonic() < deadline_s:
        pids = members.read_text().split()
        if not pids:
            break
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        time.sleep(0.05)
    group.rmdir()
