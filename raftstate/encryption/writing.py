"""Encrypts ("seals") the values of puts and transactions, sends them, and decrypts ("opens") the results."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice

from msgspec.structs import replace

from raftstate.client.txn import TxnCommand, TxnOperation
from raftstate.encryption import reading
from raftstate.encryption.answers import check_rows
from raftstate.encryption.forgetting import delete_forgotten
from raftstate.encryption.key_rows import END, START
from raftstate.encryption.keys import KeyCache, Keys, check_phase
from raftstate.encryption.sealing import OVERHEAD_BYTES, OwnerKey
from raftstate.errors import IndefiniteError, InvalidArgumentError, NeededKeyMissingError, RaftstateError
from raftstate.pb.v1 import kv_pb2
from raftstate.protocol import backup_note, limits
from raftstate.protocol.compare import Compare
from raftstate.protocol.operations import Delete, Get, Put, Range
from raftstate.protocol.types import (
    DeleteResult,
    KeyValue,
    PutResult,
    RangeResult,
    Response,
    Timeout,
    TxnResult,
)

VALUE_BYTES_MAX = limits.VALUE_BYTES_MAX - OVERHEAD_BYTES
_UNSEALED = (START[:-1], backup_note.PREFIX)
"""All rows that are not sealed begin with one of these."""


def refuse_key_row(key: bytes) -> None:
    """Raise `InvalidArgumentError` if the key is in the range that is reserved for encryption keys."""
    if START <= key < END:
        raise InvalidArgumentError(
            f"{key!r:.80} is reserved for the store's encryption keys; use `raftstate keys`", field="key"
        )


def seal(put: Put, key: OwnerKey) -> Put:
    """Seal the value of a put in place, and return the put."""
    if put.needs:
        raise InvalidArgumentError(
            "an encrypted value needs its encryption key, and can need no other; use a transaction with"
            " where(key).exists()",
            field="needs",
        )
    if len(put.value) > VALUE_BYTES_MAX:
        raise InvalidArgumentError(
            f"an encrypted value has at most {VALUE_BYTES_MAX} bytes, got {len(put.value)}; split it over"
            " several keys",
            field="value",
        )
    if put.key.startswith(_UNSEALED):
        refuse_key_row(put.key)
        if put.key.startswith(backup_note.PREFIX):
            return put
    put.value = key.seal(put.key, put.value)
    put.needs = key.row
    put.size_bytes += OVERHEAD_BYTES + len(key.row)
    return put


async def prepare_put(keys: Keys, cache: KeyCache, put: Put, timeout: Timeout) -> Put:
    """Return the put to send. A copy is sealed, so the caller may use the original again."""
    if put.owner:
        check_phase(cache, put.owner)
    if cache.root.phase == "announced":
        refuse_key_row(put.key)
        return put
    key = await keys.key_of(cache, put.owner, timeout) if put.owner else cache.store_key
    return seal(Put(put.key, put.value, lease=put.lease, prev_kv=put.prev_kv, needs=put.needs or None), key)


async def write(keys: Keys, operation: Put | Delete, timeout: Timeout) -> Response:
    """Run a put or a delete."""
    parts = await _prepare(keys, await keys.fresh(timeout), operation, timeout)
    if len(parts) != 1:
        return (await commit(keys, (), (operation,), (), timeout))[0]
    assert isinstance(parts[0], Put | Delete)
    done = await keys.raw._execute(parts[0], timeout)
    assert isinstance(done, PutResult | DeleteResult)
    with _after_write(done.revision):
        return await _open_response(keys, operation, done, timeout)


async def open_put(keys: Keys, put: Put, done: PutResult, timeout: Timeout) -> PutResult:
    """Return the result of a put that was applied, with its previous pair opened."""
    with _after_write(done.revision):
        opened = await _open_response(keys, put, done, timeout)
    assert isinstance(opened, PutResult)
    return opened


async def commit(
    keys: Keys,
    compares: tuple[Compare, ...],
    success: Sequence[TxnOperation],
    failure: Sequence[TxnOperation],
    timeout: Timeout,
) -> TxnResult:
    """Commit a transaction that compares no sealed value."""
    cache = keys.trusted() or await keys.fresh(timeout)
    if not cache.is_swept:
        # Readers don't see the rows of forgotten owners, so compares must not see them either.
        await delete_forgotten(keys, {(each.key, each.range_end) for each in compares}, timeout)
    then = [await _prepare(keys, cache, each, timeout) for each in success]
    otherwise = [await _prepare(keys, cache, each, timeout) for each in failure]
    try:
        done = await keys.raw._execute(TxnCommand(compares, _flatten(then), _flatten(otherwise)), timeout)
    except NeededKeyMissingError:
        await _check_owners(keys, (*success, *failure), timeout)
        raise
    branch, sent = (success, then) if done.succeeded else (failure, otherwise)
    if all(type(each) is Put and not each.prev_kv for each in branch):
        return done
    answers = iter(done.responses)
    responses = list[Response]()
    writes = any(isinstance(each, Put | Delete) for each in branch)
    with _after_write(done.revision if writes else 0):
        for operation, parts in zip(branch, sent, strict=True):
            found = list(islice(answers, len(parts)))
            if isinstance(operation, Range):
                responses.append(await _open_range(keys, operation, parts[0], found[0], writes, timeout))
            else:
                whole = _join_deletes(found, done.revision) if isinstance(operation, Delete) else found[0]
                responses.append(await _open_response(keys, operation, whole, timeout))
    return replace(done, responses=tuple(responses))


async def as_sent(keys: Keys, command: TxnCommand, timeout: Timeout) -> TxnCommand:
    """Return a transaction with its values sealed; see `ValueCalls._as_sent`."""
    cache = keys.trusted() or await keys.fresh(timeout)
    if not cache.is_swept:
        await delete_forgotten(keys, {(each.key, each.range_end) for each in command.compares}, timeout)
    then = [await _prepare(keys, cache, each, timeout) for each in command.success]
    return TxnCommand(command.compares, _flatten(then), ())


def _flatten(parts: list[tuple[TxnOperation, ...]]) -> tuple[TxnOperation, ...]:
    return tuple([operation for each in parts for operation in each])


async def _prepare(
    keys: Keys, cache: KeyCache, operation: TxnOperation, timeout: Timeout
) -> tuple[TxnOperation, ...]:
    """Return the operations to send for one of the caller's. A range delete is split around the key rows."""
    if isinstance(operation, Put):
        return (await prepare_put(keys, cache, operation, timeout),)
    if isinstance(operation, Delete):
        start = operation.key
        end = operation.range_end
        if not end:
            refuse_key_row(start)
        elif reading.key_rows_within(start, end):
            spans = [(start, START)] if start < START else []
            if end > END or end == limits.ALL_KEYS:
                spans.append((END, end))
            return tuple(Delete(first, range_end=last, prev_kv=operation.prev_kv) for first, last in spans)
    elif isinstance(operation, Range):
        reading.refuse_sorting_by_value(operation.query.sort_target)
        if operation.query.keys_only and not cache.is_swept:
            with_values = Range()
            with_values.query = operation.query._replace(keys_only=False)
            with_values.size_bytes = operation.size_bytes
            return (with_values,)
    return (operation,)


