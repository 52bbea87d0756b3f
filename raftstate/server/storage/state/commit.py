"""Lets another process read all rows of one commit of the state.

LMDB opens only the newest commit, so that process reads the pages itself. It takes no lock and no reader
slot. Something else must keep the pages from being overwritten: a read transaction, or a copy of the file.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage.files import disk_errors
from raftstate.server.storage.pages.tables import table_tree
from raftstate.server.storage.state.buffer import Buffers


@dataclass(frozen=True, slots=True)
class Commit:
    """All that is needed to read a commit. It can be pickled."""

    fd: int
    """The data file, or a copy of it."""
    path: Path
    """The generation's directory, for messages."""
    page_bytes: int
    records: dict[Table, bytes | None]
    """LMDB's records of the tables' trees."""
    buffers: Buffers

    def scan(self, table: Table) -> Iterator[tuple[bytes, bytes]]:
        """Yield all rows of a table, in key order. Raises `DataLossError` and `StorageError`."""
        with disk_errors("reading the state", self.path):
            content = mmap.mmap(self.fd, 0, access=mmap.ACCESS_READ)  # it ends with the last row
            # The system's readahead would fetch a hundred pages for each scattered one.
            content.madvise(mmap.MADV_RANDOM)
        rows = chain.from_iterable(table_tree(content, self.page_bytes, table, self.records[table]).batches())
        buffer = self.buffers.get(table)
        return rows if buffer is None else buffer.merge(rows, range(len(buffer.keys)))
