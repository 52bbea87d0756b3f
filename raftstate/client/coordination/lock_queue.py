"""The queue behind locks and elections.

Each contender puts a key `name/<lease id>` under a lease of its own. The key with the oldest create revision
has the turn. Every other contender watches only the key just before its own, so the end of a turn wakes just
one of them. The create revision is the fencing token, which grows from turn to turn. etcd's locks and
elections have the same queue.

Lease ids are random, so a contender reads the queue's keys once to find the one before it. When that one has
gone from a long queue, the contender reads only the oldest keys.

A turn is lost when somebody deletes the key or when its lease ends. A client also treats it as lost when it
can't be sure any more: when the time to live has passed since it sent the last renewal.

A node limits the watches of all its clients, so the locks of one client share a few. The next in a queue
gets a watch first. A contender without a watch polls every second.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable, Coroutine
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Self

from raftstate._util.logs import get_logger
from raftstate._util.tasks import cancel_all, mark_error_seen
from raftstate.client.coordination.lease import AsyncLease
from raftstate.errors import (
    DeadlineError,
    FailedPreconditionError,
    IndefiniteError,
    InvalidArgumentError,
    LeaseNotFoundError,
    LockLostError,
    NoLeaderError,
    OutOfRangeError,
    RaftstateError,
    ResourceExhaustedError,
    WaitTimeoutError,
)
from raftstate.protocol import limits
from raftstate.protocol.compare import where
from raftstate.protocol.effects import without_effects
from raftstate.protocol.operations import Put
from raftstate.protocol.types import KeyValue, Timeout
from raftstate.protocol.waiting import acquire_within, confirming, look_s

if TYPE_CHECKING:
    from raftstate.client.async_client import AsyncClient

TTL_S_DEFAULT = 10.0
"""How long a turn can outlast a process that has died or can't reach the cluster."""

WITHDRAW_S = 1.0
"""How long to wait for the deletion of a key that gives up its place. If that fails, the end of its lease
deletes the key.
"""

POLL_S = 1.0
"""How often to check whether a key still exists, without a watch."""

_RETRYABLE = (NoLeaderError, DeadlineError)
"""Errors after which a read is repeated as long as the lease lives."""

LONG_QUEUE = 100
"""With more contenders than this, it costs less to let the store sort them."""
HEAD_KEYS = 8

_ID_DIGITS = 16
_NAME_BYTES_MAX = limits.SHORT_KEY_BYTES_MAX - 1 - _ID_DIGITS

log = get_logger("raftstate.client")


class LockQueue:
    """The queue of a name. `what`: its kind and name, for messages.

    Raises `InvalidArgumentError`.
    """

    def __init__(self, kind: str, name: limits.Key) -> None:
        encoded = limits.encode_text(name, "name")
        if not 1 <= len(encoded) <= _NAME_BYTES_MAX:
            raise InvalidArgumentError(
                f"name must have 1 to {_NAME_BYTES_MAX} bytes, got {len(encoded)}", field="name"
            )
        self.name = name
        self.what = f"{kind} {name!r}"
        self.first = encoded + b"/-"  # etcd's clients may choose a negative lease id
        self.end = encoded + b"/g"
        self._stem = encoded + b"/"
        self._pattern = re.compile(re.escape(self._stem) + b"[0-9a-f]{%d}" % _ID_DIGITS)

    def key(self, lease_id: int) -> bytes:
        """Return the queue's key for this lease."""
        return self._stem + b"%016x" % lease_id

    def has(self, pair: KeyValue) -> bool:
        """Return whether a pair is a contender's, and not another key that begins with the name.

        etcd's locks write the id of the key's lease as a signed number, without leading zeros.
        """
        signed_id = int.from_bytes(pair.lease.to_bytes(8), signed=True)
        is_etcds = pair.lease != 0 and pair.key == self._stem + b"%x" % signed_id
        return is_etcds or self._pattern.fullmatch(pair.key) is not None

    async def read(self, client: AsyncClient, *, keys_only: bool) -> tuple[list[KeyValue], int]:
        """Return the pairs in the order of the queue, and the revision of the read."""
        scan = client.scan(self.first, self.end, keys_only=keys_only)
        pairs = [pair async for pair in scan if self.has(pair)]
        return sorted(pairs, key=position), scan.revision or 0

    async def read_up_to(self, client: AsyncClient, key: bytes) -> tuple[list[KeyValue], int]:
        """Like `read` without values, but it may leave out the pairs behind a key that is near the head."""
        with contextlib.suppress(ResourceExhaustedError):  # too many keys to sort
            page = await client.range(
                self.first, self.end, sort="create", limit=HEAD_KEYS, keys_only=True, skip_count=True
            )
            pairs = sorted((pair for pair in page if self.has(pair)), key=position)
            if any(pair.key == key for pair in pairs):
                return pairs, page.revision
        return await self.read(client, keys_only=True)


