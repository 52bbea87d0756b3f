"""Finds out whether damage in a WAL has cut off commits.

A WAL is a header, and then a frame for each page that was written. Each checksum continues the one before it.
SQLite takes the first wrong one for the end of the file, and says nothing. See "The Write-Ahead Log" in
SQLite's description of its file format.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from raftstate.engines.sqlite.schema import PAGE_BYTES

_HEADER = struct.Struct(">I4xI4x8sII")
"""The magic number, the page size, the salt, and the checksum of all before it."""
_FRAME = struct.Struct(">4xI8sII")
"""The pages of the file if the frame ends a commit, the salt, and the checksum. The page follows."""


class _Checksum(NamedTuple):
    first: int = 0
    second: int = 0

    def after(self, data: bytes, byte_order: str) -> _Checksum:
        first, second = self
        for one, other in struct.iter_unpack(f"{byte_order}II", data):
            first = (first + one + second) & 0xFFFF_FFFF
            second = (second + other + first) & 0xFFFF_FFFF
        return _Checksum(first, second)


def has_lost_commits(wal: bytes) -> bool:
    """Return whether a WAL has several commits from its first bad frame on.

    One such commit proves nothing: a crash may have torn it before it was acknowledged.
    """
    if len(wal) < _HEADER.size + _FRAME.size:
        return False
    magic, page_bytes, salt, *stored = _HEADER.unpack_from(wal)
    byte_order = ">" if magic & 1 else "<"
    checksum = _Checksum().after(wal[: _HEADER.size - 8], byte_order)
    is_whole = [*checksum] == stored
    if not is_whole:
        page_bytes, salt = PAGE_BYTES, _FRAME.unpack_from(wal, _HEADER.size)[1]
    frame_bytes, commits = _FRAME.size + page_bytes, 0
    for start in range(_HEADER.size, len(wal) - frame_bytes + 1, frame_bytes):
        frame = wal[start : start + frame_bytes]
        ends_commit, frame_salt, *stored = _FRAME.unpack_from(frame)
        is_current = frame_salt == salt  # the others are left from before the last checkpoint
        if is_whole:
            checksum = checksum.after(frame[:8] + frame[_FRAME.size :], byte_order)
            is_whole = is_current and [*checksum] == stored
        if not is_whole and is_current and ends_commit:
            commits += 1
    return commits > 1
