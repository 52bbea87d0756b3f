"""Writes the rows of a restore into a running store, unchanged, and counts the outcomes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field

from msgspec.structs import replace

from raftstate.admin.expiring_keys import NewLeases
from raftstate.client import AsyncClient, Put, where
from raftstate.encryption.key_rows import KEYS, SWEPT
from raftstate.encryption.sealing import ID, is_sealed
from raftstate.errors import InvalidArgumentError, LeaseNotFoundError, NeededKeyMissingError
from raftstate.models.base.change import batches
from raftstate.models.base.records import earlier_ms
from raftstate.models.base.store import Row
from raftstate.protocol import wrapped_keys
from raftstate.protocol.limits import key_bytes_max

KEYS_AT_ONCE = 500
BYTES_AT_ONCE = 8 << 20


@dataclass(slots=True)
class RestoredKeys:
    """The result of a restore into a running store. The first eight count keys.

    Attributes:
        written: were written.
        present: skipped, because the store has the key or its object.
        leased: skipped, because a process held them, as it does a lock.
        expired: skipped, because their time is over.
        encryption_keys_left_out: the rows of the key file that another store did not get.
        without_key: skipped, because the store lacks their encryption key.
        in_clear: written in clear into an encrypted store.
        not_needed: skipped, because the store rebuilds them, or they were left over from a delete.
        things_written, things_present: jobs, conversations and so on that came back, and that stayed.
        jobs_stopped: the jobs among those that came back dead, because they may have finished since.
        sessions_ended: web sessions that were left out, because they may have ended since.
        failed: says what was asked for and did not come back, and why.
    """

    written: int = 0
    present: int = 0
    leased: int = 0
    expired: int = 0
    encryption_keys_left_out: int = 0
    without_key: int = 0
    in_clear: int = 0
    not_needed: int = 0
    things_written: int = 0
    things_present: int = 0
    jobs_stopped: int = 0
    sessions_ended: int = 0
    failed: list[str] = field(default_factory=list)


LeaseEnd = Callable[[bytes, int], Awaitable[int]]
"""Tells when a key's lease ends in the source; see `RunningLeases.end_ms`."""


@dataclass(eq=False)
class RowWriter:
    """Writes through a `client` without keys."""

    client: AsyncClient
    done: RestoredKeys
    lease_end: LeaseEnd
    overwrite: bool = False
    is_encrypted: bool = False

    def __post_init__(self) -> None:
        self._leases = NewLeases(self.client)

    def put_of(self, row: Row) -> Put:
        """Return the put of a row.

        The put of a sealed value `needs` its encryption key. Otherwise a forgotten owner's row could come
        back after the sweep: readers would not see it, but compares would.
        """
        if not self.is_encrypted or row.key == SWEPT:
            return Put(row.key, row.value, lease=row.lease)
        needs = KEYS + row.value[ID] if is_sealed(row.value) else wrapped_keys.REQUIRED
        return Put(row.key, row.value, lease=row.lease, needs=needs)

    def count_if_clear(self, row: Row) -> None:
        """Count a written row that the store's clients will refuse."""
        self.done.in_clear += self.is_encrypted and row.key != SWEPT and not is_sealed(row.value)

    async def write_each(self, rows: Iterable[Row]) -> None:
        """Write rows one by one, in their order."""
        for batch in batches(rows, KEYS_AT_ONCE, BYTES_AT_ONCE, lambda row: len(row.key) + len(row.value)):
            for row in batch:
                self._check_key(row.key)
            ends_ms = [await self.lease_end(row.key, row.lease) if row.lease else 0 for row in batch]
            await asyncio.gather(*map(self._write, batch, ends_ms))

    async def _write(self, row: Row, end_ms: int) -> None:
        """Write a row. One with a lease gets a new one, which ends at the same time."""
        if not row.lease:
            await self.write_together([row], row.key)
        elif end_ms <= earlier_ms(self.client):
            self.done.expired += 1
        elif not self.overwrite and await self.client.get(row.key) is not None:
            self.done.present += 1  # no lease is granted in vain
        else:
            lease = await self._leases.ending_at(end_ms)
            try:
                await self.write_together([replace(row, lease=lease)], row.key)
            except LeaseNotFoundError:
                self.done.expired += 1

    def _check_key(self, key: bytes) -> None:
        """Other clients of an etcd can write longer keys than ours."""
        bytes_max = key_bytes_max(key)
        if len(key) > bytes_max:
            raise InvalidArgumentError(
                f"the key {key[:60]!r}... has {len(key)} bytes, and the limit is {bytes_max}. Rename it,"
                f" and run this again. Keys copied so far: {self.done.written:,}",
                field="key",
            )

    async def write_together(self, rows: list[Row], key: bytes) -> None:
        """Write rows in one commit. Without `overwrite`, do so only if the key is missing."""
        compares = () if self.overwrite else (where(key).missing(),)
        try:
            answer = await self.client.txn().when(*compares).then(*map(self.put_of, rows)).commit()
        except NeededKeyMissingError:
            self.done.without_key += len(rows)
            return
        if not answer.succeeded:
            self.done.present += len(rows)
            return
        self.done.written += len(rows)
        for row in rows:
            self.count_if_clear(row)
