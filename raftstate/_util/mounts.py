"""Finds the file system of a path, on Linux."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from raftstate._util.shortages import SHORTAGES

LOCAL = f"local on {sys.platform}"
"""The `lock_scope` of a local disk. It names the system, because a Mac's folder may look local in its VM."""
_LOCKING_SERVERS = ("nfs", "nfs4", "ceph")
_LOCAL_LOCKS = frozenset({"nolock", "local_lock=all", "local_lock=flock"})
_REMOTE = re.compile(
    r"^(nfs\d?|cifs|smb\d?|smbfs|9p|afs|ceph|glusterfs|lustre|fuse.*|virtiofs|vboxsf|davfs)$"
)


class Mount(NamedTuple):
    """A mounted file system."""

    point: Path
    kind: str
    options: frozenset[str]

    @property
    def is_remote(self) -> bool:
        """Whether other machines may share it."""
        return bool(_REMOTE.match(self.kind))


def read_mounts() -> list[Mount]:
    """Return this process's mounts. Raises `OSError` on a system that does not list them."""
    return parse_mounts(Path("/proc/self/mountinfo").read_text("utf-8", "surrogateescape").splitlines())


def is_remote(path: Path) -> bool:
    """Return whether a path is known to be on a file system that other machines may share."""
    return lock_scope(path) != LOCAL


def lock_scope(path: Path) -> str:
    """Return a name that is the same for processes whose file locks in a folder exclude each other.

    Raises `OSError` if a shortage prevents the check.
    """
    try:
        mount = mount_of(path.resolve(), read_mounts())
    except OSError as error:
        if error.errno in SHORTAGES:
            raise
        return LOCAL
    if mount is None or not mount.is_remote:
        return LOCAL
    if mount.kind in _LOCKING_SERVERS and not mount.options & _LOCAL_LOCKS:
        return mount.kind
    boot = Path("/proc/sys/kernel/random/boot_id")  # some sandboxes hide it
    machine = boot.read_text("ascii").strip() if boot.exists() else os.uname().nodename
    return f"device {path.stat().st_dev} of {machine}"


def parse_mounts(lines: Iterable[str]) -> list[Mount]:
    """Return the mounts, in the order of /proc/self/mountinfo (see proc(5))."""
    mounts = []
    for line in lines:
        left, _, right = line.partition(" - ")
        fields = left.split()
        rest = right.split()
        point = re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), fields[4])
        options = {*fields[5].split(","), *(rest[2].split(",") if len(rest) > 2 else ())}
        mounts.append(Mount(Path(point), rest[0], frozenset(options)))
    return mounts


def mount_of(path: Path, mounts: Sequence[Mount]) -> Mount | None:
    """Return the file system of a path: the last one mounted at the deepest point above it. None: a process
    in a chroot does not see it.
    """
    above = [mount for mount in mounts if path.is_relative_to(mount.point)]
    deepest = max((len(mount.point.parts) for mount in above), default=0)
    return next((mount for mount in reversed(above) if len(mount.point.parts) == deepest), None)
