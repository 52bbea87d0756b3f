"""A cache for the results of LangGraph's nodes, shared by all workers.

The row ("langgraph-cache", *namespace, (key,)) holds a value and its expiry time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
from langgraph.cache.base import BaseCache

from raftstate.client import Client
from raftstate.integrations._shared.clients import WithClient
from raftstate.integrations._shared.expiry import sweep, sweep_few
from raftstate.integrations._shared.retry import RetryingStore
from raftstate.integrations.langgraph.values import pack_leaf, unpack_tree
from raftstate.models.base.scan import delete_in_batches
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import pack, prefix_range
from raftstate.models.codec.codec import decode_row
from raftstate.protocol.effects import whole_call

Key = tuple[tuple[str, ...], str]
"""A namespace, and a key in it."""

_KIND = "langgraph-cache"


class _Entry(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of a row. `expires_at`: seconds since 1970; 0: never."""

    expires_at: float
    value: bytes


class RaftCache(WithClient, BaseCache):
    """A cache for `compile(cache=...)`. A result that one worker has computed is available to all.

    Expired values are not returned. Each new value with a TTL deletes a few, and `sweep_ttl` all of them.

    Args:
        store: a URL as `raftstate.connect` takes it, or a client, which stays open when this is closed. None:
            the environment variable RAFTSTATE_URL, else the nodes of `raftstate dev`.
        serde: turns values into bytes; None: LangGraph's own, without pickle.
        now: the clock, in seconds since 1970.
    """

    def __init__(
        self, store: str | Client | None = None, *, serde: Any = None, now: Callable[[], float] = time.time
    ) -> None:
        super().__init__(serde=serde)
        self._open(store)
        self._store = RetryingStore(self.client._async)
        self._now = now

    def get(self, keys: Sequence[Key]) -> dict[Key, Any]:
        """Return the values that are cached and not expired, by their keys."""
        return self._values(self.client._run(self._get(keys)))

    async def aget(self, keys: Sequence[Key]) -> dict[Key, Any]:
        """Read cached values, as `get` does, without blocking the event loop."""
        return self._values(await self._do(self._get(keys)))

    def set(self, pairs: Mapping[Key, tuple[Any, int | None]]) -> None:
        """Store values, each with its time to live in seconds; None: until it is cleared."""
        self.client._run(self._set(self._entries(pairs)))

    async def aset(self, pairs: Mapping[Key, tuple[Any, int | None]]) -> None:
        """Store values, as `set` does, without blocking the event loop."""
        await self._do(self._set(self._entries(pairs)))

    def clear(self, namespaces: Sequence[tuple[str, ...]] | None = None) -> None:
        """Delete all values in some namespaces and the namespaces below them; None: in all namespaces."""
        self.client._run(self._clear(namespaces))

    async def aclear(self, namespaces: Sequence[tuple[str, ...]] | None = None) -> None:
        """Delete cached values, as `clear` does, without blocking the event loop."""
        await self._do(self._clear(namespaces))

    def sweep_ttl(self) -> int:
        """Delete expired values, and return how many there were."""
        return self.client._run(sweep(self._store, _KIND, _expires_s, self._now))

    def _values(self, found: dict[Key, bytes]) -> dict[Key, Any]:
        return {key: unpack_tree(value, self.serde) for key, value in found.items()}

    def _entries(self, pairs: Mapping[Key, tuple[Any, int | None]]) -> dict[Key, _Entry]:
        return {
            key: _Entry(0 if ttl_s is None else self._now() + ttl_s, pack_leaf(value, self.serde))
            for key, (value, ttl_s) in pairs.items()
        }

    def _is_valid(self, entry: _Entry) -> bool:
        return not entry.expires_at or entry.expires_at > self._now()

    async def _get(self, keys: Sequence[Key]) -> dict[Key, bytes]:
        found: dict[Key, bytes] = {}
        rows = await self._store.get_many([*map(_row_key, keys)])
        for key, row in zip(keys, rows, strict=True):
            if row is not None and self._is_valid(entry := _read(row)):
                found[key] = entry.value
        return found

    @whole_call
    async def _set(self, entries: dict[Key, _Entry]) -> None:
        puts = ((_row_key(key), msgspec.msgpack.encode(entry)) for key, entry in entries.items())
        await asyncio.gather(*(self._store.put(key, value) for key, value in puts))
        expiring = [_row_key(key) for key, entry in entries.items() if entry.expires_at]
        await sweep_few(self._store, _KIND, expiring, _expires_s, self._now)

    @whole_call
    async def _clear(self, namespaces: Sequence[tuple[str, ...]] | None) -> None:
        for namespace in [()] if namespaces is None else namespaces:
            await delete_in_batches(self._store, *prefix_range((_KIND, *namespace)))


def _row_key(key: Key) -> bytes:
    namespace, name = key
    return pack((_KIND, *namespace, (name,)))


def _read(row: Row) -> _Entry:
    return decode_row(row.value, _Entry, "a cached value")


def _expires_s(row: Row) -> float:
    return _read(row).expires_at
