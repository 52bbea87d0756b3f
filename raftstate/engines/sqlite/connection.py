"""A connection to a store's file, and the meaning of its errors.

No connection crosses a fork. SQLite records a process's file locks in memory, and a child inherits that
record without the locks. Even its new connections would be unprotected. So a fork closes all connections
first, and their next use opens them again.
"""

from __future__ import annotations

import os
import sqlite3
import sys
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import BinaryIO
from weakref import WeakSet

from raftstate._util.mounts import Mount, mount_of, read_mounts
from raftstate._util.shell import quoted
from raftstate._util.shortages import FULL, SHORTAGES
from raftstate.engines.sqlite import pins, schema, wal
from raftstate.errors import (
    ConfigError,
    DataLossError,
    FailedPreconditionError,
    IndefiniteError,
    NoLeaderError,
    PermissionDeniedError,
    RaftstateError,
    ResourceExhaustedError,
    WrongClusterError,
)

_REMEDY = "run `raftstate recover {}`, or restore a backup into a new file"
RESTORE = _REMEDY.format("FILE")
"""For code that doesn't know the file's path. Other code calls `remedy`."""
WAL_BYTES_MAX = 64 << 20
_PRAGMAS = ("synchronous = full", "fullfsync = on", "cell_size_check = on", "temp_store = memory")
"""Readers need these, too: the last connection that closes makes a checkpoint. A container may have no folder
for temporary files, and those would hold copies of encryption keys.
"""
_WRITER_PRAGMAS = (
    f"page_size = {schema.PAGE_BYTES}",
    "journal_mode = wal",
    "secure_delete = on",
    f"journal_size_limit = {WAL_BYTES_MAX}",
)
_ALONE = "locking_mode = exclusive"
"""For reads on a full disk. SQLite keeps the WAL's index in memory then, and locks all others out."""
_BUSY = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_PROTOCOL)
_NO_ROOM = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE, sqlite3.SQLITE_IOERR_SHMOPEN)
_TRANSIENT = (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN)
"""A lack of descriptors or of memory has these codes, too."""

_LOCAL_FUSE = ("fuseblk", "fuse.fuse-overlayfs")
_SHARED_KINDS = ("fakeowner", "drvfs", "prl_fs", "gpfs", "beegfs", "gfs2", "ocfs2", "afpfs", "webdav")
"""Shared file systems of Docker Desktop, WSL 1, Parallels, clusters and macOS."""
_STATFS_BYTES = 2_168
"""The size of macOS's `struct statfs` (sys/mount.h)."""
_KIND_START = 72
"""The offset of its `f_fstypename`."""


