"""The lock that all writes and checkpoints take, on a file beside the database. It ends with its process.

SQLite's own lock is not enough. Its waiters sleep for up to 100 ms at a time. And most versions before 3.51.3
can lose commits if one connection writes while another makes a checkpoint (the "WAL-reset bug").
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import suppress
from io import FileIO

from raftstate._util.permissions import FILE_MODE, data_opener, is_root, opener

_RETRY_S = 0.0005


def open_file(path: str, suffix: str = "-lock") -> FileIO:
    """Open a lock of a database. A new one is for the database's owner and group. Raises `OSError`."""
    if sys.platform != "win32" and os.path.exists(path):
        # In a container, root may lack the right to give files away.
        with suppress(FileExistsError, PermissionError), FileIO(path + suffix, "x", opener=opener) as new:
            found = os.stat(path)
            os.fchown(new.fileno(), found.st_uid if is_root() else -1, found.st_gid)
            os.fchmod(new.fileno(), FILE_MODE | found.st_mode & 0o060)
    return FileIO(path + suffix, "a", opener=data_opener)


if sys.platform == "win32":
    import msvcrt

    def acquire(descriptor: int) -> None:
        """Wait for the lock. The blocking mode of Windows would try only once a second."""
        while True:
            try:
                return msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
            except OSError:  # Windows says EACCES, but Wine sets no errno
                os.fstat(descriptor)  # raises if the descriptor is at fault
                time.sleep(_RETRY_S)

    def release(descriptor: int) -> None:
        """Release the lock."""
        msvcrt.locking(descriptor, msvcrt.LK_UNLCK, 1)

else:
    import fcntl

    def acquire(descriptor: int) -> None:
        """Wait for the lock."""
        fcntl.flock(descriptor, fcntl.LOCK_EX)

    def release(descriptor: int) -> None:
        """Release the lock."""
        fcntl.flock(descriptor, fcntl.LOCK_UN)

    def is_held(descriptor: int) -> bool:
        """Return whether somebody else holds the lock."""
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        release(descriptor)
        return False
