"""The queue behind locks, elections and semaphores.

Each contender puts a key `name/<lease id>` under a lease of its own. The key with the oldest create revision
has the turn. Every other contender watches only the key just before its own, so the end of a turn wakes just
one of them. The create revision is the fencing token, which grows from turn to turn. etcd's locks and
elections have the same queue.

Lease ids are random, so a contender reads the queue's keys once to find the one before it. When that one has
gone from a long queue, the contender reads only the oldest keys.

In a semaphore, the oldest `limit` keys have a turn, and they may go in any order. A contender can't get one
while `limit` of the keys before it remain. So it watches up to `2 * limit - 1` of the nearest, and reads the
queue again when fewer than `limit` of those are left. Unless waiters give up, it then has its turn, or the
next watch covers all keys before it. No waiter depends on another one to wake it, so a dead one blocks only
its own slot. With a limit of 1, all this is the lock.

A semaphore's keys are `name/<time>-<lease id>-of-<limit>`. The time keeps neighbours in the queue close, so
that a watch or a read of a short range covers them. A wrong clock only makes that range longer.

A turn is lost when somebody deletes the key or when its lease ends. A client also treats it as lost when it
can't be sure any more: when the time to live has passed since it sent the last renewal.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import Callable, Coroutine, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Self

from raftstate._util.logs import get_logger
from raftstate._util.tasks import cancel_all, mark_error_seen
from raftstate.client.coordination.deletions import RETRYABLE, Deletions
from raftstate.client.coordination.lease import AsyncLease
from raftstate.errors import (
    FailedPreconditionError,
    IndefiniteError,
    InvalidArgumentError,
    LeaseNotFoundError,
    LockLostError,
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
from raftstate.protocol.waiting import confirming, look_s

if TYPE_CHECKING:
    from raftstate.client.async_client import AsyncClient

TTL_S_DEFAULT = 10.0
"""How long a turn can outlast a process that has died or can't reach the cluster."""

WITHDRAW_S = 1.0
"""How long to wait for the deletion of a key that gives up its place. If that fails, the end of its lease
deletes the key.
"""

LONG_QUEUE = 100
"""With more contenders than this, it costs less to let the store sort them."""
HEAD_KEYS = 8
TAIL_KEYS = 16
"""A semaphore's contender reads this many keys more than it watches, because others may have joined since."""

LIMIT_MAX = 10_000
"""The most slots of a semaphore. Each takes a lease, and each contender reads all their keys."""

_SUFFIX = re.compile(rb"[0-9a-f]{16}(?:-[0-9a-f]{16}-of-([1-9][0-9]{0,8}))?")

log = get_logger("raftstate.client")


