"""Reads and writes LMDB's meta pages as bytes.

A data file begins with two meta pages. A commit with transaction id `t` writes page `t & 1`, so those of the
newest commit and the one before both exist, and LMDB opens the one with the higher id. Raftstate reads them
itself where LMDB would silently choose: the log compares both with its own records, and the state restores
the meta page of its last durable checkpoint.

The layout is that of LMDB 0.9's data format 1 on a 64-bit machine, in the machine's byte order (`MDB_page`
header, then `MDB_meta`):

    0  page number u64 | pad u16 | page flags u16 | bounds u32        the page header, 16 bytes
    16 magic u32 | data format u32 | map address u64 | map size u64
    40 MDB_db of the free list   (its `pad` is the page size)
    88 MDB_db of the main table  (the named tables' records)
    136 last page number u64 | transaction id u64                      152 bytes in all
"""

from __future__ import annotations

import os
import struct

import msgspec
from msgspec.structs import astuple, replace

from raftstate.errors import DataLossError

META_BYTES = 152
"""The part of a meta page that LMDB reads. The rest of the page has no meaning."""

_LAYOUT = struct.Struct("=QHHI II QQ IHHQQQQQ IHHQQQQQ QQ")
assert _LAYOUT.size == META_BYTES

LMDB_VERSION = 0
"""LMDB's major version for these files, as passed to `lmdb.open`. Otherwise the environment variable
LMDB_DEFAULT_LIB_VERSION could give new files another format.
"""

_MAGIC = 0xBEEFC0DE
_DATA_FORMAT = 1
_PAGE_IS_META = 0x08
_PAGE_BYTES_MIN = 256
"""LMDB's smallest page size."""
_PAGE_BYTES_MAX = 0x8000
"""LMDB's largest page size."""


class TreeRecord(msgspec.Struct, frozen=True):
    """A B+tree as recorded in a meta page (`MDB_db`)."""

    pad: int
    flags: int
    depth: int
    branch_pages: int
    leaf_pages: int
    overflow_pages: int
    entries: int
    root: int
    """The root's page number; all bits set for an empty tree."""


class MetaPage(msgspec.Struct, frozen=True):
    """A meta page. Two are equal if LMDB would open the same commit from them."""

    page_number: int
    """0 or 1: its slot."""
    transaction_id: int
    last_page: int
    """The highest page number in use. The file may end before it if the last pages are free."""
    map_bytes: int
    free: TreeRecord
    main: TreeRecord

    @property
    def page_bytes(self) -> int:
        """The page size, which LMDB stores in the free list's record."""
        return self.free.pad

    @classmethod
    def parse(cls, data: bytes, *, source: str) -> MetaPage:
        """Read a meta page.

        Args:
            data: the page, or at least its first `META_BYTES` bytes.
            source: where it comes from, for the error message.

        Raises:
            DataLossError: it is not a meta page of data format 1, or its number or size is impossible.
        """
        if len(data) < META_BYTES:
            raise DataLossError(f"{source}: a meta page has {META_BYTES} bytes, got {len(data)}")
        fields = _LAYOUT.unpack_from(data)
        page_number, _, page_flags, _, magic, data_format, _, map_bytes = fields[:8]
        if magic != _MAGIC or not page_flags & _PAGE_IS_META:
            raise DataLossError(
                f"{source}: not an LMDB meta page (magic {magic:#x}, page flags {page_flags:#x})"
            )
        if data_format != _DATA_FORMAT:
            raise DataLossError(f"{source}: LMDB data format {data_format}; this build reads {_DATA_FORMAT}")
        free = TreeRecord(*fields[8:16])
        main = TreeRecord(*fields[16:24])
        last_page, transaction_id = fields[24:]
        if page_number not in (0, 1) or not _PAGE_BYTES_MIN <= free.pad <= _PAGE_BYTES_MAX:
            raise DataLossError(f"{source}: meta page number {page_number}, page size {free.pad} can't be")
        return cls(page_number, transaction_id, last_page, map_bytes, free, main)

    @property
    def in_its_slot(self) -> bool:
        """Whether the page is in the slot where a commit with its transaction id writes it."""
        return self.page_number == self.transaction_id & 1

    def predecessor(self) -> MetaPage:
        """Return a page with the same trees and the previous transaction id, for the other slot.

        With both pages, LMDB opens this commit, and the next commit overwrites the other slot.
        """
        return replace(self, page_number=self.page_number ^ 1, transaction_id=self.transaction_id - 1)

    def to_bytes(self) -> bytes:
        """Return the whole page, `page_bytes` long."""
        head = _LAYOUT.pack(
            *(self.page_number, 0, _PAGE_IS_META, 0, _MAGIC, _DATA_FORMAT, 0, self.map_bytes),
            *astuple(self.free),
            *astuple(self.main),
            *(self.last_page, self.transaction_id),
        )
        return head.ljust(self.page_bytes, b"\0")


def read_meta_page(fd: int, page_number: int, page_bytes: int, *, source: str) -> MetaPage:
    """Read the meta page in slot `page_number` (0 or 1) of an open data file whose pages have `page_bytes`
    bytes.

    Raises:
        DataLossError: see `MetaPage.parse`; or the page carries another page number than its slot's.
        OSError: the read failed.
    """
    page = MetaPage.parse(os.pread(fd, META_BYTES, page_number * page_bytes), source=source)
    if page.page_number != page_number:
        raise DataLossError(f"{source}: slot {page_number} holds meta page {page.page_number}")
    return page


def read_meta_pages(path: str | os.PathLike[str]) -> tuple[MetaPage, MetaPage]:
    """Read both meta pages of a data file; its page size is taken from the first.

    Raises:
        DataLossError: one of them is not a meta page or is in the wrong slot.
        OSError: the file can't be read.
    """
    fd = os.open(path, os.O_RDONLY)
    try:
        first = read_meta_page(fd, 0, 0, source=os.fspath(path))
        second = read_meta_page(fd, 1, first.page_bytes, source=os.fspath(path))
    finally:
        os.close(fd)
    return first, second
