"""Copies objects and keys into a running store, from a backup or from another running store.

An object, such as a job or a conversation, is copied with all its rows; see `models.objects`.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import chain
from typing import NamedTuple

from raftstate._util.logs import hiding_logger
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.endings import JOBS, SESSIONS, Endings
from raftstate.admin.backup.into.restore_objects import ObjectRestorer
from raftstate.admin.backup.into.restore_sealed import NEEDS_KEYS, SealedRestorer
from raftstate.admin.backup.into.revisions import raise_revision
from raftstate.admin.backup.into.row_writer import RestoredKeys, RowWriter
from raftstate.admin.backup.key_file_writer import has_had_keys
from raftstate.admin.backup.layout import BackupRecord, Chain
from raftstate.admin.backup.lease_ends import LeaseEnds
from raftstate.admin.backup.pending import to_record
from raftstate.admin.backup.reader import Selection, read_segments
from raftstate.admin.backup.saved_rows import SavedRows, SavedStore
from raftstate.admin.expiring_keys import RunningLeases
from raftstate.admin.loss import check_for_loss
from raftstate.client import AsyncClient, Client
from raftstate.client.connection.engine import engine_of
from raftstate.encryption.key_rows import FORGOTTEN, KEYS, ROOT
from raftstate.errors import (
    ConfigError,
    FailedPreconditionError,
    PermissionDeniedError,
    ResourceExhaustedError,
)
from raftstate.models.base.store import Row, Store, load_keys
from raftstate.models.base.tuples import pack
from raftstate.models.maintenance.langgraph_lists import force_checks
from raftstate.models.objects.kinds import WebSessions
from raftstate.models.objects.registry import PREFIXES, Objects
from raftstate.protocol import wrapped_keys

log = hiding_logger(__name__)

_MODEL_PREFIXES = tuple(pack((prefix,)) for prefix in PREFIXES)
_LOGS = pack(("log",))


class Choice(NamedTuple):
    """Narrows a restore to the objects with these `names`, as KIND:NAME, or to what an `owner` has."""

    names: tuple[str, ...] = ()
    owner: str | None = None


EVERYTHING = Choice()


class _Source(NamedTuple):
    """The pairs of a revision. `follow` finds out what has become of their jobs and sessions."""

    records: Iterable[BackupRecord]
    revision: int
    follow: Callable[[Endings], Awaitable[None]]


async def restore_into(
    client: AsyncClient,
    catalog: Catalog,
    selection: Selection,
    prefix: bytes,
    *,
    overwrite: bool,
    choice: Choice = EVERYTHING,
    with_keys: Store | None = None,
    raises_revision: bool = False,
) -> RestoredKeys:
    """Write the keys with a prefix to the cluster, as they were at a revision.

    If a key belongs to an object, such as a job or a chat, the whole object is restored.

    Keys with a lease keep the time that they have left. Locks are skipped, and so are the cluster's notes
    about its own backups. What has ended since stays so; see `endings`. For encryption keys, see
    `_restore_encryption_keys`.

    Args:
        client: a client of the cluster that passes values on as they are stored.
        catalog: the catalog of the backup.
        selection: the chain and the revision to copy from.
        prefix: the prefix of the keys; an empty one matches all.
        overwrite: also replace objects and keys that exist in the cluster.
        choice: restore only these objects.
        with_keys: a client of the same cluster with the master keys, if there are any.
        raises_revision: first raise the cluster's revision above the backup's newest; see `revisions`.

    Raises:
        DataLossError: a segment of the backup is missing or damaged; nothing was written.
        FailedPreconditionError: the objects can't be identified without the master keys, or the revision
            can't be raised; nothing was written.
        RaftstateError: as `AsyncClient.put`. Some keys may have been written; call again to copy the rest.
    """
    leases = LeaseEnds(selection.revision)
    for _ in read_segments(catalog, selection, leases=leases):  # find damage before anything is written
        pass

    async def lease_end(_key: bytes, lease: int) -> int:
        return leases.end_ms(lease)

    async def follow(endings: Endings) -> None:
        endings.read_backup(catalog)
        if endings.has_open:
            is_origin = await _is_origin(client, selection.chain)
            is_partial = bool(prefix) or choice != EVERYTHING
            if is_origin or (is_partial and await _has_had_keys(client)):
                await endings.read_store(client, is_origin=is_origin)

    writer = RowWriter(client, RestoredKeys(), lease_end)
    if raises_revision:
        newest = max(chain.last for chain in (selection.chain, *catalog.chains()))
        await raise_revision(client, newest)
    if selection.keys is not None:
        key_file = selection.keys.location_id, selection.keys.revision
        await _restore_encryption_keys(writer, selection.keys.records, prefix, choice, key_file)
    prefixes = _prefixes_to_read(prefix)
    segments = read_segments(catalog, selection)
    wanted = (record for segment in segments for record in segment.records if record.key.startswith(prefixes))
    await _write_all(
        await _for_data(writer, overwrite),
        _Source(wanted, selection.revision, follow),
        prefix,
        choice,
        with_keys,
    )
    return writer.done


async def copy_into(
    client: AsyncClient,
    source: Client,
    revision: int,
    prefix: bytes,
    *,
    overwrite: bool,
    choice: Choice = EVERYTHING,
    with_keys: Store | None = None,
    raises_revision: bool = False,
) -> RestoredKeys:
    """Like `restore_into`, but read the keys from a running store of any engine, as of a revision.

    Both clients must pass values on as they are stored. Raises as `AsyncClient.put`, and `OutOfRangeError` if
    the source compacts that revision.
    """
    await check_for_loss(source._async)

    async def follow(endings: Endings) -> None:
        await endings.read_history(source._async, JOBS, SESSIONS)

    writer = RowWriter(client, RestoredKeys(), RunningLeases(source._async).end_ms)
    if raises_revision:
        newest = source.range(limit=1, keys_only=True, skip_count=True).revision
        await raise_revision(client, newest)
    # Like a backup, it takes the present encryption keys. An older one may have been forgotten since.
    keys = list(map(to_record, source.scan(prefix=wrapped_keys.PREFIX)))
    if keys:
        await _restore_encryption_keys(writer, keys, prefix, choice, None)
    pairs = (
        pair for each in _prefixes_to_read(prefix) for pair in source.scan(prefix=each, revision=revision)
    )
    wanted = (to_record(pair) for pair in pairs if not pair.key.startswith(wrapped_keys.PREFIX))
    await _write_all(
        await _for_data(writer, overwrite), _Source(wanted, revision, follow), prefix, choice, with_keys
    )
    return writer.done


async def _is_origin(client: AsyncClient, chain: Chain) -> bool:
    """Return whether a backup is of this store."""
    if not engine_of(client.endpoints).has("history"):
        return False
    nodes = await client.status()
    return any(node.cluster_id == chain.cluster_id and chain.birth in (0, node.birth) for node in nodes)


async def _has_had_keys(client: AsyncClient) -> bool:
    try:
        return (await client.range(prefix=JOBS, limit=1, keys_only=True, skip_count=True)).revision > 1
    except PermissionDeniedError:
        return True


def _prefixes_to_read(prefix: bytes) -> tuple[bytes, ...]:
    """Return the prefixes to read. An object has rows under several prefixes."""
    if prefix.startswith(_MODEL_PREFIXES):
        return _MODEL_PREFIXES
    others = tuple(key_prefix for key_prefix in _MODEL_PREFIXES if not key_prefix.startswith(prefix))
    return (prefix,) if others == _MODEL_PREFIXES else (prefix, *others)


async def _for_data(writer: RowWriter, overwrite: bool) -> RowWriter:
    """Return the writer for all that follows the encryption keys."""
    is_encrypted = await _has_key_row(writer.client, wrapped_keys.REQUIRED)
    return replace(writer, overwrite=overwrite, is_encrypted=is_encrypted)


async def _has_key_row(client: AsyncClient, key: bytes) -> bool:
    try:
        return await client.get(key) is not None
    except PermissionDeniedError:
        return False  # users of a plain store have no reason to have this right


async def _write_all(
    writer: RowWriter, source: _Source, prefix: bytes, choice: Choice, with_keys: Store | None
) -> None:
    client = writer.client
    try:
        with closing(SavedRows(Objects(client), prefix)) as saved:
            for record in source.records:
                saved.apply(record)
            if choice == EVERYTHING:
                writer.done.leased = saved.count_leased()
            if not await _check_encryption_keys(writer, saved):
                return
            endings = Endings(saved, Objects(client), source.revision)
            await source.follow(endings)
            await _drop_sessions(writer, saved, endings, choice)
            if choice == EVERYTHING and not saved.objects():
                await writer.write_each(chain(saved.standalone_rows(), saved.unhandled_rows()))
            elif with_keys is not None and await _has_master_keys(with_keys, client):
                await _write_objects(writer, saved, endings, with_keys, prefix, choice)
            elif writer.is_encrypted or saved.key_ids():
                if choice != EVERYTHING:
                    raise FailedPreconditionError(f"nothing was restored: choosing objects {NEEDS_KEYS}")
                await SealedRestorer(saved, writer, endings).restore(prefix)
            else:
                await _write_objects(writer, saved, endings, client, prefix, choice)
        await force_checks(client)
    except sqlite3.OperationalError as error:
        raise ResourceExhaustedError(
            f"the restore can't use its temporary file: {error}. Set TMPDIR to a folder with more room"
        ) from error


async def _drop_sessions(writer: RowWriter, saved: SavedRows, endings: Endings, choice: Choice) -> None:
    for session in endings.sessions:
        saved.drop(session)
        if choice == EVERYTHING and not await WebSessions(writer.client).exists(session.path):
            writer.done.sessions_ended += 1


async def _has_master_keys(with_keys: Store, client: AsyncClient) -> bool:
    if not with_keys.encryption or not await _has_key_row(client, ROOT):
        return False
    try:
        await load_keys(with_keys, None)
    except ConfigError as error:  # they may be meant for another store
        log.warning("restoring without master keys: %s", error.message)
        return False
    return True


async def _check_encryption_keys(writer: RowWriter, saved: SavedRows) -> bool:
    """Drop the rows of forgotten owners. Return whether the store has the encryption keys of all others."""
    done = writer.done
    counts = saved.key_ids()
    if not counts or not (writer.is_encrypted or done.encryption_keys_left_out):
        return True
    present = {pair.key async for pair in writer.client.scan(prefix=wrapped_keys.PREFIX, keys_only=True)}
    missing = {id for id in counts if KEYS + id not in present}
    saved.drop_sealed_by(missing)
    done.without_key += sum(counts[id] for id in missing)
    unreadable = sum(counts[id] for id in missing if FORGOTTEN + id not in present)
    if unreadable:
        done.failed.append(
            f"everything: this store lacks the encryption keys of {unreadable:,} values. Restore with"
            ' --prefix "" into a new store that no program with master keys has opened'
        )
    return not unreadable


async def _write_objects(
    writer: RowWriter, saved: SavedRows, endings: Endings, store: Store, prefix: bytes, choice: Choice
) -> None:
    is_fresh = not prefix and choice == EVERYTHING and not await _has_objects(writer.client)
    restorer = ObjectRestorer(saved, writer, store, endings, is_fresh=is_fresh)
    objects = await restorer.choose(*choice)
    if choice == EVERYTHING:
        await writer.write_each(saved.standalone_rows())  # first, since the limits of queues are among them
    elif not choice.names:
        source = SavedStore(saved, store)
        owned = []
        for row in saved.standalone_rows():
            opened = await source.get(row.key)
            if opened is not None and opened.owner == choice.owner:
                owned.append(row.key)
        await writer.write_each(saved.rows_of(owned))
        if not objects and not owned:
            writer.done.failed.append(f"owner {choice.owner}: has nothing at this revision, or was forgotten")
    await restorer.restore(objects)
    if is_fresh:  # a later release may keep logs for objects that this one doesn't know
        logs = [row.key for row in saved.unhandled_rows() if row.key.startswith(_LOGS)]
        await writer.write_each(saved.rows_of(logs))
        saved.mark_handled(logs)
    if choice == EVERYTHING:
        writer.done.not_needed = sum(1 for _ in saved.unhandled_rows())


async def _has_objects(client: AsyncClient) -> bool:
    for prefix in _MODEL_PREFIXES:
        if (await client.range(prefix=prefix, limit=1, keys_only=True, skip_count=True)).kvs:
            return True
    return False


async def _restore_encryption_keys(
    writer: RowWriter,
    keys: Sequence[BackupRecord],
    prefix: bytes,
    choice: Choice,
    key_file: tuple[str, int] | None,
) -> None:
    """Copy the encryption keys into a cluster that lacks them, if the prefix covers them.

    The cluster must have no other encryption keys. Otherwise the copy could bring back a forgotten key, or
    mix the keys of two stores. `key_file`: the id of the backup's location, and the revision of its key file;
    None: the keys come from a running store.
    """
    client = writer.client
    is_covered = choice == EVERYTHING and wrapped_keys.PREFIX.startswith(prefix)
    try:
        present = {pair.key: pair.value async for pair in client.scan(prefix=wrapped_keys.PREFIX)}
        if present and key_file and await has_had_keys(client, *key_file):
            return  # it has all keys that were not forgotten
    except PermissionDeniedError:
        if is_covered:
            raise
        return  # a user may restore the keys of one prefix without the right to read others
    saved = {record.key: record.value for record in keys}
    missing = [record for record in keys if record.key not in present]
    if not is_covered or not present.items() <= saved.items():
        writer.done.encryption_keys_left_out = len(missing)
        return
    await writer.write_each(Row(each.key, each.value, 0, 0, 1) for each in missing)
