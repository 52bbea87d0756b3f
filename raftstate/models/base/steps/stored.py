"""Reads the stored steps of a run by pages, so that a long run resumes with few requests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from raftstate._util.loop_lock import LoopLock
from raftstate.errors import DataLossError
from raftstate.models.base.store import Row, Store

_ROWS_MAX = 1_000
_PAGE_BYTES = 4 << 20
_HELD_BYTES_MAX = 32 << 20

Shortcut = Callable[[], Awaitable[dict[bytes, Row] | None]]
"""Returns all current rows of the range more cheaply than a read, or None if it can't."""


class StoredRows:
    """A read-ahead cache for a range of keys, which the first `get` fills.

    Each cached row is returned only once. A later `get` of the same key reads from the store.

    Args:
        span: the interval.
        is_only_writer: a row that was missing at first stays missing until this run writes it.
        shortcut: is tried first.
    """

    def __init__(
        self, span: tuple[bytes, bytes], *, is_only_writer: bool, shortcut: Shortcut | None = None
    ) -> None:
        self._shortcut = shortcut
        self._span = span
        self._is_only_writer = is_only_writer
        self._lock = LoopLock()
        self._rows: dict[bytes, Row] | None = None
        self.has_read_all = False
        self._requested: set[bytes] = set()
        self.complete: dict[bytes, Row] = {}
        """The rows that no `get` has taken, if all were read ahead. Otherwise none."""
        self.as_read: dict[bytes, Row] = {}
        """The same, with those that were taken."""

    async def get(self, store: Store, key: bytes) -> Row | None:
        """Return a row, or None."""
        row = (await self.ahead(store) if self._rows is None else self._rows).pop(key, None)
        is_known_missing = self.has_read_all and self._is_only_writer and key not in self._requested
        self._requested.add(key)
        return row if row is not None or is_known_missing else await store.get(key)

    async def ahead(self, store: Store) -> dict[bytes, Row]:
        """Return the rows that were read ahead, and that no `get` has taken."""
        if self._rows is None:
            async with self._lock.here():
                if self._rows is None:
                    self._rows = await self._read(store)
                    if self.has_read_all:
                        self.complete = self._rows
                        self.as_read = dict(self._rows)
        return self._rows

    async def _read(self, store: Store) -> dict[bytes, Row]:
        if self._shortcut is not None and (current := await self._shortcut()) is not None:
            self.has_read_all = True
            return current
        rows: dict[bytes, Row] = {}
        start, end = self._span
        limit = _ROWS_MAX
        size = 1
        with suppress(DataLossError):  # then each row is read alone, and a damaged one costs only its step
            while size < _HELD_BYTES_MAX:
                page = await store.range(start, end, limit=limit, skip_count=True)
                rows |= {row.key: row for row in page.kvs}
                if not page.more:
                    self.has_read_all = True
                    break
                start = page.kvs[-1].key + b"\x00"
                size = size + sum(len(row.value) for row in page.kvs)
                limit = max(1, min(_ROWS_MAX, _PAGE_BYTES * len(rows) // size))
        return rows

    def clear(self) -> None:
        """Forget what was read, because the rows were deleted."""
        self._rows = {}
        self.has_read_all = False
        self.complete = {}
        self.as_read = {}
