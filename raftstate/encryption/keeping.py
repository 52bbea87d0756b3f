"""Lets a put that names no owner keep the owner of its key, so that `forget` reaches what was written last.

A sealed value begins with the id of its encryption key, so a compare of values can ask whose it is. A write
guesses that id, and guards the guess with compares. If it is wrong, the client reads the row, and the next
attempt knows.

For a single put, one guess covers both a missing key and a value without an owner, because the store's own id
is below all others. In a store that 0.8.0 or earlier has encrypted, that id is random. There, a client's
first put to an existing key takes a second request, unless it has read the key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from copy import copy
from typing import TypeGuard

from raftstate.client.api.kv import PORTION
from raftstate.client.txn import TxnCommand, TxnOperation
from raftstate.encryption import writing
from raftstate.encryption.answers import check_rows
from raftstate.encryption.key_rows import LOWEST
from raftstate.encryption.keys import KeyCache, Keys, is_unsealed
from raftstate.encryption.sealing import key_id_of
from raftstate.errors import ConflictError, InvalidArgumentError, OutOfRangeError
from raftstate.models.base.names import gather_in_batches
from raftstate.pb.v1 import txn_pb2
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.effects import WholeCall, after_effects
from raftstate.protocol.operations import Delete, Get, Put
from raftstate.protocol.sealed import MAGIC, MODELS_PREFIX
from raftstate.protocol.types import KeyValue, PutResult, Timeout, TxnResult

_ATTEMPTS_MAX = 200
_READ_AT_ONCE = 32
"""Each read brings a whole value."""

_Stored = tuple[int, bytes]
"""A row's `mod_revision`, and the id of the key that has sealed it; empty: none has."""
_MISSING: _Stored = 0, b""


def is_plain(key: bytes) -> bool:
    """Return whether a key is a program's own."""
    return not key.startswith(MODELS_PREFIX) and not is_unsealed(key)


def keeps_owner(operation: object) -> TypeGuard[Put]:
    """Return whether an operation is a put that gets its owner from the stored value."""
    return type(operation) is Put and operation.owner is None and is_plain(operation.key)


def note(cache: KeyCache, row: KeyValue) -> None:
    """Remember whose a row is, which was just read as it is stored."""
    if is_plain(row.key):
        cache.note_key_id(row.key, *_stored(row))


def _stored(row: KeyValue | None) -> _Stored:
    return _MISSING if row is None else (row.mod_revision, key_id_of(row.value))


def _above(key_id: bytes) -> bytes:
    """Return a bound just above the sealed values whose ids begin with these bytes."""
    return (int.from_bytes(MAGIC + key_id) + 1).to_bytes(len(MAGIC + key_id))


def _guard(key: bytes, stored: _Stored) -> tuple[Compare, ...]:
    """Return compares that hold while a key has the same owner."""
    revision, key_id = stored
    if not key_id:
        return (where(key).mod_revision == revision,)
    value = where(key).value
    return (
        (value < _above(key_id),)
        if key_id.startswith(LOWEST)
        else (value > MAGIC + key_id, value < _above(key_id))
    )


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

    __slots__ = ("_put", "_sealed_with", "_stored")

    def __init__(self, put: Put, cache: KeyCache) -> None:
        self._put = put
        self._stored = cache.key_ids.get(put.key, _MISSING)

    async def command(self, keys: Keys, cache: KeyCache, timeout: Timeout) -> TxnCommand:
        """Return a transaction that puts if the guess is right."""
        key = self._put.key
        revision, key_id = self._stored
        owner = await keys.owner_of(cache, key_id, timeout)
        self._sealed_with = owner.key_id
        put = (await writing.prepare_put(keys, cache, _with_owner(self._put, owner), timeout),)
        if revision and not key_id.startswith(LOWEST):
            return TxnCommand(_guard(key, self._stored), put, (Get(key),))
        # No compare of its value holds for a missing key, so the put is the second branch.
        read = (Get(key),) if cache.root.store_key_id.startswith(LOWEST) else ()
        return TxnCommand((where(key).value > _above(LOWEST),), read, put)

    def result(self, done: TxnResult, cache: KeyCache) -> PutResult | None:
        """Return the put's result, with a previous pair still sealed. None: it needs another attempt."""
        key = self._put.key
        if not done.responses:  # the value is probably nobody's, so it is not worth fetching
            self._stored = done.revision, cache.root.store_key_id
            return None
        [found] = done.responses
        if isinstance(found, PutResult):
            cache.note_key_id(key, found.revision, self._sealed_with)
            return found
        row = found if isinstance(found, KeyValue) else None
        check_rows((row,), key)
        self._stored = _stored(row)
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
    guesses = {position: _Guess(put, cache) for position, put in enumerate(puts)}
    for _ in range(_ATTEMPTS_MAX):
        with WholeCall(has_effect=bool(results)):
            commands = []
            for guess in guesses.values():
                commands.append(await guess.command(keys, cache, timeout))
                if not len(commands) % PORTION:
                    await asyncio.sleep(0)
            outcomes = await keys.raw._execute_all(commands, timeout)
        for position, done in zip(list(guesses), outcomes, strict=True):
            result = guesses[position].result(done, cache)
            if result is not None:
                results[position] = result
                del guesses[position]
        if not guesses:
            return [results[position] for position in range(len(puts))]
    raise after_effects(_conflict(puts[min(guesses)].key))


