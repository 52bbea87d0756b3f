"""The calls for files: for asyncio, and for threads."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from typing import IO, Any, Literal, TypeVar, overload

from raftstate import models
from raftstate._util.sync_wrapper import SyncIterator, SyncWrapper, blocking, opening
from raftstate.protocol.types import Timeout

Reading = Literal["r", "rb", "rt"]
Writing = Literal["w", "wb", "wt", "a", "ab", "at", "x", "xb", "xt"]


class FileCalls:
    """A client's access to files, whose model is imported on first use."""

    @overload
    def file(
        self,
        name: str,
        mode: Reading = "r",
        *,
        owner: str | None = None,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        timeout: Timeout = None,
    ) -> models.AsyncFileReader: ...
    @overload
    def file(
        self,
        name: str,
        mode: Writing,
        *,
        keep: float | timedelta | None = None,
        owner: str | None = None,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        timeout: Timeout = None,
    ) -> models.AsyncFileWriter: ...
    def file(
        self: models.Store,
        name: str,
        mode: str = "r",
        *,
        keep: float | timedelta | None = None,
        owner: str | None = None,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        timeout: Timeout = None,
    ) -> models.AsyncFileReader | models.AsyncFileWriter:
        """Return a file of any size. In asyncio, use it in `async with`; nothing is sent before that.

        Args:
            name: the file's name, not empty.
            mode: "r" reads, "w" replaces, "a" appends, and "x" writes a file that must not exist. With "b"
                after it, the file takes or returns bytes, else text.
            keep: the file is deleted this long after its last write, as seconds or a timedelta. None: never;
                but an append leaves the file's own `keep`.
            owner: the file's owner, whose `forget` takes it along. A client with keys encrypts it under the
                owner's key. Reading or writing a file of somebody else, or of nobody, raises
                `InvalidArgumentError`. None: accept any owner; a new file gets none.
            encoding: of the text; None: UTF-8.
            errors: as for Python's `open`.
            newline: how text is read, as for Python's `open`: None, "" or a line feed. Line ends are always
                written as they are.
            timeout: seconds for each request to the store; None: the client's.

        Returns:
            See `raftstate.models.AsyncFileReader` and `raftstate.models.AsyncFileWriter`.

        Raises:
            InvalidArgumentError: an argument is malformed.
        """
        from raftstate.models.files.objects import open_file

        return open_file(self, name, mode, keep, encoding, errors, newline, timeout, owner)

    def files(
        self: models.Store,
        prefix: str = "",
        *,
        owner: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        newest_first: bool = False,
        timeout: Timeout = None,
    ) -> AsyncIterator[models.FileInfo]:
        """Return files in the order of their names, as an async iterator.

        Args:
            prefix: only those whose names begin with this.
            owner: only this owner's. The other filters read all files that these two leave.
            since, until: only those whose last write is from `since` on, and before `until`.
            newest_first: sort them by that time. This reads all of them first.
            timeout: seconds for each request to the store.
        """
        from raftstate.models.base.filters import Selection
        from raftstate.models.files.files import Files

        found = Files(self, timeout, owner).listed(prefix, in_order=not newest_first)
        return Selection.of(since, until, newest_first).among((each, each.changed_at) async for each in found)

    def follow_file(
        self: models.Store, name: str, *, after: str | int | None = None, owner: str | None = None
    ) -> models.AsyncFollower:
        """Return a file's bytes, and then those that are appended, as `tail -F` does. It need not exist yet.

        The kinds of updates: "data" with bytes, and "deleted", also before the bytes that replace the file.

        Args:
            name: the file's name.
            after: the id of the last update that you have, or a number of bytes; None: from the beginning.
            owner: as for `file`.
        """
        from raftstate.models.files.follow import follow

        return follow(self, name, after, owner)

    async def delete_file(
        self: models.Store, name: str, *, owner: str | None = None, timeout: Timeout = None
    ) -> bool:
        """Delete a file. Return whether there was one. Readers that have it open can read on while the
        store's history has it.

        `owner` is as for `file`.
        """
        from raftstate.models.files.files import Files

        return await Files(self, timeout, owner).delete(name)


F_co = TypeVar("F_co", bound=FileCalls, covariant=True)


class SyncFileCalls(SyncWrapper[F_co]):
    """The same for threads."""

    def file(
        self,
        name: str,
        mode: str = "r",
        *,
        keep: float | timedelta | None = None,
        owner: str | None = None,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        timeout: Timeout = None,
    ) -> IO[Any]:
        """Open a file of any size, as Python's `open` does. See `AsyncClient.file` for the arguments.

        Raises:
            FileNotFoundError: with "r", there is no such file.
            FileExistsError: with "x", there is one.
            InvalidArgumentError: an argument is malformed.
        """
        from raftstate.models.files.objects import open_file
        from raftstate.models.files.sync import sync_file

        store: Any = self._async
        return sync_file(
            open_file(store, name, mode, keep, encoding, errors, newline, timeout, owner), self._run
        )

    files = opening(FileCalls.files, SyncIterator["models.FileInfo"])
    follow_file = opening(FileCalls.follow_file, lambda inner, run: models.Follower(inner, run))
    delete_file = blocking(FileCalls.delete_file)
