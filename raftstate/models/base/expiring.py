"""Records that are deleted some time after their deadline."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Collection, Sequence

from raftstate.models.base.change import Change
from raftstate.models.base.middleware import send
from raftstate.models.base.records import ListRow, R, Records
from raftstate.models.base.scan import scan_pages
from raftstate.models.base.store import Row, Store, Timeout, compare_clocks

_CLEARED_PER_NEW = 2
"""How many expired records are deleted for each new one. More than one, so that a backlog shrinks."""
_AT_ONCE = 100


class Expiring(Records[R]):
    """Records that expire. Each one that has a deadline is indexed under ("until", deadline).

    Args:
        store: the store that holds them.
        what: their name, in messages and at the start of their keys.
        kind: their type.
        timeout: seconds for each request to the store.
        lists: returns the rows of a record's other lists.
    """

    def __init__(
        self,
        store: Store,
        what: str,
        kind: type[R],
        timeout: Timeout,
        lists: Callable[[R], Collection[ListRow]] = lambda _: (),
    ) -> None:
        def all_lists(record: R) -> list[ListRow]:
            by_deadline = [("until", record.until_ms)] if record.until_ms else []
            return [*lists(record), *by_deadline]

        super().__init__(store, (what,), kind, all_lists, what=what)
        self.store = store
        self.timeout = timeout

    async def get(self, id: str, *, timeout: Timeout = None) -> R | None:
        """Return a record; None: there is none, or it is overdue by this machine's clock."""
        record = await self.stored(id, timeout=timeout)
        return None if record is None or record.is_overdue else record

    def removal(self, record: R) -> Change:
        """Return the change that deletes a record with all that belongs to it."""
        return self.change(record, None)

    async def clear_some(self) -> None:
        """Delete a few expired records. Call this for each new record.

        They are chosen at random, so that concurrent callers rarely choose the same ones.
        """
        await compare_clocks(self.store, self.timeout)
        due = await self.store.range(*self.due(), limit=_AT_ONCE, skip_count=True, timeout=self.timeout)
        await self._remove(random.sample(due.kvs, min(len(due.kvs), _CLEARED_PER_NEW)))

    async def clear_expired(self) -> int:
        """Delete all expired records, and return their number."""
        await compare_clocks(self.store, self.timeout)
        pages = scan_pages(self.store, *self.due(), _AT_ONCE, self.timeout)
        return sum([await self._remove(page) async for page in pages])

    async def _remove(self, rows: Sequence[Row]) -> int:
        changes = map(self.removal, await self.of(rows, timeout=self.timeout))
        done = await asyncio.gather(*(send(self.store, each, self.timeout) for each in changes))
        return sum(each.succeeded for each in done)
