"""Refuses places where SQLite can lose commits."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from raftstate._util.mounts import Mount, mount_of, read_mounts
from raftstate._util.shortages import SHORTAGES
from raftstate.errors import ConfigError

_LOCAL_FUSE = ("fuseblk", "fuse.fuse-overlayfs")
_SHARED_KINDS = ("fakeowner", "drvfs", "prl_fs", "gpfs", "beegfs", "gfs2", "ocfs2", "afpfs", "webdav")
"""Shared file systems of Docker Desktop, WSL 1, Parallels, clusters and macOS."""
_STATFS_BYTES, _KIND_START = 2_168, 72
"""The size of macOS's `struct statfs`, and the offset of its `f_fstypename` (sys/mount.h)."""


def check_place(path: Path) -> None:
    """Raise `ConfigError` unless a store can be in this file. Raises `OSError` for a shortage."""
    if os.path.isdir(path):
        raise ConfigError(f"{path} is a folder; name a file, or write embedded:{path}", field="url")
    if os.path.isfile(path) and path.stat().st_nlink > 1:
        why = "commits made through one name would be lost through the other"
        raise ConfigError(f"{path} has a hard link, so {why}; remove one name, or use a symlink", field="url")
    try:
        mount = _mount_on_macos(path.parent) if sys.platform == "darwin" else mount_of(path, read_mounts())
    except OSError as error:
        if error.errno in SHORTAGES:
            raise
        mount = None  # other systems don't list their mounts
    is_shared = mount and (mount.is_remote or mount.kind in _SHARED_KINDS) and mount.kind not in _LOCAL_FUSE
    if is_shared or path.drive.startswith("\\\\"):  # the real path of a mapped drive begins with its server
        raise ConfigError(
            f"{path} is on a network file system ({mount.kind if mount else path.drive}), where SQLite can"
            " lose commits; use a local disk or a container's volume, or else PostgreSQL or nodes",
            field="url",
        )
    if mount and mount.point == path:
        why = "the -wal file with the newest commits would end with the container"
        raise ConfigError(f"{path} is mounted by itself, so {why}; mount its folder", field="url")


def _mount_on_macos(folder: Path) -> Mount:
    """If statfs fails, as for a missing folder, the kind is empty."""
    import ctypes

    libc, found = ctypes.CDLL(None), ctypes.create_string_buffer(_STATFS_BYTES)
    statfs = getattr(libc, "statfs$INODE64", None) or libc.statfs  # on Intel, `statfs` has an older struct
    statfs(os.fsencode(folder), found)
    return Mount(folder, os.fsdecode(found.raw[_KIND_START:].partition(b"\0")[0]), frozenset())
