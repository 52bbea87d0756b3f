"""Helpers for reading or deleting a range of keys of any size, page by page.

A delete blocks all other requests to the store while it runs. So large ranges are deleted in batches.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from functools import partial

from raftstate.errors import OutOfRangeError
from raftstate.models.base.change import claim_ended
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.protocol.operations import Delete
from raftstate.protocol.types import RangeResult

_ROWS_PER_PAGE = 1_000
PAGE_ROWS = 100
"""The size of a list's page. Each row may take a further read."""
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
    timeout: Timeout = None,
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
    store: Store, start: bytes, end: bytes, size: int, timeout: Timeout = None
) -> AsyncGenerator[Sequence[Row]]:
    """Yield the rows of [start, end) in pages of up to `size` rows."""
    while True:
        page = await store.range(start, end, limit=size, skip_count=True, timeout=timeout)
        yield page.kvs
        if not page.more:
            return
        start = page.kvs[-1].key + b"\x00"


class ListReader:
    """Reads the rows of lists at the `revision` of its first read, so that a listing shows each object once.

    A write can move an object's row within a list, or to another list. If each page had its own revision, the
    row could pass the reader. If the revision is compacted, the reader goes on at the newest.

    The rows only decide which objects a listing looks at, and in which order. It reads the objects as they
    are now, and filters those. So a slow caller gets nothing that was deleted long ago, and no old status.

    Within `together`, it also sees what the function has written since. `timeout` is for each request.
    """

    def __init__(self, store: Store, timeout: Timeout = None) -> None:
        self._store = store
        self.timeout = timeout
        self.revision = 0

    async def page(
        self, start: bytes, end: bytes, limit: int, *, keys_only: bool = False, skip_count: bool = True
    ) -> RangeResult:
        """Return the first rows of [start, end); see `Store.range`. Its `revision` is the store's newest."""
        read = partial(self._store.range, limit=limit, keys_only=keys_only, skip_count=skip_count)
        if self.revision:
            with suppress(OutOfRangeError):
                return await read(start, end, revision=self.revision, timeout=self.timeout)
        page = await read(start, end, timeout=self.timeout)
        self.revision = page.revision
        return page

    async def pages(
        self, start: bytes, end: bytes, size: int = PAGE_ROWS, *, keys_only: bool = False
    ) -> AsyncGenerator[RangeResult]:
        """Yield [start, end) in pages of `size` rows. Only the first asks for fewer than `PAGE_ROWS`."""
        while start < end:
            page = await self.page(start, end, size, keys_only=keys_only)
            yield page
            start = page.kvs[-1].key + b"\x00" if page.more else end
            size = max(size, PAGE_ROWS)


async def read_keys(
    store: Store, start: bytes, end: bytes, limit: int, timeout: Timeout = None
) -> RangeResult:
    """Return the first `limit` rows of [start, end), without their values."""
    return await store.range(start, end, limit=limit, keys_only=True, skip_count=True, timeout=timeout)


async def read_around(
    store: Store, span: tuple[bytes, bytes], start: bytes, limit: int, timeout: Timeout = None
) -> list[Row]:
    """Return up to `limit` rows of a span: those from `start` on, and then those from its beginning."""
    page = await store.range(start, span[1], limit=limit, skip_count=True, timeout=timeout)
    if page.more or len(page.kvs) == limit or start <= span[0]:
        return [*page.kvs]
    rest = await store.range(span[0], start, limit=limit - len(page.kvs), skip_count=True, timeout=timeout)
    return [*page.kvs, *rest.kvs]


async def has_keys(store: Store, start: bytes, end: bytes, timeout: Timeout = None) -> bool:
    """Return whether [start, end) has any key."""
    return bool((await read_keys(store, start, end, 1, timeout)).kvs)


async def get_with_revision(store: Store, key: bytes, timeout: Timeout = None) -> tuple[Row | None, int]:
    """Return the row of a key or None, and the store's revision at which it was read."""
    page = await store.range(key, key + b"\x00", limit=1, skip_count=True, timeout=timeout)
    return (page.kvs[0] if page.kvs else None), page.revision


async def has_many(store: Store, start: bytes, end: bytes, timeout: Timeout) -> bool:
    """Return whether [start, end) has too many keys to delete in one transaction."""
    return (await read_keys(store, start, end, DELETED_KEYS_MAX, timeout)).more


async def delete_in_batches(store: Store, start: bytes, end: bytes, timeout: Timeout = None) -> bool:
    """Delete the keys of [start, end), in key order. Return whether there were any.

    Raises ConflictError if a claim has ended.
    """
    found = False
    more = True
    while more:
        rows = await read_keys(store, start, end, DELETED_KEYS_MAX, timeout)
        if rows.kvs:
            found = True
            start = rows.kvs[-1].key + b"\x00"
            part = Delete(rows.kvs[0].key, range_end=start)
            if not (await store.txn().then(part).commit(timeout=timeout)).succeeded:
                raise claim_ended()
        more = rows.more
    return found
