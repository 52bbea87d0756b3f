"""Background work on a SQLite store: ends leases, deletes old history, and cleans the file after an erase.

There is no daemon, so every writer does it, under the writers' lock.

The table `log` has a row for each change. Its *log id* is `revision << POSITION_BITS | position`, where the
position counts the changes within the revision. `prev` is the log id of the put that the change replaced, or
0. A row with `version = 0` is a tombstone: a deletion or, if its key is empty, a revision without changes.

Six watermarks in the table `meta` say how far the work has got. `unindexed` is a log id; the others are
revisions.

    compacted    Revisions below it can't be read.
    swept        The rows that only revisions below it needed are deleted.
    unindexed    The changes from here on are not yet in `replaced`, the index of old changes by key.
    erased       The last erase, or the last deletion of an encryption key. Old values may still be on disk.
    cleaned      The values that were erased up to here have left the database file and its WAL.
    rewrite_at   An erase needs a VACUUM once `swept` has reached this. 0: at once. -1: none is needed.

Their order, where `revision` is the newest one:

    swept <= compacted <= revision
    rewrite_at <= compacted
    cleaned <= erased <= revision

`sweep` indexes the history before it deletes any, so it only deletes rows below `unindexed`. `clean` raises
`cleaned` to `erased` only when `rewrite_at` is -1 and the WAL has been truncated.
"""

from __future__ import annotations

import os
import sqlite3
import sys
import time
from contextlib import ExitStack
from functools import cache
from pathlib import Path

from raftstate.engines.sql.changes import POSITION_BITS
from raftstate.engines.sqlite import rewrite
from raftstate.engines.sqlite.commands import Machine, clock_ms
from raftstate.engines.sqlite.connection import WAL_BYTES_MAX
from raftstate.engines.sqlite.schema import IS_WHOLE_LEASE
from raftstate.engines.sqlite.snapshot import Snapshot
from raftstate.server.machine.limits import SHORT_LEASE_TTL_MS_MAX

GRACE_MS = 2_000
SWEEP_DELAY_MS = 5_000
"""Watches poll for events, so compacted changes stay this long for them to read."""
SWEEP_ROWS = 2_000
UNINDEXED_ROWS_MAX = 200
LONG_WAL_BYTES = 8 << 20
"""Twice the size at which SQLite makes a checkpoint."""
_LEASES_AT_ONCE = 200
_TRUNCATE_ATTEMPTS = 4
"""SQLite may wait for a slot that newer readers keep in use. The next attempt sees that they don't matter."""
_BOOT_ID = "/proc/sys/kernel/random/boot_id"
_BOOT_S_APART = 5
_NOTE_STEP_MS = 3_600_000
_NOTE_AGE_MS_MAX = _NOTE_STEP_MS + 300_000
"""How much older than the last write a note can be."""
_LEFT_MS_MAX = "case when has_grace > 1 then has_grace else ttl_ms end"
"""The most time that a lease can have left; see `note_time_left`."""
_HAS_JUMPED = f"has_grace > 1 and has_grace - (due_ms - :now) > :idle + {_NOTE_AGE_MS_MAX}"
"""A long lease seems to have lost more time than has passed, as when the file has moved to a machine that is
up for longer. The wall clock behind `:idle` can only make a lease last longer.
"""
_RESTARTS_AFTER_REBOOT = (
    f"(not has_grace or due_ms > :now + {_LEFT_MS_MAX} or {_HAS_JUMPED}) and {IS_WHOLE_LEASE}"
)
"""The leases that a reboot changes. For the parameters, see `_times`."""


@cache
def _boot_id() -> int:
    if sys.platform == "linux" and os.access(_BOOT_ID, os.R_OK):
        return int(Path(_BOOT_ID).read_text("ascii")[-13:], 16)
    return 0


def _boot() -> int:
    """Return Linux's id of this boot, and elsewhere its time. Setting the clock looks like a boot there."""
    return _boot_id() or round(time.time() - time.monotonic())


def _is_rebooted(state: Snapshot) -> bool:
    """Return whether the leases' times belong to another boot. They are on the monotonic clock, so they
    would mean nothing in this one.

    A boot time is computed from two clocks and varies a little, hence the tolerance. Boot ids are random, so
    the same comparison works for them. A new store and an interrupted `rewrite` also look like a reboot.
    """
    return abs(state.boot - _boot()) > _BOOT_S_APART


