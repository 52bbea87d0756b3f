"""Decides which keys a damaged SQLite file had, and which of their values are whole.

Either of two tables is enough to list the current keys: `log` has the puts and deletes, and `keys`
names the last put of each key. A value is taken only if one of them proves that it is current.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

from raftstate.admin.backup.layout import BackupRecord
from raftstate.admin.offline.salvage.sqlite_pages import rows_in
from raftstate.engines.sql.changes import POSITION_BITS
from raftstate.engines.sqlite import schema
from raftstate.engines.sqlite.snapshot import Row, value_sum
from raftstate.errors import DataLossError

_LOG_COLUMNS = 12
_KEYS_COLUMNS = 4


class Found(NamedTuple):
    """What a damaged file still has."""

    pairs: dict[bytes, BackupRecord]
    lost: dict[bytes, int]
    """The keys without a value, each with the revision of its last put; 0: that is not known."""
    is_complete: bool
    """Whether no other keys are missing."""
    revision: int
    ttls_ms: dict[int, int]
    """The leases, by their signed ids."""
    store: int | None
    retention_s: int | None


def read_file(copy: Path) -> Found:
    """Read a copy of a store's file, with its WAL. Raises `DataLossError` if it has no row of a store."""
    with closing(sqlite3.connect(copy)) as db:
        db.text_factory = bytes
        _ask(db, "pragma cell_size_check = on")
        meta = _ask(db, f"select version, store, retention_s from meta where sum = {schema.META_SUM}")
        version, store, retention_s = meta[0] if meta else (schema.VERSION, None, None)
        schema.check_version(version)
        ttls_ms = dict(_ask(db, f"select id, ttl_ms from leases where {schema.IS_WHOLE_LEASE}"))
        log_count = _count_if_sound(db, "log")
        keys_count = _count_if_sound(db, "keys")
    # Closing has moved the commits of the WAL into the file, unless SQLite could not read it at all.
    if Path(f"{copy}-wal").exists():
        raise DataLossError("nothing can be recovered: SQLite can't read the -wal file")
    changes, index, key_count = _rows_of(copy.read_bytes())
    if not changes:
        raise DataLossError("nothing can be recovered: the file has no row of a store")
    listed, lost = _match_index(index, changes)
    newest = {row.key: row for row in changes.values()}
    is_log_whole = log_count == len(changes)
    is_index_whole = keys_count == len(index)
    pairs = {}
    for row in newest.values():
        if not row.version or row.key in lost:
            continue
        if row.id in listed or is_log_whole:
            if row.value is None:
                lost[row.key] = row.mod_revision
            else:
                numbers = row.create_revision, row.mod_revision, row.version, row.lease
                pairs[row.key] = BackupRecord(row.key, row.value, *numbers)
        elif not is_index_whole:  # a lost change may have replaced or deleted it
            lost[row.key] = 0
    is_complete = is_log_whole or is_index_whole or (not lost and len(pairs) == key_count)
    return Found(pairs, lost, is_complete, max(changes) >> POSITION_BITS, ttls_ms, store, retention_s)


def _match_index(index: list[list[Any]], changes: dict[int, Row]) -> tuple[set[int], dict[bytes, int]]:
    """Look up the put that each row of `keys` names, by its checksum or else by its id.

    Returns the ids of the puts that were found, and the other keys with the revisions of their puts.
    """
    by_sum = {row.sum: row for row in changes.values()}
    listed = set()
    lost = {}
    for key, id, _, checksum in index:
        if checksum in by_sum:
            listed.add(by_sum[checksum].id)
        elif id in changes and changes[id].key == key:
            listed.add(id)
        else:
            lost[key] = id >> POSITION_BITS
    return listed, lost


def _rows_of(content: bytes) -> tuple[dict[int, Row], list[list[Any]], int]:
    """Return the verified changes by their ids, in order; the rows of `keys`; and the last count of keys.

    If only a change's value is damaged, the change is returned without a value.
    """
    changes = {}
    index = []
    last = (0, 0)
    for id, columns in rows_in(content):
        if id is not None and len(columns) == _LOG_COLUMNS:
            _, prev, created, version, lease, key, time_ms, checksum, key_count, wanted, _, value = columns
            with suppress(DataLossError):  # then `keys` names what is lost
                changes[id] = Row(key, id, prev, created, version, lease, time_ms, checksum)
                if isinstance(value, bytes) and value_sum(value, id) == wanted:
                    changes[id].value = value
                last = max(last, (id, key_count))
        elif id is None and len(columns) == _KEYS_COLUMNS and [*map(type, columns[:2])] == [bytes, int]:
            index.append(columns)
    return dict(sorted(changes.items())), index, last[1]


def _count_if_sound(db: sqlite3.Connection, table: str) -> int | None:
    """Return the number of a table's rows; None: some of its pages are damaged."""
    is_sound = _ask(db, f"pragma integrity_check({table})") == [(b"ok",)]
    counted = _ask(db, f"select count(*) from {table}")
    return counted[0][0] if is_sound and counted else None


def _ask(db: sqlite3.Connection, query: str) -> list[Any]:
    """Return the rows of a query. If damage stops it, there are none, and the caller assumes the worst."""
    try:
        return db.execute(query).fetchall()
    except (sqlite3.Error, UnicodeDecodeError):  # SQLite's message may quote damaged bytes
        return []
