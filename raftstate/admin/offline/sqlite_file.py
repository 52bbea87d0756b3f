"""`raftstate recover FILE`: replaces a damaged SQLite store by a new one with all undamaged data.

The new store is built and repaired beside the old one, which stays unchanged until then. It is then written
over the old one, under SQLite's locks. A rename would let a program that has just opened the old file share a
WAL with the new one. Until the last write, the file begins with a mark in place of SQLite's header. So no
program opens it after a crash, and the next `recover` finishes the work.
"""

from __future__ import annotations

import asyncio
import fcntl
import secrets
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO

from msgspec.structs import astuple

from raftstate._util.fsync import sync_file
from raftstate._util.permissions import inherit_owner, make_folder
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.reader import select
from raftstate.admin.offline.salvage import keys, report
from raftstate.admin.offline.salvage.repair import NO_LOSS, UNNAMED, Losses
from raftstate.admin.offline.salvage.sqlite_rows import Found, read_file
from raftstate.engines.sql.changes import signed
from raftstate.engines.sqlite import schema, wal
from raftstate.engines.sqlite.commands import Machine, clock_ms
from raftstate.errors import DataLossError, FailedPreconditionError, RaftstateError, WrongClusterError
from raftstate.server.machine.bulk_load import LEASE_TTL_MS_UNKNOWN
from raftstate.server.storage.files import disk_errors, durable_remove, durable_write

_REVISION_STEP = 1 << 26
"""More revisions than the lost end of a file can have used. A store has room for 4,096 such steps."""
_MARK = b"recover it again"
"""As long as the text with which a SQLite file begins."""
_LOCKS_START = 1 << 30
"""The offset of the bytes that SQLite locks. Each open connection holds some of them."""
_LOCKS_BYTES = 512
"""The number of those bytes."""
_SIDE_FILES = ("-wal", "-shm", "-lock")
_LOST_COMMITS = "the last writes: the -wal file is damaged, and the commits behind the damage are lost"
_NEW_STORE = (
    "the history: past values can't be read any more, and watches start over. Revisions and lock tokens"
    f" continue {_REVISION_STEP:,} higher, and leases start again"
)


def recover_file(
    path: Path,
    backup: Catalog | None,
    *,
    accepts_loss: bool,
    backup_is_newer: Callable[[str], None] = lambda sentence: None,
) -> list[str]:
    """Describe the losses of a SQLite store. `accepts_loss`: also replace it by its undamaged data.

    `backup_is_newer` is called before anything is changed, if the backup has later commits than the file.

    Raises:
        FailedPreconditionError: a program has the file open, a newer release has written it, or it is only
            a side file of the store, such as its WAL.
        DataLossError: there is nothing to recover from.
        WrongClusterError: the backup is of another store.
        StorageError: the disk failed. The next call continues.
    """
    path = path.resolve()
    for suffix in _SIDE_FILES:
        main = Path(str(path).removesuffix(suffix))
        if main != path and main.is_file():
            raise FailedPreconditionError(f"{path} is only the store's {suffix} file; give {main} instead")
    ready = Path(f"{path}-recovered")
    # The lock ends when this process closes any descriptor of the file, so there is only this one.
    with disk_errors("recovering the store", path), path.open("r+b") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, _LOCKS_BYTES, _LOCKS_START)
        except (BlockingIOError, PermissionError):
            raise FailedPreconditionError(f"a program has {path} open; stop it first") from None
        if file.read(len(_MARK)) == _MARK and ready.exists():
            sentences = [f"this recovery was begun earlier; its report is {path}-damaged-*/lost.txt"]
        else:
            with TemporaryDirectory(prefix=f"{path.name}-recovering-", dir=path.parent) as scratch:
                found = _read(_copy(file, path, Path(scratch)), path)
                losses = _gather(found, backup)
                last = 0 if backup is None else select(backup, with_keys=False).revision
                if last > found.revision:
                    backup_is_newer(
                        f"the backup is newer than what can be recovered: it ends at revision {last:,}, and"
                        f" the file at {found.revision:,}"
                    )
                if wal.has_lost_commits(str(path)):
                    losses.sentences.append(_LOST_COMMITS)
                    losses.lacks_writes = True
                if not accepts_loss:
                    named = list(losses.preview(f"sqlite:///{path}"))
                    return [*(named or [NO_LOSS]), _NEW_STORE]
                new = Path(scratch, "new", path.name)
                store = secrets.randbits(63) | 1
                sentences = _build(new, store, found, losses)
                durable_write(ready, new.read_bytes())
            aside = Path(f"{path}-damaged-{store:016x}")
            make_folder(aside)
            _copy(file, path, aside)
            sentences = [*report.keep(aside, sentences), _NEW_STORE]
            inherit_owner(aside, *aside.iterdir())
        if accepts_loss:
            _overwrite(file, path, ready)
    return sentences


