"""Forgets an owner: destroys its encryption key, so that its values can't be read any more.

1. One transaction deletes the owner's key, writes its tombstone, and changes the root row. From then on the
   owner is forgotten: nodes refuse writes under the key, and clients drop it (see `keys`).
   The machine erases the key in the same step, so each node then removes it from its files.
2. A sweep deletes the owner's rows, which nobody can open any more. The row `SWEPT` says whether that was
   done. So another forget or an upkeep finishes what was interrupted.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Collection, Iterable

import msgspec
from msgspec.structs import replace

from raftstate.client.api.kv import KvCalls
from raftstate.client.runtime import plaintext
from raftstate.encryption import key_rows
from raftstate.encryption.key_rows import FORGOTTEN, KEYS, SWEPT, Tombstone
from raftstate.encryption.keys import Keys, is_unsealed
from raftstate.encryption.sealing import ID, is_sealed
from raftstate.errors import FailedPreconditionError, RaftstateError
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put
from raftstate.protocol.types import ForgetResult, KeyValue, Timeout

_PAGE_ROWS = 1_000
"""Other tasks of the program get a turn after so many rows."""


async def forget(keys: Keys, owner: str, sweeps: bool, timeout: Timeout) -> ForgetResult:
    """Forget an owner; see `AsyncClient.forget`."""
    had_key = await _destroy_key(keys, owner, timeout)
    tombstones = FORGOTTEN + keys.id_start(owner)
    was_known = had_key or bool((await keys.raw.range(prefix=tombstones, timeout=timeout)).kvs)
    index = keys.raw._connected().tracker.applied_index if was_known else 0
    try:
        await keys.outlast_trust()
        plaintext.drop_all()  # only now, because no read can bring the owner's data back
        return ForgetResult(had_key, index, await sweep(keys, timeout) if sweeps else 0)
    except RaftstateError as error:
        if not had_key:
            raise
        message = (
            f"the key of {owner!r:.80} is deleted, but the rest of the forget is not done; call it again, or"
            f" run `raftstate upkeep`: {error.message}"
        )
        raise type(error)(message, field=error.field, detail=error.detail) from error


async def _destroy_key(keys: Keys, owner: str, timeout: Timeout) -> bool:
    async with keys.turn(FORGOTTEN):
        while True:
            cache = await keys.refresh(timeout)
            if cache.root.phase != "encrypted":
                raise FailedPreconditionError(
                    "this store still has values in clear, so nobody can be forgotten; run `raftstate keys"
                    " init --move` to its end"
                )
            found = await keys.raw.range(prefix=KEYS + keys.id_start(owner), keys_only=True, timeout=timeout)
            if not found.kvs:
                return False
            key = found.kvs[0].key
            when = msgspec.msgpack.encode(Tombstone(time.time_ns() // 1_000_000))
            tombstone = Put(FORGOTTEN + key.removeprefix(KEYS), when)
            root = replace(cache.root, forgets=cache.root.forgets + 1)
            if await keys.replace_root(cache, root, Delete(key), tombstone, timeout=timeout):
                return True


async def sweep(keys: Keys, timeout: Timeout) -> int:
    """Delete the rows of all forgotten owners, and return their number. This reads the whole store."""
    cache = await keys.refresh(timeout)
    if cache.is_swept:
        return 0
    tombstones = keys.raw.scan(prefix=FORGOTTEN, keys_only=True, timeout=timeout)
    ids = {row.key.removeprefix(FORGOTTEN) async for row in tombstones}
    count = 0
    async for rows in pages(keys.raw, None, None, timeout):
        sealed = (row for row in rows if is_sealed(row.value) and not is_unsealed(row.key))
        count += await _delete(keys.raw, [row for row in sealed if row.value[ID] in ids], timeout)
    while True:  # another sweep may have begun later, and ended earlier
        row = await keys.raw.get(SWEPT, timeout=timeout)
        if row is not None and key_rows.decode(row, int) >= cache.root.forgets:
            break
        txn = keys.raw.txn().when(where(SWEPT).mod_revision == (row.mod_revision if row else 0))
        await txn.then(Put(SWEPT, msgspec.msgpack.encode(cache.root.forgets))).commit(timeout=timeout)
    await keys.refresh(timeout)
    return count


async def delete_forgotten(keys: Keys, intervals: Collection[tuple[bytes, bytes]], timeout: Timeout) -> None:
    """Delete the rows of forgotten owners in some intervals. An empty end means one key."""

    async def clear(start: bytes, end: bytes) -> None:
        async for rows in pages(keys.raw, start, end or start + b"\x00", timeout):
            cache = await keys.for_rows(rows, timeout)
            await _delete(keys.raw, filter(cache.is_forgotten, rows), timeout)

    await asyncio.gather(*(clear(*each) for each in intervals))


async def pages(
    raw: KvCalls, start: bytes | None, end: bytes | None, timeout: Timeout
) -> AsyncIterator[tuple[KeyValue, ...]]:
    """Yield all rows of an interval as they are stored. Unlike a scan, this outlasts a compaction."""
    while True:
        page = await raw.range(start, end, limit=_PAGE_ROWS, skip_count=True, timeout=timeout)
        yield page.kvs
        start = page.next_start
        if start is None:
            return


async def _delete(raw: KvCalls, rows: Iterable[KeyValue], timeout: Timeout) -> int:
    """Delete those rows that are as they were read, and return their number."""
    txns = (
        raw.txn().when(where(row.key).mod_revision == row.mod_revision).then(Delete(row.key)) for row in rows
    )
    return sum(
        done.succeeded for done in await asyncio.gather(*(txn.commit(timeout=timeout) for txn in txns))
    )
