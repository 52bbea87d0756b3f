"""A client's cache of encryption keys, and how long it may use them. `key_rows` describes the stored keys.

To seal a value is to encrypt it, and to open it is to decrypt it. Each owner has a key, and a forget
destroys that key. The *root row* holds the encryption state of the whole store.

Nodes refuse a write whose key is gone. But they can't stop a client from opening values with a key that it
has in memory. So a client trusts its keys for only `TRUST_S` after it asked for the root row, and drops them
all when that row has changed. A forget changes the row, and returns only after that time. So no read that
begins after a forget opens a value of that owner. This costs a busy client about two reads a second, however
many owners it serves. It needs no synchronised clocks.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Hashable, Sequence
from contextlib import asynccontextmanager, suppress
from secrets import token_bytes
from weakref import WeakValueDictionary

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from typing_extensions import override

from raftstate.client.api.kv import KvCalls
from raftstate.client.watch.checks import now_ns
from raftstate.client.watch.mirror import DRIFT
from raftstate.encryption import key_rows
from raftstate.encryption.key_rows import END, FORGOTTEN, KEYS, ROOT, START, SWEPT, Phase, Root, StoredKey
from raftstate.encryption.keyring import KEY_BYTES, Keyring
from raftstate.encryption.sealing import (
    CIPHERTEXT_START,
    HEADER_BYTES,
    ID,
    ID_BYTES,
    OwnerKey,
    derive_key,
    is_sealed,
)
from raftstate.errors import (
    DataLossError,
    FailedPreconditionError,
    NeededKeyMissingError,
    PermissionDeniedError,
)
from raftstate.models.base.store import HASHED_OWNER_BYTES, Encryption
from raftstate.protocol import backup_note
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put
from raftstate.protocol.sealed import OwnedKeyValue, Owner, bound
from raftstate.protocol.types import KeyValue, Timeout
from raftstate.protocol.waiting import acquire_within
from raftstate.protocol.wrapped_keys import REQUIRED

TRUST_S = 1.0
"""How long cached keys may be used after the root row was read. All clients of a store must agree on it."""
_RENEWED_AFTER = 0.6
"""After this fraction of `TRUST_S`, one call reads the root row again, while the others use the cache."""
_KNOWN_MAX = 10_000
"""How many keys a client holds, and how many ciphers. Each takes about 2 KB."""
_TURN_S_MAX = 1.0
"""How long to wait for another task that does the same work. That task may have a longer timeout."""


class _TurnLock(asyncio.Lock):
    ended = 0
    """How many turns have ended without an error. Waiting tasks use this to see progress."""


class KeyCache:
    """The keys that a client has read. They are valid while the root row stays the same."""

    def __init__(self, root: Root, master: str, revision: int, store_key: OwnerKey) -> None:
        self.root = root
        self.master = master
        self.revision = revision
        self.store_key = store_key
        self.is_swept = not root.forgets
        """Whether all rows of forgotten owners are deleted."""
        self.by_id: dict[bytes, OwnerKey | None] = {}
        """The owners' keys by their ids. None: the key was forgotten."""
        self.by_name: dict[str, OwnerKey] = {}
        self.ciphers: dict[bytes, tuple[AESGCM, Owner] | None] = {}
        """The cipher and the owner for each header of a sealed value. None: its key was forgotten."""
        self.compared: dict[bytes, KeyValue] = {}
        """Small rows whose values were compared; see `comparing`."""
        self.key_ids: dict[bytes, tuple[int, bytes]] = {}
        """For keys that were read or put lately: a revision, and which key had sealed it; see `keeping`."""

    def note_key_id(self, key: bytes, revision: int, key_id: bytes) -> None:
        """Add to `key_ids`."""
        if len(self.key_ids) >= _KNOWN_MAX:
            self.key_ids.clear()
        self.key_ids[key] = revision, key_id

    def without_owners(self) -> KeyCache:
        """Return a copy without the owners' keys."""
        cache = KeyCache(self.root, self.master, self.revision, self.store_key)
        cache.is_swept = self.is_swept
        return cache

    def can_open(self, row: KeyValue) -> bool:
        """Return whether the cache has all that `open` needs for this row."""
        return row.value[:HEADER_BYTES] in self.ciphers or not is_sealed(row.value) or is_unsealed(row.key)

    def is_forgotten(self, row: KeyValue) -> bool:
        """Return whether the owner of a row that it `can_open` was forgotten."""
        return self.ciphers.get(row.value[:HEADER_BYTES], ()) is None and not is_unsealed(row.key)

    def open(self, row: KeyValue) -> KeyValue | None:
        """Return a row with its value in clear; None: it is not to be shown. Raises `DataLossError`."""
        key = row.key
        value = row.value
        if is_unsealed(key):
            return None if START <= key < END else row
        if not is_sealed(value):
            if self.root.phase != "encrypted":
                return row
            raise DataLossError(
                f"the value of {key!r:.200} is not encrypted, though the store is, so it was not returned."
                " If you trust whoever wrote it, `raftstate keys init --move` encrypts it"
            )
        header = value[:HEADER_BYTES]
        found = self.ciphers[header]
        if found is None:
            return None
        cipher, owner = found
        try:
            value = cipher.decrypt(
                value[HEADER_BYTES:CIPHERTEXT_START], value[CIPHERTEXT_START:], header + key
            )
        except InvalidTag:
            raise _forged_error(key) from None
        numbers = row.create_revision, row.mod_revision, row.version, row.lease
        if owner:
            return OwnedKeyValue(key, value, *numbers, owner, staleness_ms=row.staleness_ms)
        return KeyValue(key, value, *numbers, staleness_ms=row.staleness_ms)


