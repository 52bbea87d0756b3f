"""The stream of watches. This process's writer wakes it at once. It polls for the commits of others.

On Linux, polls become rare while nobody writes in the store's folder, and the next write starts them again.
That event can't replace the polls, because a commit becomes visible only after its sync.
"""

from __future__ import annotations

import asyncio
import os
import sys
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress

from raftstate.engines.sql.changes import POSITION_BITS, Change, Pairs
from raftstate.engines.sql.watches import Changes, LogWatches
from raftstate.engines.sqlite import cleanup
from raftstate.engines.sqlite.commands import clock_ms
from raftstate.engines.sqlite.database import Database
from raftstate.engines.sqlite.snapshot import Row, Snapshot
from raftstate.pb.v1 import common_pb2
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT

POLL_S_MIN = 0.002
POLL_S_MAX = 0.02
"""The time between polls is shortest after an event, and then doubles. With inotify, it grows to `LOOK_S`."""
LOOK_S = 1.0
"""How often to fetch changes although no poll has found a commit. The file may be reopened or deleted."""
EVENTS_AFTER_S = 1.0
"""Closing inotify takes milliseconds, so shorter streams go without it."""
_ROWS_MAX = 2_000
_BYTES_MAX = 2 << 20
_BOUNDS_MAX = 200
"""For more, the query reads all keys between the first and the last bound."""

_IN_MODIFY = 2


class WatchStream(LogWatches[Snapshot]):
    """Implements `connection.transport.Stream` for watches."""

    def __init__(self, database: Database) -> None:
        super().__init__(LOOK_S)
        self._database = database
        self._bounds: Sequence[bytes] = ()
        self._seen_version: int | None = None
        self._are_leases_due = False
        self._poll_s = POLL_S_MAX
        self._timer: asyncio.TimerHandle = self._loop.call_later(self._poll_s, self._poll)
        self._events: int | None = None
        self._opening = self._loop.call_later(EVENTS_AFTER_S, self._open_events)
        database.writer.listeners.add(self._on_commit)

    def cancel(self) -> None:
        """End all watches."""
        self._opening.cancel()
        self._stop_polling()
        events, self._events = self._events, None
        if events is not None:
            os.close(events)
        self._database.writer.listeners.discard(self._on_commit)

    def _open_events(self) -> None:
        self._events = open_events(os.path.dirname(self._database.file.path))

    def _on_commit(self, keys: Sequence[bytes]) -> None:
        if not self._wake.is_set() and any(bisect_right(self._bounds, key) % 2 for key in keys):
            with suppress(RuntimeError):  # its loop has ended
                self._loop.call_soon_threadsafe(self._wake.set)

    def _poll(self) -> None:
        if self._database.is_closed or not self._watches:
            return
        if self._seen_version is not None and self._seen_version == self._database.reading.data_version():
            self._poll_later()
        else:
            self._wake.set()

    def _poll_later(self) -> None:
        if self._events is None or take_events(self._events):
            self._poll_s = min(POLL_S_MAX, self._poll_s)
        elif self._poll_s >= POLL_S_MAX:
            self._loop.add_reader(self._events, self._on_write)
        self._timer = self._loop.call_later(self._poll_s, self._poll)
        self._poll_s = min(LOOK_S, 2 * self._poll_s)

    def _on_write(self) -> None:
        self._stop_polling()
        self._poll_s = POLL_S_MIN
        self._poll_later()

    def _stop_polling(self) -> None:
        self._timer.cancel()
        if self._events is not None and not self._loop.is_closed():
            self._loop.remove_reader(self._events)

    async def _changes(self, since: int | None, bounds: list[bytes], prev_kv: bool) -> Changes[Snapshot]:
        self._seen_version = self._database.reading.data_version()
        self._bounds = bounds

        def work(state: Snapshot) -> Changes[Snapshot]:
            self._are_leases_due = cleanup.are_leases_due(state)  # later, the connection may be closed
            return _read_changes(since, bounds, prev_kv, state)

        changes = await self._database.read(work, TIMEOUT_S_DEFAULT, ends_leases=False)
        if changes.ids:
            self._poll_s = POLL_S_MIN
        return changes

    def _schedule_fetch(self, head: Snapshot) -> None:
        self._revision = head.revision
        self._wait_s = LOOK_S
        if self._are_leases_due:
            self._database.begin_cleanup()
        elif head.due_ms is not None:
            self._wait_s = min(LOOK_S, (head.due_ms - clock_ms() + 1) / 1_000)
        self._stop_polling()
        self._poll_later()


def _read_changes(
    since: int | None, bounds: list[bytes], prev_kv: bool, state: Snapshot
) -> Changes[Snapshot]:
    end = (state.revision + 1) << POSITION_BITS
    if since is None or since >= end or not bounds:
        return Changes(state, end, [], {})
    end = state.one("select id from log where id >= ? order by id limit 1 offset ?", since, _ROWS_MAX) or end
    if len(bounds) > _BOUNDS_MAX:
        bounds = [bounds[0], bounds[-1]]
    spans = " or ".join(["key >= ? and key < ?"] * (len(bounds) // 2))
    ids: list[int] = []
    pairs: Pairs = {}
    size_bytes = 0
    where = f"id >= ? and id < ? and ({spans}) order by id"
    with state.logged(where, since, end, *bounds, with_values=True) as rows:
        for row in rows:
            if size_bytes > _BYTES_MAX:
                return Changes(state, row.id, ids, pairs)
            ids.append(row.id)
            size_bytes += _add(row, pairs)
            if prev_kv and row.prev:
                with state.logged("id = ? and key = ?", row.prev, row.key, with_values=True) as previous:
                    size_bytes += sum(_add(each, pairs) for each in previous)
    return Changes(state, end, ids, pairs)


def _add(row: Row, pairs: Pairs) -> int:
    pairs[row.id] = Change(None if row.value is None else row.fill(common_pb2.KeyValue()), row.prev)
    return row.size_bytes


# ---- Linux's inotify for the store's folder, which lets an idle watch sleep


def open_events(folder: str) -> int | None:
    """Return a descriptor that becomes readable when a file in a folder is written. None: this system has no
    inotify, or this user has reached its limit.
    """
    if sys.platform != "linux":
        return None
    import ctypes

    libc = ctypes.CDLL(None)
    descriptor: int = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
    if descriptor < 0:
        return None
    if libc.inotify_add_watch(descriptor, os.fsencode(folder), _IN_MODIFY) < 0:
        os.close(descriptor)
        return None
    return descriptor


def take_events(descriptor: int) -> bool:
    """Return whether a file was written since the last call."""
    with suppress(BlockingIOError):
        return bool(os.read(descriptor, 1 << 16))
    return False
