"""Removes checkpoints of LangGraph's threads, and copies threads.

A checkpoint that stays may be stored as a difference to one that is removed, so it is stored again first.
Every put changes the row of the newest checkpoint. So a step is done only if that row has not changed since
the step was planned.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, cast

import raftstate
from raftstate.errors import ConflictError, FailedPreconditionError, InvalidArgumentError
from raftstate.integrations._shared.batches import TXN_BYTES, TXN_ITEMS
from raftstate.integrations.langgraph.deltas import needed_ids
from raftstate.integrations.langgraph.reading import Reader
from raftstate.integrations.langgraph.rows import (
    CHUNK,
    WRITE,
    Namespace,
    Pointer,
    chunk_name,
    content_of,
    namespace_of,
    pack_checkpoint,
    read_writes,
    run_digest,
    run_span,
    span,
    write_checkpoint,
)
from raftstate.integrations.langgraph.threads import Threads
from raftstate.integrations.langgraph.transcripts import find_unused
from raftstate.integrations.langgraph.values import names_in, unpack_tree
from raftstate.models.base.chain import Link
from raftstate.models.base.change import Change, commit_all, unmoved
from raftstate.models.base.ownership import owned
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store
from raftstate.models.base.ttl import WRITTEN
from raftstate.models.base.tuples import pack, unpack
from raftstate.models.maintenance.langgraph_expiry import (
    HEAD,
    KIND,
    RUN,
    ThreadExpiry,
    delete_thread,
    run_keys,
)
from raftstate.protocol.effects import whole_call


@whole_call
async def delete(threads: Threads, thread: str) -> None:
    """Delete a whole thread."""
    thread = namespace_of(thread, "").thread
    try:
        await delete_thread(threads.store, thread)
    finally:  # a delete that has failed may have had its effect
        threads.recent.drop_thread(thread)


@whole_call
async def prune(threads: Threads, names: Sequence[str], strategy: str, serde: Any) -> None:
    """Remove old checkpoints; see `AsyncRaftSaver.aprune`."""
    if strategy not in ("keep_latest", "delete"):
        raise InvalidArgumentError(
            f"strategy must be 'keep_latest' or 'delete', got {strategy!r:.80}", field="strategy"
        )
    for thread in map(str, names):
        if strategy == "delete":
            await delete(threads, thread)
            continue
        for namespace, stored in (await threads.metadata(thread)).items():
            newest = (await threads.head(namespace)).id
            if newest in stored:
                await _remove(
                    threads, namespace, stored.keys() - await needed_ids(threads, namespace, newest, serde)
                )


@whole_call
async def delete_runs(threads: Threads, run_ids: Collection[str], serde: Any) -> None:
    """Remove the checkpoints of some runs; see `AsyncRaftSaver.adelete_for_runs`."""
    runs = set(map(str, run_ids))
    index_rows: dict[str, list[Row]] = {}
    for run in runs:
        async for row in scan(threads.store, *run_span(run_digest(run)), keys_only=True):
            index_rows.setdefault(cast(str, unpack(row.key)[-1]), []).append(row)
    for thread in index_rows:
        for namespace, stored in (await threads.metadata(thread)).items():
            ids = {each for each, metadata in stored.items() if _run_id(metadata, serde) in runs}
            newest = next((each for each in stored if each not in ids), None)
            if ids and newest is not None and ids & await needed_ids(threads, namespace, newest, serde):
                raise FailedPreconditionError(
                    f"can't delete these runs of thread {thread!r}: later checkpoints have delta channels"
                    " that are made of what the runs wrote; delete the thread, or the later runs, too"
                )
            await _remove(threads, namespace, ids)
    for thread, rows in index_rows.items():
        for row in rows:  # a run that has continued since keeps its index rows
            keys = run_keys(unpack(row.key)[1], thread)
            await threads.store.txn().when(unmoved(row.key, row)).then(*map(raftstate.Delete, keys)).commit()
        await ThreadExpiry(threads.store, thread).update_entry(None)  # these may have been its last rows


def _run_id(metadata: bytes, serde: Any) -> str | None:
    run = unpack_tree(metadata, serde).get("run_id")
    return None if run is None else str(run)


async def _remove(threads: Threads, namespace: Namespace, ids: Collection[str]) -> None:
    """Remove checkpoints of one namespace, and what tasks wrote after them."""
    # In a thread that has expired, the rows that are stored again would pass for new writes.
    if ids and not await ThreadExpiry(threads.store, namespace.thread).clear(None):
        store = owned(threads.store, span(namespace.thread), follows=True)
        while not await _try_remove(store, namespace, ids):
            pass  # another one was stored meanwhile
        while not await _try_sweep(store, namespace):
            pass
        await ThreadExpiry(threads.store, namespace.thread).update_entry(None)
        threads.recent.drop(namespace)


async def _read_head(store: Store, namespace: Namespace) -> tuple[str | None, raftstate.Compare]:
    """Return the newest checkpoint, and a compare that holds until another one is stored."""
    row = await store.get(namespace.head_key())
    return None if row is None else row.value.decode(), unmoved(namespace.head_key(), row)


async def _try_sweep(store: Store, namespace: Namespace) -> bool:
    """Delete the chunks and messages that no checkpoint or write refers to. A write that refers to a chunk
    later stores it again, unless an existing checkpoint has it.
    """
    _, unchanged = await _read_head(store, namespace)
    chunks = scan(store, *span(namespace.thread, CHUNK, namespace.name), keys_only=True)
    found = {chunk_name(row): row async for row in chunks}
    reader = Reader(store)
    links = (await reader.links(*namespace)).get(namespace, {})
    pointers: set[Pointer] = set()
    for checkpoint_id in links:
        loaded = await reader.read(namespace, checkpoint_id, links)
        if loaded is None:
            continue
        content = content_of(loaded)
        pointers.update(content.transcripts.values())
        for name in names_in(content.values):
            found.pop(name, None)
    async for row in scan(store, *span(namespace.thread, WRITE, namespace.name)):
        for write in read_writes(row)[1].writes:
            for name in names_in(write.value):
                found.pop(name, None)
    messages, used = await find_unused(store, namespace, pointers)
    # Messages first, so that every remaining one has its chunk.
    unused = [*messages, *(row for name, row in found.items() if name not in used)]
    changes = [Change((unmoved(row.key, row),), (raftstate.Delete(row.key),)) for row in unused]
    return await commit_all(store, changes, unchanged)


async def _try_remove(store: Store, namespace: Namespace, ids: Collection[str]) -> bool:
    head, unchanged = await _read_head(store, namespace)
    reader = Reader(store)  # a new one has no cache, so its results agree with `links`
    links = (await reader.links(*namespace)).get(namespace, {})
    if head in ids:
        newest = next((each for each in links if each not in ids), None)
        start, end = namespace.head_span()
        change = (
            raftstate.Delete(start, range_end=end)
            if newest is None
            else raftstate.Put(start, newest.encode())
        )
        await store.txn().when(unchanged).then(change).commit()
        return False  # try again with the new head
    for link in sorted(links.values(), key=lambda each: each.position):
        if link.id not in ids and link.base in ids:
            rebased = await _rebase(reader, namespace, link, links, ids)
            links[link.id] = rebased
            put = raftstate.Put(namespace.checkpoint_key(link.id), write_checkpoint(rebased))
            if not (await store.txn().when(unchanged).then(put).commit()).succeeded:
                return False
    changes = []
    for each in [each for each in links if each in ids]:
        start, end = namespace.writes_span(each)
        deletes = raftstate.Delete(namespace.checkpoint_key(each)), raftstate.Delete(start, range_end=end)
        changes.append(Change((), deletes))
    return await commit_all(store, changes, unchanged)


async def _rebase(
    reader: Reader, namespace: Namespace, link: Link, links: dict[str, Link], ids: Collection[str]
) -> Link:
    """Pack a checkpoint again: as the difference to the nearest earlier one that stays, or whole."""
    loaded = await reader.read(namespace, link.id, links)
    assert loaded is not None  # it is in `links`
    base = next((each for each in reversed(loaded.chain[:-1]) if each.id not in ids), None)
    last = None if base is None else await reader.read(namespace, base.id, links)
    return (await pack_checkpoint(namespace, link.id, link.parent, loaded.state, last)).chain[-1]


@whole_call
async def copy_thread(threads: Threads, source: str, target: str) -> None:
    """Copy a thread as it is now. Raises ConflictError if the target has any data."""
    store = threads.store
    source = namespace_of(source, "").thread
    target = namespace_of(target, "").thread
    for each in (source, target):
        await ThreadExpiry(store, each).clear(None)
    start, end = span(target)
    if (await store.range(start, end, limit=1, keys_only=True, skip_count=True)).kvs:
        raise ConflictError(f"can't copy to thread {target!r}: there is one; delete it first")
    original = await store.range(*span(source), limit=1, skip_count=True)
    store = owned(store, (start, end), next((row.owner for row in original), None), what=f"thread {target!r}")
    puts: list[raftstate.Put] = []
    size_bytes = 0
    heads: list[Change] = []
    async for row in scan(store, *span(source), at_once=True):
        _, _, kind, *rest = unpack(row.key)
        if kind == WRITTEN:
            continue
        if kind == RUN:
            await store.txn().then(*(raftstate.Put(key, b"") for key in run_keys(rest[0], target))).commit()
            continue
        put = raftstate.Put(pack((KIND, target, kind, *rest)), row.value)
        if kind == HEAD:
            heads.append(Change((), (put,)))
            continue
        if puts and (len(puts) == TXN_ITEMS or size_bytes + put.size_bytes > TXN_BYTES):
            await store.txn().then(*puts).commit()
            puts = []
            size_bytes = 0
        puts.append(put)
        size_bytes += put.size_bytes
    if puts:
        await store.txn().then(*puts).commit()
    # Last, so that nobody sees half a copy.
    await commit_all(store, heads)
    if heads and (stamp := threads.stamp(target)):
        await store.txn().then(*stamp).commit()
    await ThreadExpiry(threads.store, target).update_entry(None)
