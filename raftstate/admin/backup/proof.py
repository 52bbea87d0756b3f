"""Proves that a backup comes from the store's own history, and that it lacks no key.

A store that goes back to an old copy keeps its id, and gives out the same revisions again. It may even repeat
the same writes. So only a random value can tell the two histories apart. A backup puts one, a history marker,
into the key of its own lock. Then it reads the store up to the marker's revision, checks that the marker is
still there, and saves it with the chain. A store whose history has that marker has everything before it, too.
"""

from __future__ import annotations

import asyncio
import secrets

from raftstate.admin.backup.layout import Chain, HistoryMarker
from raftstate.client import AsyncClient, AsyncLock, KeyValue, Put, where
from raftstate.errors import LockLostError
from raftstate.protocol import wrapped_keys
from raftstate.protocol.backup_note import LAST_KEY, PREFIX
from raftstate.protocol.requests import interval_to_read
from raftstate.server.machine.types import BIRTH_SINCE

LOCKS_PREFIX = PREFIX + b"lock/"
_BIRTH_POLLS = 100
_BIRTH_POLL_S = 0.05
"""A new cluster takes writes at once, but gets its founding id only with its leader's next heartbeat."""


class Markers:
    """The markers of one holder of a location's lock. `location`: its name, for messages."""

    def __init__(self, client: AsyncClient, lock: AsyncLock, location: str) -> None:
        self._client = client
        self._lock = lock
        self._location = location
        self._run = secrets.token_hex(8)
        """The prefix of all markers that this object puts."""
        self._revision = lock.token
        """The revision of the latest marker. No other program writes the lock's key."""
        self._one_at_a_time = asyncio.Lock()

    async def put(self) -> HistoryMarker:
        """Put a new marker, if the store still has the previous one. Raises as `confirm`.

        Its revision is above those of all writes that were acknowledged before.
        """
        async with self._one_at_a_time:
            pair = await self.confirm()
            value = self._run + secrets.token_hex(8)
            has_previous = where(pair.key).mod_revision >= self._revision
            put = Put(pair.key, value.encode(), lease=pair.lease)
            result = await self._client.txn().when(self._lock.held(), has_previous).then(put).commit()
            if not result.succeeded:
                raise self._lost()
            self._revision = result.revision
            return HistoryMarker(pair.key.decode(), value, result.revision)

    async def confirm(self) -> KeyValue:
        """Return the lock's pair. Raises `LockLostError` if the lock or the latest marker is gone.

        `AsyncLock.check` alone is not enough: it relies on this machine's clock, which stops while a virtual
        machine is paused.
        """
        self._lock.check()
        revision = self._revision  # another task may put a marker during the read
        pair = await self._client.get(self._lock.key)
        if pair is None or pair.create_revision != self._lock.token or pair.mod_revision < revision:
            raise self._lost()
        return pair

    async def why_unproven(self, chain: Chain) -> str:
        """Return why a chain can't be continued. Empty: it comes from this store's history.

        Raises `OutOfRangeError` if the chain's marker is compacted.
        """
        mark = chain.mark
        if mark is None:
            return "does not record whether it is of this store's past"
        if mark.value.startswith(self._run):
            return ""  # each later marker has proven it
        if mark.revision < self._revision:
            pair = await self._client.get(mark.key, revision=mark.revision)
            if pair is not None and pair.value == mark.value.encode():
                return ""
        return "is not of this store's past: the store went back to an old copy of its data"

    def _lost(self) -> LockLostError:
        return LockLostError(
            f"another backup may be writing to {self._location} by now, or the store went back to an old copy"
            " of its data; run the backup again"
        )


def location_id_of(mark: HistoryMarker) -> str:
    """Return the id of the location for which a marker was put. The lock is named after it."""
    return mark.key.removeprefix(LOCKS_PREFIX.decode()).partition("/")[0]


async def read_birth(client: AsyncClient) -> int:
    """Return the cluster's founding id; 0: its engine or its machine version has none, or it doesn't come."""
    # A node that is behind may not know the founding id. The node that answers this read does.
    await client.get(LAST_KEY)
    for _ in range(_BIRTH_POLLS):
        nodes = await client.status()
        birth = max(node.birth for node in nodes)
        if birth or all(node.machine_version < BIRTH_SINCE for node in nodes):
            return birth
        await asyncio.sleep(_BIRTH_POLL_S)
    return 0


async def count_keys(client: AsyncClient, revision: int) -> int:
    """Return the store's own count of the keys that a chain must have at a revision: all but wrapped keys."""
    start, end = interval_to_read(None, None, wrapped_keys.PREFIX)
    before = await client.range(end=start, revision=revision, count_only=True)
    after = await client.range(start=end, revision=revision, count_only=True)
    return before.count + after.count
