"""Lets keys with a lease keep the time that they have left, when they are copied into another store.

A store can't tell a lease that `ttl=` has granted from one that a program holds. So both are copied, and the
keys of a program that is gone end as after its crash. Times are in ms since 1970.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from itertools import repeat

from raftstate.client import AsyncClient
from raftstate.client.api.expiring import PUTS_PER_LEASE
from raftstate.client.connection.engine import engine_of
from raftstate.errors import LeaseNotFoundError, PermissionDeniedError
from raftstate.models.base.records import earlier_ms, later_ms
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import format_key
from raftstate.protocol.limits import LEASE_TTL_MS_MAX, LEASE_TTL_MS_MIN

_MODELS = b"\x07"
_STEPS = 256
"""Ends are rounded up by at most this fraction of the time left, so that a copy needs few leases."""


def is_held(key: bytes, lease: int) -> bool:
    """Return whether a key with a lease is a lock's or a model's. A copy would only keep others waiting."""
    return key.startswith(_MODELS) or key.endswith((b"/%016x" % lease, b"/%x" % lease))


class RunningLeases:
    """Asks a running store when its leases end."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._ends_ms: dict[int, int] = {}

    async def end_ms(self, key: bytes, lease: int) -> int:
        """Return when a key's lease ends; 0: it has ended. Raises `PermissionDeniedError` if it is hidden."""
        if lease not in self._ends_ms:
            self._ends_ms[lease] = await self._ask(key, lease)
        return self._ends_ms[lease]

    async def _ask(self, key: bytes, lease: int) -> int:
        client = self._client
        try:
            status = await client.lease(id=lease).time_to_live()
        except LeaseNotFoundError:
            pair = await client.get(key) if engine_of(client.endpoints).has("users") else None
            if pair is None or pair.lease != lease:
                return 0
            raise PermissionDeniedError(
                f"the key {format_key(key)} has another user's lease. To copy it, use a token with the right"
                " `r` for all keys, or `rw` if the nodes run 0.8.0"
            ) from None
        return later_ms(client) + math.ceil(status.remaining_s * 1_000)


class NewLeases:
    """Grants the leases of a copy's keys. Nobody renews them."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._ids: dict[int, Iterator[int]] = {}
        """For each end, the id of its lease, once for each key that it still takes."""
        self._one_at_a_time = asyncio.Lock()

    async def ending_at(self, end_ms: int) -> int:
        """Return the id of a lease for one key. It ends at this time, or a little later."""
        step_ms = 1 << (max(0, end_ms - earlier_ms(self._store)) // _STEPS >> 1).bit_length()
        end_ms += -end_ms % step_ms
        async with self._one_at_a_time:
            for lease_id in self._ids.get(end_ms, ()):
                return lease_id
            ttl_ms = min(max(end_ms - earlier_ms(self._store), LEASE_TTL_MS_MIN), LEASE_TTL_MS_MAX)
            lease = await self._store.lease(ttl_ms / 1_000, give_up=False).grant()
            self._ids[end_ms] = repeat(lease.id, PUTS_PER_LEASE - 1)
            return lease.id