def _copy(file: BinaryIO, path: Path, folder: Path) -> Path:
    """Copy the open file and its WAL into a folder. Return the file's copy."""
    file.seek(0)
    durable_write(folder / path.name, file.read())
    wal_file = Path(f"{path}-wal")
    if wal_file.exists() and wal_file.stat().st_size:
        durable_write(folder / wal_file.name, wal_file.read_bytes())
    return folder / path.name


def _read(copy: Path, path: Path) -> Found:
    """Read the copy of a file. If it has nothing to recover, the error says how to go on."""
    try:
        return read_file(copy)
    except DataLossError as error:
        names = [f"{path}{suffix}" for suffix in ("", *_SIDE_FILES)]
        raise DataLossError(
            f"{error.message}. If this is your store's file, restore a backup into a new file:"
            ' `raftstate restore LOCATION --into sqlite:///NEW.db --prefix ""`. Or, to start empty, delete'
            f" {', '.join(name for name in names if Path(name).exists())}"
        ) from error


def _gather(found: Found, backup: Catalog | None) -> Losses:
    """Add the lost values that a backup has to `found`. Return the remaining losses."""
    if backup is not None:
        if backup.cluster_id() != found.store:
            raise WrongClusterError(
                "the backup is of another store, or the file has lost its id; leave it out. If you have"
                " recovered this file before, recover a copy of the file in its folder *-damaged-* instead"
            )
        found.pairs.update(keys.from_backup(found.lost, found.pairs, backup))
    sentences = [] if found.is_complete else [UNNAMED]
    if found.retention_s is None:
        sentences.append("the setting retention_s is lost, and has its default again")
    leases = (signed(pair.lease) for pair in found.pairs.values() if pair.lease)
    count = sum(lease not in found.ttls_ms for lease in leases)
    if count:
        sentences.append(
            f"the leases of {count:,} keys are lost: these keys expire in {LEASE_TTL_MS_UNKNOWN // 1_000} s"
        )
    losses = Losses(sentences, sorted(found.lost.keys() - found.pairs.keys()), found.is_complete)
    losses.add_unreadable(found.pairs)
    return losses


def _build(new: Path, store: int, found: Found, losses: Losses) -> list[str]:
    """Write a new store with the saved pairs, and repair its models. Return the report."""
    make_folder(new.parent)
    pairs = sorted(found.pairs.values(), key=lambda pair: pair.mod_revision)
    ttls_ms = {signed(pair.lease): LEASE_TTL_MS_UNKNOWN for pair in pairs if pair.lease} | found.ttls_ms
    try:
        with closing(sqlite3.connect(new, isolation_level=None)) as db:
            db.executescript(f"pragma page_size = {schema.PAGE_BYTES}; pragma secure_delete = on; begin")
            schema.create(db, store)
            db.execute("update meta set retention_s = ifnull(?, retention_s)", (found.retention_s,))
            leases = ((id, ttl_ms, clock_ms() + ttl_ms) for id, ttl_ms in ttls_ms.items())
            db.executemany("insert into leases (id, ttl_ms, due_ms) values (?, ?, ?)", leases)
            machine = Machine(db)
            for pair in pairs:
                machine.load(*astuple(pair))
            machine.end_load(found.revision + _REVISION_STEP)
            db.execute("commit")
            db.execute("pragma journal_mode = wal").fetchall()
        sentences = asyncio.run(losses.repair(f"sqlite:///{new}"))
    except (RaftstateError, sqlite3.Error) as error:
        raise FailedPreconditionError(
            f"nothing was changed, because the new store failed: {error}"
        ) from error
    if Path(f"{new}-wal").exists():
        raise FailedPreconditionError(
            "nothing was changed, because the new store was not closed; check the disk"
        )
    return sentences


def _overwrite(file: BinaryIO, path: Path, ready: Path) -> None:
    def write(at: int, content: bytes) -> None:
        file.seek(at)
        file.write(content)
        file.flush()
        sync_file(file.fileno())

    content = ready.read_bytes()
    write(0, _MARK)
    for suffix in ("-wal", "-shm"):
        durable_remove(Path(f"{path}{suffix}"))
    file.truncate(len(content))
    write(len(_MARK), content[len(_MARK) :])
    write(0, content[: len(_MARK)])
    durable_remove(ready)
