"""The rows that a restore chooses from. They wait in a temporary file, since they may not fit into memory."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NoReturn, cast

from typing_extensions import override

from raftstate.admin.backup.layout import BackupRecord
from raftstate.admin.expiring_keys import is_held
from raftstate.encryption.keys import Keys
from raftstate.encryption.sealing import ID, is_sealed
from raftstate.models.base.middleware import MiddlewareStore
from raftstate.models.base.store import Row, Store
from raftstate.models.base.tuples import pack, unpack
from raftstate.models.objects.model import ObjectId
from raftstate.models.objects.registry import Objects
from raftstate.protocol import backup_note
from raftstate.protocol.types import RangeResult

# `object`: NULL if the row is no part of an object, and empty if its key does not name its object.
# `lease`: text, because an id may not fit a signed integer.
_SCHEMA = """
    CREATE TABLE rows (key BLOB PRIMARY KEY, object, key_id, is_wanted, created, changed, value, lease);
    CREATE INDEX by_object ON rows (object, key);
    CREATE TABLE counted (key BLOB PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE leased (key BLOB PRIMARY KEY) WITHOUT ROWID;
"""
_ROW = "SELECT key, value, created, changed, lease FROM rows"


class SavedRows:
    """Rows as they were stored. A row is *wanted* if it has the prefix; an object may need others, too."""

    def __init__(self, objects: Objects, prefix: bytes) -> None:
        self._objects = objects
        self._prefix = prefix
        self._db = sqlite3.connect("")  # a private file that goes with the process
        self._db.executescript(_SCHEMA)

    def close(self) -> None:
        """Delete the file."""
        self._db.close()

    def apply(self, record: BackupRecord) -> None:
        """Store a pair, or apply a change to it. Keys that a process holds are only counted."""
        key = record.key
        if key.startswith(backup_note.PREFIX):
            return
        is_left_out = bool(record.lease) and is_held(key, record.lease)
        if is_left_out and key.startswith(self._prefix):
            self._db.execute("REPLACE INTO leased VALUES (?)", (key,))
        else:
            self._db.execute("DELETE FROM leased WHERE key = ?", (key,))
        if is_left_out or not record.version:
            self._db.execute("DELETE FROM rows WHERE key = ?", (key,))
        else:
            self._add(record)

    def count_leased(self) -> int:
        """Return the number of keys that have the prefix, and that a process holds."""
        return int(self._db.execute("SELECT count(*) FROM leased").fetchone()[0])

    def _add(self, record: BackupRecord) -> None:
        """Keep a row, if it may be needed."""
        key = record.key
        value = record.value
        obj = self._objects.object_of(key)
        label: bytes | None = None
        if obj:
            label = _label(obj)
        elif not self._objects.stands_alone(key):
            label = b""
        is_wanted = key.startswith(self._prefix)
        if is_wanted or label is not None:
            key_id = value[ID] if is_sealed(value) else None
            self._db.execute(
                "REPLACE INTO rows VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
                (
                    key,
                    label,
                    key_id,
                    is_wanted,
                    record.create_revision,
                    record.mod_revision,
                    value,
                    str(record.lease),
                ),
            )

    def key_ids(self) -> dict[bytes, int]:
        """Return the ids of the encryption keys in use, each with its number of wanted rows."""
        return dict(
            self._db.execute("SELECT key_id, sum(is_wanted) FROM rows WHERE key_id NOTNULL GROUP BY 1")
        )

    def drop_sealed_by(self, key_ids: set[bytes]) -> None:
        """Forget the rows that these encryption keys have sealed."""
        self._db.create_function("is_dropped", 1, key_ids.__contains__)
        self._db.execute("DELETE FROM rows WHERE key_id NOTNULL AND is_dropped(key_id)")

    def drop(self, obj: ObjectId) -> None:
        """Forget an object's rows."""
        self._db.execute("DELETE FROM rows WHERE object = ?", (_label(obj),))

    def get(self, key: bytes) -> Row | None:
        """Return a row, or None."""
        return next(self._rows("key = ?", key), None)

    def rows_of(self, keys: Iterable[bytes]) -> Iterator[Row]:
        """Yield the rows of those keys that exist."""
        return (row for row in map(self.get, keys) if row is not None)

    def page(self, start: bytes, end: bytes, limit: int, *, keys_only: bool) -> list[Row]:
        """Return the first rows of [start, end). `limit` -1: all."""
        select = _ROW.replace("value", "x''") if keys_only else _ROW
        found = self._db.execute(
            f"{select} WHERE key >= ? AND key < ? ORDER BY key LIMIT ?", (start, end, limit)
        )
        return [_row_of(each) for each in found]

    def standalone_rows(self) -> Iterator[Row]:
        """Yield the wanted rows that are no part of an object."""
        return self._rows("object ISNULL ORDER BY key")

    def objects(self) -> list[ObjectId]:
        """Return the objects that have a wanted row."""
        found = self._db.execute("SELECT DISTINCT object FROM rows WHERE object > x'' AND is_wanted")
        return [ObjectId(cast(str, names[0]), names[1:]) for names in (unpack(label) for [label] in found)]

    def keys_naming(self, obj: ObjectId) -> list[bytes]:
        """Return the keys of an object's own rows, and of those that list it."""
        return [key for [key] in self._db.execute("SELECT key FROM rows WHERE object = ?", (_label(obj),))]

    def shared_keys(self) -> list[bytes]:
        """Return the keys of the models' rows that don't name their object."""
        return [key for [key] in self._db.execute("SELECT key FROM rows WHERE object = x''")]

    def mark_handled(self, keys: Iterable[bytes]) -> int:
        """Mark rows as handled. Return how many were not marked before: forks share rows."""
        return self._db.executemany("INSERT OR IGNORE INTO counted VALUES (?)", zip(keys)).rowcount

    def unhandled_rows(self) -> Iterator[Row]:
        """Yield the wanted rows of models that are not marked as handled."""
        return self._rows("object NOTNULL AND is_wanted AND key NOT IN counted")

    def _rows(self, condition: str, *values: bytes) -> Iterator[Row]:
        return (_row_of(each) for each in self._db.execute(f"{_ROW} WHERE {condition}", values))


class SavedStore(MiddlewareStore):
    """Lets models read saved rows. The keys of `target` open the sealed ones."""

    def __init__(self, saved: SavedRows, target: Store) -> None:
        super().__init__(target, _refuse_write)
        self._saved = saved

    @override
    async def get(self, key: bytes, /, **named: Any) -> Row | None:
        return next(iter(await self._decrypt(self._saved.rows_of([key]))), None)

    @override
    async def get_many(self, keys: Sequence[bytes], /, **named: Any) -> list[Row | None]:
        return [await self.get(key) for key in keys]

    @override
    async def range(self, start: bytes, end: bytes, /, **named: Any) -> RangeResult:
        rows = self._saved.page(start, end, named["limit"], keys_only=named.get("keys_only", False))
        return RangeResult(tuple(await self._decrypt(rows)), len(rows) == named["limit"], 0, 0)

    async def _decrypt(self, rows: Iterable[Row]) -> list[Row]:
        keys = self.encryption
        opened = []
        for row in rows:
            if isinstance(keys, Keys) and is_sealed(row.value):
                opened += await keys.opened([row], None)
            else:
                opened.append(row)
        return opened


def _row_of(columns: tuple[Any, ...]) -> Row:
    key, value, created, changed, lease = columns
    return Row(key, value, created, changed, 1, int(lease))


def _refuse_write(*_: object) -> NoReturn:
    raise AssertionError("saved rows are only read")


def _label(obj: ObjectId) -> bytes:
    return pack((obj.kind, *obj.path))
