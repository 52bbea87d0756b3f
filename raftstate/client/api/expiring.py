"""Puts with a TTL.

A cluster allows only 100,000 leases, so keys that expire at about the same time share one.

Time is divided into slots, and a key gets a lease that ends just after its time slot. A slot is at most 5 %
of the TTL long. So the TTLs of up to a day have fewer than 600 slots together, however many keys are put.
Longer TTLs have fewer than 750 more.

A lease's id derives from its slot, so that programs that put one key and exit share leases, too. The wall
clock only names the slots. Before a client uses a lease that another has granted, it asks the store how long
that lease has left.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from copy import copy
from dataclasses import dataclass, field
from itertools import count, islice
from typing import NamedTuple, TypeVar

from raftstate.client.api.base import BaseClient
from raftstate.client.connection.engine import engine_of
from raftstate.client.connection.methods import TIME_TO_LIVE
from raftstate.errors import (
    ClosedError,
    DeadlineError,
    FailedPreconditionError,
    IndefiniteError,
    LeaseNotFoundError,
    NoLeaderError,
    RaftstateError,
    SessionExpiredError,
)
from raftstate.pb.v1 import lease_pb2
from raftstate.protocol.clocks import boot_s
from raftstate.protocol.limits import LEASE_TTL_MS_MAX, LEASE_TTL_MS_MIN, SHORT_LEASE_TTL_MS_MAX
from raftstate.protocol.operations import GrantLease, RenewLease
from raftstate.protocol.types import Timeout
from raftstate.protocol.waiting import acquire_within

T = TypeVar("T")

SLOTS_PER_TTL = 20
SLOT_S_MIN = 0.5
"""Clients don't share leases of slots this short: a follower's estimate of the time left is too rough."""
PUTS_PER_LEASE = 2_000
"""The end of a lease deletes all its keys in one step, and other writes wait for that. So a client moves on
to the slot's next lease after this many puts. The slot's n-th lease takes n times as many puts, which keeps
the number of leases low.
"""
IDS_TRIED_MAX = 4
"""If this many shared leases turn out to end at the wrong time, a client grants a private one."""

_NO_ANSWER = NoLeaderError, DeadlineError, IndefiniteError, SessionExpiredError


class _Lease(NamedTuple):
    id: int
    is_longest: bool
    """Whether it has its slot's `ttl_ms_max`. Such a lease may end before its slot."""


@dataclass
class _Slot:
    """The keys that expire in the `length_s` before `end_s`. Their leases end in the `length_s` after it."""

    length_s: float
    end_s: float
    ttl_ms_max: int
    """A day for TTLs of up to a day. Programs of 0.8.0 share those leases, and expect that. A cluster below
    machine version 7 also grants no more.
    """
    ids: Iterator[int]
    """The shared ids to try for the slot's next leases."""
    lease: asyncio.Task[_Lease] | None = None
    """Finds or grants the current lease, for all puts that wait for it."""
    puts_left: int = 0
    sizes: Iterator[int] = field(default_factory=lambda: count(PUTS_PER_LEASE, PUTS_PER_LEASE))


