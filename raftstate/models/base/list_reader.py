"""Reads the rows of lists, so that a listing shows each thing once.

A write can move a thing's row within a list, or to another list. If each page were read at its own revision,
the row could pass the reader in either direction. So one listing reads all list rows at one revision. That
decides which things it looks at, and in which order.

The things themselves are read as they are now, and the filters are tried on that. So a slow caller gets
nothing that was deleted long ago, and does not act on an old status.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial

from raftstate.errors import OutOfRangeError
from raftstate.models.base.store import Store
from raftstate.protocol.types import RangeResult

PAGE_ROWS = 100


class ListReader:
    """Reads ranges at the `revision` of its first read. If that is compacted, it goes on at the newest.

    Within `together`, it also sees what the function has written since. `timeout` is for each request.
    """

    def __init__(self, store: Store, timeout: float | None = None) -> None:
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
    ) -> AsyncIterator[RangeResult]:
        """Yield [start, end) in pages of `size` rows. Only the first asks for fewer than `PAGE_ROWS`."""
        while start < end:
            page = await self.page(start, end, size, keys_only=keys_only)
            yield page
            start, size = page.kvs[-1].key + b"\x00" if page.more else end, max(size, PAGE_ROWS)
