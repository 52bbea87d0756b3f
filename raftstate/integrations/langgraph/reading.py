"""Reads threads of LangGraph from a store. `threads` writes them, and `rows` has their format.

A namespace's head is the row with the id of its newest checkpoint.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Sequence
from copy import copy
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

import msgspec

from raftstate.client.runtime import plaintext
from raftstate.errors import DataLossError
from raftstate.integrations.langgraph.rows import (
    CHECKPOINT,
    CHUNK,
    CheckpointEntry,
    Namespace,
    Pointer,
    Write,
    chunk_name,
    content_of,
    newest_in,
    read_checkpoint,
    read_writes,
    span,
    written_after,
)
from raftstate.integrations.langgraph.transcript_rows import Entries
from raftstate.integrations.langgraph.transcript_rows import read as read_transcript
from raftstate.integrations.langgraph.values import Chunks, Tree, fill, grow, names_in
from raftstate.models.base.chain import Link, Loaded, load, stored_bytes
from raftstate.models.base.filters import ALL, Selection
from raftstate.models.base.index.rows import TIME
from raftstate.models.base.merging import batched
from raftstate.models.base.names import as_async, map_in_batches, names, visible_names
from raftstate.models.base.ownership import refuse_another, refusing_others
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store
from raftstate.models.base.tuples import pack
from raftstate.models.maintenance.langgraph_expiry import KIND, ThreadExpiry, made_at, thread_index
from raftstate.protocol.sealed import checked_owner, owner_needs_keys

_RECENT_BYTES_MAX = 32 << 20
"""The limit for all namespaces that a saver keeps in memory."""
_KEPT_CHUNK_BYTES_MAX = 64 << 10
"""Larger chunks, such as images, are not kept."""
_NAMESPACE_BYTES = 1_000
"""The memory that a namespace takes beside its names, its links and its chunks."""
_LINK_BYTES = 600
"""The memory that a link takes beside its payload and the name of its thread."""
_CHUNK_BYTES = 200
"""The memory that a chunk takes beside its content."""
_SINGLE_READS_MAX = 100
"""At most this many chunks are read one by one. If more are missing, all of the namespace's are read."""
_PAGE_READS_MIN = 4
"""If so many chunks are missing, and none is in memory, a page of the namespace's is read first."""
_READ_AHEAD = 32
"""Checkpoints that are read at once, since each is a difference to some of those just before it."""
_ANCESTRY_READ_AHEAD = 200
"""The same for `ancestry`, which also returns the earlier checkpoints."""
_WRITES_AHEAD = 100
"""Rows of writes that are read together with the head."""


class ThreadHead(NamedTuple):
    """A namespace's newest checkpoint. `turn`: see `CheckpointEntry`. `revision`, `owner`: of its row."""

    id: str | None
    turn: int
    revision: int
    owner: str | None = None


class ThreadSummary(NamedTuple):
    """A thread in a list. `updated_at`: when its newest checkpoint was made; None if a tool chose the id."""

    thread_id: str
    checkpoint_id: str
    updated_at: datetime | None


StoredWrites = list[tuple[str, str, Write]]
"""Task, its path, and what it wrote, in the order in which a graph applies it."""


class HeadRead(NamedTuple):
    """The result of `read_head`. `known`: the checkpoint and its writes, if no more reads are needed."""

    head: ThreadHead
    known: tuple[Loaded, StoredWrites] | None = None


@dataclass(slots=True)
class Recent:
    """What is kept of a namespace.

    Attributes:
        loaded: its newest checkpoint, as far as is known.
        revision: at which that became the newest.
        used_s: when the store last confirmed that, by the monotonic clock.
        chunks: of this checkpoint and of earlier ones. The content behind a name never changes.
        size_bytes: the memory that all this takes, at most.
    """

    loaded: Loaded
    revision: int
    used_s: float
    chunks: Chunks
    size_bytes: int


