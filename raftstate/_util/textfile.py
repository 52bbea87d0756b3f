"""Reads text files as editors save them: UTF-8 with or without a byte order mark, or UTF-16."""

from __future__ import annotations

import errno
import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path

FILE_BYTES_MAX = 64 << 20
"""The limit for a file with settings, keys, a token or certificates."""


def read_limited(path: Path) -> bytes:
    """Return such a file's bytes. Raises OSError, also if it is too large. A pipe's size can't be asked."""
    content = bytearray()
    with path.open("rb") as file:
        while chunk := file.read(1 << 16):
            content += chunk
            if len(content) > FILE_BYTES_MAX:
                why = f"it is larger than the limit of {FILE_BYTES_MAX >> 20} MiB"
                raise OSError(errno.EFBIG, f"{why}; check that it is the right file")
    return bytes(content)


def decoded(raw: bytes) -> str:
    """Return the text of a file that begins with a byte order mark or with two ASCII characters.

    Raises a `ValueError` that names the line with the invalid encoding.
    """
    encoding = json.detect_encoding(raw)
    try:
        return raw.decode(encoding)
    except UnicodeDecodeError as error:
        line = raw.count(b"\n", 0, error.start) + 1
        raise ValueError(
            f"line {line} is not {encoding.upper()}: it has the byte 0x{raw[error.start]:02x}. Save the file"
            " as UTF-8"
        ) from None


def lines_of(path: Path, piece_length: int = -1) -> Iterator[bytes]:
    """Yield the lines of such a file in UTF-8. Their contents are not checked.

    With `piece_length`, a longer line comes in pieces, of which only the last has the line end.

    Raises OSError, and UnicodeDecodeError if UTF-16 is truncated.
    """
    with path.open("rb") as file:
        encoding = json.detect_encoding(file.read(4))
        file.seek(0)
        if encoding == "utf-8":
            yield from iter(partial(file.readline, piece_length), b"")
            return
    with path.open(encoding=encoding, errors="surrogateescape" if encoding == "utf-8-sig" else None) as text:
        for line in iter(partial(text.readline, piece_length), ""):
            yield line.encode("utf-8", "surrogateescape")
