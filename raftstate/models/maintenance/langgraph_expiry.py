"""Deletes threads of LangGraph: on request, or when they have outlived their `keep`. Describes their index.

`langgraph.rows` describes their rows. The part that a delete needs is here, so that `upkeep`
works where LangGraph is not installed.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from uuid import UUID

from typing_extensions import override

from raftstate.models.base.arguments import plain_owner
from raftstate.models.base.change import Change, commit_all, unmoved
from raftstate.models.base.filters import MICROSECOND, microseconds
from raftstate.models.base.index.indexed import Indexed
from raftstate.models.base.index.lists import Index
from raftstate.models.base.index.rows import IndexEntry
from raftstate.models.base.ownership import unowned
from raftstate.models.base.scan import DELETED_KEYS_MAX, read_keys, scan
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.ttl import Interval, clear_few
from raftstate.models.base.tuples import Element, pack, prefix_range, unpack
from raftstate.models.maintenance.langgraph_markers import (
    clear_few_markers,
    clear_markers,
    ended_key,
    put_marker,
)
from raftstate.protocol.compare import Compare
from raftstate.protocol.operations import Delete

KIND = "graph"
HEAD = "head"
RUN = "run"
RUNS = "langgraph-run"
INDEX = "langgraph-index"
_UUID_EPOCH = datetime(1582, 10, 15, tzinfo=UTC)
_GRAPH_HEAD = pack((HEAD, ""))


class ThreadExpiry(Indexed):
    """How long a thread is kept, and where it is listed; see `base.ttl` and `base.index`.

    Only the checkpoints of the graph itself move the entry. So the deadline there may be early, which
    `upkeep` corrects.
    """

    PREFIX = INDEX

    def __init__(self, store: Store, thread: str) -> None:
        super().__init__(store, (KIND, thread), thread)

    def entry_after(self, change: Change, checkpoint_id: str, owner: str | None) -> IndexEntry:
        """Return the entry that goes with a change, which stores the thread's newest checkpoint."""
        at = made_at(checkpoint_id)
        return IndexEntry(self._name, 0 if at is None else microseconds(at), owner, self.due_after(change))

    @override
    async def describe(self, timeout: Timeout) -> IndexEntry:
        key = pack(self._prefix) + _GRAPH_HEAD
        head, _ = await asyncio.gather(self._store.get(key, timeout=timeout), self.refresh(timeout))
        if head is None:
            return self.entry_after(Change(), "", None)
        return self.entry_after(Change(), head.value.decode(errors="replace"), plain_owner(head.owner))

    async def _source_intervals(self, timeout: Timeout) -> list[Interval]:
        key = pack(self._prefix) + _GRAPH_HEAD
        return [(key, key + b"\x00")]

    async def clear_others(self) -> None:
        """Look at a few threads, and delete those that have expired."""
        await clear_few(
            self._store, self._prefix, lambda name: ThreadExpiry(self._store, name).clear(None), None
        )

    async def _delete(self, store: Store, timeout: Timeout) -> None:
        await _delete_rows(store, self._name, timeout)
        await clear_few_markers(unowned(self._store), timeout)


def thread_index(store: Store) -> Index:
    """Return the index of a store's threads."""
    return Index(store, INDEX, (KIND,), ThreadExpiry, _GRAPH_HEAD.__eq__)


async def clear_threads(store: Store, timeout: Timeout) -> int:
    """Delete all threads that have expired, and old markers. Return how many threads there were."""
    count = await thread_index(store).clear(timeout)
    await clear_markers(store, timeout)
    return count


async def delete_thread(store: Store, thread: str, timeout: Timeout = None) -> None:
    """Delete a thread with all its namespaces. A run that works on it can't store checkpoints from then
    on.
    """
    await _delete_rows(store, thread, timeout)
    await ThreadExpiry(store, thread).update_entry(timeout)
    await clear_few_markers(store, timeout)


async def _delete_rows(store: Store, thread: str, timeout: Timeout) -> None:
    start, end = prefix_range((KIND, thread))
    head_key = pack((KIND, thread, HEAD, ""))
    while True:
        head = await store.get(head_key, timeout=timeout)
        unchanged = unmoved(head_key, head)
        txn = store.txn().when(unchanged)
        if head is not None:
            ended = put_marker(store, ended_key(thread, "", head.value.decode()))
            await txn.then(ended, Delete(head_key, range_end=head_key + b"\xff")).commit(timeout=timeout)
            continue
        if not await _try_delete_runs(store, thread, unchanged, timeout):
            continue
        rows = await read_keys(store, start, end, DELETED_KEYS_MAX, timeout)
        part = Delete(start, range_end=rows.kvs[-1].key + b"\x00" if rows.more else end)
        if (await txn.then(part).commit(timeout=timeout)).succeeded and not rows.more:
            return


async def _try_delete_runs(store: Store, thread: str, unchanged: Compare, timeout: Timeout) -> bool:
    """Delete the index rows of a thread's runs."""
    rows = scan(store, *prefix_range((KIND, thread, RUN)), keys_only=True, timeout=timeout)
    changes = [Change((), tuple(map(Delete, run_keys(unpack(row.key)[-1], thread)))) async for row in rows]
    return await commit_all(store, changes, unchanged, timeout=timeout)


def run_keys(run: Element, thread: str) -> tuple[bytes, bytes]:
    """Return the index keys of a run, by its digest: among its threads, and among a thread's runs."""
    return pack((RUNS, run, thread)), pack((KIND, thread, RUN, run))


def made_at(checkpoint_id: str) -> datetime | None:
    """Return when a checkpoint was made; None: its id is not one of LangGraph's, which hold the time."""
    with suppress(ValueError):
        if UUID(checkpoint_id).version == 6:
            return time_in(checkpoint_id)
    return None


@lru_cache(maxsize=256)
def time_in(checkpoint_id: str) -> datetime:
    """Return the time in a UUID of version 6: its first 60 bits without the version, in units of 100 ns."""
    high = UUID(checkpoint_id).int >> 64
    return _UUID_EPOCH + ((high >> 16 << 12) + (high & 0xFFF)) // 10 * MICROSECOND
