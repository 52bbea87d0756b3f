"""One client's use of a file, on one event loop.

Reads run on that loop, or on the calling thread of a sync client. In WAL mode they wait for no writer, and
most are quicker than a thread's hand-over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from raftstate.client.connection.engine import SQLITE
from raftstate.client.connection.errors import RpcFailure, StatusCode, as_error
from raftstate.client.runtime.in_place import NeedsLoopError
from raftstate.engines.sqlite import cleanup, hidden_keys, rewrite
from raftstate.engines.sqlite.connection import Connection
from raftstate.engines.sqlite.pins import Pin
from raftstate.engines.sqlite.snapshot import RefusedError, Snapshot
from raftstate.engines.sqlite.spare import SpareConnection
from raftstate.engines.sqlite.writer import Job, share_writer
from raftstate.errors import (
    ClosedError,
    FailedPreconditionError,
    NoLeaderError,
    RaftstateError,
    WrongClusterError,
)

T = TypeVar("T")

_BUSY_S = 0.02
"""A reader is only locked out while another process closes or recovers the file."""
_LEASES_S_MAX = 2.0
"""How long a read waits for the end of leases that are due. Then they end late, which is safe."""


class File:
    """What a client knows on all its event loops, and in its forked children. `store_id`: 0 if not known."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.store_id = 0
        self.may_make_store = True
        self.spare = SpareConnection(path, _BUSY_S)
        self._last_read: tuple[Snapshot, object] | None = None
        """The state of the last read, and its connection's `data_version`, which any commit changes."""

    def read_now(self, connection: Connection, work: Callable[[Snapshot], T], ends_leases: bool) -> T:
        """Call a function on the newest state. Raises `_LeasesDueError` if `ends_leases` and some are due."""
        with connection as db, _ReadCheck(connection.pin):
            db.execute("begin")
            version = db.execute("pragma data_version").fetchall()
            last = self._last_read
            state = last[0] if last and last[0].db is db and last[1] == version else Snapshot(db)
            if not self.store_id:
                hidden_keys.check_quickly(state)
            self.check(state)
            if ends_leases and cleanup.are_leases_due(state) and not rewrite.is_running(self.path):
                raise _LeasesDueError
            result = work(state)
        self._last_read = state, version  # only now is it sure that no checkpoint has overtaken the read
        return result

    def read_here(self, work: Callable[[Snapshot], T]) -> T:
        """Do so on any thread. Raises `NeedsLoopError`: only the loop waits, retries and explains errors."""
        connection = self.spare.take()
        try:
            return self.read_now(connection, work, ends_leases=True)
        except (RaftstateError, RefusedError, _OvertakenError, _LeasesDueError, NeedsLoopError):
            raise NeedsLoopError from None
        except BaseException:
            connection.close()  # a signal handler may have raised while it held its lock or a transaction
            raise
        finally:
            self.spare.give_back(connection)

    def check(self, state: Snapshot) -> None:
        """Raise `WrongClusterError` if the file has another store than before."""
        if self.store_id not in (0, state.store):
            raise WrongClusterError(f"{self.path} was replaced by another store; connect again")
        self.store_id = state.store


class _LeasesDueError(Exception):
    """A write must end some leases before this read."""


class _OvertakenError(Exception):
    """A checkpoint may have changed the pages of a read, so its result or error is void. Read again."""


class _ReadCheck:
    """Notices that a checkpoint or a restart of the WAL may have changed the pages of a read.

    SQLite's locks prevent that, but any thread can drop them; see `pins`. Later reads may then lack them,
    too, because the connections of a process share a lock.
    """

    def __init__(self, pin: Pin | None) -> None:
        self._pin = pin

    def __enter__(self) -> None:
        if self._pin:
            self._frames, self._salt, _, _ = self._pin.overwrites.read_index()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._pin and isinstance(error, Exception | None):
            _, salt, _, begun = self._pin.overwrites.read_index()
            if salt != self._salt or begun > self._frames:
                raise _OvertakenError


class Database:
    """A connection for reads, and a share of the process's writer."""

    def __init__(self, file: File) -> None:
        self.file = file
        self.reading = Connection(file.path, _BUSY_S)
        self.writer = share_writer(file.path)
        self.is_closed = False
        self._upkeep: Job | None = None
        self._upkeep_late_at = 0.0

    async def read(self, work: Callable[[Snapshot], T], timeout_s: float, *, ends_leases: bool = True) -> T:
        """Call a function on the newest state. `ends_leases`: first end those that are due.

        Raises `RpcFailure` if another attempt may succeed, and otherwise a `RaftstateError`.
        """
        await asyncio.sleep(0)  # a caller that reads in a loop must not starve other tasks
        loop = asyncio.get_running_loop()
        deadline = loop.time() + min(_LEASES_S_MAX, timeout_s / 2)
        try:
            while not self.is_closed:
                if not self.file.store_id and not self.reading.has_store():
                    await self._make_store(timeout_s)
                    continue
                try:
                    result = self.file.read_now(self.reading, work, ends_leases)
                except _OvertakenError:
                    if loop.time() > deadline:
                        raise NoLeaderError("checkpoints keep overtaking this read") from None
                    await asyncio.sleep(0)
                except _LeasesDueError:
                    outcome = self.begin_cleanup()
                    deadline = min(deadline, self._upkeep_late_at)  # once it is late, no further read waits
                    await asyncio.wait([outcome], timeout=deadline - loop.time())
                    # Reads go on while writes fail, as on a full disk.
                    ends_leases = outcome.done() and outcome.result() is None and loop.time() < deadline
                else:
                    self.file.spare.open_if_wanted()
                    return result
        except RefusedError as refused:
            raise as_error(refused.error) from None
        except NoLeaderError as error:
            endpoint = SQLITE.scheme + self.file.path
            raise RpcFailure(endpoint, StatusCode.UNAVAILABLE, error.message, None) from error
        raise ClosedError("the client was closed")

    def begin_cleanup(self) -> asyncio.Future[Exception | None]:
        """Begin a write without commands, unless one is under way. Return its outcome."""
        if self._upkeep is None or self._upkeep.outcome.done():
            self._upkeep = Job(makes_store=not self.file.store_id)
            self._upkeep_late_at = asyncio.get_running_loop().time() + _LEASES_S_MAX
            self.writer.submit(self._upkeep)
        return self._upkeep.outcome

    async def close(self) -> None:
        """Close the file. The writer comes last, so that its thread makes the final checkpoint."""
        if not self.is_closed:
            self.is_closed = True
            self.file.spare.close()
            self.reading.close()
            await self.writer.release()

    async def _make_store(self, timeout_s: float) -> None:
        if not self.file.may_make_store:
            raise FailedPreconditionError(
                f"{self.file.path} has no store yet; a program's first call makes it"
            )
        outcome = self.begin_cleanup()
        await asyncio.wait([outcome], timeout=timeout_s)
        error = outcome.result() if outcome.done() else NoLeaderError("the store was not made in time")
        if error is not None:
            raise error
