"""Moves a log to a new file after its disk has failed a write.

After a failed sync, the page cache may show data that is not on disk, and the next sync of the same file
succeeds anyway (Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020). So nothing more
is written to that file. Its readable contents are copied to a new file, which is synced and verified like
every log at opening, and then replaces the old one in one step. If parts of the failed write are in the copy,
they are durable by then. Everything acknowledged earlier is in the copy, because its own sync had succeeded.

If the copy reveals damage, the usual rules for damage apply.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

from raftstate._util.permissions import FOLDER_MODE, inherit_owner
from raftstate.errors import DataLossError, StorageError
from raftstate.server.storage.directory import clear_eio, read_eio
from raftstate.server.storage.files import copy_file, disk_errors, fsync_directory, remove
from raftstate.server.storage.log.environment import DATA_FILE, LOCK_FILE
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.space import file_system

_ROOM_LEFT_BYTES = 1 << 20
"""Space needed besides the copy itself: for directories, removing the marker, and the first commits."""


def must_copy(data_directory: Path) -> bool:
    """Whether a data directory has the marker of a failed disk, so that its log must be copied.

    Raises:
        StorageError: this can't be determined.
    """
    return read_eio(data_directory) is not None


def renew_log(path: Path, *, map_bytes: int) -> None:
    """Move a log to a new file, and remove the data directory's marker of the failed disk.

    A crash leaves either the old or the new file. The marker stays until everything is done, so the next
    start repeats the work.

    Args:
        path: the log's directory. Nobody may have it open, and the caller must have locked its data
            directory.
        map_bytes: see `LogStore.open`.

    Raises:
        StorageError: the disk failed again, or has no room for a copy yet (then `detail["errno"]` is ENOSPC).
        DataLossError: the old file is unreadable or not a log; see `LogStore.open`.
    """
    copy = path.with_name(path.name + ".copy")
    source = path / DATA_FILE
    target = copy / DATA_FILE
    with disk_errors("copying the log", path):
        remove(copy)
        if not source.exists():
            raise DataLossError(f"the log's data file {source} is missing")
        _check_room(source)
        copy.mkdir(FOLDER_MODE)
        inherit_owner(copy)
        copy_file(source, target)
        # This raises if the file is not a log. Damaged records don't matter here, because the next opening
        # finds them again.
        LogStore.open(copy, map_bytes=map_bytes).close()
        fsync_directory(copy)
        # Its reader table belongs to the process that failed.
        (path / LOCK_FILE).unlink(missing_ok=True)
        os.replace(target, source)
        fsync_directory(path)
        remove(copy)
    clear_eio(path.parent)


def _check_room(source: Path) -> None:
    needed = source.stat().st_blocks * 512 + _ROOM_LEFT_BYTES  # holes take no space
    free = file_system(source.parent).free_bytes
    if free < needed:
        raise StorageError(
            f"the disk failed a write to {source}, which must be copied before this node can take part "
            f"again, and there is no room for that: {free} bytes are free, {needed} are needed; free or add "
            "space",
            detail={"errno": errno.ENOSPC},
        )