def position(pair: KeyValue) -> tuple[int, bytes]:
    """Return the sort key of the queue."""
    return pair.create_revision, pair.key


class Turn:
    """One contender's place in a queue, from joining until the release. `pair`: its key as created."""

    def __init__(self, client: AsyncClient, queue: LockQueue, lease: AsyncLease, pair: KeyValue) -> None:
        self._client = client
        self._queue = queue
        self.lease = lease
        self.key = pair.key
        self.token = pair.create_revision
        """The fencing token."""
        self._pair = pair
        self._lost = ""
        self._over: asyncio.Future[LockLostError | None] = asyncio.get_running_loop().create_future()
        """Gets the error when the turn is lost, or None when it is given back."""
        self._guard: asyncio.Task[None] | None = None
        self._release_task: asyncio.Task[None] | None = None
        self._holder: KeyValue | None = None

    @classmethod
    async def join_queue(
        cls, client: AsyncClient, queue: LockQueue, ttl_s: float, value: bytes, deadline: Deadline
    ) -> Self:
        """Join the end of a queue. If this fails or is cancelled, it leaves nothing behind."""
        lease = client.lease(ttl_s, give_up=True)
        try:
            await lease.grant(timeout=deadline.call_timeout_s(client))
            lease.keep_alive()
            key = queue.key(lease.id)
            txn = client.txn().when(where(key).missing()).then(Put(key, value, lease=lease))
            result = await txn.commit(timeout=deadline.call_timeout_s(client))
            if not result.succeeded:
                raise FailedPreconditionError(
                    f"{queue.what}: somebody else has put the key {key!r}, which belongs to lease {lease.id};"
                    " delete it"
                )
        except BaseException:
            await withdraw(client, lease)
            raise
        return cls(client, queue, lease, KeyValue(key, value, result.revision, result.revision, 1, lease.id))

    async def withdraw(self) -> None:
        """Leave the queue. Errors are ignored."""
        self._stop_guard()
        await withdraw(self._client, self.lease)

    async def release(self, timeout: Timeout) -> None:
        """End the turn. If cancelled, this continues in the background. Another call waits for it, or retries
        if it failed.

        Raises `LockLostError` if the turn was already lost.
        """
        if self._release_task is None:
            self._stop_guard()
            try:
                self.check()
            except LockLostError:
                await withdraw(self._client, self.lease)
                raise
            await self._run_release(self._revoke(timeout))
        elif not self._release_task.done() or self.is_released:
            await _wait_shielded(self._release_task)
        else:
            await self._run_release(self._revoke_again(timeout))

    async def _run_release(self, revoke: Coroutine[Any, Any, None]) -> None:
        task = self._client._spawn(revoke, f"raftstate-return-{self.lease.id}", finishes=True)
        task.add_done_callback(mark_error_seen)
        self._release_task = task
        await _wait_shielded(task)

    async def _revoke(self, timeout: Timeout) -> None:
        try:
            await self.lease.revoke(timeout=timeout)
        except LeaseNotFoundError as error:
            self._lost = error.message
            raise self._error(error.message) from error

    async def _revoke_again(self, timeout: Timeout) -> None:
        with contextlib.suppress(LeaseNotFoundError):  # the first revoke ended it, or it has expired since
            await self.lease.revoke(timeout=timeout)

    @property
    def is_released(self) -> bool:
        """Whether the turn was given back, or was found to be lost when trying that."""
        task = self._release_task
        if task is None or not task.done() or task.cancelled():
            return False
        return task.exception() is None or isinstance(task.exception(), LockLostError)

    # ---- waiting for the turn

    async def wait_turn(self, deadline: Deadline) -> None:
        """Wait until all older keys are gone. Raises `DeadlineError` and `LockLostError`."""
        if deadline.timeout_s == 0:
            await self._wait_turn(deadline, at_once=True)
            return
        try:
            async with asyncio.timeout_at(deadline.at):
                await self._wait_turn(deadline, at_once=False)
        except TimeoutError:
            async with confirming(self._timeout_message(deadline)):
                await self._wait_turn(deadline, at_once=True)

    async def _wait_turn(self, deadline: Deadline, *, at_once: bool) -> None:
        """`at_once`: raise `WaitTimeoutError` instead of waiting."""
        turn = asyncio.ensure_future(self._until_first(deadline, at_once))
        ended = asyncio.ensure_future(self.lease.wait_ended())
        try:
            await asyncio.wait((turn, ended), return_when=asyncio.FIRST_COMPLETED)
            if not turn.done():
                raise self._error(ended.result().message)
            turn.result()
            self.check()
        finally:
            await cancel_all([turn, ended])

    async def _until_first(self, deadline: Deadline, at_once: bool) -> None:
        is_long = False
        while True:
            try:
                if is_long:
                    pairs, revision = await self._queue.read_up_to(self._client, self.key)
                else:
                    pairs, revision = await self._queue.read(self._client, keys_only=True)
                    is_long = len(pairs) > LONG_QUEUE
            except (*_RETRYABLE, OutOfRangeError):
                continue  # retry as long as the lease lives
            places = [pair.key for pair in pairs if pair.create_revision <= self.token]
            if self.key not in places:
                raise self._error("its key was deleted")
            place = places.index(self.key)
            if place == 0:
                return
            self._holder = pairs[0]
            if at_once:
                raise without_effects(WaitTimeoutError(self._timeout_message(deadline)))
            watches = self._client._connected().waiter_watches
            await until_deleted(self._client, pairs[place - 1], revision, watches)

    def _timeout_message(self, deadline: Deadline) -> str:
        """Return the message for a timeout while waiting for the turn."""
        when = f" within {deadline.timeout_s:g} s" if deadline.timeout_s else ""
        message = f"{self._queue.what} was not free{when}"
        holder = self._holder
        if holder is None:
            return message
        key = holder.key.decode(errors="replace")
        return f"{message}: lease {holder.lease} holds it (key {key!r}, token {holder.create_revision})"

    # ---- holding the turn

    def guard(self, on_lost: Callable[[], None]) -> None:
        """Call `on_lost` as soon as the turn is over or may be, unless it was given back."""
        self._guard = self._client._spawn(self._run_guard(on_lost), f"raftstate-turn-{self.lease.id}")

    async def _run_guard(self, on_lost: Callable[[], None]) -> None:
        watches = self._client._connected().holder_watches
        deleted = asyncio.ensure_future(until_deleted(self._client, self._pair, self.token, watches))
        ended = asyncio.ensure_future(self.lease.wait_ended())
        try:
            await asyncio.wait((deleted, ended), return_when=asyncio.FIRST_COMPLETED)
            # If both have finished, the lease ended and its key was deleted with it.
            self._lost = ended.result().message if ended.done() else _watch_end_reason(deleted)
        except asyncio.CancelledError:
            if self._guard is not asyncio.current_task():
                raise
            self._lost = "the client was closed"
        finally:
            await cancel_all([deleted, ended])
        self._report_end()
        on_lost()

    def _stop_guard(self) -> None:
        guard, self._guard = self._guard, None
        if guard is not None:
            guard.cancel()
            self._report_end()

    def _report_end(self) -> None:
        """Wake those who wait for the end of a held turn, and log a loss."""
        if self._over.done():
            return
        try:
            self.check()
        except LockLostError as error:
            log.warning(error.message)
            self._over.set_result(error.with_traceback(None))
        else:
            self._over.set_result(None)

    async def wait_lost(self, timeout_s: float | None) -> LockLostError | None:
        """Wait until a held turn is over; see `Holder.wait_lost`."""
        if self.lease._is_overdue:
            self.lease._give_up()  # so that the late answer to a renewal can't bring the turn back
        if self.is_lost:
            self._report_end()
        else:
            await asyncio.wait([self._over], timeout=timeout_s)
        if not self._over.done():
            raise WaitTimeoutError(f"{self._queue.what} was not lost within {timeout_s:g} s")
        return self._over.result()

    def check(self) -> None:
        """Raise `LockLostError` if the turn may be over, judging by local knowledge."""
        if self._lost:
            raise self._error(self._lost)
        try:
            self.lease.check()
        except LeaseNotFoundError as error:
            raise self._error(error.message) from error

    @property
    def is_lost(self) -> bool:
        """Whether the turn is over, or may be."""
        try:
            self.check()
        except LockLostError:
            return True
        return False

    def _error(self, why: str) -> LockLostError:
        return LockLostError(f"{self._queue.what} is lost: {why}")


