"""Storage for backup files: the protocol `Files`, and its implementation for folders. `bucket` has the one
for buckets.

An interrupted write never leaves a partial file under the file's name.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Protocol, TypeVar

from typing_extensions import override

from raftstate._util.fsync import sync_file, sync_folder
from raftstate._util.permissions import is_root, make_folder, opener, require_access
from raftstate._util.shortages import FULL
from raftstate._util.threads import to_thread
from raftstate.errors import DataLossError, FailedPreconditionError, StorageError

T = TypeVar("T")

_TEMPORARY = ".new"
"""The suffix of a file that is still being written. It is renamed when it is complete."""
_PIECE_BYTES = 1 << 20
"""A file is synced in pieces of this size, because a node's log on the same disk waits behind each sync."""
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+://")
_PLAIN_URL = re.compile(rf"{_URL.pattern}[^/:@?#]*(/[^?#]*)?")
"""A URL without a user, a password and a query."""
_cancelled: ContextVar[threading.Event] = ContextVar("cancelled")
"""In a thread of `run_to_end`: set once its caller is cancelled."""


class NoRoomError(StorageError):
    """The disk or the quota is full."""


class BucketFullError(NoRoomError):
    """A bucket is full. It counts its size only now and then, so it may stay so after files are removed."""


class RefusedError(StorageError):
    """The location works, but its rights or rules forbid a request."""


class ArchivedError(DataLossError):
    """A bucket has moved a file to its archive. Nobody can read it until its owner brings it back."""


class Files(Protocol):
    """Files in a folder or a bucket, by paths with slashes. All methods raise `StorageError` on failure."""

    @property
    def name(self) -> str:
        """The path or URL, for messages. It contains no secrets."""

    def read(self, path: str) -> bytes | None:
        """Return a file's content, or None if the file doesn't exist. Raises `ArchivedError`, too."""

    def probe(self, path: str) -> bool:
        """Read the first byte of a file that is not empty; return whether the file exists.

        Raises `DataLossError` if the location works, but can't or won't hand out this file.
        """

    def write(self, path: str, content: bytes) -> None:
        """Write or replace a file atomically and durably."""

    def create(self, path: str, content: bytes) -> bool:
        """Write a file if it doesn't exist yet; return whether it was written.

        Not every location can check and write in one step. `claims` keeps two processes apart there.
        """

    def remove(self, path: str) -> None:
        """Remove a file if it exists."""

    def list(self, folder: str = "") -> list[str]:
        """Return the sorted paths of all files in a folder and below it; none if the folder doesn't exist."""

    def sizes(self, folder: str) -> dict[str, int]:
        """Return the size in bytes of each file in a folder and below it, by path."""


def is_url(location: str) -> bool:
    """Return whether a location is a URL, and so no folder."""
    return _URL.match(location) is not None


def location_name(location: str) -> str:
    """Return the `Files.name` of a location, also of one that can't be opened. It contains no secrets."""
    if not is_url(location):
        return str(Path(location).absolute())
    if _PLAIN_URL.fullmatch(location):
        return location
    # A password may contain a slash or a question mark, and a query an at sign.
    scheme, _, rest = location.partition("://")
    before_query = re.split("[?#]", rest)[0]
    is_ambiguous = "@" in rest[len(before_query) :]
    return f"{scheme}://{'***' if is_ambiguous else before_query.rpartition('@')[2]}"


async def run_to_end(function: Callable[..., T], *args: Any) -> T:
    """Call a function that writes to the location, in another thread, and wait for it even when cancelled.

    A cancelled backup releases its lock. No write may still be running then.
    """
    cancelled = threading.Event()

    def call() -> T:
        token = _cancelled.set(cancelled)
        try:
            return function(*args)
        finally:
            _cancelled.reset(token)

    writing = to_thread(call)
    try:
        return await asyncio.shield(writing)
    except asyncio.CancelledError:
        cancelled.set()
        writing.add_done_callback(lambda done: done.cancelled() or done.exception())  # nobody needs its error
        await asyncio.wait([writing])
        raise


def pause_before_retry(seconds: float) -> bool:
    """Wait, and return True. Return False as soon as the caller of `run_to_end` is cancelled."""
    return not _cancelled.get(threading.Event()).wait(seconds)