def is_unsealed(key: bytes) -> bool:
    """Return whether a row is never sealed: the rows of keys, and those of backups, which have no keyring."""
    return START <= key < END or key.startswith(backup_note.PREFIX)


class Keys(Encryption):
    """The keys of one client. Implements `base.store.Encryption`.

    Args:
        raw: reads and writes values as they are stored.
        keyring: the master keys.
    """

    def __init__(self, raw: KvCalls, keyring: Keyring) -> None:
        self.raw = raw
        self.keyring = keyring
        self.cache: KeyCache | None = None
        """The cached keys. They may be outdated; see `trusted` and `fresh`."""
        self.may_begin = True
        """Whether an empty store gets its first keys. Otherwise it is read with keys that are not stored."""
        self._renew_ns = 0
        self._trusted_ns = 0
        self._progress = 0, 0
        """The highest `Root.progress` that this client has seen."""
        self._turns: WeakValueDictionary[Hashable, _TurnLock] = WeakValueDictionary()

    @asynccontextmanager
    async def turn(self, name: Hashable) -> AsyncIterator[bool]:
        """Let tasks that do the same work run one at a time. Yield whether this task holds the lock.

        The lock only saves work, so a task stops waiting if no turn succeeds for `_TURN_S_MAX`. Failed turns
        don't count, or during an outage each task would wait out the timeouts of all before it.
        """
        lock = self._turns.setdefault((asyncio.get_running_loop(), name), _TurnLock())
        is_held = False
        ended = -1
        while not is_held and ended != lock.ended:
            ended = lock.ended
            is_held = await acquire_within(lock, _TURN_S_MAX)
        try:
            yield is_held
            if is_held:
                lock.ended += 1
        finally:
            if is_held:
                lock.release()

    # ---- the root row

    def trusted(self) -> KeyCache | None:
        """Return the cache, unless it is time to read the root row again. Any thread may call this."""
        return self.cache if now_ns() < self._renew_ns else None

    async def fresh(self, timeout: Timeout) -> KeyCache:
        """Return a cache that is valid for a call starting now. Read the root row first if that is due."""
        began_ns = now_ns()
        if began_ns >= self._trusted_ns:
            async with self.turn(ROOT):
                if began_ns >= self._trusted_ns:
                    await self.refresh(timeout)
        elif began_ns >= self._renew_ns:
            self._renew_ns = self._trusted_ns
            await self.refresh(timeout)
        assert self.cache is not None
        return self.cache

    async def refresh(self, timeout: Timeout) -> KeyCache:
        """Read the root row. An empty store gets one, if `may_begin`."""
        asked_ns = now_ns()
        while (row := await self.raw.get(ROOT, timeout=timeout)) is None:
            if not await self._can_begin(timeout):
                continue
            if not self.may_begin:
                self.cache = self.cache or _unstored_keys(self.keyring.name)
                return self.cache  # it is not trusted, so the next call asks again
            await self.begin("encrypted", timeout)
        cache = self.cache
        if cache is None or row.mod_revision > cache.revision:
            cache = await self._read_root(row, timeout)
        elif len(cache.by_id) + len(cache.ciphers) > 2 * _KNOWN_MAX:
            cache = cache.without_owners()
        if not cache.is_swept:
            swept = await self.raw.get(SWEPT, timeout=timeout)
            cache.is_swept = swept is not None and key_rows.decode(swept, int) >= cache.root.forgets
        if self.cache is None or cache.revision >= self.cache.revision:
            self._check_not_older(cache.root)
            self.cache = cache
        until_ns = asked_ns + int(TRUST_S * 1e9)
        if until_ns > self._trusted_ns:
            self._trusted_ns, self._renew_ns = until_ns, asked_ns + int(TRUST_S * _RENEWED_AFTER * 1e9)
        return self.cache

    def distrust(self) -> None:
        """Read all keys again before their next use, because the store has lost commits."""
        self._renew_ns = self._trusted_ns = 0
        cache = self.cache
        if cache is not None and cache.revision:
            self.cache = KeyCache(cache.root, cache.master, 1, cache.store_key)  # older than any root row

    async def outlast_trust(self) -> None:
        """Wait until no client trusts the keys that it has cached so far."""
        await asyncio.sleep(TRUST_S * DRIFT)

    async def _read_root(self, row: KeyValue, timeout: Timeout) -> KeyCache:
        root, master = await key_rows.unwrap(self.keyring, row, Root)
        store_key_row = await self.raw.get(KEYS + root.store_key_id, timeout=timeout)
        if store_key_row is None:
            raise _missing_key_error(root.store_key_id, "the store's own key")
        return KeyCache(root, master, row.mod_revision, await self._unwrap_key(store_key_row))

    def _check_not_older(self, root: Root) -> None:
        """Raise `DataLossError` if a root row would make this client take or write values in clear again."""
        known = self.cache
        was_sealing = known is not None and known.revision and known.root.phase != "announced"
        if known is not None and was_sealing and root.phase != "encrypted":
            has_other_key = root.store_key_id != known.root.store_key_id
            if has_other_key or root.phase == "announced" or root.progress < self._progress:
                raise DataLossError(
                    "an old root row of the keys was put back, which allows values in clear. Put the newer"
                    " one back, from the history or from a backup"
                )
        self._progress = max(self._progress, root.progress)

    async def _can_begin(self, timeout: Timeout) -> bool:
        """Return True if the store is empty, and False if another client has just written a root row.

        Raises `FailedPreconditionError` if the store has data, but no root row.
        """
        is_empty = False
        with suppress(PermissionDeniedError):  # then the advice below is the right one
            is_empty = await self.is_empty(timeout)
        if not is_empty and await self.raw.get(ROOT, timeout=timeout) is None:
            raise FailedPreconditionError(
                f"this client has master keys from {self.keyring.source}, but the store is not encrypted, or"
                " the root row of its keys was deleted. `raftstate keys init` prepares a store"
            )
        return is_empty

    async def is_empty(self, timeout: Timeout) -> bool:
        """Return whether the store has no row."""
        return not (await self.raw.range(limit=1, keys_only=True, skip_count=True, timeout=timeout)).kvs

    async def begin(self, phase: Phase, timeout: Timeout) -> None:
        """Give a store its first keys, unless it has some. Only an empty store can begin as "encrypted"."""
        root = Root(
            token_bytes(KEY_BYTES), key_rows.LOWEST + token_bytes(ID_BYTES - len(key_rows.LOWEST)), phase
        )
        master = self.keyring.name
        puts = [
            Put(ROOT, await key_rows.wrap(self.keyring, master, ROOT, root)),
            await self._new_key(master, root.store_key_id, ""),
            *([Put(REQUIRED, b"")] if phase == "encrypted" else []),
        ]
        rows = where(prefix=b"") if phase == "encrypted" else where(START, range_end=END)
        await self.raw.txn().when(rows.missing()).then(*puts).commit(timeout=timeout)

    async def replace_root(
        self, cache: KeyCache, root: Root, *more: Put | Delete, master: str = "", timeout: Timeout = None
    ) -> bool:
        """Write the root row, unless it has changed since it was `cache`. Return whether it was written."""
        # A cluster below machine version 6 refuses `needs`. So no move begins that would stop all writes.
        put = Put(ROOT, await key_rows.wrap(self.keyring, master or cache.master, ROOT, root), needs=ROOT)
        txn = self.raw.txn().when(where(ROOT).mod_revision == cache.revision).then(put, *more)
        return (await txn.commit(timeout=timeout)).succeeded

    # ---- the keys of owners

    async def key_of(self, cache: KeyCache, owner: str | None, timeout: Timeout) -> OwnerKey:
        """Return the key that seals an owner's values. Create it if the owner is a plain name without a key.

        Raises `NeededKeyMissingError` for an `Owner` who was forgotten.
        """
        if not owner or not cache.revision:
            return cache.store_key
        owner = bound(owner)
        if not isinstance(owner, Owner):
            return cache.by_name.get(owner) or await self._find_or_create(cache, owner, timeout)
        key = await self._by_id(cache, owner.key_id, timeout)
        if key is None:
            raise forgotten_error(owner)
        return key

    async def owner_of(self, cache: KeyCache, key_id: bytes, timeout: Timeout) -> Owner:
        """Return whose key has this id. For none, or one that is gone, that is the store."""
        key = None
        if key_id:
            with suppress(DataLossError):  # a put may replace a value that nobody can open
                key = await self._by_id(cache, key_id, timeout)
        return key.owner if key is not None and key.owner else cache.store_key.owner

    def id_start(self, owner: str) -> bytes:
        """Return the prefix of the ids of an owner's keys."""
        assert self.cache is not None
        return derive_key(self.cache.root.hash_secret, b"key of " + owner.encode())[: key_rows.HASH_BYTES]

    async def _find_or_create(self, cache: KeyCache, owner: str, timeout: Timeout) -> OwnerKey:
        async with self.turn(owner):
            while (key := cache.by_name.get(owner) or await self._find(cache, owner, timeout)) is None:
                start = self.id_start(owner)
                put = await self._new_key(cache.master, start + token_bytes(ID_BYTES - len(start)), owner)
                # A rotation changes the root row first. So it misses no key under the old master key.
                compares = where(prefix=KEYS + start).missing(), where(ROOT).mod_revision == cache.revision
                if not (await self.raw.txn().when(*compares).then(put).commit(timeout=timeout)).succeeded:
                    cache = await self.refresh(timeout)
            return key

    async def _find(self, cache: KeyCache, owner: str, timeout: Timeout) -> OwnerKey | None:
        for row in await self.raw.range(prefix=KEYS + self.id_start(owner), timeout=timeout):
            key = await self._unwrap_key(row)
            if key.owner != owner:
                raise DataLossError(f"the row of keys for owner {owner!r:.80} holds the key of somebody else")
            cache.by_name[owner] = key
            cache.by_id[key.owner.key_id] = key
            return key
        return None

    async def _new_key(self, master: str, id: bytes, owner: str) -> Put:
        name = str.__str__(owner)  # the plain text, also of a subclass or an enum
        stored = StoredKey(name, (token_bytes(KEY_BYTES),), time.time_ns() // 1_000_000)
        return Put(KEYS + id, await key_rows.wrap(self.keyring, master, KEYS + id, stored))

    async def _by_id(self, cache: KeyCache, id: bytes, timeout: Timeout) -> OwnerKey | None:
        if id == cache.root.store_key_id:
            return cache.store_key
        return cache.by_id[id] if id in cache.by_id else await self._fetch(cache, id, timeout)

    async def _fetch(self, cache: KeyCache, id: bytes, timeout: Timeout) -> OwnerKey | None:
        row = await self.raw.get(KEYS + id, timeout=timeout)
        if row is None:
            if await self.raw.get(FORGOTTEN + id, timeout=timeout) is None:
                raise _missing_key_error(id, "a value's key")
            self._renew_ns = 0  # the root row may have changed, too
        key = None if row is None else await self._unwrap_key(row)
        cache.by_id[id] = key
        return key

    async def _unwrap_key(self, row: KeyValue) -> OwnerKey:
        stored, _ = await key_rows.unwrap(self.keyring, row, StoredKey)
        return OwnerKey(Owner(stored.owner, row.key.removeprefix(KEYS)), row.key, stored.secrets)

    # ---- opening values

    async def opened(self, rows: Sequence[KeyValue], timeout: Timeout) -> list[KeyValue]:
        """Return the rows that are to be shown, with their values in clear. Raises `DataLossError`."""
        cache = await self.for_rows(rows, timeout)
        return [row for row in map(cache.open, rows) if row is not None]

    def trusted_for(self, rows: Sequence[KeyValue]) -> KeyCache | None:
        """Return the cache, if it may be used for these rows. Any thread may call this.

        The store's own key is never forgotten. So local reads of its values need no leader.
        """
        cache = self.trusted()
        if cache is not None:
            return cache
        cache = self.cache
        if cache is not None and all(row.value[ID] == cache.root.store_key_id for row in rows):
            return cache
        return None

    async def for_rows(self, rows: Sequence[KeyValue], timeout: Timeout) -> KeyCache:
        """Return a cache that can open these rows. Missing keys are read."""
        cache = self.trusted_for(rows) or await self.fresh(timeout)
        unknown = {row.value[:HEADER_BYTES]: row.key for row in rows if not cache.can_open(row)}
        if unknown:
            await asyncio.gather(*(self._add_cipher(cache, *each, timeout) for each in unknown.items()))
        return cache

    async def _add_cipher(self, cache: KeyCache, header: bytes, row_key: bytes, timeout: Timeout) -> None:
        try:
            key = await self._by_id(cache, header[ID], timeout)
            if key is not None and key.cipher(header) is None:  # a rotation has added a generation
                key = await self._fetch(cache, header[ID], timeout)
        except DataLossError as error:
            raise DataLossError(f"can't open the value of {row_key!r:.200}: {error.message}") from None
        if key is None:
            cache.ciphers[header] = None
        elif (cipher := key.cipher(header)) is not None:
            cache.ciphers[header] = cipher, key.owner
        else:
            raise _forged_error(row_key)

    # ---- for the models

    @override
    async def phase(self, timeout: Timeout) -> Phase:
        return (self.trusted() or await self.fresh(timeout)).root.phase

    @override
    async def owner(self, name: str | None, timeout: Timeout, *, returns: bool = True) -> Owner:
        cache = self.trusted() or await self.fresh(timeout)
        if not name:
            return cache.store_key.owner
        check_phase(cache, name)
        if not returns and name not in cache.by_name and not await self._find(cache, name, timeout):
            tombstones = await self.raw.range(prefix=FORGOTTEN + self.id_start(name), timeout=timeout)
            if tombstones.kvs:
                raise forgotten_error(name)
        return (await self.key_of(cache, name, timeout)).owner

    @override
    async def hash_key(self, owner: str | None, timeout: Timeout) -> bytes:
        key = await self.key_of(await self.fresh(timeout), owner, timeout)
        return derive_key(key.secrets[0], b"hashes")

    @override
    def hashed(self, owner: str) -> bytes | None:
        assert self.cache is not None
        root = self.cache.root
        if root.phase == "announced":
            return None
        return derive_key(root.hash_secret, b"list of " + owner.encode())[:HASHED_OWNER_BYTES]

    @property
    @override
    def has_forgotten(self) -> bool:
        cache = self.cache
        return cache is not None and (cache.root.forgets > 0 or None in cache.by_id.values())


def _unstored_keys(master: str) -> KeyCache:
    """Return keys for reading an empty store. Their revision is 0. Nodes refuse a value that they seal."""
    root = Root(token_bytes(KEY_BYTES), token_bytes(ID_BYTES), "encrypted")
    key = OwnerKey(Owner("", root.store_key_id), KEYS + root.store_key_id, (token_bytes(KEY_BYTES),))
    return KeyCache(root, master, 0, key)


def check_phase(cache: KeyCache, owner: str) -> None:
    """Raise `FailedPreconditionError` if values are still written in clear."""
    if cache.root.phase == "announced":
        raise FailedPreconditionError(
            f"owner {owner!r:.80} can have no key yet, because this store still writes in clear. Once all"
            " programs have the master key, run `raftstate keys init --move`"
        )


def forgotten_error(owner: str) -> NeededKeyMissingError:
    """Return the error for a write with a key that was forgotten."""
    return NeededKeyMissingError(
        f"owner {owner!r:.80} was forgotten, so nothing was written. To begin anew under that name, open a"
        " new object",
        field="owner",
    )


def _missing_key_error(id: bytes, what: str) -> DataLossError:
    return DataLossError(
        f"{what}, key/{id.hex()}, is not among the store's rows of keys, and nobody has forgotten it. The row"
        " was deleted, or the value is damaged or comes from another store"
    )


def _forged_error(key: bytes) -> DataLossError:
    return DataLossError(
        f"the value of {key!r:.200} was changed after it was encrypted, or was moved here from another key,"
        " so it was not returned"
    )
