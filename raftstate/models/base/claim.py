"""An exclusive claim, with one owner at a time.

A claim is a row under a lease. The process that puts the row owns the claim until the row is deleted or the
lease ends. The owner writes everything through `FencedStore`, which compares that row in the same
transaction. So an owner that was paused for longer than its lease can do no harm when it wakes up.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any

from typing_extensions import override

from raftstate._util.logs import get_logger
from raftstate.errors import (
    ConflictError,
    FailedPreconditionError,
    LeaseNotFoundError,
    OutOfRangeError,
    WaitTimeoutError,
)
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.store import Committed, Lease, Row, Store, Timeout, new_lease, release_lease
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Get, Put
from raftstate.protocol.waiting import confirming

log = get_logger("raftstate.models")

duty: ContextVar[Callable[[], bool]] = ContextVar("duty", default=lambda: True)
"""Tells a job worker's background task whether the worker is among the few that do the periodic work."""


def this_worker() -> str:
    """Return this process and its machine, as readable text."""
    return f"process {os.getpid()} on {socket.gethostname()}"


class _LoopMonitor:
    """Measures how long the event loop was blocked, to explain why a claim was lost."""

    def __init__(self, every_s: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._every_s = every_s
        self._longest_s = 0.0
        self._schedule_beat()

    def _schedule_beat(self) -> None:
        self._due_s = self._loop.time() + self._every_s
        self._next = self._loop.call_at(self._due_s, self._beat)

    def _beat(self) -> None:
        self._longest_s = self.longest_s()
        self._schedule_beat()

    def longest_s(self) -> float:
        """Return the longest time for which the loop was blocked."""
        return max(self._longest_s, self._loop.time() - self._due_s)

    def stop(self) -> None:
        """Stop watching the loop."""
        self._next.cancel()


class Claim:
    """A claim that can be taken.

    Args:
        store: the store that holds it.
        key: the key of its row.
        what: the name of the claimed object, for messages.
        ttl_s: how long the claim survives an owner that has died or lost its connection, in seconds.
    """

    def __init__(self, store: Store, key: bytes, what: str, ttl_s: float) -> None:
        self._store = store
        self._key = key
        self._what = what
        self._ttl_s = ttl_s
        self._lease: Lease | None = None
        self._monitor: _LoopMonitor | None = None
        self._is_lost = False
        self.token = 0
        """The fencing token, which grows from owner to owner; 0: never taken."""

    async def take(self, timeout_s: float | None) -> None:
        """Wait until the claim is free, and take it. Raises `WaitTimeoutError` and the store's errors."""
        if self.token:
            raise FailedPreconditionError(f"this object already claimed {self._what}; make a new claim")
        end = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        while (found := await self._try_take()) is not None:
            row, revision = found
            log.debug("waiting for a claim", of=self._what, held_by=row.value.decode(errors="replace"))
            if timeout_s != 0 and await self._wait_for_change(end, revision):
                continue
            owner = row.value.decode(errors="replace") or "another worker"
            message = f"{self._what} is still claimed by {owner} after {timeout_s:g} s"
            if timeout_s == 0:
                raise WaitTimeoutError(message)
            async with confirming(message):
                if await self._store.get(self._key) is not None:
                    raise WaitTimeoutError(message)

    async def _wait_for_change(self, end: float | None, revision: int) -> bool:
        """Wait for a change after this revision. Return False if none is seen until `end`."""
        limit = asyncio.timeout_at(end)
        try:
            async with limit:
                await self._watch_for_change(revision)
        except TimeoutError:
            if not limit.expired():
                raise  # a timeout of the store, not ours
        return not limit.expired()

    async def _try_take(self) -> tuple[Row, int] | None:
        """Take the claim if it is free. Otherwise return the current owner's row, and the revision of the
        read.
        """
        lease = new_lease(self._store, self._ttl_s)
        await lease.__aenter__()
        is_taken = False
        try:
            put = Put(self._key, this_worker().encode(), lease=lease.id)
            txn = self._store.txn().when(where(self._key).missing()).then(put)
            done = await txn.otherwise(Get(self._key)).commit()
            is_taken = done.succeeded
            if not is_taken:
                [row] = done.responses
                return row, done.revision
        finally:
            if not is_taken:
                await release_lease(lease)
        self._lease = lease
        self._is_lost = False
        self.token = done.revision
        self._monitor = _LoopMonitor(self._ttl_s / 10)
        log.debug("claimed", what=self._what, token=self.token)
        return None

    async def _watch_for_change(self, revision: int) -> None:
        """Wait for a change after this revision. The row's own revision may be compacted long ago."""
        try:
            async with self._store.watch(prefix=self._key, start_revision=revision + 1) as watch:
                async for event in watch:
                    if event.key == self._key:
                        return
        except OutOfRangeError:
            return  # compacted: the next attempt finds out whether it is free

    async def release(self) -> None:
        """Release the claim now. If the store can't be reached, it is released when the lease ends."""
        lease, self._lease = self._lease, None
        if self._monitor is not None:
            self._monitor.stop()
        await release_lease(lease)  # all results are already stored

    def held(self) -> Any:
        """Return a compare that holds while this owner has the claim. Raises `ConflictError` if the claim is
        known to be lost.
        """
        if self._lease is None:
            raise ConflictError(f"{self._what} is not claimed; work on it within `with ...claim() as run`")
        if self._is_lost:
            raise ConflictError(self._loss_message())
        try:
            self._lease.check()
        except LeaseNotFoundError as error:
            raise ConflictError(f"{self._loss_message()}: {error.message}") from error
        return where(self._key).create_revision == self.token

    def lost(self) -> ConflictError:
        """Record that a write was refused, and return the error for it."""
        self._is_lost = True
        return ConflictError(f"{self._loss_message()}: nothing was written")

    def _loss_message(self) -> str:
        why = ""
        blocked_s = 0.0 if self._monitor is None else self._monitor.longest_s()
        if blocked_s > self._ttl_s / 2:
            why = (
                f", because the event loop stood still for {blocked_s:.1f} s, and a claim must be renewed"
                f" within {self._ttl_s:g} s. Call what blocks by asyncio.to_thread(), or claim it for longer"
            )
        return f"this worker has lost {self._what}: its claim has ended, and another worker may have it{why}"


class FencedStore(MiddlewareStore):
    """A `Store` that writes only while a claim is held. Otherwise it refuses, or raises `ConflictError`."""

    def __init__(self, store: Store, claim: Claim) -> None:
        super().__init__(store, self._commit)
        self._claim = claim

    async def _commit(self, change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
        return await send(self.inner, Change((self._claim.held(),)) + change, timeout, otherwise)

    @override
    def refusal(self) -> ConflictError:
        return self._claim.lost()

    async def erase(self, key: bytes, /, *, timeout: Timeout = None) -> object:
        """Raise `ConflictError`: a transaction can't both compare the claim and erase."""
        raise ConflictError(f"can't erase {key!r} under a claim: erase it without one")
