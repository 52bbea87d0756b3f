"""Locks: one holder at a time, first come first served, with a fencing token."""

from __future__ import annotations

from datetime import timedelta
from typing import Self

import raftstate
from raftstate._util.sync_wrapper import acquire_or_undo, blocking
from raftstate.client.coordination.holder import Holder, SyncHolder
from raftstate.client.coordination.lock_queue import LockQueue
from raftstate.protocol.limits import Key
from raftstate.protocol.types import Timeout


class AsyncLock(Holder):
    """A distributed lock. `AsyncClient.lock` makes it.

        async with store.lock("reports") as lock:
            await store.txn().when(lock.held()).then(raftstate.Put("report", b"...")).commit()

    No distributed lock is absolute: its holder may be paused for longer than the lease lives, and wake up
    when somebody else holds the lock. Guard against that with `held` in transactions, and with `token`
    elsewhere. As soon as this client can tell that the lock is lost, it cancels the body of `async with` and
    raises `LockLostError`. A thread can't be cancelled, so there `check` raises it, and so does the end of
    the `with` block.

    Args:
        client: the client that it uses.
        name: the lock's name.
        ttl: how long the lock survives a holder that has died or lost its connection, in seconds.
        timeout: how long `acquire` waits, in seconds; None: for ever; 0: it takes only a free lock.
    """

    def __init__(self, client: raftstate.AsyncClient, name: Key, ttl: float, timeout: float | None) -> None:
        super().__init__(client, LockQueue("lock", name), ttl, timeout)

    async def acquire(self, timeout: float | timedelta | None = None) -> Self:
        """Wait for the lock. A call that fails or is cancelled gives up its place in the queue.

        Args:
            timeout: how long to wait, in seconds; None: the lock's; 0: take the lock only if it is free.

        Returns:
            This lock.

        Raises:
            WaitTimeoutError: it was not free in time.
            DeadlineError: the store did not answer, so the lock may be free.
            LockLostError: the place in the queue was lost, for instance because the cluster was out of reach
                for the whole ttl.
            FailedPreconditionError: this object already holds the lock or waits for it, or its holders have
                another limit; see `AsyncClient.semaphore`.
            RaftstateError: otherwise as `AsyncClient.put`.
        """
        await self._win(b"", timeout)
        return self

    async def release(self, timeout: Timeout = None) -> None:
        """Release the lock to the next in the queue. If cancelled, the release continues in the background,
        and another call waits for it.

        Args:
            timeout: seconds for the whole call; None: the client's.

        Raises:
            LockLostError: the lock was already lost.
            FailedPreconditionError: the lock is not held.
            RaftstateError: otherwise as `AsyncClient.put`. Call it again, or let the lock expire within its
                ttl.
        """
        await self._release(timeout)

    async def __aenter__(self) -> Self:
        await self.acquire()
        await self._enter()
        return self


class Lock(SyncHolder[AsyncLock]):
    """A distributed lock for threads; see `AsyncLock`. `Client.lock` makes it.

        with store.lock("reports") as lock:
            for part in parts:
                lock.check()
                ...

    A thread can't be cancelled. If the lock is lost, `check` raises `LockLostError`, and so does the end of
    the `with` block.
    """

    def acquire(self, timeout: float | timedelta | None = None) -> Self:
        """Wait for the lock; see `AsyncLock.acquire`."""
        acquire_or_undo(self._run, lambda: self._async.acquire(timeout), self._async.release)
        return self

    release = blocking(AsyncLock.release)

    def __enter__(self) -> Self:
        return self.acquire()