class LockQueue:
    """The queue of a name. `what`: its kind and name, for messages. `limit`: how many have a turn at once.

    Raises `InvalidArgumentError`.
    """

    def __init__(self, kind: str, name: limits.Key, limit: int = 1) -> None:
        encoded = limits.encode_text(name, "name")
        limits.check_count(limit, "limit", 1, LIMIT_MAX)
        self.limit = limit
        bytes_max = limits.SHORT_KEY_BYTES_MAX - 1 - len(self._suffix(0))
        if not 1 <= len(encoded) <= bytes_max:
            raise InvalidArgumentError(
                f"name must have 1 to {bytes_max} bytes, got {len(encoded)}", field="name"
            )
        self.name = name
        self.what = f"{kind} {name!r}"
        self.first = encoded + b"/-"  # etcd's clients may choose a negative lease id
        self.end = encoded + b"/g"
        self._stem = encoded + b"/"

    def key(self, lease_id: int) -> bytes:
        """Return the key with which this lease joins the queue now."""
        return self._stem + self._suffix(lease_id)

    def _suffix(self, lease_id: int) -> bytes:
        if self.limit == 1:
            return b"%016x" % lease_id
        return b"%016x-%016x-of-%d" % (time.time_ns(), lease_id, self.limit)

    def has(self, pair: KeyValue) -> bool:
        """Return whether a pair belongs to a contender with this queue's limit."""
        return self.limit_of(pair) == self.limit

    def limit_of(self, pair: KeyValue) -> int:
        """Return a contender's limit; 0: the pair is another key that begins with the name.

        etcd's locks write the id of the key's lease as a signed number, without leading zeros.
        """
        signed_id = int.from_bytes(pair.lease.to_bytes(8), signed=True)
        if pair.lease != 0 and pair.key == self._stem + b"%x" % signed_id:
            return 1
        match = _SUFFIX.fullmatch(pair.key, len(self._stem))
        return int(match[1] or 1) if match else 0

    def blockers(self, ahead: Sequence[KeyValue]) -> tuple[Sequence[KeyValue], int]:
        """Return which of the pairs before a contender it waits for, and how many of them may remain.

        No pairs: it has the turn. Raises `FailedPreconditionError` if the oldest one has another limit.
        """
        if ahead and not self.has(ahead[0]):
            raise self._other_limit_error(ahead[0])
        # Such a contender is about to get that error and leave. It must not make those behind it fail.
        mistaken = [pair for pair in ahead if not self.has(pair)]
        if mistaken:
            return mistaken, 0
        if len(ahead) < self.limit:
            return (), 0
        return ahead[-(2 * self.limit - 1) :], self.limit - 1

    def _other_limit_error(self, holder: KeyValue) -> FailedPreconditionError:
        theirs = self.limit_of(holder)
        kind = "a lock or an election, with a limit of 1" if theirs == 1 else f"a semaphore of {theirs}"
        return FailedPreconditionError(
            f"{self.what} has a limit of {self.limit} here, but lease {holder.lease} holds it as {kind};"
            " to change the limit, use another name, or wait until nobody holds this one",
            field="limit",
        )

    async def read(
        self, client: AsyncClient, *, keys_only: bool, end: bytes | None = None
    ) -> tuple[list[KeyValue], int]:
        """Return the contenders' pairs in the order of the queue, and the revision of the read.

        `end`: read only the keys below this one.
        """
        scan = client.scan(self.first, end or self.end, keys_only=keys_only)
        pairs = [pair async for pair in scan if self.limit_of(pair)]
        return sorted(pairs, key=position), scan.revision or 0

    async def read_on_joining(self, client: AsyncClient, key: bytes) -> tuple[list[KeyValue], int]:
        """Like `read` without values, but it may leave out lower keys than those that a contender watches."""
        if self.limit > 1:
            with contextlib.suppress(ResourceExhaustedError):  # too many keys to sort
                count = 2 * self.limit + TAIL_KEYS
                page = await client.range(
                    self.first, self.end, descending=True, limit=count, keys_only=True, skip_count=True
                )
                pairs = sorted((pair for pair in page if self.limit_of(pair)), key=position)
                must_wait = any(pair.key == key for pair in pairs[self.limit :])
                if not page.more or (must_wait and all(map(self.has, pairs))):
                    return pairs, page.revision
        return await self.read(client, keys_only=True)

    async def read_up_to(
        self, client: AsyncClient, line: Sequence[bytes], *, is_long: bool
    ) -> tuple[list[KeyValue], int]:
        """Like `read` without values, but it may leave out the pairs behind a contender.

        `line`: the keys of an earlier read, up to its own. No contender before it has a higher key.
        """
        if self.limit > 1:
            return await self.read(client, keys_only=True, end=max(line) + b"\x00")
        if is_long:
            with contextlib.suppress(ResourceExhaustedError):  # too many keys to sort
                page = await client.range(
                    self.first, self.end, sort="create", limit=HEAD_KEYS, keys_only=True, skip_count=True
                )
                pairs = sorted((pair for pair in page if self.limit_of(pair)), key=position)
                if any(pair.key == line[-1] for pair in pairs):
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
        """Wait for the turn. Raises `DeadlineError`, `LockLostError`, and as `LockQueue.blockers`."""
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
        deletions = Deletions(self._client, self._client._connected().waiter_watches)
        turn = asyncio.ensure_future(self._until_turn(deletions, deadline, at_once))
        ended = asyncio.ensure_future(self.lease.wait_ended())
        try:
            await asyncio.wait((turn, ended), return_when=asyncio.FIRST_COMPLETED)
            if not turn.done():
                raise self._error(ended.result().message)
            turn.result()
            self.check()
        finally:
            deletions.close()
            await cancel_all([turn, ended])

    async def _until_turn(self, deletions: Deletions, deadline: Deadline, at_once: bool) -> None:
        is_long = False
        line: list[bytes] = []
        while True:
            try:
                if line:
                    pairs, revision = await self._queue.read_up_to(self._client, line, is_long=is_long)
                else:
                    pairs, revision = await self._queue.read_on_joining(self._client, self.key)
                    is_long = len(pairs) > LONG_QUEUE
            except (*RETRYABLE, OutOfRangeError):
                continue  # retry as long as the lease lives
            keys = [pair.key for pair in pairs if pair.create_revision <= self.token]
            if self.key not in keys:
                raise self._error("its key was deleted")
            line = keys[: keys.index(self.key) + 1]
            blockers, may_remain = self._queue.blockers(pairs[: len(line) - 1])
            if not blockers:
                return
            self._holder = pairs[0]
            if at_once:
                raise without_effects(WaitTimeoutError(self._timeout_message(deadline)))
            await deletions.wait(blockers, revision, may_remain)

    def _timeout_message(self, deadline: Deadline) -> str:
        """Return the message for a timeout while waiting for the turn."""
        when = f" within {deadline.timeout_s:g} s" if deadline.timeout_s else ""
        message = f"{self._queue.what} was not free{when}"
        holder = self._holder
        if holder is None:
            return message
        if self._queue.limit > 1:
            return f"{message}: its {self._queue.limit} slots are taken"
        key = holder.key.decode(errors="replace")
        return f"{message}: lease {holder.lease} holds it (key {key!r}, token {holder.create_revision})"

    # ---- holding the turn

    def guard(self, on_lost: Callable[[], None]) -> None:
        """Call `on_lost` as soon as the turn is over or may be, unless it was given back."""
        self._guard = self._client._spawn(self._run_guard(on_lost), f"raftstate-turn-{self.lease.id}")

    async def _run_guard(self, on_lost: Callable[[], None]) -> None:
        deletions = Deletions(self._client, self._client._connected().holder_watches)
        deleted = asyncio.ensure_future(deletions.wait([self._pair], self.token))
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
            deletions.close()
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