class RecentNamespaces:
    """The namespaces that one saver keeps in memory. Use it only on the client's event loop.

    A run then reads only whether the kept checkpoint is still the newest, and stores the next one as the
    difference to it. A namespace leaves when others need its room, when its thread is deleted, or when it was
    idle for `plaintext.IDLE_S`.
    """

    def __init__(self) -> None:
        self._namespaces: OrderedDict[Namespace, Recent] = OrderedDict()  # by `used_s`, the oldest first
        self._size_bytes = 0

    def get(self, namespace: Namespace) -> Recent | None:
        """Return what is kept of a namespace."""
        return self._namespaces.get(namespace)

    def keep(self, namespace: Namespace, loaded: Loaded, revision: int, chunks: Chunks) -> None:
        """Keep the newest checkpoint of a namespace, and add chunks to those that the namespace has."""
        plaintext.register(self)
        recent = Recent(loaded, revision, time.monotonic(), {}, _size_bytes(namespace, loaded))
        old = self.get(namespace)
        if old is not None:
            recent.chunks = old.chunks
            recent.size_bytes += old.size_bytes - _size_bytes(namespace, old.loaded)
            self.drop(namespace)
        self._namespaces[namespace] = recent
        self._size_bytes += recent.size_bytes
        self.add_chunks(namespace, chunks)

    def add_chunks(self, namespace: Namespace, chunks: Chunks) -> None:
        """Add chunks to a namespace, if it is kept. Then drop namespaces until the rest fits."""
        recent = self.get(namespace)
        if recent is None:
            return
        for name in chunks.keys() - recent.chunks.keys():
            chunk = chunks[name]
            if len(chunk) <= _KEPT_CHUNK_BYTES_MAX:
                recent.chunks[name] = chunk
                recent.size_bytes += len(chunk) + _CHUNK_BYTES
                self._size_bytes += len(chunk) + _CHUNK_BYTES
        if recent.size_bytes > _RECENT_BYTES_MAX:  # else it would push all others out first
            self.drop(namespace)
        while self._size_bytes > _RECENT_BYTES_MAX:
            self.drop(next(iter(self._namespaces)))

    def drop(self, namespace: Namespace) -> None:
        """Drop a namespace, if it is kept."""
        if namespace in self._namespaces:
            self._size_bytes -= self._namespaces.pop(namespace).size_bytes

    def drop_thread(self, thread: str) -> None:
        """Drop all namespaces of a thread."""
        for namespace in [each for each in self._namespaces if each.thread == thread]:
            self.drop(namespace)

    def drop_idle(self, idle_s: float) -> None:
        """Drop the entries that have not been used for `idle_s` seconds."""
        until_s = time.monotonic() - idle_s
        for namespace in [each for each, recent in self._namespaces.items() if recent.used_s <= until_s]:
            self.drop(namespace)


