"""The interface to the storage of rows: ordered tables of bytes, read and written in transactions.

raftstate.server.storage implements it with LMDB, and tests with a dict. So the machine imports neither.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Protocol


class Table(IntEnum):
    """The tables. Numbers are on disk: never reuse one."""

    CHANGES = 1
    """(revision, sub) -> the change, including its value. Rows are appended, and deleted by a compaction's
    sweep.
    """
    INDEX = 2
    """key -> its latest change. Compact: one row for each live key."""
    MILESTONES = 3
    """(key, revision) -> which change. It has every 16th version of a key and each deletion, in key order."""
    HOT = 4
    """The rows that change with every batch (meta, sessions, leases, bucket sums). One table keeps the number
    of dirty pages low.
    """


class LargeValueError(Exception):
    """A change was not read, because it is larger than `CommittedTables.limit_values` allows."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes


class ReadTables(Protocol):
    """A view of all tables at one committed transaction.

    Raises `StorageError` when the disk or LMDB fails.
    """

    def get(self, table: Table, key: bytes) -> bytes | None:
        """Return the value under `key`, or None."""

    def scan(
        self, table: Table, start: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) for start <= key < end (None: no end), in order of key."""

    def count(self, table: Table) -> int:
        """Return the number of rows of a table, without reading them."""


class TwoWayTables(ReadTables, Protocol):
    """Tables that can also be read backwards."""

    def scan_back(self, table: Table, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of `scan` in descending order."""


class CommittedTables(TwoWayTables, Protocol):
    """The tables for `Reader`: committed data only."""

    def count_between(self, table: Table, start: bytes, end: bytes | None) -> int:
        """Return how many rows have start <= key < end (None: no end), without reading them."""

    def limit_values(self, bytes_max: float) -> float:
        """From now on, reading a larger change may raise `LargeValueError` instead of copying it. Return the
        limit before.
        """


class WriteTables(ReadTables, Protocol):
    """A transaction that can write. Reads see its own writes."""

    def get_many(self, table: Table, keys: Sequence[bytes]) -> list[bytes | None]:
        """Do the same as `get` for each key. Only for tables with small rows."""

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        """Insert or replace one row."""

    def put_many(self, table: Table, rows: Sequence[tuple[bytes, bytes]], *, append: bool = False) -> None:
        """Insert or replace rows in ascending order of key.

        `append`: every key is greater than all keys in the table.
        """

    def delete_many(self, table: Table, keys: Sequence[bytes]) -> None:
        """Delete rows, given in ascending key order. Missing ones are ignored."""

    def delete(self, table: Table, key: bytes) -> bool:
        """Delete one row; return whether it was there."""


def prefix_end(prefix: bytes) -> bytes | None:
    """Return the first key after all keys that begin with `prefix`; None: there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,)) if stem else None