class Connection:
    """A connection to an existing file, opened on first use.

    `with` yields SQLite's connection. At its end, it rolls back an open transaction, and converts errors with
    `error_of`.

    `busy_s`: how long to wait for SQLite's own locks. `writes`: the caller holds the writers' lock.
    """

    def __init__(self, path: str, busy_s: float, *, writes: bool = False) -> None:
        self.path = path
        self.mutex = threading.RLock()
        """No fork happens while a thread holds this."""
        self._busy_s = busy_s
        self._writes = writes
        self._db: sqlite3.Connection | None = None
        self._inodes: list[tuple[str, int]] = []
        self.pin: pins.Pin | None = None
        self._held_wal: BinaryIO | None = None
        self._stays_open = True
        with _listing:
            # All connections of a process to one file share the WAL's index, even if the WAL is gone.
            for other in _connections:
                inodes = other._inodes
                if other.path == path and _are_replaced(inodes[1:]) and not _are_replaced(inodes[:1]):
                    self._inodes = inodes if other._inodes is inodes else []  # or it has just closed
            _connections.add(self)

    def __enter__(self) -> sqlite3.Connection:
        self.mutex.acquire()
        try:
            if self.is_replaced():
                raise WrongClusterError(
                    f"{self.path} or its -wal file was deleted or replaced while in use; close all clients"
                    " of this process, and connect again. Outside Linux, a program that uses the store must"
                    " not open or copy these files, because that drops SQLite's locks"
                )
            return self._checked()
        except BaseException as error:
            self.__exit__(None, error, None)
            raise

    def _checked(self) -> sqlite3.Connection:
        db = self._db or self._open()
        if self.pin and self.pin.overwrites.is_overwritten():
            raise WrongClusterError(overwritten(self.path))
        return db

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if self._db is not None and self._db.in_transaction:
                self._db.execute("rollback")
            # A commit may have made a checkpoint, which needs a new sample.
            if self._writes and not error and self.pin and self.pin.overwrites.is_overwritten(shares=True):
                raise IndefiniteError(overwritten(self.path))
            if not self._stays_open:
                self.close()
        finally:
            self.mutex.release()
        if isinstance(error, sqlite3.Error | OSError) and not isinstance(error, RaftstateError):
            raise error_of(error, self.path) from error

    def data_version(self) -> int | None:
        """Return a number that changes with each commit of another connection. It skips the checks of `with`,
        because idle programs poll it. None: only `with` can tell.
        """
        with self.mutex:
            try:
                return self._db.execute("pragma data_version").fetchall()[0][0] if self._db else None
            except sqlite3.Error:
                return None

    def is_replaced(self) -> bool:
        """Return whether the open files have lost their names. Commits to them would be lost."""
        return _are_replaced(self._inodes)

    def has_store(self) -> bool:
        """Return whether the store was made. Raises the errors of `with`, and `ConfigError` for a location
        where no store can be.
        """
        try:
            check_location(Path(self.path))
            os.stat(self.path)
        except FileNotFoundError:
            return False
        except OSError as error:
            raise error_of(error, self.path) from error
        with self as db:
            is_made = schema.has_store(db, self.path)
        if not is_made:
            self.close()
        return is_made

    def close(self) -> None:
        """Close the file until the next use."""
        with self.mutex:
            db, self._db = self._db, None
            self._inodes = []
            pin, self.pin = self.pin, None
            held_wal, self._held_wal = self._held_wal, None
            if held_wal is not None:
                held_wal.close()
            if pin is not None:
                pin.release()
            if db is not None:
                db.close()

    def _open(self) -> sqlite3.Connection:
        if os.path.exists(self.path) and not _may_write(self.path):
            # SQLite would open it for reading, and leave a -shm file that the owner can't write.
            raise PermissionError("it is read-only for this user")
        if wal.has_lost_commits(self.path):
            raise DataLossError(
                f"{self.path}-wal is damaged, and the commits behind the damage can't be read, so finished"
                f" jobs could run again; keep that file, stop all programs, and {remedy(self.path)}"
            )
        try:
            return self._connect(_PRAGMAS + _WRITER_PRAGMAS if self._writes else _PRAGMAS)
        except sqlite3.OperationalError as error:
            if self._writes or error.sqlite_errorcode not in _NO_ROOM:
                raise
        return self._connect((_ALONE, *_PRAGMAS))

    def _connect(self, pragmas: tuple[str, ...]) -> sqlite3.Connection:
        uri = f"{Path(self.path).as_uri()}?mode=rw"
        db = sqlite3.connect(
            uri, timeout=self._busy_s, isolation_level=None, check_same_thread=False, uri=True
        )
        try:
            db.text_factory = bytes  # one flipped bit turns a blob into text
            for pragma in pragmas:
                db.execute(f"pragma {pragma}").fetchall()
            db.execute("pragma schema_version").fetchall()  # a read opens the WAL
            # A restored copy may have no WAL until its first write. Only a new connection would pin it then.
            has_wal = db.execute("pragma journal_mode").fetchall() == [(b"wal",)]
            self._stays_open = has_wal and _ALONE not in pragmas
            if sys.platform != "win32":  # there, nobody can delete an open file
                names = filter(os.path.exists, (self.path, f"{self.path}-wal"))
                self._inodes = [(name, os.stat(name).st_ino) for name in names]
            self._held_wal = wal.hold(self.path, syncs=self._writes)
            self.pin = pins.pin(self.path) if self._stays_open else None
        except UnicodeDecodeError as error:  # SQLite's message quotes the damaged bytes
            db.close()
            raise DataLossError(f"the schema of {self.path} is damaged; {remedy(self.path)}") from error
        except BaseException:
            self.close()
            db.close()
            raise
        self._db = db
        return db


