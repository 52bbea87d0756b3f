"""Copies keys into a running store, from a backup or from another running store."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from tempfile import SpooledTemporaryFile

from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.key_file_writer import has_had_keys
from raftstate.admin.backup.layout import BackupRecord
from raftstate.admin.backup.pending import to_record
from raftstate.admin.backup.reader import Selection, read_parts
from raftstate.client import AsyncClient, Client, Put, where
from raftstate.encryption.key_rows import KEYS, SWEPT
from raftstate.encryption.sealing import ID, is_sealed
from raftstate.errors import InvalidArgumentError, NeededKeyMissingError, PermissionDeniedError
from raftstate.models.base.index.rows import CHECKED
from raftstate.models.base.ttl import WRITTEN
from raftstate.models.base.tuples import pack, unpack
from raftstate.models.maintenance.langgraph_expiry import INDEX as THREAD_INDEX
from raftstate.models.workflow.expiry import INDEX as WORKFLOW_INDEX
from raftstate.protocol import wrapped_keys
from raftstate.protocol.backup_note import PREFIX

_BATCH_KEYS = 500
_BATCH_BYTES = 8 << 20
_OF_WORKFLOWS = tuple(pack((kind,)) for kind in ("workflow", "workflow events", "log"))
"""The keys of logs don't tell which of them hold events."""
_HELD_BYTES = 64 << 20
"""Further rows that wait for their turn go to a temporary file."""


@dataclass(slots=True)
class RestoredKeys:
    """Counts of keys: `written`, skipped because they are `present` in the cluster or were `leased`.

    `encryption_keys_left_out`: the rows of the key file that another cluster did not get. For an encrypted
    cluster, `without_key`: skipped because it lacks their encryption key; `in_clear`: written in clear.
    """

    written: int = 0
    present: int = 0
    leased: int = 0
    encryption_keys_left_out: int = 0
    without_key: int = 0
    in_clear: int = 0


async def restore_into(
    client: AsyncClient, catalog: Catalog, selection: Selection, prefix: bytes, *, overwrite: bool
) -> RestoredKeys:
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
    done = RestoredKeys()
    if (keys := selection.keys) is not None:
        await _give_keys(client, keys.records, prefix, done, (keys.place_id, keys.revision))
    wanted = (
        record
        for part in read_parts(catalog, selection)
        for record in part.records
        if record.version
        and record.key.startswith(prefix)
        and latest.get(record.key, record.mod_revision) == record.mod_revision
    )
    await _write_all(client, wanted, done, overwrite=overwrite)
    return done


async def copy_into(
    client: AsyncClient, source: Client, revision: int, prefix: bytes, *, overwrite: bool
) -> RestoredKeys:
    """Like `restore_into`, but read the keys from a running store of any engine, as of a revision.

    Both clients must pass values on as they are stored. Raises as `AsyncClient.put`, and `OutOfRangeError` if
    the source compacts that revision.
    """
    done = RestoredKeys()
    # Like a backup, it takes the present encryption keys. An older one may have been forgotten since.
    if keys := list(map(to_record, source.scan(prefix=wrapped_keys.PREFIX))):
        await _give_keys(client, keys, prefix, done, None)
    pairs = source.scan(prefix=prefix, revision=revision)
    wanted = (to_record(pair) for pair in pairs if not pair.key.startswith(wrapped_keys.PREFIX))
    await _write_all(client, wanted, done, overwrite=overwrite)
    return done


async def _write_all(
    client: AsyncClient, wanted: Iterable[BackupRecord], done: RestoredKeys, *, overwrite: bool
) -> None:
    is_encrypted = await _is_encrypted(client)
    for records in _batches(_workflows_in_order(wanted)):
        await _write(client, records, done, overwrite=overwrite, is_encrypted=is_encrypted)
    for index in (WORKFLOW_INDEX, THREAD_INDEX):  # the next list then looks for things that it lacks
        with suppress(PermissionDeniedError):  # `upkeep` finds them
            await client.delete(pack((index, CHECKED)))


