"""Open files for asyncio: a reader and a writer, of bytes or of text."""

from __future__ import annotations

import asyncio
import codecs
import io
import re
import warnings
from collections.abc import Iterable, Iterator
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from raftstate._util.sync_wrapper import AsyncClosing
from raftstate.errors import (
    ConflictError,
    DataLossError,
    FailedPreconditionError,
    InvalidArgumentError,
    OutOfRangeError,
)
from raftstate.models.base.chunks import CHUNK_BYTES, ChunkWriter
from raftstate.models.base.store import Store, Timeout
from raftstate.models.files.files import FileRecord, Files, exists_already
from raftstate.protocol.effects import WholeCall

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer as ReadableBuffer
else:  # for `typing.get_type_hints`; Python 3.11 has no class for all buffers
    ReadableBuffer = bytes | bytearray | memoryview

_KEEP_S_MAX = 1_000 * 365 * 86_400
"""A deadline must fit into a datetime."""
_LINE_END = re.compile(b"\n")
_TEXT_LINE_ENDS = {None: re.compile("\n"), "\n": re.compile("\n"), "": re.compile("\r\n?|\n")}


class Text(NamedTuple):
    """How a file holds text. The fields are the arguments of Python's `open`."""

    encoding: str
    errors: str
    newline: str | None


def open_file(
    store: Store,
    name: str,
    mode: str,
    keep: float | timedelta | None,
    encoding: str | None,
    errors: str | None,
    newline: str | None,
    timeout: Timeout,
    owner: str | None = None,
) -> AsyncFileReader | AsyncFileWriter:
    """Check the arguments of `AsyncClient.file`, and return its result."""
    files = Files(store, timeout).owned(name, owner)
    if not isinstance(mode, str) or not re.fullmatch("[rwax][bt]?", mode):
        raise InvalidArgumentError(
            f"mode must be r, w, a or x, with b after it for bytes, got {mode!r:.80}; a file can't be read"
            " and written through one object",
            field="mode",
        )
    text = None
    if "b" not in mode:
        text = Text(encoding or "utf-8", errors or "strict", newline)
        _check_text(text, mode)
    elif (encoding, errors, newline) != (None, None, None):
        raise InvalidArgumentError(f"mode {mode!r} takes no encoding, errors or newline", field="mode")
    if mode[0] != "r":
        return AsyncFileWriter(files, name, mode, text, _keep_ms(keep))
    if keep is not None:
        raise InvalidArgumentError("only writers can say how long to keep a file", field="keep")
    return AsyncFileReader(files, name, mode, text)


def _check_text(text: Text, mode: str) -> None:
    try:
        byte_order_mark = "".encode(text.encoding)
        codecs.lookup_error(text.errors)
    except (LookupError, TypeError) as error:
        raise InvalidArgumentError(f"can't use this for text: {error}", field="encoding") from None
    if byte_order_mark and mode[0] == "a":
        raise InvalidArgumentError(
            f"each append in {text.encoding} would begin with a byte order mark; use an encoding without one",
            field="encoding",
        )
    if text.newline not in (None, "", "\n"):
        raise InvalidArgumentError(
            f"newline must be None, '' or '\\n', got {text.newline!r:.80}", field="newline"
        )


def _keep_ms(keep: float | timedelta | None) -> int:
    if keep is None:
        return 0
    seconds = keep.total_seconds() if isinstance(keep, timedelta) else keep
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 < seconds <= _KEEP_S_MAX:
        raise InvalidArgumentError(
            f"keep must be a timedelta or seconds, above 0 and up to 1,000 years, or None; got {keep!r:.80}",
            field="keep",
        )
    return max(1, round(seconds * 1_000))


class _OpenFile:
    def __init__(self, files: Files, name: str, mode: str, text: Text | None) -> None:
        self.name = name
        self.mode = mode
        self.text = text
        """How the file holds text; None: it is read or written as bytes."""
        self.closed = False
        self._files = files
        self._lock = asyncio.Lock()

    def _check_open(self) -> None:
        if self.closed:
            raise InvalidArgumentError(f"file {self.name!r} is closed; open it again")


