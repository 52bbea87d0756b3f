"""Creates, lists and rotates a store's keys, for `raftstate keys`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from secrets import token_bytes
from typing import NamedTuple

from msgspec.structs import replace

from raftstate.encryption import key_rows
from raftstate.encryption.forgetting import pages
from raftstate.encryption.key_rows import FORGOTTEN, KEYS, ROOT, Phase, StoredKey, Tombstone
from raftstate.encryption.keyring import KEY_BYTES, checked_name
from raftstate.encryption.keys import KeyCache, Keys
from raftstate.errors import ConflictError
from raftstate.protocol.compare import where
from raftstate.protocol.limits import prefix_interval
from raftstate.protocol.operations import Put
from raftstate.protocol.types import KeyValue


class Listed(NamedTuple):
    """One key in a listing.

    `owner`: empty for the store's own key; None if the key was forgotten. `master`: the name of the master
    key that wraps it. `generations`: its number of secrets. `at_ms`: when it was created or forgotten.
    """

    id: str
    owner: str | None
    master: str | None
    generations: int
    at_ms: int


async def init(keys: Keys) -> Phase:
    """Give a store keys, unless it has some. Return its phase."""
    if await keys.raw.get(ROOT) is None:
        if await keys.is_empty(None):
            await keys.begin("encrypted", None)
        # This does nothing if the store has keys by now. Otherwise it has values, perhaps written since the
        # check above.
        await keys.begin("announced", None)
    return (await keys.refresh(None)).root.phase


async def listed(keys: Keys, owner: str | None = None) -> AsyncIterator[Listed]:
    """Yield all keys, or those of an owner; the forgotten ones come last."""
    await keys.refresh(None)
    start = b"" if owner is None else keys.id_start(owner)
    async for row in keys.raw.scan(prefix=KEYS + start):
        stored, master = await key_rows.unwrap(keys.keyring, row, StoredKey)
        id = row.key.removeprefix(KEYS).hex()
        yield Listed(id, stored.owner, master, len(stored.secrets), stored.created_ms)
    async for row in keys.raw.scan(prefix=FORGOTTEN + start):
        at_ms = key_rows.decode(row, Tombstone).forgotten_ms
        yield Listed(row.key.removeprefix(FORGOTTEN).hex(), None, None, 0, at_ms)


async def rotate(keys: Keys, master: str, report: Callable[[int], None]) -> int:
    """Wrap all keys with a master key, and give each a new secret for future values. Return the number of
    rotated keys. `report` is called with the running total.

    No value is written, so no revision of the data changes. The old secrets stay, for the values and the
    backups that need them.
    """
    checked_name(master)
    cache = await keys.refresh(None)
    while not await keys.replace_root(cache, cache.root, master=master):  # new keys now use this master key
        cache = await keys.refresh(None)
    await keys.refresh(None)
    count = 0
    async for rows in pages(keys.raw, *prefix_interval(KEYS), None):
        count += sum(await asyncio.gather(*(_renew(keys, row, master) for row in rows)))
        report(count)
    cache = _check_master(master, await keys.refresh(None))
    while not await keys.replace_root(cache, cache.root):  # this makes all clients drop their cached keys
        cache = _check_master(master, await keys.refresh(None))
    await keys.outlast_trust()
    return count


def _check_master(master: str, cache: KeyCache | None) -> KeyCache:
    """Raise `ConflictError` if a later rotation has begun. Otherwise both would report success, and leave
    keys under either master key.
    """
    assert cache is not None
    if cache.master != master:
        raise ConflictError(
            f"a rotation to master key {cache.master!r} has begun meanwhile, so this one has stopped. Keep"
            " all master keys until a rotation has ended"
        )
    return cache


async def _renew(keys: Keys, row: KeyValue | None, master: str) -> bool:
    """Rotate one key. Return False if it was forgotten meanwhile; the compare keeps it from coming back."""
    while row is not None:
        stored, _ = await key_rows.unwrap(keys.keyring, row, StoredKey)
        stored = replace(stored, secrets=(*stored.secrets, token_bytes(KEY_BYTES)))
        put = Put(row.key, await key_rows.wrap(keys.keyring, master, row.key, stored))
        same_root = where(ROOT).mod_revision == _check_master(master, keys.cache).revision
        txn = keys.raw.txn().when(where(row.key).mod_revision == row.mod_revision, same_root).then(put)
        if (await txn.commit()).succeeded:
            return True
        await keys.refresh(None)
        row = await keys.raw.get(row.key)
    return False
