"""Helpers for reading or deleting a range of keys of any size, page by page.

A delete blocks all other requests to the store while it runs. So large ranges are deleted in batches.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence

from raftstate.models.base.change import claim_ended
from raftstate.models.base.store import Row, Store
from raftstate.protocol.operations import Delete
from raftstate.protocol.types import RangeResult

_ROWS_PER_PAGE = 1_000
DELETED_KEYS_MAX = 1_000
"""How many keys to delete in one step. They take up to 25 ms."""


async def scan(
    store: Store,
    start: bytes,
    end: bytes,
    *,
    limit: int | None = None,
    keys_only: bool = False,
    at_once: bool = False,
    revision: int | None = None,
    timeout: float | None = None,
) -> AsyncGenerator[Row]:
    """Yield the rows of [start, end).

    Args:
        store: the store to read.
        start: the first key.
        end: the first key after the interval.
        limit: the maximum number of rows.
        keys_only: leave the values out.
        at_once: read everything at one revision. Raises `OutOfRangeError` if that is compacted meanwhile.
        revision: read everything at this revision; see `at_once`.
        timeout: seconds for each request to the store.
    """
    more = True
    while more and limit != 0:
        page_size = _ROWS_PER_PAGE if limit is None else min(limit, _ROWS_PER_PAGE)
        rows = await store.range(
            start,
            end,
            limit=page_size,
            revision=revision,
            keys_only=keys_only,
            skip_count=True,
            timeout=timeout,
        )
        for row in rows.kvs:
            yield row
        more = rows.more
        if at_once and revision is None:
            revision = rows.revision
        start = rows.kvs[-1].key + b"\x00" if rows.kvs else end
        limit = None if limit is None else limit - len(rows.kvs)


async def scan_pages(
    store: Store, start: bytes, end: bytes, size: int, timeout: float | None = None
) -> AsyncGenerator[Sequence[Row]]:
    """Yield the rows of [start, end) in pages of up to `size` rows."""
    while True:
        page = await store.range(start, end, limit=size, skip_count=True, timeout=timeout)
        yield page.kvs
        if not page.more:
            return
        start = page.kvs[-1].key + b"\x00"


async def read_keys(
    store: Store, start: bytes, end: bytes, limit: int, timeout: float | None = None
) -> RangeResult:
    """Return the first `limit` rows of [start, end), without their values."""
    return await store.range(start, end, limit=limit, keys_only=True, skip_count=True, timeout=timeout)


async def has_keys(store: Store, start: bytes, end: bytes, timeout: float | None = None) -> bool:
    """Return whether [start, end) has any key."""
    return bool((await read_keys(store, start, end, 1, timeout)).kvs)


async def get_with_revision(store: Store, key: bytes, timeout: float | None = None) -> tuple[Row | None, int]:
    """Return the row of a key or None, and the store's revision at which it was read."""
    page = await store.range(key, key + b"\x00", limit=1, skip_count=True, timeout=timeout)
    return (page.kvs[0] if page.kvs else None), page.revision


async def has_many(store: Store, start: bytes, end: bytes, timeout: float | None) -> bool:
    """Return whether [start, end) has too many keys to delete in one transaction."""
    return (await read_keys(store, start, end, DELETED_KEYS_MAX, timeout)).more


async def delete_in_batches(store: Store, start: bytes, end: bytes, timeout: float | None = None) -> bool:
    """Delete the keys of [start, end), in key order. Return whether there were any.

    Raises ConflictError if a claim has ended.
    """
    found, more = False, True
    while more:
        rows = await read_keys(store, start, end, DELETED_KEYS_MAX, timeout)
        if rows.kvs:
            found, start = True, rows.kvs[-1].key + b"\x00"
            part = Delete(rows.kvs[0].key, range_end=start)
            if not (await store.txn().then(part).commit(timeout=timeout)).succeeded:
                raise claim_ended()
        more = rows.more
    return found