def remedy(path: str) -> str:
    """Return the advice for a damaged file."""
    return _REMEDY.format(quoted(path))


def overwritten(path: str) -> str:
    """Return the message for a file that was overwritten in place."""
    return (
        f"{path} was overwritten while in use, so it doesn't fit its -wal file; stop all its programs, delete"
        " the -wal and -shm files, and put the copy in place again"
    )


def _are_replaced(inodes: list[tuple[str, int]]) -> bool:
    try:
        return any(os.stat(name).st_ino != inode for name, inode in inodes)
    except (FileNotFoundError, NotADirectoryError):
        return True


def _may_write(name: str) -> bool:
    return os.access(name, os.R_OK | os.W_OK, effective_ids=os.access in os.supports_effective_ids)


def error_of(error: sqlite3.Error | OSError, path: str) -> RaftstateError:
    """Return the error for a failed use of a file. After `NoLeaderError`, the client tries again."""
    extended = getattr(error, "sqlite_errorcode", 0)
    number = getattr(error, "errno", 0)
    code = extended & 0xFF
    folder = os.path.dirname(path)
    if code in _BUSY:
        return NoLeaderError(f"another program has a transaction open in {path}; end it")
    if extended in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE) or number in FULL:
        return ResourceExhaustedError(f"the disk of {path} is full; nothing was written; make room")
    if code == sqlite3.SQLITE_CORRUPT:  # a read that fails with EIO has this code, too
        return DataLossError(
            f"{path} is damaged, or its disk fails ({error}); if that stays so, {remedy(path)}"
        )
    if code == sqlite3.SQLITE_NOTADB:
        return FailedPreconditionError(f"{path} is not a SQLite file; check the URL, or {remedy(path)}")
    used = filter(os.path.exists, (folder, path, f"{path}-wal", f"{path}-shm"))
    if isinstance(error, PermissionError) or not all(map(_may_write, used)):
        return PermissionDeniedError(
            f"{path}: {error}; even a reader must be allowed to write to the store's files and their folder,"
            " so run this as their owner"
        )
    if not os.path.isdir(folder):
        return ConfigError(f"there is no folder {folder}; make it, or correct the URL", field="url")
    if code == sqlite3.SQLITE_CANTOPEN and not os.path.exists(path):
        return WrongClusterError(f"{path} was deleted while in use; connect again")
    kind = NoLeaderError if code in _TRANSIENT or number in SHORTAGES else FailedPreconditionError
    return kind(f"{path}: {error}")


_connections: WeakSet[Connection] = WeakSet()
_forking = threading.RLock()
_listing = threading.RLock()
_held = ExitStack()


def _before_fork() -> None:
    _held.enter_context(_forking)
    with _listing:
        writers = [each for each in _connections if each._writes]
    for writer in writers:  # it may take long, and reads and new clients must go on meanwhile
        _held.enter_context(writer.mutex)
    _held.enter_context(_listing)
    for connection in list(_connections):
        _held.enter_context(connection.mutex)
        connection.close()


def _after_fork() -> None:
    _held.pop_all().close()


if sys.platform != "win32":
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork)


# ---- locations where SQLite can lose commits


def check_location(path: Path) -> None:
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

    libc = ctypes.CDLL(None)
    found = ctypes.create_string_buffer(_STATFS_BYTES)
    statfs = getattr(libc, "statfs$INODE64", None) or libc.statfs  # on Intel, `statfs` has an older struct
    statfs(os.fsencode(folder), found)
    return Mount(folder, os.fsdecode(found.raw[_KIND_START:].partition(b"\0")[0]), frozenset())
