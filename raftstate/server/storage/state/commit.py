"""Lets another process read one commit of the state, straight from the pages.

That process doesn't use LMDB, so it takes no lock and no reader slot. Something else must keep the pages from
being overwritten: a read transaction of the node, or a copy of the file.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from raftstate.server.machine.rows.tables import ReadTables, Table
from raftstate.server.storage.files import disk_errors
from raftstate.server.storage.pages.tables import PageTables, table_tree
from raftstate.server.storage.state.buffer import BufferedReads, Buffers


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

    @contextmanager
    def tables(self) -> Iterator[ReadTables]:
        """Map the file, and give its tables. Raises `DataLossError` and `StorageError`."""
        with disk_errors("reading the state", self.path):
            content = mmap.mmap(self.fd, 0, access=mmap.ACCESS_READ)
        with content:
            # The system's readahead would fetch a hundred pages for each scattered one.
            content.madvise(mmap.MADV_RANDOM)
            trees = {
                table: table_tree(content, self.page_bytes, table, record)
                for table, record in self.records.items()
            }
            for tree in trees.values():
                tree.prefetches = True
            yield BufferedReads(PageTables.of_trees(trees), self.buffers)
