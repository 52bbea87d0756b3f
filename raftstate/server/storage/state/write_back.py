"""Sends a file's dirty pages to the disk piece by piece, ahead of a sync.

A sync hands all dirty pages to the disk at once, and the log's small writes wait behind them. This lets them
in between the pieces. It makes nothing durable: the sync follows unchanged, but finds little left to write.
Only Linux has the call; elsewhere this does nothing.
"""

from __future__ import annotations

import ctypes
import errno
import os
import sys
from collections.abc import Callable
from functools import cache

PIECE_BYTES = 1 << 20
PIECES_MAX = 128
"""A large file has larger pieces, because each call has to get the interpreter back from the event loop."""
_WRITE_AND_WAIT = 7
"""SYNC_FILE_RANGE_WAIT_BEFORE | SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER"""
_NOT_OFFERED = frozenset({errno.ENOSYS, errno.EPERM, errno.EINVAL, errno.ESPIPE, errno.EOPNOTSUPP})
"""How sandboxes and some file systems refuse the call."""


def write_back(fd: int) -> None:
    """Write the dirty pages of a file, and wait for each piece.

    Raises `OSError` if a write failed. Treat that like a failed sync, which may not report it again.
    """
    sync_file_range = _sync_file_range()
    if sync_file_range is None:
        return
    size_bytes = os.fstat(fd).st_size
    piece_bytes = PIECE_BYTES * (1 + size_bytes // (PIECE_BYTES * PIECES_MAX))
    for start in range(0, size_bytes, piece_bytes):
        if sync_file_range(fd, start, piece_bytes, _WRITE_AND_WAIT):
            number = ctypes.get_errno()
            if number in _NOT_OFFERED:
                return
            raise OSError(number, os.strerror(number))


@cache
def _sync_file_range() -> Callable[[int, int, int, int], int] | None:
    library = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None
    call = getattr(library, "sync_file_range", None)
    if call is not None:
        call.argtypes = ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint
    return call