def _times(state: Snapshot, now_ms: int) -> dict[str, int]:
    """Return the parameters `now`, and `idle`: the time since the last revision, by the wall clock."""
    return {"now": now_ms, "idle": max(0, time.time_ns() // 1_000_000 - state.time_ms_of(state.revision))}


def are_leases_due(state: Snapshot) -> bool:
    """Return whether `end_leases` would change a lease.

    Another boot alone is no reason to write: two watchers that disagree about it would take turns for ever.
    """
    if state.due_ms is None:
        return False
    now_ms = clock_ms()
    restarting = f"select 1 from leases where {_RESTARTS_AFTER_REBOOT} limit 1"
    if state.due_ms <= now_ms:
        return True
    return _is_rebooted(state) and bool(state.db.execute(restarting, _times(state, now_ms)).fetchall())


def end_leases(machine: Machine, was_stalled: bool) -> None:
    """End the leases that are due, unless they are damaged. After a reboot, they start again.

    `was_stalled`: nobody could renew a lease for a while. So those near their end get some grace.

    A lease is extended only once between two renewals. Otherwise it would never end if two processes
    disagreed about the boot, as when a sandbox hides its id.
    """
    db = machine.db
    now_ms = clock_ms()
    if _is_rebooted(machine):
        db.execute("update meta set boot = ?", (_boot(),))
        restart = f"update leases set due_ms = :now + {_LEFT_MS_MAX}, has_grace = max(1, has_grace)"
        db.execute(f"{restart} where {_RESTARTS_AFTER_REBOOT}", _times(machine, now_ms))
    if was_stalled:
        db.execute(
            "update leases set due_ms = :end, has_grace = 1"
            f" where due_ms <= :end and not has_grace and {IS_WHOLE_LEASE}",
            {"end": now_ms + GRACE_MS},
        )
    if machine.due_ms is not None and machine.due_ms <= now_ms:
        due = f"select id from leases where due_ms <= ? and {IS_WHOLE_LEASE} order by due_ms limit ?"
        for (lease,) in db.execute(due, (now_ms, _LEASES_AT_ONCE)).fetchall():
            machine.end_lease(lease)


def note_time_left(machine: Machine) -> None:
    """Store how much time each lease of over a day has left, to within an hour. Call `end_leases` first.

    After a reboot, such a lease goes on with at most that time. Otherwise it would never end on a machine
    that reboots more often than its TTL. No wall clock is involved, so a wrong one can't end it early.

    The time goes into `has_grace`, because every release clears that column at a renewal.
    """
    machine.db.execute(
        "update leases set has_grace = due_ms - :now where ttl_ms > :day and due_ms > :now + 1"
        f" and (has_grace <= 1 or has_grace > due_ms - :now + :step) and {IS_WHOLE_LEASE}",
        {"now": clock_ms(), "day": SHORT_LEASE_TTL_MS_MAX, "step": _NOTE_STEP_MS},
    )


def sweep(machine: Machine, rows_max: int) -> bool:
    """Index and compact the history, and delete about `rows_max` old changes. Return whether more wait."""
    _index_if_behind(machine)
    _compact_expired(machine)
    target = _sweep_target(machine)
    if target == machine.swept:
        return False
    machine.index_history()
    upto = _batch_end(machine, target, rows_max)
    _delete_history(machine, upto)
    machine.db.execute("update meta set swept = ?", (upto,))
    return upto < target


def _first_id(revision: int) -> int:
    """Return the log id of a revision's first change."""
    return revision << POSITION_BITS


def _revision_of(log_id: int) -> int:
    return log_id >> POSITION_BITS


def _index_if_behind(machine: Machine) -> None:
    """Index the history if more than `UNINDEXED_ROWS_MAX` changes wait for that."""
    unindexed = "select id from log where id >= (select unindexed from meta) limit 1 offset ?"
    if machine.one(unindexed, UNINDEXED_ROWS_MAX):
        machine.index_history()


def _compact_expired(machine: Machine) -> None:
    """Compact up to the last revision that is at least `retention_s` old."""
    kept_ms = 1_000 * machine.one("select retention_s from meta")
    expired_revision = machine.revision_at(machine.time_ms - kept_ms, machine.compacted + 1, machine.revision)
    if expired_revision > machine.compacted:
        machine.compact(expired_revision)


def _sweep_target(machine: Machine) -> int:
    """Return how far `swept` may advance: to `compacted`, but not into the last `SWEEP_DELAY_MS`."""
    target = machine.revision_at(machine.time_ms - SWEEP_DELAY_MS, machine.swept + 1, machine.compacted)
    if abs(machine.time_ms - machine.time_ms_of(machine.compacted)) > SWEEP_DELAY_MS:
        target = machine.compacted  # times are out of order if the clock was set back
    return target


def _batch_end(machine: Machine, target: int, rows_max: int) -> int:
    """Return the revision that is about `rows_max` changes after `swept`, but at most `target`."""
    nth_change = "select id from log where id >= ? order by id limit 1 offset ?"
    limit_id = machine.one(nth_change, _first_id(machine.swept + 1), rows_max)
    return target if limit_id is None else min(target, _revision_of(limit_id))


def _delete_history(machine: Machine, upto: int) -> None:
    """Delete the rows that only the revisions from `swept` to `upto` - 1 need.

    The log keeps the rows of revision `upto`, and the puts that were current then.
    """
    delete_index_rows = (
        "delete from replaced where (key, id) in (select key, id from log where id >= ? and id < ?)"
    )
    # The keys are compared, because a damaged `prev` must not delete another key's row.
    delete_replaced_puts = (
        "delete from log where id in (select old.id from log later cross join log old"
        " on old.id = later.prev and old.key = later.key and old.id < later.id"
        " where later.id >= ? and later.id < ?)"
    )
    delete_tombstones = "delete from log where id >= ? and id < ? and version = 0"
    batch_ids = _first_id(machine.swept + 1), _first_id(upto + 1)
    machine.db.execute(delete_index_rows, batch_ids)
    machine.db.execute(delete_replaced_puts, batch_ids)
    # Tombstones lag by one revision: those of `upto` stay until the next sweep.
    machine.db.execute(delete_tombstones, (_first_id(machine.swept), _first_id(upto)))


def clean(db: sqlite3.Connection, path: str) -> bool:
    """Remove erased values from the files, and truncate a WAL that busy readers have kept from starting over.
    Call it outside of a transaction. Return False if a reader is in the way.
    """
    [(is_erasing, rewrite_at, swept)] = db.execute("select erased > cleaned, rewrite_at, swept from meta")
    if not is_erasing and os.path.getsize(f"{path}-wal") <= WAL_BYTES_MAX:
        return True
    with ExitStack() as rewriting:  # the checkpoint takes long, too
        try:
            if 0 <= rewrite_at <= swept:
                rewriting.enter_context(rewrite.accepting_renewals(db, path))
                db.execute("pragma temp_store = file")  # the copy may not fit into memory
                db.execute("vacuum")
                db.execute("update meta set rewrite_at = -1")
        finally:  # a VACUUM that fails may have filled the disk with its WAL
            db.execute("pragma temp_store = memory")
            is_blocked = not any(_truncate_wal(db) for _ in range(_TRUNCATE_ATTEMPTS))
    if not is_blocked:
        db.execute("update meta set cleaned = erased where rewrite_at < 0 and cleaned < erased")
    return not is_blocked


def shorten_wal(db: sqlite3.Connection, path: str) -> None:
    """Try once to truncate a WAL that is longer than usual. Call it outside of a transaction.

    SQLite starts a WAL over at the first commit after a checkpoint. But the next opener forgets that
    checkpoint, so programs that commit once and don't close the file only make the WAL longer.
    """
    if os.path.getsize(f"{path}-wal") > LONG_WAL_BYTES:
        _truncate_wal(db)


def _truncate_wal(db: sqlite3.Connection) -> bool:
    """Try a checkpoint that empties the WAL. Return False if a reader has stopped it, which is no error."""
    [(is_busy, _wal_pages, _copied_pages)] = db.execute("pragma wal_checkpoint(truncate)").fetchall()
    return not is_busy
