"""The tables of a store. Their comments are stored in the file, so `.schema` in SQLite's shell shows them."""

from __future__ import annotations

import sqlite3

from raftstate.engines.sqlite import litestream
from raftstate.errors import FailedPreconditionError

VERSION = 1
PAGE_BYTES = 4_096
_APPLICATION_ID = int.from_bytes(b"rfst")
_NAMES = {b"meta", b"log", b"replaced", b"keys", b"leases"}


def _checksum(columns: str) -> str:
    """Return an SQL expression that changes if one column does. `min` notices a number that became a blob."""
    names = enumerate(columns.split(), 2)
    return " + ".join(f"min({name}, {(1 << 63) - 1}) % 1000000007 * {weight}" for weight, name in names)


# Triggers keep these two checksums, so SQLite's shell can change a setting. A row must be verified before it
# is updated, because that would hide its damage.
META_SUM = _checksum("store retention_s boot compacted swept unindexed erased cleaned rewrite_at")
LEASE_SUM = _checksum("id ttl_ms due_ms has_grace attached")
IS_WHOLE_LEASE = f"ifnull(sum = {LEASE_SUM}, 0)"
_TABLES = (
    """create table meta (
    store integer not null,
    version integer not null,
    retention_s integer not null default 3600, -- how long history is kept; operators may change this
    boot integer not null default 0, -- the start of the machine to which the leases' times belong
    compacted integer not null default 0, -- revisions below it can't be read
    swept integer not null default 0, -- revisions below it are deleted
    unindexed integer not null default 0, -- the first id of the log that the table `replaced` lacks
    erased integer not null default 0, -- the revision of the last erase
    cleaned integer not null default 0, -- the erases up to this revision have left the files
    rewrite_at integer not null default -1, -- an erase needs a VACUUM once this revision is swept; -1: none
    sum integer
)""",
    """create table log (
    id integer primary key, -- revision << 24 | position
    prev integer not null, -- the id of the put that this change replaces, or 0
    created integer not null,
    version integer not null, -- 0: a deletion
    lease integer not null,
    key blob not null, -- empty: a revision that changes nothing
    time_ms integer not null,
    sum integer not null, -- the checksum of the columns above
    key_count integer not null, -- of the store after this change; here, it costs a commit no further page
    value_sum integer not null, -- 0: the value is erased
    padding blob,
    value blob
)""",
    """create table replaced (
    -- An index of the changes that have a prev. It is filled in bulk, so that a commit writes fewer pages.
    -- Its rows are verified against the log.
    key blob,
    id integer,
    prev integer not null,
    primary key (key, id)
) without rowid""",
    """create table keys (
    key blob primary key,
    id integer not null, -- of its last put, whose lease and sum follow
    lease integer not null,
    sum integer not null
) without rowid""",
    "create index keys_by_lease on keys (lease) where lease <> 0",
    """create table leases (
    id integer primary key,
    ttl_ms integer not null,
    due_ms integer not null, -- on the monotonic clock
    has_grace integer not null default 0, -- whether it was extended since its last renewal
    attached integer not null default 0, -- at least the number of its keys
    sum integer
)""",
    "create index leases_by_due on leases (due_ms)",
    *(
        f"create trigger {table}_{event} after {event} on {table}"
        f" begin update {table} set sum = {checksum} where rowid = new.rowid; end"
        for table, checksum in (("meta", META_SUM), ("leases", LEASE_SUM))
        for event in ("insert", "update")
    ),
)


def has_store(db: sqlite3.Connection, path: str) -> bool:
    """Return whether a file has a store, or is empty. Raises `FailedPreconditionError` if it is neither."""
    rows = db.execute(
        "select application_id, cast(name as blob), type = 'table' from pragma_application_id"
        " left join sqlite_master on type in ('table', 'view')"
        f" and name not glob 'sqlite_*' and name not in ({litestream.TABLES})"
    ).fetchall()
    owner = rows[0][0]
    names = {name for _, name, _ in rows if name is not None}
    tables = {name for _, name, is_table in rows if is_table}
    is_ours = owner == _APPLICATION_ID or (owner == 0 and tables >= _NAMES)  # a copy by `.dump` has no id
    foreign = tables - _NAMES if is_ours else names  # a view of our tables blocks no writer
    if is_ours:
        for (version,) in db.execute("select version from meta").fetchall():
            check_version(version)
    if foreign:
        table = min(foreign)
        raise FailedPreconditionError(
            f"{path} has other tables, such as {table.decode(errors='replace')!r}. SQLite has one writer at a"
            " time, so their transactions would block the store; give the store a file of its own",
            field="url",
        )
    return bool(is_ours)


def check_version(version: int) -> None:
    """Raise `FailedPreconditionError` unless this release knows a version of the tables."""
    if version != VERSION:
        raise FailedPreconditionError(
            f"the store's tables have version {version}, and this release knows {VERSION}; upgrade raftstate"
        )


def create(db: sqlite3.Connection, store_id: int) -> None:
    """Make the tables, within the caller's transaction."""
    for statement in _TABLES:
        db.execute(statement)
    db.execute("insert into meta (store, version) values (?, ?)", (store_id, VERSION))
    db.execute(f"pragma application_id = {_APPLICATION_ID}")