# ---- transactions


async def commit(
    keys: Keys,
    compares: tuple[Compare, ...],
    success: Sequence[TxnOperation],
    failure: Sequence[TxnOperation],
    timeout: Timeout,
) -> TxnResult:
    """Commit a transaction that compares no sealed value.

    A failed guard runs the second branch, so there are none if that writes; `comparing` avoids this where it
    can. There are none either if they don't fit. The owners are then those of a read just before.
    """
    cache = keys.trusted() or await keys.fresh(timeout)
    kept = _kept(cache, (*success, *failure))
    if not kept:
        return await writing.commit(keys, compares, success, failure, timeout)
    if not any(isinstance(each, Put | Delete) for each in failure):
        with suppress(_NoRoomError):
            return await _commit_guarded(keys, cache, TxnCommand(compares, (*success,), (*failure,)), timeout)
    stored = await _read(keys, kept, timeout)
    then, otherwise = [await _with_owners(keys, cache, each, stored, timeout) for each in (success, failure)]
    return await writing.commit(keys, compares, then, otherwise, timeout)


class _NoRoomError(Exception):
    """A transaction was refused with its guards, and may be valid without them."""


async def _commit_guarded(keys: Keys, cache: KeyCache, command: TxnCommand, timeout: Timeout) -> TxnResult:
    certain, unsure = await _from_compares(keys, cache, command, timeout)
    guessed = {key: cache.key_ids.get(key, _MISSING) for key in unsure}
    for _ in range(_ATTEMPTS_MAX):
        success = await _with_owners(keys, cache, command.success, certain | guessed, timeout)
        try:
            done = await writing.commit(
                keys, command.compares + _guards(guessed), success, command.failure, timeout
            )
        except InvalidArgumentError as error:
            if not guessed:
                raise
            raise _NoRoomError from error
        if done.succeeded or not guessed:
            return done
        with suppress(OutOfRangeError):  # it was compacted at once, so try again
            before, guessed = guessed, await _read(keys, unsure, timeout, done.revision)
            if _guards(guessed) == _guards(before):  # so one of the caller's compares has failed
                return done
    raise _conflict(unsure[0])


async def as_sent(keys: Keys, command: TxnCommand, timeout: Timeout) -> TxnCommand:
    """Return a transaction as it is sent by a caller who begins again if it fails."""
    cache = keys.trusted() or await keys.fresh(timeout)
    certain, unsure = await _from_compares(keys, cache, command, timeout)
    found = await _read(keys, unsure, timeout)
    success = await _with_owners(keys, cache, command.success, certain | found, timeout)
    owned = TxnCommand(command.compares, success, ())
    with suppress(InvalidArgumentError):  # the guards don't fit
        owned = TxnCommand(command.compares + _guards(found), success, ())
    return await writing.as_sent(keys, owned, timeout)


def _kept(cache: KeyCache, operations: Iterable[TxnOperation]) -> list[bytes]:
    """Return the keys whose owners these operations keep."""
    if cache.root.phase == "announced":
        return []
    return [*dict.fromkeys(each.key for each in operations if keeps_owner(each))]


def _guards(stored: dict[bytes, _Stored]) -> tuple[Compare, ...]:
    return tuple(compare for each in stored.items() for compare in _guard(*each))


async def _from_compares(
    keys: Keys, cache: KeyCache, command: TxnCommand, timeout: Timeout
) -> tuple[dict[bytes, _Stored], list[bytes]]:
    """Return what the first branch replaces where the compares settle that, and the keys that need guards."""
    kept = _kept(cache, command.success)
    revisions = {
        each.key: each.operand
        for each in (command.compares if kept else ())
        if each.result == txn_pb2.Compare.RESULT_EQUAL and not each.range_end
        if each.target == "mod_revision" or (each.operand == 0 and each.target != "lease")
    }
    certain = {
        key: cache.key_ids.get(key, _MISSING) if revisions[key] else _MISSING
        for key in kept
        if key in revisions
    }
    unknown = [key for key, (revision, _) in certain.items() if revision != revisions[key]]
    return certain | await _read(keys, unknown, timeout), [key for key in kept if key not in revisions]


async def _read(
    keys: Keys, wanted: Sequence[bytes], timeout: Timeout, revision: int | None = None
) -> dict[bytes, _Stored]:
    async def read(key: bytes) -> _Stored:
        return _stored(await keys.raw.get(key, revision=revision, timeout=timeout))

    return dict(zip(wanted, await gather_in_batches(read, wanted, _READ_AT_ONCE), strict=True))


async def _with_owners(
    keys: Keys,
    cache: KeyCache,
    branch: Sequence[TxnOperation],
    stored: dict[bytes, _Stored],
    timeout: Timeout,
) -> tuple[TxnOperation, ...]:
    owners = {key: await keys.owner_of(cache, key_id, timeout) for key, (_, key_id) in stored.items()}
    return tuple(_with_owner(each, owners.get(each.key)) if keeps_owner(each) else each for each in branch)
