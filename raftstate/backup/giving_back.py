"""Copies keys from a backup into a running cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from raftstate import wrapped_keys
from raftstate.backup.catalog import Catalog
from raftstate.backup.keeping_keys import has_had_keys
from raftstate.backup.layout import Record
from raftstate.backup.reading import Selection, read_parts
from raftstate.backup_note import PREFIX
from raftstate.client import AsyncClient, Put, where
from raftstate.errors import PermissionDeniedError

_BATCH_KEYS = 500
_BATCH_BYTES = 8 << 20


@dataclass(slots=True)
class GivenBack:
    """Counts of keys: `written`, skipped because they are `present` in the cluster or were `leased`.

    `encryption_keys_left_out`: the rows of the key file that another cluster did not get.
    """

    written: int = 0
    present: int = 0
    leased: int = 0
    encryption_keys_left_out: int = 0


async def give_back(
    client: AsyncClient, catalog: Catalog, selection: Selection, prefix: bytes, *, overwrite: bool
) -> GivenBack:
    """Write the keys with a prefix to the cluster, with the values that they had at a revision.

    Keys with a lease are skipped: their owners are gone, or have put them again. Keys in which the cluster
    stores notes about its own backups are skipped, too. For encryption keys, see `_give_keys`.

    Args:
        client: a client of the cluster.
        catalog: the catalog of the backup.
        selection: the chain and the revision to copy from.
        prefix: the prefix of the keys; an empty one matches all.
        overwrite: also replace keys that exist in the cluster.

    Raises:
        DataLossError: a part of the backup is missing or damaged; nothing was written.
        RaftstateError: as `AsyncClient.put`. Some keys may have been written; call again to copy the rest.
    """
    # First find the last change of each key that was changed after the base. The other keys are not
    # remembered, because there may be too many for the memory.
    latest: dict[bytes, int] = {}
    for part in read_parts(catalog, selection):
        latest |= {
            record.key: record.mod_revision
            for record in part.records
            if record.mod_revision > selection.chain.base_revision and record.key.startswith(prefix)
        }
    done = GivenBack()
    await _give_keys(client, selection, prefix, done)
    needs = await _needed_key(client)
    for part in read_parts(catalog, selection):
        wanted = [
            record
            for record in part.records
            if record.key.startswith(prefix)
            and latest.get(record.key, record.mod_revision) == record.mod_revision
        ]
        for records in _batches(record for record in wanted if record.version):
            await _write(client, records, done, overwrite=overwrite, needs=needs)
    return done


async def _needed_key(client: AsyncClient) -> bytes | None:
    """Return a key for the puts to need, if the store is encrypted. It refuses all other puts then."""
    try:
        return None if await client.get(wrapped_keys.REQUIRED) is None else wrapped_keys.REQUIRED
    except PermissionDeniedError:
        return None  # users of a plain store have no reason to have this right


async def _give_keys(client: AsyncClient, selection: Selection, prefix: bytes, done: GivenBack) -> None:
    """Copy the key file's rows, if the prefix covers them, into a cluster that lost them or never had them.

    It must have no other keys. Otherwise they could bring back a key that was forgotten since, or mix the
    keys of two stores.
    """
    keys, is_covered = selection.keys, wrapped_keys.PREFIX.startswith(prefix)
    if keys is None:
        return
    try:
        present = {pair.key: pair.value async for pair in client.scan(prefix=wrapped_keys.PREFIX)}
        if present and await has_had_keys(client, keys.place_id, keys.revision):
            return  # it has all keys that were not forgotten
    except PermissionDeniedError:
        if is_covered:
            raise
        return  # a user may restore the keys of one prefix without the right to read others
    saved = {record.key: record.value for record in keys.records}
    lacking = [record for record in keys.records if record.key not in present]
    if not is_covered or not present.items() <= saved.items():
        done.encryption_keys_left_out = len(lacking)
        return
    for records in _batches(lacking):
        await _write(client, records, done, overwrite=False, needs=None)


def _batches(records: Iterable[Record]) -> Iterator[list[Record]]:
    batch: list[Record] = []
    size = 0
    for record in records:
        batch.append(record)
        size += len(record.value)
        if len(batch) == _BATCH_KEYS or size >= _BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


async def _write(
    client: AsyncClient, records: Sequence[Record], done: GivenBack, *, overwrite: bool, needs: bytes | None
) -> None:
    done.leased += sum(record.lease != 0 for record in records)
    free = [each for each in records if not each.lease and not each.key.startswith(PREFIX)]
    if overwrite:
        await asyncio.gather(*(client.put(record.key, record.value, needs=needs) for record in free))
        done.written += len(free)
        return
    txns = [
        client.txn()
        .when(where(record.key).missing())
        .then(Put(record.key, record.value, needs=needs))
        .commit()
        for record in free
    ]
    written = sum(result.succeeded for result in await asyncio.gather(*txns))
    done.written += written
    done.present += len(free) - written
