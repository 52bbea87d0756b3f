"""Finds out whether a large value is in memory, and asks for all its pages at once, before py-lmdb reads it.

py-lmdb touches all pages of a value before it returns anything. For 8 MiB, these are 2,048 requests to the
disk, which take longer than an election timeout. No row has the size of a value, and py-lmdb has no call for
it. But a cursor that has found a key holds the value's size and address (`MDB_val`), so this module reads
them from the cursor object.

It assumes no layout: it searches the object for the fields of a known row. It reads only within the object,
and passes the address only to `mincore`, and to `madvise` as a hint. So a wrong number can only cost time. If
the fields are not found, every value counts as being in memory.
"""

from __future__ import annotations

import ctypes
from mmap import MADV_WILLNEED, PAGESIZE

import lmdb

from raftstate.server.storage.state.read_ahead import PIECE_BYTES

LARGE_BYTES = 64 << 10
"""Smaller values are read without a look at their pages, unless other pages were cold just before."""

_WORD_BYTES = ctypes.sizeof(ctypes.c_size_t)
_mincore = ctypes.CDLL(None).mincore
_mincore.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p
_madvise = ctypes.CDLL(None).madvise
_madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int


class FoundValue(ctypes.Structure):
    """The value at a cursor's position. It follows the cursor, and must not outlive it."""

    _fields_ = (("size_bytes", ctypes.c_size_t), ("address", ctypes.c_size_t))
    size_bytes: int
    address: int

    def is_cold(self) -> bool:
        """Return whether the system says that one of the value's pages is not in memory."""
        before = self.address % PAGESIZE
        size_bytes = before + self.size_bytes
        pages = ctypes.create_string_buffer(-(-size_bytes // PAGESIZE))
        return _mincore(self.address - before, size_bytes, pages) == 0 and 0 in pages.raw

    def read_ahead(self) -> None:
        """Ask the system to read the value's pages, and no others. This may wait for the disk."""
        end = self.address + self.size_bytes
        for start in range(self.address - self.address % PAGESIZE, end, PIECE_BYTES):
            _madvise(start, min(PIECE_BYTES, end - start), MADV_WILLNEED)


def value_offset(transaction: lmdb.Transaction[bytes]) -> int:
    """Return where a cursor object has its `FoundValue`; 0: unknown. Raises LMDB's errors."""
    with transaction.cursor() as cursor:
        cursor.first()  # the record of a table, which follows its name on the page
        key, value = cursor.item()
        words = (ctypes.c_size_t * (type(cursor).__basicsize__ // _WORD_BYTES)).from_address(id(cursor))[:]
    for at in range(2, len(words) - 1):
        key_bytes, key_address, value_bytes, value_address = words[at - 2 : at + 2]
        if key and (key_bytes, value_bytes, value_address) == (len(key), len(value), key_address + len(key)):
            return at * _WORD_BYTES
    return 0
