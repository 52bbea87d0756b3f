"""Lets a put that names no owner keep the owner of its key, so that `forget` reaches what was written last.

A sealed value begins with the id of its encryption key, so a compare of values can ask whose it is.

A single put is a transaction that guesses the id. If the guess is wrong, it reads the row instead, and the
next attempt knows. One guess covers both a missing key and a value without an owner, because the store's own
id is below all others. In a store that 0.8.0 or earlier has encrypted, that id is random. There, a client's
first put to an existing key takes a second request, unless it has read the key.

A caller's transaction has no branch to spare. So the owners are read first, unless its compares tell them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from copy import copy
from typing import TypeGuard

from raftstate.client.api.kv import PORTION
from raftstate.client.txn import TxnCommand, TxnOperation
from raftstate.encryption import comparing, writing
from raftstate.encryption.answers import check_rows
from raftstate.encryption.key_rows import LOWEST
from raftstate.encryption.keys import KeyCache, Keys, is_unsealed
from raftstate.encryption.sealing import key_id_of
from raftstate.errors import ConflictError
from raftstate.pb.v1 import txn_pb2
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.effects import WholeCall, after_effects
from raftstate.protocol.operations import Delete, Get, Put, Range
from raftstate.protocol.sealed import MARK, MODELS_PREFIX
from raftstate.protocol.types import KeyValue, PutResult, RangeResult, Timeout, TxnResult

_ATTEMPTS_MAX = 200
_GUARDED_WEIGHT_MAX = 32
"""A larger transaction gets no guards, because they could take it past a limit, such as etcd's 128."""
_EQUAL = txn_pb2.Compare.RESULT_EQUAL


def is_plain(key: bytes) -> bool:
    """Return whether a key is a program's own."""
    return not key.startswith(MODELS_PREFIX) and not is_unsealed(key)


def keeps_owner(operation: object) -> TypeGuard[Put]:
    """Return whether an operation is a put that gets its owner from the stored value."""
    return type(operation) is Put and operation.owner is None and is_plain(operation.key)


def _above(key_id: bytes) -> bytes:
    """Return a bound just above the sealed values whose ids begin with these bytes."""
    return (int.from_bytes(MARK + key_id) + 1).to_bytes(len(MARK + key_id))


def _with_owner(put: Put, owner: str | None) -> Put:
    if not owner:
        return put
    put = copy(put)
    put.owner = owner
    return put


def _conflict(key: bytes) -> ConflictError:
    return ConflictError(f"the owner of {key!r:.200} changed {_ATTEMPTS_MAX} times during a put to it")


# ---- single puts


class _Guess:
    """A put, and what it takes the stored value for."""

    __slots__ = ("_key_id", "_put", "_revision", "_sealed_with")

    def __init__(self, put: Put, cache: KeyCache) -> None:
        self._put = put
        self._revision, self._key_id = cache.key_ids.get(put.key, (0, b""))

    async def command(self, keys: Keys, cache: KeyCache, timeout: Timeout) -> TxnCommand:
        """Return a transaction that puts if the guess is right, and otherwise reads the row."""
        key = self._put.key
        key_id = self._key_id
        owner = await keys.owner_of(cache, key_id, timeout)
        self._sealed_with = owner.key_id
        put = (await writing.prepare_put(keys, cache, _with_owner(self._put, owner), timeout),)
        read = (Get(key),)
        value = where(key).value
        if not self._revision or key_id.startswith(LOWEST):
            # No compare of its value holds for a missing key, so the put is the second branch.
            return TxnCommand((value > _above(LOWEST),), read, put)
        if not key_id:
            return TxnCommand((where(key).mod_revision == self._revision,), put, read)
        return TxnCommand((value > MARK + key_id, value < _above(key_id)), put, read)

    def result(self, done: TxnResult, cache: KeyCache) -> PutResult | None:
        """Return the put's result, with a previous pair still sealed. None: it needs another attempt."""
        key = self._put.key
        [found] = done.responses
        if isinstance(found, PutResult):
            cache.note_key_id(key, found.revision, self._sealed_with)
            return found
        row = found if isinstance(found, KeyValue) else None
        check_rows((row,), key)
        self._revision, self._key_id = (0, b"") if row is None else (row.mod_revision, key_id_of(row.value))
        return None


async def put(keys: Keys, cache: KeyCache, put: Put, timeout: Timeout) -> PutResult:
    """Run a put that `keeps_owner`."""
    guess = _Guess(put, cache)
    for _ in range(_ATTEMPTS_MAX):
        done = await keys.raw._execute(await guess.command(keys, cache, timeout), timeout)
        result = guess.result(done, cache)
        if result is not None:
            return await writing.open_put(keys, put, result, timeout) if put.prev_kv else result
    raise _conflict(put.key)


