"""Keeps the index of LangGraph's threads up to date; see `base.index`.

A thread's entry moves in the same transaction that stores a checkpoint of its top-level graph.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import Any

from raftstate.integrations.langgraph.rows import Namespace
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import MiddlewareStore
from raftstate.models.base.ownership import owner_of
from raftstate.models.base.store import Committed, Store
from raftstate.models.maintenance.langgraph_expiry import ThreadExpiry
from raftstate.protocol.types import Timeout

_THREADS_KEPT = 10_000


class Listings:
    """Caches the index entries of recently used threads. A run reads its entry with its first reads."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._recent: OrderedDict[str, ThreadExpiry] = OrderedDict()

    def of(self, thread: str) -> ThreadExpiry:
        """Return the object that knows a thread's entry and stamp."""
        expiry = self._recent.get(thread) or ThreadExpiry(self._store, thread)
        self._recent[thread] = expiry
        self._recent.move_to_end(thread)
        if len(self._recent) > _THREADS_KEPT:
            self._recent.popitem(last=False)
        return expiry

    def with_index_update(self, store: Store, namespace: Namespace, checkpoint_id: str) -> Store:
        """Return the store for the transaction that makes a checkpoint the newest."""
        if namespace.name:
            return store
        expiry = self.of(namespace.thread)

        async def commit(change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
            entry = expiry.entry_after(change, checkpoint_id, await owner_of(store, timeout))
            return await expiry.commit(store, change, entry, otherwise, timeout)

        return MiddlewareStore(store, commit)
