"""Reads text files as editors save them: UTF-8 with or without a byte order mark, or UTF-16.

`Reloaded` keeps a value from files up to date.
"""

from __future__ import annotations

import errno
import io
import json
from collections.abc import Callable, Generator
from pathlib import Path
from typing import BinaryIO, Generic, TypeVar

from raftstate.errors import ConfigError, InvalidArgumentError

T = TypeVar("T")

FILE_BYTES_MAX = 64 << 20
"""The limit for a file with settings, keys, a token or certificates."""


class EncodingError(ValueError):
    """A file is not text. The message shows none of its bytes, because it may hold a secret."""

    REASON = "the file has another encoding, or is damaged; save it as UTF-8"

    def __init__(self, line: int) -> None:
        super().__init__(f"line {line}: {self.REASON}")
        self.line = line


def lines_of(file: BinaryIO, piece_length: int = -1) -> Generator[str]:
    """Yield the lines of a file, and close it. Every kind of line end becomes "\\n".

    With `piece_length`, a longer line comes in pieces, of which only the last has the line end.

    Raises OSError and `EncodingError`.
    """
    encoding = json.detect_encoding(file.read(4))
    file.seek(0)
    number = 1
    with io.TextIOWrapper(file, encoding) as text:
        try:
            while piece := text.readline(piece_length):
                yield piece
                number += piece.endswith("\n")
        except UnicodeDecodeError as error:  # the wrapper reads ahead
            ahead = error.object[: error.start].decode(error.encoding)
            raise EncodingError(number + ahead.count("\n")) from None


def read_text(path: Path) -> str:
    """Return the text of a small file, or of a pipe. Raises as `lines_of`; OSError if it is too large."""
    content = bytearray()
    with path.open("rb") as file:
        while chunk := file.read(1 << 16):  # a pipe's size can't be asked
            content += chunk
            if len(content) > FILE_BYTES_MAX:
                why = f"it is larger than the limit of {FILE_BYTES_MAX >> 20} MiB"
                raise OSError(errno.EFBIG, f"{why}; check that it is the right file")
    return "".join(lines_of(io.BytesIO(content)))


class Reloaded(Generic[T]):
    """The current value of files that an operator may replace, such as a token, or the last usable one.

    New files may be unusable for a while. Somebody is still writing them, their mode is wrong, a certificate
    is not valid yet, or the process has too many open files. Such a cause may end without a change to the
    files. So files count as read only after they have given a value. Until then each read tries again.

    Args:
        load: reads the files. Raises `ConfigError`, `InvalidArgumentError` or `OSError` if they are unusable.
        warn: called with the reason why the last value stays in use. It is called once for each reason, until
            the files have given a value or their stamp changes.
        stamp: returns something that changes with the files. None: each read loads them.
    """

    def __init__(
        self, load: Callable[[], T], warn: Callable[[str], None], stamp: Callable[[], object] | None = None
    ) -> None:
        self._load = load
        self._warn = warn
        self._stamp = stamp
        self._last: tuple[object, T] | None = None
        """The last usable value after its stamp. Threads replace both at once."""
        self._tried_stamp: object = None
        self._reasons: set[str] = set()

    def read(self) -> T:
        """Return the value. Raises as `load` if the files have never given one."""
        # Before the load, so that the next read notices a change during it.
        stamp = None if self._stamp is None else self._stamp()
        last = self._last
        if last is not None and self._stamp is not None and stamp == last[0]:
            return last[1]
        try:
            value = self._load()
        except (ConfigError, InvalidArgumentError, OSError) as error:
            if last is None:
                raise
            self._warn_once(stamp, str(error) if isinstance(error, OSError) else error.message)
            return last[1]
        self._last = stamp, value
        self._reasons.clear()
        return value

    def _warn_once(self, stamp: object, reason: str) -> None:
        if stamp != self._tried_stamp:
            self._tried_stamp = stamp
            self._reasons.clear()
        if reason not in self._reasons:
            self._reasons.add(reason)
            self._warn(reason)
