"""Keeps leases alive while an erase rewrites the file. Nobody can commit a renewal meanwhile.

The rewriter locks the file `-renewals`. To renew a lease, a client appends the lease's id to that file, and
then checks the lock. If it is still held, the renewal counts, because the rewriter unlocks first, and then
renews all leases that the file names.

The rewriter may be killed. So it first commits a boot id that no machine has. The next writer takes that for
a reboot, and starts all leases again.
"""

from __future__ import annotations

import os
import sqlite3
import struct
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from raftstate.engines.sqlite import lock
from raftstate.engines.sqlite.commands import clock_ms
from raftstate.engines.sqlite.schema import IS_WHOLE_LEASE

CAUSE = "an erase is rewriting the file, and writes must wait for that; try again, or give a longer timeout"
_SUFFIX = "-renewals"
_NO_BOOT = -100
_ID = struct.Struct("=q")


@contextmanager
def accepting_renewals(db: sqlite3.Connection, path: str) -> Iterator[None]:
    """Announce a rewrite. The caller holds the writers' lock, and is outside of a transaction."""
    notice = Path(path + _SUFFIX)
    notice.unlink(missing_ok=True)
    set_grace = f"update leases set has_grace = ? where id = ? and {IS_WHOLE_LEASE}"
    renew = f"update leases set due_ms = ? + ttl_ms, has_grace = 0 where id = ? and {IS_WHOLE_LEASE}"
    with lock.open_file(path, _SUFFIX) as file:
        with db:
            db.execute("begin immediate")
            [(boot,)] = db.execute("select boot from meta")
            graced = db.execute("select has_grace, id from leases where has_grace").fetchall()
            db.executemany(set_grace, [(0, id) for _, id in graced])  # a reboot would skip them
            db.execute("update meta set boot = ?", (_NO_BOOT,))
        lock.acquire(file.fileno())
        try:
            yield
        finally:
            lock.release(file.fileno())
            ids = notice.read_bytes()
            now_ms = clock_ms()
            with db:
                db.execute("begin immediate")
                db.executemany(set_grace, graced)
                whole = ids[: len(ids) - len(ids) % _ID.size]  # a late holder may be appending
                db.executemany(renew, {(now_ms, id) for (id,) in _ID.iter_unpack(whole)})
                db.execute("update meta set boot = ?", (boot,))
    notice.unlink()


def is_running(path: str, renewals: Sequence[int] = ()) -> bool:
    """Return whether a rewrite is under way. Then it will renew the leases with these signed ids."""
    if sys.platform != "win32":  # Windows has no shared locks, so a client's check would look like a rewrite
        with suppress(OSError):  # mostly, there is no such file
            descriptor = os.open(path + _SUFFIX, os.O_RDWR | os.O_APPEND)
            try:
                ids = b"".join(map(_ID.pack, renewals))
                return os.write(descriptor, ids) == len(ids) and lock.is_held(descriptor)
            finally:
                os.close(descriptor)
    return False