def _join_deletes(results: Sequence[Response], revision: int) -> DeleteResult:
    parts = [each for each in results if isinstance(each, DeleteResult)]
    previous = tuple(pair for each in parts for pair in each.prev_kvs)
    return DeleteResult(revision, sum(each.deleted for each in parts), previous)


async def _open_response(
    keys: Keys, asked: Put | Delete | Get, response: Response, timeout: Timeout
) -> Response:
    if isinstance(response, KeyValue):
        check_rows((response,), asked.key)
        return (await keys.for_rows((response,), timeout)).open(response)
    if isinstance(response, PutResult) and response.prev_kv is not None:
        check_rows((response.prev_kv,), asked.key)
        return PutResult(response.revision, *await keys.opened((response.prev_kv,), timeout))
    if isinstance(response, DeleteResult) and response.prev_kvs:
        check_rows(response.prev_kvs, asked.key, asked.range_end if isinstance(asked, Delete) else b"")
        return replace(response, prev_kvs=tuple(await keys.opened(response.prev_kvs, timeout)))
    return response


async def _open_range(
    keys: Keys, wanted: Range, sent: TxnOperation, found: Response, writes: bool, timeout: Timeout
) -> RangeResult:
    assert isinstance(sent, Range)
    assert isinstance(found, RangeResult)
    keys_only = wanted.query.keys_only
    request = kv_pb2.RangeRequest()
    sent.query._replace(revision=sent.query.revision or found.revision).fill(request)
    check_rows(found.kvs, request.key, request.range_end)
    if writes:  # no later read sees what this one saw, so the page can't be filled up
        rows = await reading.visible_rows(
            keys, found.kvs, keys_only=keys_only, has_values=not sent.query.keys_only, timeout=timeout
        )
        return replace(found, kvs=tuple(rows), count=found.count - len(found.kvs) + len(rows))
    return await reading.fill_page(keys, request, found, keys_only, timeout)


@contextmanager
def _after_write(revision: int) -> Iterator[None]:
    """Turn errors after a write into `IndefiniteError`. `revision` 0: nothing was written."""
    try:
        yield
    except RaftstateError as error:
        if not revision:
            raise
        raise IndefiniteError(
            f"the write was applied at revision {revision}, but its result can't be opened: {error.message}"
        ) from error


async def _check_owners(keys: Keys, operations: Sequence[TxnOperation], timeout: Timeout) -> None:
    """After a node has reported a missing key, raise an error that names the forgotten owner, if any."""
    await keys.refresh(timeout)
    for each in operations:
        if isinstance(each, Put) and each.owner:
            await keys.owner(each.owner, timeout, returns=False)