class AsyncFileReader(_OpenFile, AsyncClosing):
    """Reads a file as it was when it was opened. `async for` yields its lines. `AsyncClient.file` makes it.

    Reads return bytes, or str in a text mode. They raise `FileNotFoundError` if there is no such file, and
    `ConflictError` if it was replaced or deleted meanwhile, and the store's history has lost the old one.
    """

    def __init__(self, files: Files, name: str, mode: str, text: Text | None) -> None:
        super().__init__(files, name, mode, text)
        self._head: FileRecord | None = None
        self._revision: int | None = None
        self._fetched = 0
        """The offset in the file at which the buffer ends."""
        self._buffer: Any = b"" if text is None else ""
        self._at = 0
        """How much of the buffer was returned."""
        self._line_end: re.Pattern[Any] = _LINE_END if text is None else _TEXT_LINE_ENDS[text.newline]
        self._decoder: codecs.IncrementalDecoder | io.IncrementalNewlineDecoder | None = None
        if text is not None:
            decoder = codecs.getincrementaldecoder(text.encoding)(text.errors)
            self._decoder = decoder
            if not text.newline:
                self._decoder = io.IncrementalNewlineDecoder(decoder, translate=text.newline is None)

    async def __aenter__(self) -> Self:
        async with self._lock:
            await self._load_head()
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        if line := await self.readline():
            return line
        raise StopAsyncIteration

    async def read(self, size: int | None = -1) -> Any:
        """Return the next `size` bytes or characters, fewer at the end. Without `size`: all the rest."""
        size = -1 if size is None else size
        async with self._lock:
            await self._load_head()
            parts = []
            count = len(self._buffer) - self._at
            try:
                while (size < 0 or count < size) and (part := await self._next_part()) is not None:
                    parts.append(part)
                    count += len(part)
            finally:
                self._extend_buffer(parts)
            return self._take(count if size < 0 else min(size, count))

    async def readline(self) -> Any:
        """Return the next line with its end. It is empty at the end of the file."""
        async with self._lock:
            await self._load_head()
            parts: list[Any] = []
            found = self._line_end.search(self._buffer, self._at)
            try:
                while found is None and (part := await self._next_part()) is not None:
                    parts.append(part)
                    found = self._line_end.search(part)
            finally:
                self._extend_buffer(parts)
            found = self._line_end.search(self._buffer, self._at) if parts else found
            return self._take((len(self._buffer) if found is None else found.end()) - self._at)

    async def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Go to a position, as Python's files do, and return it. Only for bytes."""
        async with self._lock:
            size = (await self._load_head()).size
            origins = {io.SEEK_SET: 0, io.SEEK_CUR: self.tell(), io.SEEK_END: size}
            if whence not in origins or not isinstance(offset, int) or origins[whence] + offset < 0:
                raise InvalidArgumentError(f"seek({offset!r}, {whence!r}) is no position in a file")
            position = origins[whence] + offset
            self._at += position - self.tell()
            if not 0 <= self._at <= len(self._buffer):
                self._buffer = b""
                self._at = 0
                self._fetched = position
            return position

    def tell(self) -> int:
        """Return the position. Only for bytes."""
        if self.text is not None:
            raise io.UnsupportedOperation("text has no positions here; open the file with 'rb'")
        return self._fetched - len(self._buffer) + self._at

    async def close(self) -> None:
        """Close the file."""
        self.closed = True
        self._buffer = self._buffer[:0]
        self._at = 0

    def as_bytes(self) -> AsyncFileReader:
        """Return a new reader of the same file, for bytes."""
        return AsyncFileReader(self._files, self.name, "rb", None)

    async def _load_head(self) -> FileRecord:
        self._check_open()
        if self._head is None:
            self._head, self._revision = await self._files.find(self.name)
        return self._head

    def _extend_buffer(self, parts: list[Any]) -> None:
        if parts:
            self._buffer = self._buffer[:0].join([self._buffer[self._at :], *parts])
            self._at = 0

    def _take(self, count: int) -> Any:
        self._at += count
        return self._buffer[self._at - count : self._at]

    async def _next_part(self) -> Any:
        """Return what follows the buffer; None: nothing."""
        head = await self._load_head()
        if self._fetched >= head.size:
            return None
        data = await self._fetch(head)
        is_last = self._fetched + len(data) == head.size
        part = data if self._decoder is None else self._decoder.decode(data, is_last)
        self._fetched += len(data)
        return part

    async def _fetch(self, head: FileRecord) -> bytes:
        read_args = head.content, self._fetched, head.size, self._files.timeout
        try:
            data = await self._files.chunks.read(*read_args, self._revision)
        except OutOfRangeError:
            self._revision = None  # compacted; the chunks are still there unless the file was replaced
            data = await self._files.chunks.read(*read_args)
        if data:
            return data
        current = await self._files.heads.stored(self.name, timeout=self._files.timeout)
        if self._revision is None and (current is None or current.content != head.content):
            raise ConflictError(
                f"file {self.name!r} was replaced or deleted while it was read, and the store's history does"
                " not reach back to the old one; open it again"
            )
        raise DataLossError(f"file {self.name!r} is damaged: the piece at byte {self._fetched:,} is missing")


