"""Generations of the state: directories `state-<n>`. The file `CURRENT` names the one in use.

A generation is complete and synced before CURRENT names it. It never turns into another generation. If the
state can't continue in its files, because a sync has failed, it continues in a copy, which is the next
generation.

This module has the names, the CURRENT file, and removal. `start` decides which generation a start opens, and
how.
"""

from __future__ import annotations

import errno
import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from raftstate._util.permissions import FOLDER_MODE, inherit_owner
from raftstate.errors import DataLossError, StorageError
from raftstate.server.storage.files import (
    disk_errors,
    durable_write,
    fsync_directory,
    read_if_there,
    remove,
)

SNAPSHOT_PREFIX = "snapshot-"
"""The prefix of snapshot files in the data directory. No start needs them."""

_NAME = re.compile(r"state-([1-9][0-9]{0,8})\Z")


@dataclass(frozen=True, slots=True)
class Generation:
    """One directory `state-<n>` and its files."""

    data_directory: Path
    number: int

    @property
    def path(self) -> Path:
        """The directory, which is also the LMDB environment."""
        return self.data_directory / f"state-{self.number}"

    @property
    def data_file(self) -> Path:
        """LMDB's data file."""
        return self.path / "data.mdb"

    @property
    def lock_file(self) -> Path:
        """LMDB's lock file. Only LMDB may open it, because closing it drops all of this process's locks on
        it.
        """
        return self.path / "lock.mdb"

    @property
    def checkpoint_file(self) -> Path:
        """The last durable checkpoint's record."""
        return self.path / "checkpoint"

    @property
    def eio_marker(self) -> Path:
        """This file exists after a sync of the data file has failed. The data file is then never synced
        again.
        """
        return self.path / "eio"

    @property
    def distrust_file(self) -> Path:
        """This file exists if the state can't be trusted, and contains the reason."""
        return self.path / "distrusted"

    def make_directory(self) -> None:
        """Create the directory. The caller syncs."""
        with disk_errors("creating a generation of the state", self.path):
            self.path.mkdir(FOLDER_MODE)
            inherit_owner(self.path)

    def make_current(self) -> None:
        """Make CURRENT name this generation. Everything in it must be durable.

        Raises:
            StorageError: CURRENT could not be written. It names the old generation, or after a failed
                directory sync either one.
        """
        # Sync the directory's own name first, so that CURRENT never names a missing directory after a crash.
        fsync_directory(self.path)
        fsync_directory(self.data_directory)
        durable_write(_current_file(self.data_directory), self.path.name.encode() + b"\n")


def _current_file(data_directory: Path) -> Path:
    return data_directory / "CURRENT"


def generations(data_directory: Path) -> list[Generation]:
    """Return all generations that have a directory, by number: in use, incomplete or left over."""
    with disk_errors("listing the data directory", data_directory):
        names = os.listdir(data_directory)
    numbers = sorted(int(match[1]) for match in map(_NAME.match, names) if match)
    return [Generation(data_directory, number) for number in numbers]


def new_generation(data_directory: Path) -> Generation:
    """Create the directory of the next generation, numbered after all existing ones.

    Raises:
        StorageError: it can't be made.
    """
    while True:
        number = max((generation.number for generation in generations(data_directory)), default=0) + 1
        generation = Generation(data_directory, number)
        try:
            generation.make_directory()
        except StorageError as error:
            if error.detail["errno"] != errno.EEXIST:
                raise
            continue  # another thread creates one at the same time
        return generation


def current_generation(data_directory: Path) -> Generation | None:
    """Return the generation that CURRENT names. None: there is no CURRENT, because no creation was ever
    completed.

    Raises:
        DataLossError: CURRENT is damaged, or names a missing generation.
        StorageError: it can't be read.
    """
    path = _current_file(data_directory)
    content = read_if_there(path)
    if content is None:
        return None
    match = _NAME.match(content.removesuffix(b"\n").decode("ascii", "replace"))
    generation = None if match is None else Generation(data_directory, int(match[1]))
    if generation is None or not _exists(generation.data_file):
        found = [each.path.name for each in generations(data_directory) if each.data_file.exists()]
        raise DataLossError(
            f"{path} is damaged, or names a missing state: it holds {content[:40]!r}, and the states that "
            f"exist are: {', '.join(found) or 'none'}"
            + ("; write that name into it, and start again" if len(found) == 1 else "")
        )
    return generation


def _exists(path: Path) -> bool:
    """Return whether a file exists. A file that this user may not see counts as existing."""
    with disk_errors("looking for the state", path), suppress(FileNotFoundError):
        path.stat()
        return True
    return False


def remove_leftovers(current: Generation) -> None:
    """Remove unfinished snapshots and all other generations."""
    for generation in generations(current.data_directory):
        if generation != current:
            remove(generation.path)
    for path in current.data_directory.glob(SNAPSHOT_PREFIX + "*"):
        remove(path)
