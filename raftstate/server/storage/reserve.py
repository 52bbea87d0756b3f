"""A file that reserves space on a data directory's disk, for the moment when the disk is full.

When the disk is full, the node deletes the file. Then it can still write small, important data: a term, a
vote, a deletion, a marker. The file is created again once there is space.
"""

from __future__ import annotations

import os
import sys
import threading
from contextlib import suppress
from pathlib import Path

from raftstate._util.permissions import data_opener
from raftstate._util.shortages import FULL
from raftstate.server.storage.files import disk_errors, disk_failure

RESERVE_NAME = "reserve"

_WRITE_BYTES = 1 << 20


def _allocate(descriptor: int, size_bytes: int) -> None:
    """Allocate space for the first `size_bytes` of a file. Raises OSError, also if the disk is full."""
    if sys.platform != "darwin":
        os.posix_fallocate(descriptor, 0, size_bytes)
    elif os.fstat(descriptor).st_blocks * 512 < size_bytes:  # there, only written data takes up space
        at = 0
        while at < size_bytes:
            at += os.pwrite(descriptor, bytes(min(_WRITE_BYTES, size_bytes - at)), at)


class Reserve:
    """The reserve of one data directory. Any thread may use it. All calls may block on the disk.

    Args:
        directory: the data directory.
        size_bytes: the size of the reserve; 0: none, and an existing file is removed.
    """

    def __init__(self, directory: Path, size_bytes: int) -> None:
        self._path = directory / RESERVE_NAME
        self.size_bytes = size_bytes
        self.held = False
        """Whether the space is reserved now, as far as this process knows."""
        self._lock = threading.Lock()

    def make(self) -> bool:
        """Make sure that the space is reserved. Return whether it is.

        Raises:
            StorageError: the file can't be created, for another reason than a full disk.
        """
        with self._lock:
            try:
                if not self.size_bytes:
                    self._path.unlink(missing_ok=True)
                    return False
                descriptor = data_opener(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC)
                try:
                    os.ftruncate(descriptor, self.size_bytes)
                    _allocate(descriptor, self.size_bytes)
                finally:
                    os.close(descriptor)
            except OSError as error:
                if error.errno not in FULL:
                    raise disk_failure("reserving space", self._path, error) from error
                self._path.unlink(missing_ok=True)
                return False
            self.held = True
            return True

    def release(self) -> bool:
        """Give up the reserve. Return whether there was one.

        Raises:
            StorageError: the file can't be removed.
        """
        with self._lock:
            self.held = False
            with disk_errors("letting go of reserved space", self._path), suppress(FileNotFoundError):
                self._path.unlink()
                return True
            return False
