"""Replaces a node's data in place, under a new incarnation.

The data directory may be the root of a file system, so its contents are renamed, not the directory. Two
markers record the progress, because a crash may follow any step:

    replacing   contains the new identity. From here on, the old data is given up. It is moved into `aside`,
                except for the files in `_KEPT`. Then this marker is renamed to
    blanking    new data may exist, but incomplete. It is removed and created again. Then the new identity is
                written, and the marker removed
    (none)      `aside` is removed

A node's first data is created in the same way, starting at `blanking`.

The caller provides the blank data.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Set
from pathlib import Path

import msgspec

from raftstate._util.permissions import entries, inherit_owner, make_folder
from raftstate.server.storage.claim import is_claim
from raftstate.server.storage.directory import DataDirectory, decode_identity, encode_identity
from raftstate.server.storage.files import disk_errors, durable_remove, durable_write, fsync_directory, remove

REPLACING = "replacing"
_BLANKING = "blanking"
_ASIDE = "aside"
_KEPT = frozenset({"identity", "identity.new", "lock", "members", REPLACING, _BLANKING, _ASIDE})
FOUNDING = "founding"
"""The agreement with the other founding members of the cluster (`members.founding`). It is removed with
the old data, but kept while the first data is created.
"""
WAITING = "waiting"
"""Exists while the node has not joined a cluster, and never again after its first data is created."""


def begin(directory: DataDirectory, incarnation: int) -> None:
    """Give up the contents of a data directory. The node continues as this incarnation. Call `finish`
    afterwards, now or at the next start.

    Raises:
        StorageError: the disk failed. Nothing is given up.
    """
    # The file, because its format may have been raised since the directory was opened.
    identity = msgspec.structs.replace(decode_identity(directory.path / "identity"), incarnation=incarnation)
    durable_write(directory.path / REPLACING, encode_identity(identity))


def begin_first(directory: DataDirectory) -> None:
    """Prepare the creation of the first data in a directory that is `WAITING`. Call `finish` afterwards, now
    or at the next start.

    Raises:
        StorageError: the disk failed.
    """
    durable_write(directory.path / _BLANKING, encode_identity(directory.identity))


def finish(directory: DataDirectory, populate: Callable[[Path], None]) -> bool:
    """Complete a replacement. Return whether there was one to complete.

    Args:
        directory: locked by the caller. Afterwards it has the new identity.
        populate: creates blank data in the directory, durably.

    Raises:
        DataLossError: the marker is damaged.
        StorageError: the disk failed. The next call continues.
    """
    path = directory.path
    replacing = path / REPLACING
    blanking = path / _BLANKING
    aside = path / _ASIDE
    with disk_errors("replacing a node's data", path):
        if replacing.exists():
            make_folder(aside)
            inherit_owner(aside)
            for entry in _data(path, kept=_KEPT):
                os.replace(entry, aside / entry.name)
            fsync_directory(aside)
            fsync_directory(path)
            os.replace(replacing, blanking)
            fsync_directory(path)
        under_way = blanking.exists()
        if under_way:
            for entry in _data(path, kept=_KEPT | {FOUNDING}):
                remove(entry)
            identity = decode_identity(blanking)
            populate(path)
            durable_write(path / "identity", encode_identity(identity))
            durable_remove(blanking)
            directory.identity = identity
        remove(aside)
    return under_way


def _data(path: Path, *, kept: Set[str]) -> list[Path]:
    return [entry for entry in entries(path) if entry.name not in kept and not is_claim(entry.name)]
