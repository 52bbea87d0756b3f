"""Reads the rows of a damaged SQLite file page by page, since one bad page stops SQLite's own queries.

The layout is that of https://www.sqlite.org/fileformat2.html, sections 1.6 and 2.1. No page is trusted, and
no row is known to be of a table: callers tell that from its columns and its checksum. The store's writers
zero what they delete, so free pages hold no old rows.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from raftstate.engines.sqlite.schema import PAGE_BYTES

_TABLE_LEAF, _INDEX_LEAF, _INDEX_BRANCH = 13, 10, 2
"""The kinds of pages that hold rows. A table without a rowid is stored like an index."""
_NUMBER_BYTES = 0, 1, 2, 3, 4, 6, 8, 8, 0, 0
"""The sizes of the serial types below 10."""


def rows_in(content: bytes) -> Iterator[tuple[int | None, list[Any]]]:
    """Yield the rowid, if there is one, and the columns of each row that is well formed."""
    size = int.from_bytes(content[16:18])
    size = size if size >= 512 and size.bit_count() == 1 else PAGE_BYTES
    for start in range(size, len(content), size):  # the first page has the schema
        page = content[start : start + size]
        if page[0] in (_TABLE_LEAF, _INDEX_LEAF, _INDEX_BRANCH):
            first = 12 if page[0] == _INDEX_BRANCH else 8
            for at in range(first, min(size, first + 2 * int.from_bytes(page[3:5])), 2):
                with suppress(IndexError, ValueError):  # the checks of the caller notice that it is missing
                    yield _cell(content, page, int.from_bytes(page[at : at + 2]))


def _cell(content: bytes, page: bytes, at: int) -> tuple[int | None, list[Any]]:
    size, rowid = len(page), None
    length, at = _varint(page, at + 4 if page[0] == _INDEX_BRANCH else at)
    if page[0] == _TABLE_LEAF:
        rowid, at = _varint(page, at)
    local, local_max = length, size - 35 if page[0] == _TABLE_LEAF else (size - 12) * 64 // 255 - 23
    if length > local_max:
        local_min = (size - 12) * 32 // 255 - 23
        local = local_min + (length - local_min) % (size - 4)
        local = local if local <= local_max else local_min
    payload, next_page = bytearray(page[at : at + local]), int.from_bytes(page[at + local : at + local + 4])
    while len(payload) < length <= len(content) and 0 < next_page <= len(content) // size:
        start = (next_page - 1) * size
        payload += content[start + 4 : start + size]
        next_page = int.from_bytes(content[start : start + 4])
    return rowid, _columns(bytes(payload[:length]), length)


def _columns(payload: bytes, length: int) -> list[Any]:
    """Decode a record. Text counts as bytes, and a float as an integer: one flipped bit makes them."""
    header_end, at = _varint(payload, 0)
    columns, start = list[Any](), header_end
    while at < header_end:
        kind, at = _varint(payload, at)
        end = start + (_NUMBER_BYTES[kind] if kind < 12 else (kind - 12) // 2)
        if kind >= 12:
            columns.append(payload[start:end])
        else:
            columns.append(int.from_bytes(payload[start:end], signed=True) + (kind == 9) if kind else None)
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
