"""Semaphores: locks with several slots. `lock_queue` explains who has one."""

from __future__ import annotations

import asyncio
import threading
from datetime import timedelta
from types import TracebackType
from typing import Generic, TypeVar

import raftstate
from raftstate._util.sync_wrapper import Run, SyncWrapper, opening, repr_of_async
from raftstate.client.coordination.holder import Holder
from raftstate.client.coordination.lock import AsyncLock, Lock
from raftstate.client.coordination.lock_queue import LockQueue
from raftstate.errors import FailedPreconditionError
from raftstate.protocol import limits
from raftstate.protocol.limits import Key

S = TypeVar("S")


class AsyncSlot(AsyncLock):
    """One slot of a semaphore, for one holder. `AsyncSemaphore` makes it. It is used and lost like a lock.

    Its token is unique, and grows in the order of the queue. But a holder with a lower token may still have
    its slot, so don't refuse a token for being lower. `held` is exact.
    """

    def __init__(
        self, client: raftstate.AsyncClient, queue: LockQueue, ttl: float, timeout: float | None
    ) -> None:
        Holder.__init__(self, client, queue, ttl, timeout)


class AsyncSemaphore:
    """A distributed semaphore: first come, first served. `AsyncClient.semaphore` makes it.

        async with store.semaphore("slots/acme", 8) as slot:
            await store.txn().when(slot.held()).then(raftstate.Put("report", b"...")).commit()

    Any number of tasks may share this object. Each `async with` takes an `AsyncSlot` of its own.
    If that slot is lost, the body is cancelled and `LockLostError` is raised, as with a lock.

    A block on a shared object must end in the task in which it began. If it may not, as in a generator, enter
    `semaphore.slot()` instead.

    Args:
        client: the client that it uses.
        name: the semaphore's name.
        limit: the number of slots.
        ttl: how long a slot survives a holder that has died or lost its connection, in seconds.
        timeout: how long to wait for a slot, in seconds; None: for ever; 0: it takes only a free one.
    """

    def __init__(
        self, client: raftstate.AsyncClient, name: Key, limit: int, ttl: float, timeout: float | None
    ) -> None:
        limits.ttl_ms(ttl)
        self._client = client
        self._queue = LockQueue("semaphore", name, limit)
        self._ttl_s = ttl
        self._timeout_s = timeout
        self._blocks = _Blocks[AsyncSlot](self._queue, "task")

    def __repr__(self) -> str:
        return f"<AsyncSemaphore {self._queue.name!r} limit={self._queue.limit}>"

    def slot(self) -> AsyncSlot:
        """Return a slot that is not acquired yet. Nothing is sent until you acquire or enter it."""
        return AsyncSlot(self._client, self._queue, self._ttl_s, self._timeout_s)

    async def acquire(self, timeout: float | timedelta | None = None) -> AsyncSlot:
        """Wait for a slot. A call that fails or is cancelled leaves the queue, and takes none.

        Args:
            timeout: how long to wait, in seconds; None: the semaphore's; 0: take a slot only if one is free.

        Returns:
            The slot. Give it back with its `release`.

        Raises:
            WaitTimeoutError: no slot was free in time.
            FailedPreconditionError: the holders have another limit, or hold the name as a lock.
            RaftstateError: otherwise as `AsyncLock.acquire`.
        """
        return await self.slot().acquire(timeout)

    async def __aenter__(self) -> AsyncSlot:
        return self._blocks.begin(await self.slot().__aenter__(), asyncio.current_task())

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._blocks.end(asyncio.current_task()).__aexit__(kind, error, trace)


class Slot(Lock):
    """One slot of a semaphore, for threads; see `AsyncSlot`. `Semaphore` makes it."""


class Semaphore(SyncWrapper[AsyncSemaphore]):
    """A distributed semaphore for threads; see `AsyncSemaphore`. `Client.semaphore` makes it.

        with store.semaphore("slots/acme", 8) as slot:
            for part in parts:
                slot.check()
                ...

    Threads may share it, and each `with` takes a slot of its own. If that slot is lost, `check` raises
    `LockLostError`, and so does the end of the block.

    A block on a shared object must end in the thread in which it began. If it may not, as in a generator or a
    dependency of FastAPI, enter `semaphore.slot()` instead.
    """

    def __init__(self, inner: AsyncSemaphore, run: Run) -> None:
        super().__init__(inner, run)
        self._blocks = _Blocks[Slot](inner._queue, "thread")

    __repr__ = repr_of_async
    slot = opening(AsyncSemaphore.slot, Slot)

    def acquire(self, timeout: float | timedelta | None = None) -> Slot:
        """Wait for a slot and return it; see `AsyncSemaphore.acquire`."""
        return self.slot().acquire(timeout)

    def __enter__(self) -> Slot:
        return self._blocks.begin(self.acquire(), threading.current_thread())

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._blocks.end(threading.current_thread()).__exit__(kind, error, trace)


class _Blocks(Generic[S]):
    """The slots of a semaphore's open `with` blocks. Python doesn't tell `__exit__` which block ends, so each
    is noted with the task or thread that has entered it.
    """

    def __init__(self, queue: LockQueue, owner_kind: str) -> None:
        self._queue = queue
        self._owner_kind = owner_kind
        self._owners: dict[S, object] = {}

    def begin(self, slot: S, owner: object) -> S:
        """Note a block, and return its slot."""
        self._owners[slot] = owner
        return slot

    def end(self, owner: object) -> S:
        """Forget the owner's innermost block, or else the only open one. Return its slot."""
        owners = self._owners.copy()  # other threads change it
        slots = [slot for slot, each in owners.items() if each is owner]
        if not slots and len(owners) != 1:
            raise FailedPreconditionError(
                f"a block of {self._queue.what} has ended in another {self._owner_kind} than it began in, so"
                " its slot is unknown and stays taken; enter `semaphore.slot()` there"
            )
        slot = (slots or list(owners))[-1]
        del self._owners[slot]
        return slot
