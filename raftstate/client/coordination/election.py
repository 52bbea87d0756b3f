"""Elections: one leader at a time, whose value everybody can read."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from datetime import timedelta
from typing import Any, Generic, Literal, Self, cast, overload

from typing_extensions import TypeVar

import raftstate
from raftstate._util.sync_wrapper import (
    AsyncClosing,
    SyncIterator,
    SyncWrapper,
    UntilClosed,
    acquire_or_undo,
    blocking,
)
from raftstate.client.coordination.holder import Holder, SyncHolder
from raftstate.client.coordination.lock_queue import LockQueue, position
from raftstate.client.watch.inbox import WatchEvent
from raftstate.client.watch.watch import AsyncWatch
from raftstate.errors import LockLostError, OutOfRangeError, RaftstateError
from raftstate.protocol import limits
from raftstate.protocol.limits import BytesLike, Key
from raftstate.protocol.operations import Put
from raftstate.protocol.types import KeyValue, Timeout

L = TypeVar("L", bound=KeyValue | None, default=KeyValue)


class AsyncLeadership(Holder):
    """Leadership of an election. `AsyncElection.campaign` makes it. It can be lost, like an `AsyncLock`.

    `async with` campaigns, if you have not won yet, and resigns at the end. `await` only campaigns.
    """

    def __init__(
        self,
        client: raftstate.AsyncClient,
        queue: LockQueue,
        ttl: float,
        value: BytesLike,
        timeout: float | timedelta | None,
    ) -> None:
        super().__init__(client, queue, ttl, timeout)
        self._value = limits.encode_value(value)

    def __await__(self) -> Generator[Any, None, Self]:
        return self._campaign().__await__()

    async def __aenter__(self) -> Self:
        if self._turn is None or self._turn.is_released:
            await self._campaign()
        await self._enter()
        return self

    async def _campaign(self) -> Self:
        await self._win(self._value, None)
        return self

    async def proclaim(self, value: BytesLike, *, timeout: Timeout = None) -> None:
        """Publish another value as leader.

        Args:
            value: bytes-like, at most 8 MiB.
            timeout: seconds for the whole call; None: the client's.

        Raises:
            LockLostError: the leadership is lost; the value was not set.
            FailedPreconditionError: this object is not the leader.
            RaftstateError: otherwise as `AsyncClient.put`.
        """
        encoded = limits.encode_value(value)
        turn = self._held()
        turn.check()
        put = Put(turn.key, encoded, lease=turn.lease)
        result = await self._client.txn().when(self.held()).then(put).commit(timeout=timeout)
        if not result.succeeded:
            raise LockLostError(f"{self._queue.what} is lost: its key was deleted")

    async def resign(self, timeout: Timeout = None) -> None:
        """Pass leadership to the next in the queue. If cancelled, this continues in the background, and
        another call waits for it.

        Args:
            timeout: seconds for the whole call; None: the client's.

        Raises:
            LockLostError: the leadership was already lost.
            FailedPreconditionError: this object is not the leader.
            RaftstateError: otherwise as `AsyncClient.put`. Call it again, or let the leadership expire within
                its ttl.
        """
        await self._release(timeout)


class AsyncElection:
    """An election. `AsyncClient.election` makes it.

        async with store.election("scheduler").campaign(b"host-7") as leadership:
            ...

    Args:
        client: the client that it uses.
        name: the election's name.
        ttl: how long a leader that has died or lost its connection stays leader, in seconds.
    """

    def __init__(self, client: raftstate.AsyncClient, name: Key, ttl: float) -> None:
        limits.ttl_ms(ttl)
        self._client = client
        self._queue = LockQueue("election", name)
        self._ttl_s = ttl

    def campaign(self, value: BytesLike, *, timeout: float | timedelta | None = None) -> AsyncLeadership:
        """Return a candidacy. Use `async with` or `await` to wait until it wins.

        Args:
            value: what others can read about the leader; bytes-like, at most 8 MiB.
            timeout: how long to wait for the leadership, in seconds; None: for ever; 0: take it only if
                nobody else leads.

        Raises:
            InvalidArgumentError: an argument is out of its limits.
            WaitTimeoutError, LockLostError, RaftstateError: raised while it waits, as by `AsyncLock.acquire`.
        """
        return AsyncLeadership(self._client, self._queue, self._ttl_s, value, timeout)

    async def leader(self) -> KeyValue | None:
        """Return the leader's pair: its value, and its fencing token as `create_revision`. None: there is no
        leader.

        Raises:
            RaftstateError: as `AsyncClient.get`.
        """
        pairs, _ = await self._queue.read(self._client, keys_only=False)
        return next(filter(self._queue.has, pairs), None)

    @overload
    def observe(self, *, vacancies: Literal[False] = False) -> AsyncObserver[KeyValue]: ...
    @overload
    def observe(self, *, vacancies: bool) -> AsyncObserver[KeyValue | None]: ...
    def observe(self, *, vacancies: bool = False) -> AsyncObserver[Any]:
        """Return an iterator over the leaders. It begins with the current leader's pair, if there is one, and
        then gives each new leader and each new value. It survives the loss of nodes, and runs until it is
        closed.

            async for leader in election.observe():
                ...

        Args:
            vacancies: also yield None when there is no leader: at the beginning, and whenever the last
                candidate has left.
        """
        return AsyncObserver(self._client, self._queue, vacancies=limits.check_flag(vacancies, "vacancies"))


class AsyncObserver(AsyncClosing, Generic[L]):
    """An iterator over the leaders of an election. `AsyncElection.observe` makes it.

    If a step is cancelled or raises, call it again. After an error, or if the changes were compacted, it goes
    on with the current leader, and may miss those in between. The iteration ends with `close`, at the end of
    `async with`, or when the object is garbage collected.

    Raises:
        RaftstateError: a step raises the errors of `AsyncClient.get` and of iterating over an `AsyncWatch`.
    """

    def __init__(self, client: raftstate.AsyncClient, queue: LockQueue, *, vacancies: bool = False) -> None:
        self._vacancies = vacancies
        self._client = client
        self._queue = queue
        self._step_lock = asyncio.Lock()
        self._watch: AsyncWatch | None = None
        self._candidates: dict[bytes, KeyValue] = {}
        self._last_leader: KeyValue | Literal["unknown"] | None = "unknown"
        self._closed = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> L:
        async with self._step_lock:
            while not self._closed:
                watch = self._watch or await self._start_watch()
                leader = min(self._candidates.values(), key=position, default=None)
                if leader != self._last_leader and (leader is not None or self._vacancies):
                    self._last_leader = leader
                    return cast(L, leader)
                try:
                    self._apply_event(await watch.next())
                except OutOfRangeError:
                    await self._close_watch()  # its changes were compacted, so read the queue again
                except RaftstateError:
                    if not self._closed:
                        await self._close_watch()
                        raise
            raise StopAsyncIteration

    async def close(self) -> None:
        """End the iteration for all tasks that wait for a step."""
        self._closed = True
        await self._close_watch()

    async def _start_watch(self) -> AsyncWatch:
        """Read who leads, and watch from there."""
        pairs, revision = await self._queue.read(self._client, keys_only=False)
        self._candidates = {pair.key: pair for pair in pairs if self._queue.has(pair)}
        watch = self._client.watch(self._queue.first, range_end=self._queue.end, start_revision=revision + 1)
        if self._closed:
            await watch.close()
        else:
            self._watch = watch
        return watch

    async def _close_watch(self) -> None:
        watch, self._watch = self._watch, None
        if watch is not None:
            await watch.close()

    def _apply_event(self, event: WatchEvent) -> None:
        if event.kind == "delete":
            self._candidates.pop(event.key, None)
        elif self._queue.has(event.kv):
            self._candidates[event.key] = event.kv


class Leadership(SyncHolder[AsyncLeadership]):
    """Leadership for threads; see `AsyncLeadership`. `Election.campaign` makes it. If the leadership is lost,
    `check` raises `LockLostError`, and so does the end of the `with` block.
    """

    proclaim = blocking(AsyncLeadership.proclaim)
    resign = blocking(AsyncLeadership.resign)

    def __enter__(self) -> Self:
        return self


class Observer(UntilClosed[AsyncObserver[L]], SyncIterator[L]):
    """An iterator over leaders, for threads; see `AsyncObserver`. `Election.observe` makes it.

    `close` may be called from any thread, and ends the iteration in all threads.
    """


class Election(SyncWrapper[AsyncElection]):
    """An election for threads; see `AsyncElection`. `Client.election` makes it.

    with store.election("scheduler").campaign(b"host-7") as leadership:
        ...
    """

    def campaign(self, value: BytesLike, *, timeout: float | timedelta | None = None) -> Leadership:
        """Wait for the leadership and return it; see `AsyncElection.campaign`. The call itself waits until it
        wins.
        """
        candidacy = self._async.campaign(value, timeout=timeout)
        acquire_or_undo(self._run, candidacy._campaign, candidacy.resign)
        return Leadership(candidacy, self._run)

    leader = blocking(AsyncElection.leader)

    @overload
    def observe(self, *, vacancies: Literal[False] = False) -> Observer[KeyValue]: ...
    @overload
    def observe(self, *, vacancies: bool) -> Observer[KeyValue | None]: ...
    def observe(self, *, vacancies: bool = False) -> Observer[Any]:
        """Return an iterator over the leaders; see `AsyncElection.observe`."""
        return Observer(self._async.observe(vacancies=vacancies), self._run)