class Folder(Files):
    """A folder in a file system."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._device: int | None = None

    @property
    def name(self) -> str:
        """The absolute path."""
        return location_name(str(self._path))

    @override
    def read(self, path: str) -> bytes | None:
        require_access(self._path, write=False)
        try:
            return (self._path / path).read_bytes()
        except (FileNotFoundError, NotADirectoryError):
            return None
        except OSError as error:
            raise _failure("read", self._path / path, error) from error

    @override
    def probe(self, path: str) -> bool:
        try:
            with open(self._path / path, "rb") as file:
                if not file.read(1):
                    raise DataLossError(f"{self.name}/{path} is damaged: it is empty")
        except (FileNotFoundError, NotADirectoryError):
            return False
        except OSError as error:
            failure = _failure("read", self._path / path, error)
            if isinstance(failure, RefusedError) or error.errno == errno.EIO:
                raise DataLossError(failure.message) from error
            raise failure from error
        return True

    @override
    def write(self, path: str, content: bytes) -> None:
        self._put(path, content, os.replace)

    @override
    def create(self, path: str, content: bytes) -> bool:
        try:
            self._put(path, content, _link)
        except FileExistsError:
            return False
        return True

    def _put(self, path: str, content: bytes, publish: Callable[[Path, Path], object]) -> None:
        target = self._path / path
        # Random, because a process on another machine may write the same file, and even have the same pid.
        temporary = target.with_name(f"{target.name}.{secrets.token_hex(4)}{_TEMPORARY}")
        try:
            made = _missing_folders(target.parent)
            make_folder(target.parent)
            try:
                with open(temporary, "wb", opener=opener) as file:
                    for start in range(0, max(1, len(content)), _PIECE_BYTES):
                        file.write(content[start : start + _PIECE_BYTES])
                        file.flush()
                        sync_file(file.fileno())
                self._give_to_owner([temporary, *made])
                publish(temporary, target)
            except BaseException:
                with suppress(OSError):
                    temporary.unlink()
                raise
            for folder in (target.parent, *(each.parent for each in made)):
                sync_folder(folder)
            self._check_device()
        except FileExistsError:
            raise
        except OSError as error:
            raise _failure("write", target, error) from error

    def _check_device(self) -> None:
        """Raise `StorageError` if the folder is on another disk than at the first write.

        If a disk was mounted or unmounted there meanwhile, the backup's files are spread over two disks.
        """
        device = self._path.stat().st_dev
        if self._device is None:
            self._device = device
        elif device != self._device:
            raise StorageError(
                f"{self._path} is on another disk than before: check that the right one is mounted, and run"
                " the backup again"
            )

    def _give_to_owner(self, paths: Iterable[Path]) -> None:
        """If this process runs as root, give new files to the folder's owner, who must be able to read and
        remove them.
        """
        if is_root():
            owner = self._path.stat()
            for path in paths:
                with suppress(PermissionError):  # a network file system may forbid this even to root
                    os.chown(path, owner.st_uid, owner.st_gid)

    @override
    def remove(self, path: str) -> None:
        """Also removes the file's folder if that is empty then."""
        target = self._path / path
        try:
            target.unlink(missing_ok=True)
            if target.parent != self._path:
                with suppress(OSError):  # the folder is not empty, or was removed already
                    target.parent.rmdir()
        except OSError as error:
            raise _failure("remove", target, error) from error

    @override
    def list(self, folder: str = "") -> list[str]:
        """This includes temporary files of processes that died while writing."""
        if os.path.exists(self._path) and not self._path.is_dir():
            raise FailedPreconditionError(
                f"{self._path} is a file; give a folder for backups. If it is a SQLite store, name it by its"
                f" URL: sqlite:///{self._path}"
            )
        try:
            return sorted(self._walk(self._path / folder))
        except OSError as error:
            raise _failure("list", error.filename or self._path / folder, error) from error

    @override
    def sizes(self, folder: str) -> dict[str, int]:
        found = {}
        for path in self.list(folder):
            with suppress(FileNotFoundError):  # removed since it was listed
                found[path] = (self._path / path).stat().st_size
        return found

    def _walk(self, folder: Path) -> Iterator[str]:
        for at, folders, files in os.walk(folder, onerror=_raise_unless_gone):
            if "lost+found" in folders:  # in the top folder of a disk, and only root can read it
                folders.remove("lost+found")
            yield from ((Path(at) / file).relative_to(self._path).as_posix() for file in files)


def _raise_unless_gone(error: OSError) -> None:
    """Raise the error of a folder that can't be listed, unless the folder was removed.

    `os.walk` would treat the folder as empty. Then a chain in it would be overlooked, and its files removed.
    """
    if not isinstance(error, FileNotFoundError):
        raise error


def _link(temporary: Path, target: Path) -> None:
    """Rename a file, but raise `FileExistsError` if the target exists. `os.replace` would overwrite it."""
    try:
        os.link(temporary, target)
    except OSError:
        # File systems without hard links say so in many ways. If the disk has failed, so does the rename.
        if target.exists():
            raise FileExistsError(target) from None
        os.replace(temporary, target)
    else:
        temporary.unlink()


def _missing_folders(folder: Path) -> list[Path]:
    """Return the folders that must be created so that this one exists."""
    return [each for each in (folder, *folder.parents) if not each.exists()]


def _failure(action: str, path: Path | str, error: OSError) -> StorageError:
    message = f"can't {action} {path}: {error.strerror or error}"
    if error.errno in FULL:
        return NoRoomError(message)
    return RefusedError(message) if isinstance(error, PermissionError) else StorageError(message)
