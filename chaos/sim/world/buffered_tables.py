"""A running node's tables: rows in memory, under the product's buffers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from chaos.sim.world.memory_tables import MemoryTables
from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage.state.buffer import BufferedWrites, Buffers, BufferVersion

ROWS_MAX = 12
"""So few that buffers also overflow between two checkpoints."""


class BufferedTables(BufferedWrites[MemoryTables]):
    """Offers the same as `MemoryTables`. `stored` lacks the buffered rows."""

    def __init__(self, stored: MemoryTables, buffers: Buffers | None = None) -> None:
        super().__init__(stored, BufferVersion((buffers or {}, {})), ROWS_MAX)
        self.stored = stored
        self.writes = 0
        """Rows put or deleted so far."""

    @contextmanager
    def write(self) -> Iterator[BufferedTables]:
        """A write. An exception drops its rows. Like a real one, it may leave the transaction open."""
        before = self._end_write()
        self._continue(before)
        try:
            with self.stored.write():
                yield self
        except BaseException:
            self._continue(before)
            raise

    def view(self) -> View:
        """Return the tables as they are now. Like a real reader, they share the buffers with the writer."""
        version = self._end_write()
        view = View(self.stored.copy(), version.commit())
        self._continue(version)
        return view

    def _end_write(self) -> BufferVersion:
        return self.leave_open() or BufferVersion((self.freeze(), {}))

    def _continue(self, version: BufferVersion) -> None:
        super().__init__(self.stored, version, ROWS_MAX)

    def copy(self) -> MemoryTables:
        """Return a copy with the same rows."""
        view = self.view()
        view.flush()
        return view.stored

    def limit_values(self, bytes_max: float) -> float:
        """These rows are in memory, so a read copies nothing."""
        return bytes_max

    def count_between(self, table: Table, start: bytes, end: bytes | None) -> int:
        return self.stored.count_between(table, start, end) + self._more_between(table, start, end)

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        self.writes += 1
        super().put(table, key, value)

    def put_many(self, table: Table, rows: Sequence[tuple[bytes, bytes]], *, append: bool = False) -> None:
        self.writes += len(rows)
        super().put_many(table, rows, append=append)

    def delete_many(self, table: Table, keys: Sequence[bytes]) -> None:
        self.writes += len(keys)
        super().delete_many(table, keys)

    def delete(self, table: Table, key: bytes) -> bool:
        self.writes += 1
        return super().delete(table, key)

    def lose(self, table: Table, key: bytes) -> None:
        """Remove a row, as a damaged page of a tree would."""
        self.flush()
        self.stored.lose(table, key)

    def dump(self) -> dict[str, dict[bytes, bytes]]:
        """Return all rows, to compare two states."""
        return {table.name: dict(self.scan(table)) for table in Table}


class View(BufferedTables):
    """Stands in for a `ReadTransaction`."""

    def __enter__(self) -> View:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def end(self) -> None:
        """Do nothing, because a view holds no reader slot."""
