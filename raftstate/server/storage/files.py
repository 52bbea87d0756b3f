"""File operations that survive power cuts, and uniform errors for disk failures.

The log, the state and the data directory share these.
"""

from __future__ import annotations

import errno
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import lmdb
import xxhash

from raftstate._util.fsync import sync_file, sync_folder
from raftstate._util.permissions import FILE_MODE, data_opener, inherit_owner
from raftstate._util.shortages import FULL, SHORTAGES, shortage_behind
from raftstate.errors import DataLossError, StorageError
from raftstate.server.storage.claim import Claim

_COPY_BYTES = 16 << 20
_READ_BYTES = 1 << 20
SHRINK_BYTES = 128 << 20
_SHRINK_S_MAX = 15.0
"""After this time, the rest of a file is freed at once, because a node that stops waits for it."""

_ADVICE = {
    errno.ENOSPC: "the disk is full: free or add space, and the node continues by itself",
    errno.EDQUOT: "the disk quota is used up: raise it or free space, and the node continues by itself",
    errno.EIO: "the disk failed: check the kernel's log, the disk and its free space",
    errno.EROFS: "the file system is read-only: check the kernel's log, remount it, start the node again",
    errno.EACCES: "permission was denied: the node's user needs to own the data directory",
    errno.EMFILE: "close files or raise the limit (ulimit -n), and the node continues by itself",
    errno.ENFILE: "close files or raise the system's limit, and the node continues by itself",
    errno.ESTALE: "connect again to use the store that is there now",
    errno.ENOMEM: (
        "free some memory. Log and state are mapped into it, so this process may also have too little "
        "address space: "
        "remove its limit (ulimit -v), or lower log_map_bytes and state_map_bytes (in the environment "
        "RAFTSTATE_LOG_MAP_BYTES and RAFTSTATE_STATE_MAP_BYTES)"
    ),
}


def disk_failure(doing: str, path: Path, error: OSError | lmdb.Error) -> StorageError:
    """Return the error for a failed file or LMDB operation. The caller raises it from `error`.

    Args:
        doing: the operation, as it follows "failed while": "writing the log".
        path: the file or directory.
        error: the exception from the operating system or LMDB.

    Returns:
        A `StorageError` that says what to do. `detail["errno"]` is the error number, or 0.
    """
    # py-lmdb sets `code` on LMDB's errors, but not when opening an environment fails.
    code = getattr(error, "code", 0) if isinstance(error, lmdb.Error) else error.errno or 0
    code = code or next((each for each in SHORTAGES if str(error).endswith(os.strerror(each))), 0)
    if isinstance(error, lmdb.MapFullError):
        code = errno.ENOSPC
        advice = "the LMDB map is full: start the node again with a larger map"
    elif isinstance(error, lmdb.PanicError):
        # LMDB returns this for everything after a first failure, which had the disk's own error.
        code = errno.EIO
        advice = (
            "LMDB could not write its meta page, and takes no more writes: check the kernel's log, the disk "
            "and its free space"
        )
    else:
        advice = _ADVICE.get(code, "writes that were not acknowledged may be lost: start the node again")
    return StorageError(f"failed while {doing} at {path}: {error}; {advice}", detail={"errno": code})


@contextmanager
def disk_errors(doing: str, path: Path) -> Iterator[None]:
    """Raise errors of the operating system and of LMDB as `StorageError`. Arguments as for `disk_failure`."""
    try:
        yield
    except (OSError, lmdb.Error) as error:
        raise disk_failure(doing, path, error) from error


@contextmanager
def shortage_errors(doing: str, path: Path) -> Iterator[None]:
    """Raise any error that a shortage has caused as `StorageError`. Arguments as for `disk_failure`."""
    try:
        yield
    except Exception as error:
        code = shortage_behind(error)
        if not code or isinstance(error, StorageError):
            raise
        raise disk_failure(doing, path, OSError(code, os.strerror(code))) from error


def is_full(error: BaseException) -> bool:
    """Whether a failure was only due to a lack of space: nothing was written, and a retry may work once there
    is space.
    """
    return isinstance(error, StorageError) and error.detail.get("errno") in FULL


held_claims: dict[Path, Claim] = {}
"""The data directories that this process has locked."""


def check_held(path: Path) -> None:
    """Raise `OSError` if the locked directory of a file is no longer this process's. Another store may be
    there now, which this node's files would destroy.
    """
    for folder in path.parents:
        claim = held_claims.get(folder)
        if claim is not None:
            claim.check()


