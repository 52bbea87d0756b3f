"""The entries of Django's cache. They are here, so that `upkeep` clears them without Django.

("django cache", "record", key)
("django cache", "until", deadline, key)
"""

from __future__ import annotations

from collections.abc import Callable

from raftstate.models.base.change import Change, commit
from raftstate.models.base.expiring import Expiring
from raftstate.models.base.records import Record
from raftstate.models.base.store import Store, Timeout


class CacheEntry(Record, frozen=True, omit_defaults=True):
    """A cached value. `id` is its key."""

    value: bytes = b""
    types: bytes = b""
    """What a plain value lacks to be the one that was given; see `integrations.django_values`."""


class CacheRows(Expiring[CacheEntry]):
    """All entries of a store."""

    def __init__(self, store: Store, timeout: Timeout = None) -> None:
        super().__init__(store, "django cache", CacheEntry, timeout)

    async def update(
        self, key: str, make: Callable[[CacheEntry | None], CacheEntry | None]
    ) -> tuple[CacheEntry | None, CacheEntry | None]:
        """Replace an entry by what `make` returns for it, in one step. Return both. None: no entry, or an
        expired one.
        """
        old: CacheEntry | None = None
        new: CacheEntry | None = None

        async def prepare() -> Change:
            nonlocal old, new
            stored = await self.stored(key, timeout=self.timeout)
            old = None if stored is None or stored.is_overdue else stored
            new = make(old)
            if new is old:
                return Change()
            if stored is None:
                await self.clear_some()
            return self.change(stored, new)

        await commit(self.store, prepare, timeout=self.timeout)
        return old, new

    async def delete(self, key: str) -> bool:
        """Delete an entry, even if it has ended by this machine's clock. Return whether it was valid."""
        stored: CacheEntry | None = None

        async def prepare() -> Change:
            nonlocal stored
            stored = await self.stored(key, timeout=self.timeout)
            return Change() if stored is None else self.change(stored, None)

        await commit(self.store, prepare, timeout=self.timeout)
        return stored is not None and not stored.is_overdue


async def clear_cache(store: Store, timeout: Timeout) -> int:
    """Delete all expired entries, and return their number."""
    return await CacheRows(store, timeout).clear_expired()
