"""Keeps a SQLite file locked on Linux, even if other code of this process opens it, as for a copy.

Closing any descriptor of a file drops all of the process's POSIX locks on it, and so those of SQLite. Another
process would then take itself for the only user, and delete the WAL or truncate its index. A *pin* is a lock
on an open file description (an OFD lock), which survives that.

Pins use SQLite's own descriptors, because closing one of ours would drop locks, too. SQLite keeps them open
while any connection of this process uses the WAL. So `pin` needs such a connection.
"""

from __future__ import annotations

import errno
import os
import struct
import sys
import threading
from contextlib import suppress
from pathlib import Path
from weakref import WeakKeyDictionary

from raftstate.engines.sqlite.overwrites import OverwriteCheck

if sys.platform != "win32":
    import fcntl

# From Linux's fcntl.h. Some builds of Python lack these names.
_F_OFD_GETLK = 36
_F_OFD_SETLK = 37

_FLOCK = struct.Struct("hhqqi0q")
_SHARED_RANGE = (0x4000_0002, 510)
"""The start and length of the bytes that each of SQLite's users locks in the database."""
_INDEX_IN_USE = (128, 1)
"""The same in `-shm`."""


class Pin:
    """One connection's share of the process's pins. `overwrites`: all connections to a file have the same."""

    def __init__(self, overwrites: OverwriteCheck) -> None:
        self.overwrites = overwrites

    def release(self) -> None:
        """Call this before the connection closes. The last one unpins both files, so that SQLite can move the
        WAL into the database. An overwritten file must not get that WAL.
        """
        with _mutex:
            del _pins[self]
            is_last = all(other.overwrites is not self.overwrites for other in _pins)
            if is_last and not self.overwrites.is_overwritten():
                _lock(self.overwrites.database, fcntl.F_UNLCK, *_SHARED_RANGE)
                _lock(self.overwrites.index, fcntl.F_UNLCK, *_INDEX_IN_USE)


_pins: WeakKeyDictionary[Pin, tuple[int, int]] = WeakKeyDictionary()
"""The values are the device and inode of the database."""
_mutex = threading.Lock()


def pin(path: str) -> Pin | None:
    """Pin a file that a connection has just opened. None: this system has no such locks, or no /proc."""
    if sys.platform != "linux" or not os.path.isdir("/proc/self/fd"):
        return None
    found = os.stat(path)
    inode = found.st_dev, found.st_ino
    with _mutex:
        overwrites = next((other.overwrites for other, used in _pins.items() if used == inode), None)
        if overwrites is None:
            database = _sqlites_descriptor(path)
            index = _sqlites_descriptor(f"{path}-shm")
            if database is None or index is None:  # it was replaced just now
                return None
            try:
                _lock(index, fcntl.F_RDLCK, *_INDEX_IN_USE)
                _lock(database, fcntl.F_RDLCK, *_SHARED_RANGE)
            except OSError as error:
                if error.errno == errno.EINVAL:  # some sandboxes lack them
                    return None
                raise
            overwrites = OverwriteCheck(path, database, index)
        made = Pin(overwrites)
        _pins[made] = inode
        return made


def lock_shared(descriptor: int) -> bool:
    """Lock a whole file for reading until the descriptor is closed. False: this system has no such locks."""
    return _control(descriptor, _F_OFD_SETLK, writes=False) is not None


def is_locked(descriptor: int) -> bool:
    """Return whether `lock_shared` has locked a file through another descriptor. This takes no lock."""
    kind = _control(descriptor, _F_OFD_GETLK, writes=True)
    return kind is not None and kind != fcntl.F_UNLCK


def _control(descriptor: int, command: int, *, writes: bool) -> int | None:
    """Run a command for a lock on a whole file. Return the kind of lock in the answer, if there is one."""
    if sys.platform == "linux":
        wanted = _FLOCK.pack(fcntl.F_WRLCK if writes else fcntl.F_RDLCK, os.SEEK_SET, 0, 0, 0)
        try:
            return int(_FLOCK.unpack(fcntl.fcntl(descriptor, command, wanted))[0])
        except OSError as error:
            if error.errno != errno.EINVAL:  # some sandboxes lack them
                raise
    return None


def _lock(descriptor: int, kind: int, start: int, length: int) -> None:
    fcntl.fcntl(descriptor, _F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0))


def _sqlites_descriptor(name: str) -> int | None:
    """Return SQLite's descriptor of a file.

    The program may have the file open, too. So this prefers a descriptor with a POSIX lock.
    """
    is_locked = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # it was closed meanwhile
            is_read_write = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDWR
            if is_read_write and os.path.samestat(os.fstat(descriptor), os.stat(name)):
                is_locked[descriptor] = False  # also if the next line fails
                is_locked[descriptor] = b"POSIX" in Path(f"/proc/self/fdinfo/{descriptor}").read_bytes()
    return max(is_locked, key=is_locked.__getitem__, default=None)
