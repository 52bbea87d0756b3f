"""Checks the SQLite file that holds a store."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import closing

from raftstate.admin.doctor.finding import Finding, failed, ok, warning
from raftstate.engines.sql.changes import POSITION_BITS
from raftstate.engines.sqlite import hidden_keys, litestream
from raftstate.engines.sqlite.connection import Connection, remedy
from raftstate.engines.sqlite.snapshot import Snapshot
from raftstate.errors import DataLossError, RaftstateError

WAL_BYTES_MAX = 256 << 20
FREE_BYTES_MIN = 100 << 20
_BUSY_S = 5.0
_UNINDEXED = (
    "select 1 from log where id >= ? and id < (select unindexed from meta) and prev <> 0 and prev is not"
    " (select prev from replaced where key = log.key and id = log.id) limit 1"
)


def diagnose(path: str, *, verifies: bool) -> list[Finding]:
    """Return findings about a store's file. This blocks, and changes nothing.

    `verifies`: also read all pages and checksums. If the store can't be used, the only check is "sqlite".
    """
    try:
        with closing(Connection(path, _BUSY_S)) as connection:
            if not connection.has_store():
                advice = "check the URL and the working directory"
                return [failed("sqlite", f"there is no store in {path}", advice)]
            with connection as db:
                db.execute("begin")
                state = Snapshot(db)
                return [*([_verify(state, path)] if verifies else ()), *_judge(state, path)]
    except RaftstateError as error:
        found, _, advice = error.message.partition("; ")
        return [failed("sqlite", found, advice or "check the file and its disk")]


def _verify(state: Snapshot, path: str) -> Finding:
    verdict = state.one("pragma integrity_check(1)").decode(errors="replace")
    if verdict != "ok":
        raise DataLossError(f"the file is damaged: {' '.join(verdict.split())}; {remedy(path)}")
    state.leases("1")
    hidden_keys.check_all(state)
    with state.logged("1", with_values=True) as changes:
        change_count = sum(1 for _ in changes)
    if state.one(_UNINDEXED, (state.swept + 1) << POSITION_BITS):
        raise DataLossError(
            f"the file is damaged: its tables disagree, so rows have vanished; {remedy(path)}"
        )
    return ok("checksums", f"{state.key_count:,} keys and {change_count:,} changes are whole")


def _judge(state: Snapshot, path: str) -> Iterator[Finding]:
    yield ok("history", f"kept for {state.one('select retention_s from meta'):,} s")
    free_bytes = shutil.disk_usage(os.path.dirname(path)).free
    found = f"{free_bytes / 1e6:,.0f} MB are free"
    if free_bytes < max(FREE_BYTES_MIN, 2 * os.path.getsize(path)):
        yield warning("disk space", found, "make room; an erase needs twice the file's size")
    else:
        yield ok("disk space", found)
    wal = f"{path}-wal"
    if os.path.exists(wal) and os.path.getsize(wal) > WAL_BYTES_MAX:
        found = f"it has {os.path.getsize(wal) / 1e6:,.0f} MB"
        yield warning("WAL", found, "end the program that keeps a transaction open in this file")
    if state.has_litestream:
        yield warning(
            "Litestream", litestream.KEEPS_ERASED, f"after an erase or a forget, {litestream.EXPIRE}"
        )
        if litestream.has_wal_reset_bug():
            yield failed("writes", *litestream.refusal(path).split("; ", 1))
    if state.erased > state.cleaned:
        advice = f"finish it (raftstate erase --progress {state.erased} --wait)"
        yield warning("erase", "the files may still hold erased values", advice)