class ExpiringPuts:
    """The leases of one client's puts with a TTL."""

    def __init__(self) -> None:
        self._slots: dict[tuple[asyncio.AbstractEventLoop, float, float, int], _Slot] = {}
        self._booted_s = time.time() - boot_s()
        self._succeeded_s = -math.inf

    async def put(
        self,
        client: BaseClient,
        send: Callable[[int, Timeout], Awaitable[T]],
        ttl_s: float,
        timeout: Timeout,
    ) -> T:
        """Call `send` with a lease that lives for at least `ttl_s`, and with the rest of the timeout."""
        timeout_s = client._timeout_s(timeout)
        called_s = boot_s()
        connections = client._connected()

        def left_s() -> float:
            # As for other writes, the client's timeout restarts while the queue moves.
            begun_s = max(called_s, self._succeeded_s) if timeout is None else called_s
            return begun_s + timeout_s - boot_s()

        def request_timeout() -> float | None:
            # None gives the write a whole timeout that restarts, so only a put that hasn't waited gets that.
            if timeout is None and left_s() > 0.9 * timeout_s:
                return None
            return max(0.001, left_s())

        while left_s() > 0:
            if not await acquire_within(connections.expiring_puts, left_s()):
                continue
            try:
                slot = self._slot(client, ttl_s)
                finding = self._assign_lease(client, slot)
                if not finding.done():
                    await asyncio.wait([finding], timeout=left_s())
                lease_id = await _usable_lease(client, finding, request_timeout())
                if lease_id is not None:
                    result = await send(lease_id, request_timeout())
                    self._succeeded_s = boot_s()
                    return result
            except RaftstateError as error:
                if not isinstance(error, LeaseNotFoundError) and error.field != "lease":
                    raise
                if slot.lease is finding:  # it has ended, or is full
                    slot.lease = None
            finally:
                connections.expiring_puts.release()
        raise connections.pipeline.unsent_error(timeout_s)

    def _now_s(self) -> float:
        """Return the wall clock's time, without its jumps."""
        return self._booted_s + boot_s()

    def _slot(self, client: BaseClient, ttl_s: float) -> _Slot:
        now_s = self._now_s()
        length_s = max(SLOT_S_MIN, 2.0 ** math.floor(math.log2(ttl_s / SLOTS_PER_TTL)))
        end_s = math.ceil((now_s + ttl_s) / length_s) * length_s
        ttl_ms_max = SHORT_LEASE_TTL_MS_MAX if ttl_s <= SHORT_LEASE_TTL_MS_MAX / 1_000 else LEASE_TTL_MS_MAX
        key = asyncio.get_running_loop(), length_s, end_s, ttl_ms_max
        slot = self._slots.get(key)
        if slot is None:
            for old in list(self._slots):
                loop, _, old_end_s, _ = old
                if loop.is_closed() or old_end_s < now_s:
                    self._slots.pop(old, None)
            ids = _shared_ids(client, length_s, end_s, is_long=ttl_ms_max == LEASE_TTL_MS_MAX)
            slot = _Slot(length_s, end_s, ttl_ms_max, ids)
            self._slots[key] = slot
        return slot

    def _assign_lease(self, client: BaseClient, slot: _Slot) -> asyncio.Task[_Lease]:
        """Count a put against the slot's lease. Return the task that finds or grants that lease."""
        if slot.lease is None or not slot.puts_left or _has_failed(slot.lease):
            slot.lease = client._spawn(self._find_lease(client, slot), "raftstate-expiring")
            slot.lease.add_done_callback(_has_failed)  # marks its error as seen, in case no put waits
            slot.puts_left = slot.puts_left or next(slot.sizes)
        slot.puts_left -= 1
        return slot.lease

    async def _find_lease(self, client: BaseClient, slot: _Slot) -> _Lease:
        for lease_id in islice(slot.ids, IDS_TRIED_MAX):
            try:
                return await self._grant(client, slot, lease_id)
            except FailedPreconditionError:  # another client was first
                lease = await self._join(client, slot, lease_id)
            if lease is not None:
                return lease
        return await self._grant(client, slot, 0)

    async def _grant(self, client: BaseClient, slot: _Slot, lease_id: int) -> _Lease:
        # The leases of a slot end at different times, so that other writes get in between.
        end_s = slot.end_s + slot.length_s * random.uniform(0.35, 0.85)
        ttl_ms = min(max(math.ceil((end_s - self._now_s()) * 1_000), LEASE_TTL_MS_MIN), slot.ttl_ms_max)
        granted = await client._execute(GrantLease(lease_id, ttl_ms), None, first=True)
        return _Lease(granted.id, granted.ttl_ms == slot.ttl_ms_max)

    async def _join(self, client: BaseClient, slot: _Slot, lease_id: int) -> _Lease | None:
        """Return another client's lease; None: it ends at the wrong time, as when the clocks differ."""
        asked_s = self._now_s()
        try:
            status = await client._read(TIME_TO_LIVE, lease_pb2.LeaseTimeToLiveRequest(id=lease_id), None)
        except LeaseNotFoundError:
            return None
        spare_s = asked_s + status.remaining_ms / 1_000 - slot.end_s
        is_longest = status.ttl_ms == slot.ttl_ms_max
        lasts_long_enough = spare_s >= slot.length_s / 4 or is_longest
        ends_near_slot = abs(spare_s) <= slot.length_s
        if lasts_long_enough and ends_near_slot:
            return _Lease(lease_id, is_longest)
        return None


async def _usable_lease(client: BaseClient, finding: asyncio.Task[_Lease], timeout: Timeout) -> int | None:
    """Return the id of the lease that a task has found; None: the store did not answer in time."""
    if not finding.done():
        return None
    if finding.cancelled():
        raise ClosedError("the client was closed")
    try:
        error = finding.exception()
        if isinstance(error, RaftstateError):
            raise copy(error)  # the slot keeps the original, whose traceback must not get the caller's value
        lease = finding.result()
        if lease.is_longest:
            await client._execute(RenewLease(lease.id), timeout)
    except _NO_ANSWER:
        return None
    return lease.id


def _shared_ids(client: BaseClient, length_s: float, end_s: float, *, is_long: bool) -> Iterator[int]:
    """Return the ids that all clients with this token try for a slot. Users can't use each other's leases.

    `is_long`: the slot is for TTLs over a day. It has other ids, because a day's lease would end early.

    On an etcd, clients share no leases. It has no limit on their number, and it reports a lease's remaining
    time only together with all its keys.
    """
    if length_s == SLOT_S_MIN or not engine_of(client.endpoints).has("history"):
        return iter(())
    name = f"{'long ' if is_long else ''}{length_s} {end_s} {client._token.read()}"
    slot = hashlib.sha256(name.encode()).digest()
    return (int.from_bytes(hashlib.sha256(b"%b%d" % (slot, n)).digest()[:8]) >> 1 for n in count())


def _has_failed(task: asyncio.Task[_Lease]) -> bool:
    return task.done() and (task.cancelled() or task.exception() is not None)
