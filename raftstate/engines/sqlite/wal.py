"""Finds out whether damage in a WAL has cut off commits, before SQLite opens it.

A WAL is a header, and then a frame for each page that was written. Each checksum continues the one before it.
When SQLite opens a WAL that no other connection uses, it takes the first bad frame for the end, and says
nothing. Its next write or close destroys the rest. See "The Write-Ahead Log" in SQLite's description of its
file format.

A crash leaves bad frames, too, so a bad frame alone proves no damage. Even several commits may lie behind it,
because a failed commit is overwritten only as far as later ones reach.

The proof is this: a writer appends to a commit only after that commit, and all before it, were synced. So the
WAL is damaged if a valid frame continues a commit that lies beyond the first bad frame.

Two cases can't be told from a crash. One is damage in the last commit, or in the checksum that it continues.
The other is a bad frame that seems to end a commit, if its header spans two sectors: after a power cut, the
first sector may still hold data from before the WAL started over.

SQLite has no locks on the WAL, so closing a descriptor of it drops none.
"""

from __future__ import annotations

import os
import struct
import sys
from array import array
from collections.abc import Iterator
from contextlib import suppress
from typing import BinaryIO, Literal, NamedTuple

from raftstate._util.fsync import sync_file
from raftstate.engines.sqlite import pins
from raftstate.engines.sqlite.schema import PAGE_BYTES

_HEADER = struct.Struct(">I4xI4x8sII")
"""The magic number, the page size, the salt, and the checksum of all before it."""
_FRAME = struct.Struct(">4xI8sII")
"""The pages of the file if the frame ends a commit, the salt, and the checksum. The page follows."""
_MAGIC = 0x377F_0682
"""The last bit of the magic number is set if the checksums read big-endian words."""
_WORD_BYTES = 8
_SECTOR_BYTES = 512
_CHUNK_FRAMES = 256

_ByteOrder = Literal["little", "big"]
_Checksum = tuple[int, ...]


class _Frame(NamedTuple):
    """`is_chained`: it belongs to this WAL, and its checksum continues the one that is stored before it."""

    is_chained: bool
    ends_commit: bool


def has_lost_commits(path: str) -> bool:
    """Return whether SQLite would drop commits from the WAL of a database. Raises `OSError`.

    On Linux, this reads nothing while another connection has the WAL open.
    """
    with suppress(FileNotFoundError), open(f"{path}-wal", "rb", buffering=0) as file:
        # The WAL of an empty file is left from a deleted store, and SQLite discards it.
        if os.path.getsize(path) and not pins.is_locked(file.fileno()):
            damage = find_damage(file)
            # A writer may have overtaken the first pass. It has finished those frames before the second.
            return damage is not None and damage == find_damage(file)
    return False


def hold(path: str, *, syncs: bool) -> BinaryIO | None:
    """Tell later connections that the WAL was checked, until the result is closed. Raises `OSError`.

    `syncs`: make the WAL durable, before a writer continues it. SQLite accepts a commit whose process was
    killed before its sync. A power cut could tear that one, and leave the next one whole.
    """
    try:
        file = open(f"{path}-wal", "r+b", buffering=0)  # noqa: SIM115 - the caller closes it
    except FileNotFoundError:
        return None
    try:
        if syncs and os.fstat(file.fileno()).st_size:
            sync_file(file.fileno())
        if pins.lock_shared(file.fileno()):
            return file
    except BaseException:
        file.close()
        raise
    file.close()
    return None


def find_damage(file: BinaryIO) -> tuple[bytes, int] | None:
    """Return a WAL's header and its number of good frames, if synced commits are lost behind those."""
    file.seek(0)
    header = file.read(_HEADER.size)
    if len(header) < _HEADER.size:
        return None
    magic, page_bytes, salt, *stored = _HEADER.unpack(header)
    order: _ByteOrder = "big" if magic & 1 else "little"
    [checksum] = _checksums(header, [(0, 0)], [0, 1, 2], order)
    is_whole = magic & ~1 == _MAGIC and [*checksum] == stored
    if is_whole:
        frames = _read_frames(file, page_bytes, order, salt, checksum)
    else:
        frames = _read_frames(file, PAGE_BYTES, sys.byteorder, None, checksum)
    good_count = 0
    is_after_lost_commit = False
    for frame in frames:
        if is_after_lost_commit and frame.is_chained:
            return header, good_count
        is_whole = is_whole and frame.is_chained
        good_count += is_whole
        is_after_lost_commit = frame.ends_commit and not is_whole
    return None


def _read_frames(
    file: BinaryIO, page_bytes: int, order: _ByteOrder, salt: bytes | None, checksum: _Checksum
) -> Iterator[_Frame]:
    """Yield the frames after the header. `salt`: None if it is not known.

    Frames with another salt are left from before the WAL last started over.
    """
    frame_bytes = _FRAME.size + page_bytes
    summed = [0, *range(_FRAME.size // _WORD_BYTES, frame_bytes // _WORD_BYTES)]
    # A writer may be appending, so the size is fixed first.
    position = file.tell()
    count = (file.seek(0, os.SEEK_END) - position) // frame_bytes
    file.seek(position)
    for first in range(0, count, _CHUNK_FRAMES):
        chunk = file.read(min(_CHUNK_FRAMES, count - first) * frame_bytes)
        starts = range(0, len(chunk) - frame_bytes + 1, frame_bytes)
        heads = [_FRAME.unpack_from(chunk, start) for start in starts]
        stored = [checksum, *(head[2:] for head in heads)]
        is_current = [salt in (None, head[1]) for head in heads]
        found = stored[1:]
        if any(is_current):
            found = _checksums(chunk[: len(heads) * frame_bytes], stored[:-1], summed, order)
        for at, head in enumerate(heads):
            is_chained = is_current[at] and found[at] == head[2:]
            start = position + (first + at) * frame_bytes
            may_be_torn = start % _SECTOR_BYTES + _FRAME.size > _SECTOR_BYTES
            yield _Frame(is_chained, head[0] != 0 and (is_chained or not may_be_torn))
        checksum = stored[-1]


def _checksums(
    records: bytes, seeds: list[_Checksum], summed: list[int], order: _ByteOrder
) -> list[_Checksum]:
    """Return SQLite's checksum for each record. All records have the same size.

    `seeds`: the checksum that each record continues. `summed`: the indexes of the 8-byte words that count.

    A loop over all words would be several times slower. So this sums all records at once, like SIMD: `first`
    and `second` are large integers with a *lane* of 64 bits for each record, and `mask` keeps each lane's sum
    within 32 bits.
    """
    count = len(seeds)
    pair = struct.Struct(">II" if order == "big" else "<II")
    words = array("Q", records)
    mask = int.from_bytes(b"\0\0\0\0\xff\xff\xff\xff" * count)
    left, right = (32, 0) if order == "big" else (0, 32)
    stride = len(words) // count
    lanes = int.from_bytes(b"".join(pair.pack(*seed) for seed in seeds), order)
    first = lanes >> left & mask
    second = lanes >> right & mask
    for at in summed:
        lanes = int.from_bytes(words[at::stride].tobytes(), order)
        first = (first + second + (lanes >> left & mask)) & mask
        second = (second + first + (lanes >> right & mask)) & mask
    return list(pair.iter_unpack((first << left | second << right).to_bytes(count * _WORD_BYTES, order)))