def _watch_end_reason(deleted: asyncio.Future[None]) -> str:
    """Return why the watch on a key ended."""
    error = deleted.exception()
    return "its key was deleted" if error is None else f"its key can't be watched any more: {error}"


async def _wait_shielded(task: asyncio.Task[None]) -> None:
    """Wait for a task without cancelling it when the waiter is cancelled. Raise what the task raised."""
    await asyncio.wait([task])
    if task.cancelled():
        raise IndefiniteError(
            "the client was closed while it deleted its key; if the key still exists, it ends with its lease"
        )
    task.result()


async def withdraw(client: AsyncClient, lease: AsyncLease) -> None:
    """Revoke a lease, even if the caller is cancelled meanwhile."""

    async def revoke() -> None:
        with contextlib.suppress(RaftstateError):  # without renewals, the lease ends by itself
            await lease.close()

    try:
        task = client._spawn(revoke(), f"raftstate-withdraw-{id(lease)}", finishes=True)
    except RaftstateError:
        return
    await asyncio.wait([task], timeout=WITHDRAW_S)


async def until_deleted(
    client: AsyncClient, pair: KeyValue, revision: int, watches: asyncio.Semaphore
) -> None:
    """Wait until a pair that existed at a revision is deleted. `watches`: limits the client's watches."""
    while True:
        if await acquire_within(watches, POLL_S):  # if all watches are in use, it only polls
            try:
                if await _sees_deletion(client, pair.key, revision):
                    return
            finally:
                watches.release()
        try:
            page = await client.range(pair.key, pair.key + b"\x00", keys_only=True)
        except _RETRYABLE:
            continue
        if not any(each.create_revision == pair.create_revision for each in page):
            return
        revision = page.revision


async def _sees_deletion(client: AsyncClient, key: bytes, revision: int) -> bool:
    """Watch a key until it is deleted. Return False if that is not possible now."""
    watch = client.watch(key, start_revision=revision + 1, kinds="delete")
    try:
        await watch.next()
    except OutOfRangeError:
        return False  # compacted meanwhile
    except ResourceExhaustedError:
        await asyncio.sleep(POLL_S)
        return False
    finally:
        await watch.close()
    return True


class Deadline:
    """The end of a caller's timeout: `timeout_s` from now; None: never. 0 does not limit the requests; then
    the caller does not wait for other turns.
    """

    def __init__(self, timeout: float | timedelta | None) -> None:
        self.timeout_s = limits.wait_s(timeout)
        self.at = asyncio.get_running_loop().time() + self.timeout_s if self.timeout_s else None

    def call_timeout_s(self, client: AsyncClient) -> float | None:
        """Return the timeout for a single call, in seconds; None: the client's."""
        if self.at is None:
            return None
        left_s = self.at - asyncio.get_running_loop().time()
        return min(client.timeout_s, look_s(left_s))
