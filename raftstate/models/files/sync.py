"""Open files for programs without an event loop. They extend `io`'s classes, so libraries accept them."""

from __future__ import annotations

import io
from types import TracebackType
from typing import IO, TYPE_CHECKING, Any, cast

from raftstate._util.sync_wrapper import Run
from raftstate.models.files.objects import AsyncFileReader, AsyncFileWriter, ReadableBuffer

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_READ_BYTES = 256 << 10
"""Each read of the async reader is a call to another thread."""


def sync_file(file: AsyncFileReader | AsyncFileWriter, run: Run) -> IO[Any]:
    """Open a file for threads."""
    text = file.text
    opened: io.IOBase
    if isinstance(file, AsyncFileReader):
        opened = io.BufferedReader(_Reader(run(file.as_bytes().__aenter__()), run), _READ_BYTES)
        reader = opened
        if text is not None:
            opened = io.TextIOWrapper(reader, text.encoding, text.errors, text.newline)
    else:
        opened = _Writer(run(file.__aenter__()), run)
        writer = opened
        if text is not None:
            # Line ends are stored as they are written, on every system.
            opened = _TextWriter(cast(Any, writer), text.encoding, text.errors, "\n", write_through=True)
    if text is not None:
        cast(Any, opened).mode = file.mode  # as `open` does
    return cast("IO[Any]", opened)


class _Reader(io.RawIOBase):
    def __init__(self, inner: AsyncFileReader, run: Run) -> None:
        self._async = inner
        self._run = run
        self.name = inner.name
        self.mode = inner.mode

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer).cast("B")
        data = self._run(self._async.read(len(view)))
        view[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        data: bytes = self._run(self._async.read())
        return data

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        return self._run(self._async.seek(offset, whence))

    def tell(self) -> int:
        return self._async.tell()


class _Writer(io.BufferedIOBase):
    def __init__(self, inner: AsyncFileWriter, run: Run) -> None:
        self._async = inner
        self._run = run
        self.name = inner.name
        self.mode = inner.mode[0] + "b"

    @property
    def closed(self) -> bool:
        return self._async.closed

    def writable(self) -> bool:
        return True

    def write(self, data: ReadableBuffer, /) -> int:
        for _ in self._async._fill(data):
            self._run(self._async._spill())
        return memoryview(data).nbytes

    def tell(self) -> int:
        if self._async.appends:
            raise io.UnsupportedOperation("an appender has no position: others may append, too")
        return self._async.written

    def flush(self) -> None:
        if self._async.appends:
            self._run(self._async.flush())

    def close(self) -> None:
        if not self.closed:
            self._run(self._async.close())

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self.closed:
            self._run(self._async.__aexit__(kind, error, trace))

    def __del__(self) -> None:
        """Don't close, as `io` would: that would store half of a file."""


class _TextWriter(io.TextIOWrapper):
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        cast(_Writer, self.buffer).__exit__(kind, error, trace)

    def __del__(self) -> None:
        """Don't close, as `io` would: that would store half of a file."""
