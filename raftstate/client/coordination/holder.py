"""The base class of locks, leaderships and a semaphore's slots.

Contenders wait in a queue of keys. A `Turn` is one entry of that queue, with its key and its lease. The first
one holds the lock, and loses it if its key is deleted or its lease ends.
"""

from __future__ import annotations

import asyncio
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar

from raftstate._util.sync_wrapper import SyncWrapper, blocking, direct, repr_of_async
from raftstate.client.coordination.lock_queue import Deadline, LockQueue, Turn
from raftstate.errors import FailedPreconditionError, LockLostError, RaftstateError
from raftstate.protocol import limits
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.types import Timeout

if TYPE_CHECKING:
    from raftstate.client.async_client import AsyncClient


class Holder:
    """The common part of locks and leaderships. It has at most one turn at a time.

    Inside `async with`, losing the turn cancels the body and raises `LockLostError`. A cancellation from
    outside stays a cancellation.
    """

    def __init__(
        self, client: AsyncClient, queue: LockQueue, ttl: float, timeout: float | timedelta | None
    ) -> None:
        limits.ttl_ms(ttl)
        self._client = client
        self._queue = queue
        self._ttl_s = ttl
        self._timeout_s = limits.wait_s(timeout)
        self._turn: Turn | None = None
        self._waiting = False
        """Whether `_win` is running."""
        self._body: asyncio.Task[Any] | None = None
        """The task that runs the body of `async with`; None outside of it."""
        self._cancelling = 0
        """That task's count of cancel requests (`Task.cancelling`) when the body began."""
        self._interrupted = False
        """Whether the turn was lost. If a body was running, `_on_lost` has cancelled its task."""

    def __repr__(self) -> str:
        turn = self._turn
        if self._waiting:
            state = "waiting"
        elif turn is None or turn.is_released:
            state = "not held"
        else:
            state = "lost" if turn.is_lost else f"held token={turn.token}"
        return f"<{type(self).__name__} {self._queue.name!r} {state}>"

    @property
    def token(self) -> int:
        """The fencing token: the create revision of the holder's key. It grows from holder to holder, so a
        resource that has seen a higher token can refuse a lower one. Raises `FailedPreconditionError` if not
        held.
        """
        return self._held().token

    @property
    def key(self) -> bytes:
        """The holder's key in the queue. Raises `FailedPreconditionError` if not held."""
        return self._held().key

    def held(self) -> Compare:
        """Return a compare for transactions that must run only while this is held. The cluster checks it,
        whatever this client believes.

            await store.txn().when(lock.held()).then(raftstate.Put("k", b"v")).commit()

        Raises:
            FailedPreconditionError: not held.
        """
        turn = self._held()
        return where(turn.key).create_revision == turn.token

    def check(self) -> None:
        """Raise if the lock or leadership may have been lost. This uses only local knowledge and sends
        nothing.

        Raises:
            LockLostError: the key was deleted, the lease has ended, or the last renewal is older than the
                lease's time to live, for instance because this process was paused.
            FailedPreconditionError: not held.
        """
        self._held().check()

    async def wait_lost(self, timeout: float | timedelta | None = None) -> LockLostError | None:
        """Wait until the lock or leadership may have been lost, or is released.

        Args:
            timeout: how long to wait, in seconds; None: for ever.

        Returns:
            The error that `check` raises from now on; None: this program has given it back.

        Raises:
            WaitTimeoutError: the time is over, and this is still held.
            FailedPreconditionError: not held.
        """
        return await self._held().wait_lost(limits.wait_s(timeout))

    def _held(self) -> Turn:
        if self._turn is None or self._turn.is_released:
            raise self._not_held()
        return self._turn

    def _not_held(self) -> FailedPreconditionError:
        return FailedPreconditionError(f"{self._queue.what} is not held")

    async def _win(self, value: bytes, timeout: float | timedelta | None) -> None:
        """Join the queue and wait for the turn."""
        if self._turn is not None and self._turn.lease._is_inherited:
            self._turn = None  # it belongs to the process that this one was forked from
        if self._waiting or (self._turn is not None and not self._turn.is_lost):
            raise FailedPreconditionError(
                f"this object already holds {self._queue.what}, or waits for it; end that first, or make"
                " another object"
            )
        deadline = Deadline(self._timeout_s if timeout is None else timeout)
        self._waiting = True
        try:
            if self._turn is not None:
                await self._turn.withdraw()
                self._turn = None
            turn = await Turn.join_queue(self._client, self._queue, self._ttl_s, value, deadline)
            try:
                await turn.wait_turn(deadline)
                self._interrupted = False
                turn.guard(self._on_lost)
            except BaseException:
                await turn.withdraw()
                raise
            self._turn = turn
        finally:
            self._waiting = False

    async def _release(self, timeout: Timeout) -> None:
        """Give the turn back. Raises `LockLostError` if it was lost. After other errors, the turn is kept."""
        turn = self._turn
        if turn is None:
            raise self._not_held()
        if turn.lease._is_inherited:
            raise FailedPreconditionError(
                f"{self._queue.what} is held by the process that this one was forked from"
            )
        try:
            await turn.release(timeout)
        except LockLostError:
            self._forget(turn)
            raise
        self._forget(turn)

    def _forget(self, turn: Turn) -> None:
        if self._turn is turn:  # another task may have won a new turn meanwhile
            self._turn = None

    # ---- as a context

    async def _enter(self) -> None:
        """Begin the body. Raises `LockLostError` if the turn was lost since it was won."""
        if self._held().is_lost:
            # Don't cancel here: before Python 3.13, cancelling the current task would reach beyond the body.
            await self._release(None)
            raise self._not_held()
        self._body = asyncio.current_task()
        self._cancelling = self._body.cancelling() if self._body is not None else 0

    def _on_lost(self) -> None:
        self._interrupted = True
        if self._body is not None:
            self._body.cancel()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        body, self._body = self._body, None
        if body is not None and self._interrupted:
            # Take back the cancel of `_on_lost`, as `asyncio.timeout` does. If more requests remain than
            # before the body, other code has cancelled the task too, and the CancelledError must go on.
            is_ours = body.uncancel() <= self._cancelling
            if isinstance(error, asyncio.CancelledError) and is_ours:
                await self._leave(None, cause=error)  # raises LockLostError in its place
                return
        await self._leave(error)

    async def _leave(self, error: BaseException | None, cause: BaseException | None = None) -> None:
        """Give the turn back after the body. Raises `LockLostError` if it was lost, unless the body has
        failed.

        `error` is the body's own error, which takes precedence. `cause` becomes the cause of the
        `LockLostError`.
        """
        if self._turn is None or self._turn.lease._is_inherited:
            return
        try:
            await self._release(None)
        except LockLostError as lost:
            if error is None:
                raise lost from cause
        except RaftstateError:
            return  # without renewals, the lease ends by itself


H_co = TypeVar("H_co", bound=Holder, covariant=True)


class SyncHolder(SyncWrapper[H_co]):
    """The common part of locks and leaderships for threads."""

    @property
    def token(self) -> int:
        """The fencing token; see `AsyncLock.token`."""
        return self._async.token

    @property
    def key(self) -> bytes:
        """The holder's key in the queue; see `AsyncLock.key`."""
        return self._async.key

    held = direct(Holder.held)
    check = direct(Holder.check)
    wait_lost = blocking(Holder.wait_lost)
    __repr__ = repr_of_async

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._run(self._async._leave(error))
