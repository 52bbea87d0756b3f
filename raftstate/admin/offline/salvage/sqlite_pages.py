"""Reads the rows of a damaged SQLite file page by page, since one bad page stops SQLite's own queries.

The layout is that of https://www.sqlite.org/fileformat2.html, sections 1.6 and 2.1. No page is trusted, so
a row's table is unknown: callers tell it from the row's columns and checksum. The store's writers overwrite
deleted rows with zeros, so free pages hold no old rows.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from raftstate.engines.sqlite.schema import PAGE_BYTES

# The kinds of pages that hold rows. A table without a rowid is stored like an index.
_TABLE_LEAF = 13
_INDEX_LEAF = 10
_INDEX_BRANCH = 2

_NUMBER_BYTES = 0, 1, 2, 3, 4, 6, 8, 8, 0, 0
"""The sizes of the serial types below 10."""
_CONSTANTS = {0: None, 8: 0, 9: 1}
"""The serial types that are their own value."""


def rows_in(content: bytes) -> Iterator[tuple[int | None, list[Any]]]:
    """Yield the rowid, if there is one, and the columns of each row that is well formed."""
    size = int.from_bytes(content[16:18])
    size = size if size >= 512 and size.bit_count() == 1 else PAGE_BYTES
    for start in range(size, len(content), size):  # the first page has the schema
        page = content[start : start + size]
        if page[0] not in (_TABLE_LEAF, _INDEX_LEAF, _INDEX_BRANCH):
            continue
        # The page's header is followed by a 2-byte offset for each cell.
        header_bytes = 12 if page[0] == _INDEX_BRANCH else 8
        cell_count = int.from_bytes(page[3:5])
        for at in range(header_bytes, min(size, header_bytes + 2 * cell_count), 2):
            with suppress(IndexError, ValueError):  # the caller's checks notice that the row is missing
                yield _cell(content, page, int.from_bytes(page[at : at + 2]))


def _cell(content: bytes, page: bytes, at: int) -> tuple[int | None, list[Any]]:
    """Decode the cell at an offset of a page. The end of a long record is in a chain of overflow pages."""
    size = len(page)
    rowid = None
    length, at = _varint(page, at + 4 if page[0] == _INDEX_BRANCH else at)
    if page[0] == _TABLE_LEAF:
        rowid, at = _varint(page, at)
    end = at + _local_bytes(length, size, page[0])
    payload = bytearray(page[at:end])
    next_page = int.from_bytes(page[end : end + 4])
    while len(payload) < length <= len(content) and 0 < next_page <= len(content) // size:
        start = (next_page - 1) * size
        payload += content[start + 4 : start + size]
        next_page = int.from_bytes(content[start : start + 4])
    return rowid, _columns(bytes(payload[:length]), length)


def _local_bytes(length: int, page_bytes: int, kind: int) -> int:
    """Return how many bytes of a record are in its cell. The formulas are those of section 1.6."""
    most = page_bytes - 35 if kind == _TABLE_LEAF else (page_bytes - 12) * 64 // 255 - 23
    if length <= most:
        return length
    least = (page_bytes - 12) * 32 // 255 - 23
    local = least + (length - least) % (page_bytes - 4)
    return local if local <= most else least


def _columns(payload: bytes, length: int) -> list[Any]:
    """Decode a record. Text is read as bytes, and a float as an integer, because the store writes neither:
    they come from a flipped bit in a column's type.
    """
    header_end, at = _varint(payload, 0)
    columns = list[Any]()
    start = header_end
    while at < header_end:
        kind, at = _varint(payload, at)
        end = start + (_NUMBER_BYTES[kind] if kind < 12 else (kind - 12) // 2)
        if kind >= 12:
            columns.append(payload[start:end])
        elif kind in _CONSTANTS:
            columns.append(_CONSTANTS[kind])
        else:
            columns.append(int.from_bytes(payload[start:end], signed=True))
        start = end
    if start != length:
        raise ValueError("the columns don't fill the record")
    return columns


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return a number, and where it ends."""
    number = 0
    for end in range(at, at + 8):
        number = number << 7 | data[end] & 0x7F
        if data[end] < 0x80:
            return number, end + 1
    return number << 8 | data[at + 8], at + 9
