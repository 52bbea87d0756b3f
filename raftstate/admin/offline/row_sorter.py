"""Sorts more rows than fit into memory, in scratch files.

If the rows don't fit, they are split by key range into several files, recursively, until each file fits. A
file shrinks while it is read, so the rows take up disk space only once. The files have no names, so they
vanish however the process ends.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing
from operator import itemgetter
from pathlib import Path
from struct import Struct
from tempfile import TemporaryFile

import msgspec

from raftstate.errors import StorageError
from raftstate.server.machine.rows.layout import checksum

Row = tuple[bytes, bytes]
"""A key and a value."""

BATCH_BYTES = 16 << 20
"""The memory for one batch of rows, which is sorted at once. The last block of a batch may exceed it."""
_ROW_BYTES = 150
"""The memory that a row takes besides its value."""
_RANGES = 32
"""A file that is too large is split into this many. All are open at once."""
_TRAILER = Struct("<QQ")
"""Follows each block of rows: its size, and its checksum, seeded with its offset."""

_key = itemgetter(0)
_decoder = msgspec.msgpack.Decoder(list[Row])


class RowSorter:
    """Sorts rows whose keys are distinct and of one length. Its methods raise `OSError` if the disk fails.

    `folder`: where its files are.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file = TemporaryFile(dir=folder)  # noqa: SIM115 - `close` does it
        self._end = 0
        self._memory_bytes = 0
        """The memory that all added rows would take."""
        self._lowest = b""
        self._highest = b""

    def close(self) -> None:
        """Delete the file."""
        self._file.close()

    def add(self, rows: list[Row]) -> None:
        """Write rows, in any order, as one block."""
        if not rows:
            return
        lowest = min(map(_key, rows))
        highest = max(map(_key, rows))
        self._lowest = min(self._lowest or lowest, lowest)
        self._highest = max(self._highest, highest)
        self._memory_bytes += _memory_bytes(rows)
        block = msgspec.msgpack.encode(rows)
        trailer = _TRAILER.pack(len(block), checksum(block, self._end))
        self._end += self._file.write(block) + self._file.write(trailer)

    def drain(self) -> Generator[list[Row], None, None]:
        """Yield all rows in order, in batches. Raises `StorageError` if the disk has changed them."""
        if self._memory_bytes <= BATCH_BYTES or self._lowest == self._highest:
            yield from self._batches()
            return
        low = int.from_bytes(self._lowest)
        high = int.from_bytes(self._highest)
        # The lowest and the highest key get different ranges, so each split makes progress.
        step = (high - low) // _RANGES + 1
        starts = [start.to_bytes(len(self._lowest)) for start in range(low, high + 1, step)]
        with ExitStack() as stack:
            ranges = [stack.enter_context(closing(RowSorter(self._folder))) for _ in starts]
            for rows in self._batches():
                for start, sorter in zip(reversed(starts), reversed(ranges), strict=True):
                    at = bisect_left(rows, start, key=_key)
                    sorter.add(rows[at:])
                    del rows[at:]
            for sorter in ranges:
                yield from sorter.drain()

    def _batches(self) -> Iterator[list[Row]]:
        """Take all rows from the file. Each batch is sorted in itself."""
        while self._end:
            rows: list[Row] = []
            size = 0
            while self._end and size < BATCH_BYTES:
                block = self._take_last_block()
                size += _memory_bytes(block)
                rows += block
            rows.sort(key=_key)
            yield rows

    def _take_last_block(self) -> list[Row]:
        file = self._file
        block_end = self._end - _TRAILER.size
        file.seek(block_end)
        size, expected = _TRAILER.unpack(file.read(_TRAILER.size).ljust(_TRAILER.size, b"\xff"))
        start = block_end - size
        file.seek(max(start, 0))
        block = file.read(size if start >= 0 else 0)
        if start < 0 or checksum(block, start) != expected:
            raise StorageError(
                f"a scratch file in {self._folder} does not hold what was written to it: check the disk, or"
                " restore onto another one. The backup is not damaged"
            )
        self._end = file.truncate(start)
        return _decoder.decode(block)


def _memory_bytes(rows: list[Row]) -> int:
    return sum([len(value) for _, value in rows]) + len(rows) * _ROW_BYTES