class AsyncFileWriter(_OpenFile):
    """Writes a file, or appends to it. `AsyncClient.file` makes it. It holds about 2 MiB in memory.

    With "w" and "x", the file changes at `close`, in one step. It stays as it was if the `async with` block
    raises an error, or a request to the store has failed. In the second case, `close` raises an error, too.

    With "a", `flush` adds what was written, in one step if that is at most 1 MiB. More is added in parts that
    end at the ends of lines. If a request to the store fails, what was not added yet is dropped.

    After an `IndefiniteError` of `flush`, the data is there once, or not at all. When a writer has been dead
    for a minute, `upkeep` or the next new file deletes its unfinished data.
    """

    def __init__(self, files: Files, name: str, mode: str, text: Text | None, keep_ms: int) -> None:
        super().__init__(files, name, mode, text)
        self.appends = mode[0] == "a"
        self.written = 0
        """How many bytes this object was given."""
        self._keep_ms = keep_ms
        self._buffer = bytearray()
        self._encoder = None if text is None else codecs.getincrementalencoder(text.encoding)(text.errors)
        self._draft = ChunkWriter(files.chunks, files.key(name), f"file {name!r}", files.timeout)
        self._head: FileRecord | None = None
        self._has_appended = False
        self._failure: BaseException | None = None

    async def __aenter__(self) -> Self:
        self._check_open()
        if self.mode[0] == "x" and await self._files.heads.get(self.name, timeout=self._files.timeout):
            raise exists_already(self.name)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # The last lines of a log are those that explain the error.
        await (self.close() if error is None or self.appends else self.discard())

    def __del__(self) -> None:
        if not self.closed and (self._buffer or self._draft.count):
            text = f"file {self.name!r} was not closed, so what was written to it is lost; use a with block"
            warnings.warn(text, RuntimeWarning, stacklevel=1)

    async def write(self, data: ReadableBuffer | str) -> int:
        """Write bytes, or a str in a text mode. Return their number."""
        if isinstance(data, str) and self._encoder is not None:
            count = len(data)
            data = self._encoder.encode(data)
        elif not isinstance(data, str) and self._encoder is None:
            count = memoryview(data).nbytes
        else:
            wanted = "bytes" if self._encoder is None else "a str"
            raise TypeError(f"a file in mode {self.mode!r} takes {wanted}, not {type(data).__name__}")
        for _ in self._fill(data):
            await self._spill()
        return count

    async def writelines(self, lines: Iterable[ReadableBuffer | str]) -> None:
        """Write each of these. No line ends are added."""
        for line in lines:
            await self.write(line)

    def _fill(self, data: ReadableBuffer) -> Iterator[None]:
        """Put bytes into the buffer. Yield when it is full and needs a `_spill`. Any thread may call this:
        it only adds to the end of the buffer, and the event loop only takes from the start.
        """
        self._check_usable()
        view = memoryview(data).cast("B")
        self.written += len(view)
        for start in range(0, len(view), CHUNK_BYTES):
            self._buffer.extend(view[start : start + CHUNK_BYTES])
            if len(self._buffer) > CHUNK_BYTES:
                yield

    async def _spill(self) -> None:
        """Send the buffer until at most one chunk is left."""
        async with self._lock:
            await self._send(CHUNK_BYTES)

    async def flush(self) -> None:
        """With "a": add what was written to the file, durably. Otherwise do nothing."""
        self._check_usable()
        if self.appends:
            async with self._lock:
                await self._send(0)

    async def close(self) -> None:
        """Store what was written. When this returns, it is durable, and readers see it.

        Raises:
            FileExistsError: with "x", somebody else has made the file.
            ConflictError: this program was paused or cut off for over a minute, and its chunks were deleted.
            IndefiniteError: the answer was lost. The file is as it was, or has all that was written.
        """
        async with self._lock:
            if self.closed:
                return
            self.closed = True
            if self.appends:
                await self._send(0)
                if not self._has_appended:
                    await self._files.append(self.name, b"", self._keep_ms, None)
                return
            try:
                self._check_no_failure()
                await self._send(CHUNK_BYTES)
                rest = bytes(self._buffer)
                must_be_new = self.mode[0] == "x"
                await self._files.put(self.name, self._draft, rest, self._keep_ms, must_be_new=must_be_new)
            finally:
                await self._end()

    async def discard(self) -> None:
        """Close the file, and drop what was written. With "a", what was added already stays."""
        async with self._lock:
            if not self.closed:
                self.closed = True
                await self._end()

    async def _end(self) -> None:
        self._buffer.clear()
        await self._draft.end()
        await self._files.clean_up()

    def _check_usable(self) -> None:
        self._check_open()
        self._check_no_failure()

    def _check_no_failure(self) -> None:
        if self._failure is not None:
            raise FailedPreconditionError(
                f"file {self.name!r} stays as it was, because a part of it was not stored; write it again"
            ) from self._failure

    async def _send(self, left_max: int) -> None:
        """Send chunks until at most this many bytes are left in the buffer."""
        self._check_no_failure()
        try:
            while len(self._buffer) > left_max:
                chunk = bytes(self._buffer[:CHUNK_BYTES])
                if self.appends and len(self._buffer) > CHUNK_BYTES:
                    chunk = chunk[: chunk.rfind(b"\n") + 1] or chunk  # others may append between two chunks
                del self._buffer[: len(chunk)]
                if self.appends:
                    self._has_appended = True
                    with WholeCall(has_effect=self._head is not None):  # earlier chunks are in the file
                        self._head = await self._files.append(self.name, chunk, self._keep_ms, self._head)
                else:
                    await self._draft.add(chunk)
        except BaseException as error:
            self._buffer.clear()
            self._failure = None if self.appends else error
            raise
