"""A second connection for reads, which one thread of a sync client at a time borrows.

A signal handler or a finalizer may interrupt that thread, and wait for the client's loop. So the thread must
hold no lock that the loop could need: it takes the connection out of a list, and only the loop opens it.
If an interrupt comes between that and its use, the connection is lost, and the loop does all further reads.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import suppress

from raftstate.client.runtime.in_place import NeedsLoopError
from raftstate.engines.sqlite.connection import Connection
from raftstate.errors import RaftstateError


class _Lent(Connection):
    is_opening = False

    def _checked(self) -> sqlite3.Connection:
        if self.is_opening:
            return super()._checked()
        if self._db is None or (self.pin and not self.pin.overwrites.is_known_intact()):
            raise NeedsLoopError
        return self._db

    @property
    def is_usable(self) -> bool:
        """Whether it is open, and free. A fork closes it."""
        return self._db is not None and not self._db.in_transaction


class SpareConnection:
    """It is opened only after a thread has asked for it, so clients for asyncio have none."""

    def __init__(self, path: str, busy_s: float) -> None:
        self._path = path
        self._busy_s = busy_s
        self._idle: list[_Lent] = []
        self._current: _Lent | None = None
        self._is_wanted = False
        self._pid = 0
        """uWSGI forks without Python's handlers, which close all connections."""

    def take(self) -> _Lent:
        """Borrow it. Raises `NeedsLoopError` if it is not open, or in use."""
        self._is_wanted = True
        if self._pid != os.getpid():
            raise NeedsLoopError
        try:
            return self._idle.pop()
        except IndexError:
            raise NeedsLoopError from None

    def give_back(self, connection: _Lent) -> None:
        """Return what `take` has returned."""
        if not connection.is_usable:
            self._current = None
        self._idle.append(connection)
        if self._current is not connection:
            self._close_idle()

    def open_if_wanted(self) -> None:
        """Open it, on the loop. If that fails, the loop goes on doing all reads."""
        if not self._is_wanted or (self._current and self._pid == os.getpid()):
            return
        self._is_wanted = False
        self._close_idle()
        connection = _Lent(self._path, self._busy_s)
        connection.is_opening = True
        with suppress(RaftstateError), connection:
            connection.is_opening = False
        if connection.is_usable:
            self._current, self._pid = connection, os.getpid()
            self._idle.append(connection)

    def close(self) -> None:
        """Close it. If it is borrowed, that happens when it is given back."""
        self._current = None
        self._close_idle()

    def _close_idle(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()