class Reader:
    """Reads the threads of a store. Its calls raise what those of the store do.

    Args:
        store: the client.
    """

    def __init__(self, store: Store) -> None:
        self.store = store
        self.recent = RecentNamespaces()

    def for_owner(self, thread: str, owner: str | None) -> Reader:
        """Return a reader that refuses another owner's thread. It shares this reader's caches."""
        if owner is None:
            return self
        reader = copy(self)
        reader.store = refusing_others(self.store, owner, f"thread {thread!r:.80}")
        return reader

    async def head(self, namespace: Namespace, through: Store | None = None) -> ThreadHead:
        """Return the head of a namespace. `through`: read it through this store instead of `self.store`."""
        page = await (through or self.store).range(*namespace.head_span(), limit=2, skip_count=True)
        rows = {row.key: row for row in page.kvs}
        newest = rows.get(namespace.head_key())
        last = rows.get(namespace.worker_key())
        turn = 0 if last is None else last.mod_revision
        recent = self.recent.get(namespace)
        if recent is not None and (newest is None or newest.create_revision > recent.revision):
            self.recent.drop_thread(namespace.thread)  # it was deleted, and a new thread may have its id
        if newest is None:
            return ThreadHead(None, turn, 0)
        return ThreadHead(newest_in(newest.value, namespace.thread), turn, newest.mod_revision, newest.owner)

    async def read_head(
        self, namespace: Namespace, checkpoint_id: str | None, through: Store | None = None
    ) -> HeadRead:
        """Read the head of a namespace. Usually the cached checkpoint is still the newest, and is the wanted
        one. So the writes after it are read at the same time.
        """
        recent = self.recent.get(namespace)
        if recent is None or checkpoint_id not in (None, recent.loaded.id):
            return HeadRead(await self.head(namespace, through))
        loaded = recent.loaded
        head, page = await asyncio.gather(
            self.head(namespace, through),
            self.store.range(*namespace.writes_span(loaded.id), limit=_WRITES_AHEAD, skip_count=True),
        )
        # The writes must be as new as the head, whichever read was answered first.
        is_whole = not page.more and page.revision >= max(head.revision, head.turn)
        if is_whole and (head.id, head.revision) == (loaded.id, recent.revision):
            return HeadRead(head, (loaded, _sorted_writes(page.kvs)))
        if head.id == loaded.id and head.revision != recent.revision:  # an import may have replaced it
            self.recent.drop(namespace)
        return HeadRead(head)

    async def get(
        self,
        namespace: Namespace,
        checkpoint_id: str | None,
        through: Store | None = None,
        owner: str | None = None,
    ) -> CheckpointEntry | None:
        """Return a checkpoint (None: the newest), or None if there is none, or the thread has expired."""
        head_read, has_expired = await asyncio.gather(
            self.read_head(namespace, checkpoint_id, through), self.has_expired(namespace.thread)
        )
        return None if has_expired else await self._entry_at(namespace, checkpoint_id, head_read, owner)

    async def has_expired(self, thread: str) -> bool:
        """Return whether a thread has outlived its `keep`."""
        return await ThreadExpiry(self.store, thread).has_expired(None)

    async def _entry_at(
        self, namespace: Namespace, checkpoint_id: str | None, head_read: HeadRead, owner: str | None
    ) -> CheckpointEntry | None:
        head, known = head_read
        # This comes after the check of the expiry, because anybody may take the id of an expired thread.
        refuse_another(f"thread {namespace.thread!r:.80}", head.owner, owner)
        if known is not None:
            return await self._complete_entry(namespace, *known, head, None)
        wanted = checkpoint_id or head.id
        if wanted is None:
            return None
        return await self.for_owner(namespace.thread, owner)._entry(namespace, wanted, head)

    async def checkpoints(
        self,
        thread: str,
        namespace: str | None,
        before: str | None,
        limit: int | None,
        wanted: Callable[[bytes], bool] | None,
        owner: str | None = None,
    ) -> list[CheckpointEntry]:
        """Return checkpoints of a thread, the newest first.

        Args:
            thread: the thread.
            namespace: of the graph; None: of all.
            before: only those older than this one.
            limit: how many, at most.
            wanted: selects checkpoints by their metadata; None: all.
            owner: refuse the thread if it has another owner.
        """
        if await self.has_expired(thread):
            return []
        start, end = span(thread, CHECKPOINT, *(() if namespace is None else (namespace,)))
        if namespace is not None and before is not None:
            start = Namespace(thread, namespace).checkpoint_key(before) + b"\x00"
        enough = limit if namespace is not None and wanted is None else None
        known: dict[Namespace, dict[str, Link]] = {}
        found: list[tuple[str, Namespace]] = []
        async for row in scan(self.for_owner(thread, owner).store, start, end, limit=enough):
            ns, link = read_checkpoint(row)
            known.setdefault(ns, {})[link.id] = link
            if before is None or link.id < before:
                found.append((link.id, ns))
        found.sort(key=lambda each: each[0], reverse=True)
        if wanted is not None:
            found = await self._filter_by_metadata(found, known, limit, wanted)
        found = found[:limit]
        entries: dict[tuple[str, Namespace], CheckpointEntry | None] = {}
        for ns in {ns for _, ns in found}:
            ids = [each for each, its_namespace in found if its_namespace == ns]
            for each, entry in zip(ids, await self._entries(ns, ids, known[ns]), strict=True):
                entries[each, ns] = entry
        return [entry for each in found if (entry := entries[each]) is not None]

    async def _entries(
        self, namespace: Namespace, ids: list[str], known: dict[str, Link]
    ) -> list[CheckpointEntry | None]:
        """Do the same as `_entry` for many checkpoints, which are all `known`."""
        head = await self.head(namespace)
        chunks = await self._read_all_chunks(namespace)
        bases = {base for each in ids for base in (known[each].base, *known[each].bases) if base is not None}
        rows, written = await asyncio.gather(
            self.store.get_many([namespace.checkpoint_key(each) for each in bases - known.keys()]),
            self.writes(namespace, ids),
        )
        known = known | {link.id: link for _, link in map(read_checkpoint, filter(None, rows))}

        async def entry(checkpoint_id: str) -> CheckpointEntry | None:
            loaded = await self.read(namespace, checkpoint_id, known)
            if loaded is None:
                return None
            return await self._complete_entry(namespace, loaded, written[checkpoint_id], head, chunks)

        return await asyncio.gather(*map(entry, ids))

    async def _filter_by_metadata(
        self,
        found: list[tuple[str, Namespace]],
        known: dict[Namespace, dict[str, Link]],
        limit: int | None,
        wanted: Callable[[bytes], bool],
    ) -> list[tuple[str, Namespace]]:
        """Return up to `limit` of the checkpoints whose metadata are wanted."""
        kept: list[tuple[str, Namespace]] = []
        for checkpoint_id, namespace in found:
            if len(kept) == limit:
                break
            loaded = await self.read(namespace, checkpoint_id, known[namespace])
            if loaded is not None and wanted(content_of(loaded).metadata):
                kept.append((checkpoint_id, namespace))
        return kept

    async def names(self) -> list[str]:
        """Return all threads."""
        return [name async for name in names(self.store, KIND)]

    async def summaries(
        self, selection: Selection = ALL, owner: str | None = None
    ) -> AsyncIterator[ThreadSummary]:
        """Yield threads that have a checkpoint; see `AsyncRaftSaver.athreads`. No checkpoint is read."""
        if owner is not None and self.store.encryption is None:
            raise owner_needs_keys(checked_owner(owner))

        store = batched(self.store)

        async def summarize(thread: str) -> ThreadSummary | None:
            key = Namespace(thread, "").head_key()
            head, has_expired = await asyncio.gather(
                store.get(key), ThreadExpiry(store, thread).has_expired(None)
            )
            if head is None or has_expired or owner not in (None, head.owner):
                return None
            newest = newest_in(head.value, thread)
            return ThreadSummary(thread, newest, made_at(newest))

        index = thread_index(self.store)
        named = visible_names(self.store, KIND)
        if (selection.needs_times or owner is not None) and await index.is_usable():
            listed = (TIME,) if owner is None else index.rows.of_owner(owner)
            named = (each.name async for page in index.entries(listed, selection.period) for each in page)
            if not selection.newest_first:
                named = as_async(sorted([name async for name in named], key=lambda name: pack((name,))))
            selection = Selection(selection.period)  # they are in order
        found = ((each, each.updated_at) async for _, each in map_in_batches(named, summarize) if each)
        async for summary in selection.among(found):
            yield summary

    async def links(self, thread: str, *namespace: str) -> dict[Namespace, dict[str, Link]]:
        """Return the checkpoints of a thread or of one namespace, by id, each namespace's newest first."""
        found: dict[Namespace, dict[str, Link]] = {}
        async for row in scan(self.store, *span(thread, CHECKPOINT, *namespace)):
            ns, link = read_checkpoint(row)
            found.setdefault(ns, {})[link.id] = link
        return found

    async def metadata(self, thread: str) -> dict[Namespace, dict[str, bytes]]:
        """Return the metadata of all checkpoints of a thread by id, the newest of each namespace first."""
        found: dict[Namespace, dict[str, bytes]] = {}
        for namespace, known in (await self.links(thread)).items():
            loaded = [await self.read(namespace, each, known) for each in known]
            found[namespace] = {each.id: content_of(each).metadata for each in loaded if each is not None}
        return found

    async def transcript(self, namespace: Namespace, pointer: Pointer) -> tuple[Entries, bool]:
        """Return the entries of a transcript, and whether it has later ones.

        Raises InvalidArgumentError when they are not there, and DataLossError.
        """
        entries, has_later = await read_transcript(self.store, namespace, pointer)
        try:
            values = await self.fill_chunks(namespace, [value for _, value in entries])
            return tuple(zip((message_id for message_id, _ in entries), values, strict=True)), has_later
        except DataLossError:
            await read_transcript(self.store, namespace, pointer)  # raises if it was removed just now
            raise

    async def ancestry(self, namespace: Namespace, checkpoint_id: str) -> AsyncGenerator[Loaded]:
        """Yield a checkpoint, and then its ancestors, the newest first. Raises DataLossError."""
        known: dict[str, Link] = {}
        seen: set[str] = set()
        next_id: str | None = checkpoint_id
        while next_id is not None:
            if next_id in seen:  # a program has put it with its own config, not with that of its parent
                raise DataLossError(
                    f"checkpoint {next_id} of thread {namespace.thread!r} names itself as an earlier one, so"
                    " nobody knows what its delta channels are made of; if the thread was copied, delete it,"
                    " and copy it again with copy_threads"
                )
            seen.add(next_id)
            if next_id not in known:
                known |= await self._read_ahead(namespace, next_id, _ANCESTRY_READ_AHEAD)
            loaded = await self.read(namespace, next_id, known)
            if loaded is None:
                return
            yield loaded
            known |= {link.id: link for link in loaded.chain}  # earlier ones are differences to the same
            next_id = loaded.chain[-1].parent

    async def writes(self, namespace: Namespace, ids: Collection[str]) -> dict[str, StoredWrites]:
        """Return what tasks wrote after some checkpoints, without its chunks."""
        found: dict[str, list[Row]] = {each: [] for each in ids}
        starts, ends = zip(*map(namespace.writes_span, ids), strict=True)
        async for row in scan(self.store, min(starts), max(ends)):
            if (checkpoint_id := written_after(row)) in found:
                found[checkpoint_id].append(row)
        return {each: _sorted_writes(rows) for each, rows in found.items()}

    async def fill_chunks(self, namespace: Namespace, trees: Sequence[Tree]) -> list[Tree]:
        """Return trees with their chunks. Raises DataLossError if one is missing."""
        chunks = await self._read_chunks(namespace, trees)
        return [fill(tree, chunks) for tree in trees]

    async def _entry(
        self, namespace: Namespace, checkpoint_id: str, head: ThreadHead
    ) -> CheckpointEntry | None:
        """Return a checkpoint with all that belongs to it; None: it does not exist. Raises DataLossError."""
        loaded, written = await asyncio.gather(
            self.read(namespace, checkpoint_id, {}), self.writes(namespace, [checkpoint_id])
        )
        if loaded is None:
            return None
        return await self._complete_entry(namespace, loaded, written[checkpoint_id], head, None)

    async def _complete_entry(
        self,
        namespace: Namespace,
        loaded: Loaded,
        writes: StoredWrites,
        head: ThreadHead,
        chunks: Chunks | None,
    ) -> CheckpointEntry | None:
        """Return a checkpoint and its writes with their chunks; None: it was removed just now."""
        content = content_of(loaded)
        needed: Chunks = {}  # a list brings the chunks of all checkpoints, which are not worth keeping
        if chunks is None:
            trees = (content.values, *(write.value for _, _, write in writes))
            chunks = await self._read_chunks(namespace, trees)
            needed = chunks
        try:
            writes = [
                (task, path, each._replace(value=fill(each.value, chunks))) for task, path, each in writes
            ]
            content = msgspec.structs.replace(content, values=fill(content.values, chunks))
        except DataLossError:
            if await self.store.get(namespace.checkpoint_key(loaded.id)) is not None:
                raise
            return None
        if loaded.id == head.id:
            self.recent.keep(namespace, loaded, head.revision, needed)
        return CheckpointEntry(
            namespace, loaded.id, loaded.chain[-1].parent, content, writes, head.id, head.turn
        )

    async def _load(self, namespace: Namespace, checkpoint_id: str) -> Loaded | None:
        """Return a checkpoint's content, from memory if possible; None: there is no such checkpoint."""
        return self._in_memory(namespace, checkpoint_id) or await self.read(namespace, checkpoint_id, {})

    def _in_memory(self, namespace: Namespace, checkpoint_id: str) -> Loaded | None:
        recent = self.recent.get(namespace)
        return recent.loaded if recent is not None and recent.loaded.id == checkpoint_id else None

    async def read(self, namespace: Namespace, checkpoint_id: str, known: dict[str, Link]) -> Loaded | None:
        """Read a checkpoint's content from the store; None: there is no such checkpoint.

        `known`: checkpoints that were already read. Raises DataLossError.
        """
        recent = self._in_memory(namespace, checkpoint_id)

        async def read(ids: tuple[str, ...]) -> dict[str, Link]:
            # If the recent one is still there, its bases need not be read.
            count = 1 if recent is not None and ids[0] == checkpoint_id else _READ_AHEAD
            return await self._read_ahead(namespace, ids[0], count)

        return await load(checkpoint_id, read, known, recent)

    async def _read_ahead(self, namespace: Namespace, checkpoint_id: str, count: int) -> dict[str, Link]:
        """Return a checkpoint and older ones, `count` in all: it is stored as a difference to several of
        them.
        """
        _, end = span(namespace.thread, CHECKPOINT, namespace.name)
        rows = await self.store.range(
            namespace.checkpoint_key(checkpoint_id), end, limit=count, skip_count=True
        )
        return {link.id: link for _, link in map(read_checkpoint, rows.kvs)}

    async def _read_chunks(self, namespace: Namespace, trees: Iterable[Tree]) -> Chunks:
        """Return the chunks that some trees name, except those that are not stored."""
        recent = self.recent.get(namespace)
        kept = {} if recent is None else recent.chunks
        wanted = {name for tree in trees for name in names_in(tree)}
        chunks = {name: kept[name] for name in wanted if name in kept}
        missing = wanted - chunks.keys()
        if len(missing) > _SINGLE_READS_MAX:
            stored = await self._read_all_chunks(namespace)
            found = {name: stored[name] for name in missing if name in stored}
        else:
            rows = await self._read_chunk_rows(namespace, missing, is_cold=not kept)
            found = {chunk_name(row): grow(row.value) for row in rows}
        self.recent.add_chunks(namespace, found)
        return chunks | found

    async def _read_chunk_rows(self, namespace: Namespace, names: set[bytes], *, is_cold: bool) -> list[Row]:
        """Return the rows of some chunks. `is_cold`: these are probably most of the namespace's chunks."""
        keys = {namespace.chunk_key(name) for name in names}
        rows: list[Row] = []
        if is_cold and len(keys) >= _PAGE_READS_MIN:
            # Twice as many, because the namespace also has inputs, and messages that were changed or removed.
            start, end = span(namespace.thread, CHUNK, namespace.name)
            page = await self.store.range(start, end, limit=2 * len(keys), skip_count=True)
            rows = [row for row in page.kvs if row.key in keys]
        rest = await self.store.get_many([*keys - {row.key for row in rows}])
        return rows + [row for row in rest if row is not None]

    async def _read_all_chunks(self, namespace: Namespace) -> Chunks:
        rows = scan(self.store, *span(namespace.thread, CHUNK, namespace.name))
        return {chunk_name(row): grow(row.value) async for row in rows}


def _size_bytes(namespace: Namespace, loaded: Loaded) -> int:
    """Return the memory that a namespace takes without its chunks."""
    state_bytes = len(loaded.state) * 3 // 2  # msgspec grows its buffer by half, and does not shrink it
    name_bytes = 4 * (len(namespace.thread) + len(namespace.name))  # a character takes up to four
    chain_bytes = stored_bytes(loaded.chain) + len(loaded.chain) * (_LINK_BYTES + name_bytes)
    return _NAMESPACE_BYTES + name_bytes + state_bytes + chain_bytes


def _sorted_writes(rows: Iterable[Row]) -> StoredWrites:
    """Return the writes in the rows of one checkpoint."""
    found = [(task, stored.path, write) for task, stored in map(read_writes, rows) for write in stored.writes]
    return sorted(found, key=lambda each: (each[1], each[0], each[2].number))