@contextmanager
def open_descriptor(path: Path, flags: int) -> Iterator[int]:
    """Open an existing file with `os.open`, and close it at the end of the block. Raises `OSError`."""
    descriptor = os.open(path, flags | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def fsync_directory(path: Path) -> None:
    """Make the names in a directory durable, after files were created, renamed or removed.

    Raises:
        StorageError: it can't be opened or synced.
    """
    with disk_errors("syncing a directory", path):
        sync_folder(path)


def durable_write(path: Path, content: bytes) -> None:
    """Replace a file. A crash leaves either the old or the new one complete. After this returns, it is the
    new one.

    Raises:
        StorageError: it can't be written or synced. The old file is unchanged.
    """
    temporary = path.with_name(path.name + ".new")
    with disk_errors("writing a file", path):
        check_held(path)
        with open(temporary, "wb", opener=data_opener) as file:
            file.write(content)
            file.flush()
            sync_file(file.fileno())
        os.replace(temporary, path)
    fsync_directory(path.parent)


def with_checksum(content: bytes) -> bytes:
    """Return the bytes of a file that `read_checksummed` can read."""
    return content + xxhash.xxh3_64_digest(content)


def read_checksummed(path: Path) -> bytes:
    """Return the content of an optional file. Empty: it is missing, unreadable or damaged."""
    try:
        stored = path.read_bytes()
    except OSError:
        return b""
    return stored[:-8] if with_checksum(stored[:-8]) == stored else b""


@contextmanager
def mark_unsynced_on_failure(marker: Path) -> Iterator[None]:
    """Create the marker of a failed sync without a sync, if the block can't write it durably.

    The marker warns the next process not to trust the page cache, so it need not outlive that cache.
    """
    try:
        yield
    except StorageError:
        with suppress(OSError):
            check_held(marker)
            marker.touch(FILE_MODE)
            inherit_owner(marker)
        raise


def open_lmdb(path: Path, **options: Any) -> lmdb.Environment:
    """Call `lmdb.open`, and leave the files that it makes to the data directory's owner."""
    environment = lmdb.open(str(path), **options)
    try:
        inherit_owner(path, path / "data.mdb", path / "lock.mdb")
    except OSError:
        environment.close()
        raise
    return environment


def read_if_there(path: Path) -> bytes | None:
    """Return the content of a small file; None: there is none. Raises `StorageError` if it can't be read."""
    with disk_errors("reading a file", path), suppress(FileNotFoundError):
        return path.read_bytes()
    return None


def remove(path: Path) -> None:
    """Remove a file, or a folder with everything in it, if it exists. Raises `StorageError` if it can't be
    removed.
    """
    with disk_errors("removing a file", path):
        check_held(path)
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


def remove_large(path: Path) -> None:
    """Remove a file that may be large, on a thread; see `shrink`. Raises as `remove`."""
    with suppress(OSError), open_descriptor(path, os.O_WRONLY | os.O_NOFOLLOW) as descriptor:
        check_held(path)
        shrink(descriptor)
    remove(path)  # it reports what the above has met


def shrink(descriptor: int) -> None:
    """Free most of a file that is about to be removed, piece by piece.

    Freeing gigabytes at once holds up the file system's journal, and with it the log's syncs.
    """
    with suppress(OSError):  # removing it frees it anyway
        found = os.fstat(descriptor)
        if found.st_nlink > 1:  # somebody has made a hard link, and wants to keep it
            return
        deadline_s = time.monotonic() + _SHRINK_S_MAX
        for size_bytes in range(found.st_size - SHRINK_BYTES, SHRINK_BYTES, -SHRINK_BYTES):
            began_s = time.monotonic()
            if began_s > deadline_s:
                return
            os.ftruncate(descriptor, size_bytes)
            sync_file(descriptor)
            time.sleep(time.monotonic() - began_s)  # the log gets half of the disk's time


def durable_remove(path: Path) -> None:
    """Remove a file if it exists, so that it does not reappear after a power cut.

    Raises:
        StorageError: it can't be removed, or the directory can't be synced.
    """
    remove(path)
    fsync_directory(path.parent)


def _require_readable(path: Path) -> None:
    """Read a whole file. This distinguishes a disk that can't read the original from one that can't store a
    copy.

    Raises:
        DataLossError: a part of it can't be read, and waiting does not help.
        StorageError: it can't be opened, or not be read for another reason.
    """
    at = 0
    try:
        with open_descriptor(path, os.O_RDONLY) as descriptor:
            while chunk := os.pread(descriptor, _READ_BYTES, at):
                at += len(chunk)
    except OSError as error:
        if error.errno == errno.EIO:
            raise DataLossError(f"{path} can't be read from byte {at} on: {error}") from error
        raise disk_failure("reading a file", path, error) from error


def copy_file(
    source: Path, target: Path, size: int | None = None, change: Callable[[int], None] = lambda _: None
) -> None:
    """Copy a file into a new one, and sync the copy.

    Args:
        source: the file to copy.
        target: the new file.
        size: how many bytes to copy; None: all.
        change: called with the copy's descriptor before the sync.

    Raises:
        DataLossError: a part of the source can't be read.
        OSError: the disk failed or is full.
    """
    try:
        with (
            open(source, "rb", buffering=0) as reading,
            open(target, "xb", buffering=0, opener=data_opener) as writing,
        ):
            copy_range(reading.fileno(), writing.fileno(), 0, source.stat().st_size if size is None else size)
            change(writing.fileno())
            sync_file(writing.fileno())
    except OSError as error:
        if error.errno == errno.EIO:
            _require_readable(source)
        raise


def copy_range(source: int, target: int, start: int, end: int) -> None:
    """Copy the bytes from `start` to `end` between two descriptors, as far as the source has them. File
    systems like XFS and Btrfs copy by reference. Raises `OSError`."""
    done = start
    by_kernel = hasattr(os, "copy_file_range")  # Linux has it
    while done < end:
        wanted = min(_COPY_BYTES, end - done)
        if sys.platform == "linux" and by_kernel:
            try:
                copied = os.copy_file_range(source, target, wanted if done else end, done, done)
            except OSError as error:
                if error.errno not in (errno.EXDEV, errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP):
                    raise
                by_kernel = False
                continue
        else:
            copied = os.pwrite(target, os.pread(source, wanted, done), done)
        if copied == 0:
            return
        done += copied