async def put_all(keys: Keys, cache: KeyCache, puts: Sequence[Put], timeout: Timeout) -> list[PutResult]:
    """Run many puts that name no owner."""
    results: dict[int, PutResult] = {}
    guesses = {place: _Guess(put, cache) for place, put in enumerate(puts)}
    for _ in range(_ATTEMPTS_MAX):
        with WholeCall(has_effect=bool(results)):
            commands = []
            for guess in guesses.values():
                commands.append(await guess.command(keys, cache, timeout))
                if not len(commands) % PORTION:
                    await asyncio.sleep(0)
            outcomes = await keys.raw._execute_all(commands, timeout)
        for place, done in zip(list(guesses), outcomes, strict=True):
            result = guesses[place].result(done, cache)
            if result is not None:
                results[place] = result
                del guesses[place]
        if not guesses:
            return [results[place] for place in range(len(puts))]
    raise after_effects(_conflict(puts[min(guesses)].key))


# ---- transactions


async def commit(keys: Keys, command: TxnCommand, timeout: Timeout) -> TxnResult:
    """Commit any transaction."""
    for _ in range(_ATTEMPTS_MAX):
        owned, created = await _with_owners(keys, command, timeout)
        if not created:
            return await comparing.commit(keys, owned, timeout)
        checks = tuple(Range(key, key + b"\0", keys_only=True) for key in created)
        guarded = TxnCommand(owned.compares + _guards(created), owned.success, checks + owned.failure)
        done = await comparing.commit(keys, guarded, timeout)
        if done.succeeded:
            return done
        pages = (each for each in done.responses[: len(checks)] if isinstance(each, RangeResult))
        if [page.kvs[0].create_revision if page.kvs else 0 for page in pages] == list(created.values()):
            return TxnResult(done.revision, False, done.responses[len(checks) :])
    raise _conflict(next(iter(created)))


async def as_sent(keys: Keys, command: TxnCommand, timeout: Timeout) -> TxnCommand:
    """Return a transaction as it is sent by a caller who begins again if it fails."""
    owned, created = await _with_owners(keys, command, timeout)
    guarded = TxnCommand(owned.compares + _guards(created), owned.success, ())
    return await writing.as_sent(keys, guarded, timeout)


def _guards(created: dict[bytes, int]) -> tuple[Compare, ...]:
    return tuple(where(key).create_revision == revision for key, revision in created.items())


async def _with_owners(
    keys: Keys, command: TxnCommand, timeout: Timeout
) -> tuple[TxnCommand, dict[bytes, int]]:
    """Return a transaction whose puts name their keys' owners.

    Also return the keys to guard, because somebody else may create them for an owner meanwhile, each with its
    `create_revision`. A failed guard runs the second branch, so there are none if that writes.
    """
    then = [each.key for each in command.success if keeps_owner(each)]
    otherwise = [each.key for each in command.failure if keeps_owner(each)]
    if not then and not otherwise:
        return command, {}
    cache = keys.trusted() or await keys.fresh(timeout)
    if cache.root.phase == "announced":
        return command, {}
    revisions = _required_revisions(command.compares)
    key_ids: dict[bytes, bytes] = {}
    for key in (revisions.keys() & then) - {*otherwise}:
        revision, key_id = cache.key_ids.get(key, (0, b"")) if revisions[key] else (0, b"")
        if revision == revisions[key]:
            key_ids[key] = key_id
    unknown = [*{*then, *otherwise} - key_ids.keys()]
    found = await asyncio.gather(*(keys.raw.get(key, timeout=timeout) for key in unknown))
    rows = dict(zip(unknown, found, strict=True))
    key_ids |= {key: b"" if row is None else key_id_of(row.value) for key, row in rows.items()}
    owners = {key: await keys.owner_of(cache, key_id, timeout) for key, key_id in key_ids.items()}

    def owned(branch: Iterable[TxnOperation]) -> tuple[TxnOperation, ...]:
        return tuple(_with_owner(each, owners[each.key]) if keeps_owner(each) else each for each in branch)

    has_writes = any(isinstance(each, Put | Delete) for each in command.failure)
    blind = [] if has_writes or command.weight > _GUARDED_WEIGHT_MAX else {*then} - revisions.keys()
    # To a transaction, the row of a forgotten owner is missing.
    forgotten = {key for key in blind if cache.by_id.get(key_ids[key], True) is None}
    created = {
        key: row.create_revision if (row := rows[key]) and key not in forgotten else 0 for key in blind
    }
    return TxnCommand(command.compares, owned(command.success), owned(command.failure)), created


def _required_revisions(compares: Iterable[Compare]) -> dict[bytes, int]:
    """Return the `mod_revision` that keys have if the compares hold; 0: the key is missing."""
    return {
        each.key: each.operand
        for each in compares
        if each.result == _EQUAL and not each.range_end and isinstance(each.operand, int)
        if each.target == "mod_revision" or (not each.operand and each.target != "lease")
    }