def _workflows_in_order(records: Iterable[BackupRecord]) -> Iterator[BackupRecord]:
    """Yield records, those of workflows last, and in the order in which they were written.

    Revisions tell a workflow the order of its steps, which steps and events came before a checkpoint, and
    whether it has expired. But a base has its rows by their keys, and later parts by their last change.
    """
    turns: list[tuple[int, int, int]] = []
    with SpooledTemporaryFile(_HELD_BYTES) as held:
        for record in records:
            if record.key.startswith(_OF_WORKFLOWS):
                turns.append((*_turn_of(record), held.tell()))
                pickle.dump(record, held)
            else:
                yield record
        turns.sort()
        for *_, position in turns:
            held.seek(position)
            yield pickle.load(held)


def _turn_of(record: BackupRecord) -> tuple[int, int]:
    """Return the revision that counts for a row, and its place among the rows of that transaction."""
    try:
        kind = unpack(record.key)[2]
    except (InvalidArgumentError, IndexError):
        kind = None  # a program's own key that only begins alike
    if kind in ("step", "entry", "checkpoint"):
        return record.create_revision, int(kind == "checkpoint")
    return record.mod_revision, 2 if kind == WRITTEN else 0


async def _is_encrypted(client: AsyncClient) -> bool:
    try:
        return await client.get(wrapped_keys.REQUIRED) is not None
    except PermissionDeniedError:
        return False  # users of a plain store have no reason to have this right


async def _give_keys(
    client: AsyncClient,
    keys: Sequence[BackupRecord],
    prefix: bytes,
    done: RestoredKeys,
    key_file: tuple[str, int] | None,
) -> None:
    """Copy the key file's rows, if the prefix covers them, into a cluster that lost them or never had them.

    It must have no other keys. Otherwise they could bring back a key that was forgotten since, or mix the
    keys of two stores. `key_file`: its place's id and its revision; None: the rows come from a store.
    """
    is_covered = wrapped_keys.PREFIX.startswith(prefix)
    try:
        present = {pair.key: pair.value async for pair in client.scan(prefix=wrapped_keys.PREFIX)}
        if present and key_file and await has_had_keys(client, *key_file):
            return  # it has all keys that were not forgotten
    except PermissionDeniedError:
        if is_covered:
            raise
        return  # a user may restore the keys of one prefix without the right to read others
    saved = {record.key: record.value for record in keys}
    lacking = [record for record in keys if record.key not in present]
    if not is_covered or not present.items() <= saved.items():
        done.encryption_keys_left_out = len(lacking)
        return
    for records in _batches(lacking):
        await _write(client, records, done, overwrite=False, is_encrypted=False)


def _batches(records: Iterable[BackupRecord]) -> Iterator[list[BackupRecord]]:
    batch: list[BackupRecord] = []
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
    client: AsyncClient,
    records: Sequence[BackupRecord],
    done: RestoredKeys,
    *,
    overwrite: bool,
    is_encrypted: bool,
) -> None:
    async def write(record: BackupRecord) -> None:
        needs = _needed_key(record) if is_encrypted else None
        try:
            if overwrite:
                await client.put(record.key, record.value, needs=needs)
            else:
                put = Put(record.key, record.value, needs=needs)
                if not (await client.txn().when(where(record.key).missing()).then(put).commit()).succeeded:
                    done.present += 1
                    return
        except NeededKeyMissingError:
            done.without_key += 1
            return
        done.written += 1
        done.in_clear += needs == wrapped_keys.REQUIRED

    done.leased += sum(record.lease != 0 for record in records)
    free = [each for each in records if not each.lease and not each.key.startswith(PREFIX)]
    await asyncio.gather(*map(write, free))


def _needed_key(record: BackupRecord) -> bytes | None:
    """Return the key that a put into an encrypted store needs.

    A sealed value needs its own. So no row of a forgotten owner comes back behind the sweep, where readers
    would not see it, and compares would.
    """
    if is_sealed(record.value):
        return KEYS + record.value[ID]
    return None if record.key == SWEPT else wrapped_keys.REQUIRED
