"""Searches an owner's memories in an index that the process keeps in memory. `rows` has the stored format.

Each search reads the owner's head, a row that every commit rewrites. If it has changed, the index reads the
commits that it has missed, and the memories that they name. If those commits are no longer kept, or don't
follow its last one, it reads all memories again. It never reads old revisions, so compaction can't affect it.

The index by words is not in the store. There it would take a row for each word of each memory, more than a
transaction of an etcd holds, and its keys would give away the words of an encrypted text. The price is that
the first search of a process reads all memories of the owner.
"""

from __future__ import annotations

import asyncio
import math
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from heapq import nlargest
from itertools import chain, zip_longest
from statistics import median
from typing import Any, NamedTuple, TypeVar

from raftstate._util.threads import to_thread
from raftstate.models.base import records
from raftstate.models.base.scan import scan
from raftstate.models.base.search import matches_all, nearest
from raftstate.models.codec import codec
from raftstate.models.codec.codec import decode_row
from raftstate.models.memory import fusion
from raftstate.models.memory.bm25 import WordIndex
from raftstate.models.memory.fillers import without_fillers
from raftstate.models.memory.rows import Changed, MemoryHead, MemoryRecord, MemoryRows

T = TypeVar("T")

KEPT_BYTES_MAX = 256 << 20
"""The RAM limit for all indexes of a process. The most recently used one stays, however large it is."""
KEPT_MAX = 1_000
_RECORD_BYTES = 600
"""The memory that Python needs for a record, without its texts."""
_ON_THE_LOOP_BYTES_MAX = 30_000
"""How much work the event loop does without a break, so that it can still renew leases. A larger index is
searched on a thread. Stemming sets this limit: each new word takes some 50 microseconds.
"""
_READ_TOGETHER = 200
_CANDIDATES_MIN = 100
"""A hybrid search scores the best memories by words and the best by meaning, at least so many of each."""
_SAMPLE = 64
"""How many memories show the usual cosine with a query."""

Ranked = list[tuple[MemoryRecord, float]]
Entry = tuple[MemoryRecord | None, bytes | None]
"""A memory and its embedding; None: there is none."""


class Query(NamedTuple):
    """A search. `vector`: the packed embedding of `text`; None: search by words.
    `is_hybrid`: search by both. `with_neighbors`: a match lifts the memories added around it.
    `is_adaptive`: see `fusion`. `wants_oldest`: see `SearchHit`.
    """

    text: str
    vector: bytes | None
    limit: int
    kind: str | None
    metadata: Mapping[str, Any]
    is_hybrid: bool = False
    with_neighbors: bool = False
    is_adaptive: bool = False
    wants_oldest: bool = False

    @property
    def filters(self) -> bool:
        """Whether it has a filter."""
        return self.kind is not None or bool(self.metadata)

    def admits(self, record: MemoryRecord) -> bool:
        """Return whether a memory passes the filters."""
        if self.kind is not None and record.kind != self.kind:
            return False
        return not self.metadata or matches_all(codec.decode(record.metadata or b"\x80"), self.metadata)


@dataclass
class EmbeddingChecks:
    """What `embeddings` has found out about the program's model. An index keeps it between searches."""

    refusals: Counter[str] = field(default_factory=Counter)
    """How often `embed` has refused each memory, by id."""
    is_compared: bool = False
    lengths_differ: bool = False
    """Whether `embed` has returned another length than `embed_query`."""


class SearchHit(NamedTuple):
    """The best memories with their relevance, and the memories that the search has met without embeddings.

    `has_other_lengths`: some embeddings don't fit the query's. `oldest`: the oldest text with its embedding,
    until it has been compared with the model.
    """

    best: Ranked
    unembedded: list[MemoryRecord]
    checks: EmbeddingChecks
    has_other_lengths: bool = False
    oldest: tuple[str, bytes] | None = None


class Index:
    """An owner's memories as of a commit, or later. One search at a time uses it, and holds `lock`.

    `has_vectors`: whether it holds the embeddings, too.
    """

    def __init__(self, has_vectors: bool) -> None:
        self.lock = asyncio.Lock()
        self.has_vectors = has_vectors
        self._checks = EmbeddingChecks()
        self._clear()

    def _clear(self) -> None:
        self._serial = 0
        self._mark = b""
        self._unread: list[str] = []
        """Memories that have changed up to the commit `_serial`, and must still be read."""
        self._records: dict[str, MemoryRecord] = {}
        self._vectors: dict[str, bytes] = {}
        self._words: WordIndex | None = None
        """Made when a search first needs it."""
        self._until_ms = math.inf
        """No memory expires before this."""
        self._size_bytes = 0

    @property
    def size_bytes(self) -> int:
        """Roughly how much memory it takes."""
        words = self._words  # another thread may reset it
        return self._size_bytes + (0 if words is None else words.size_bytes)

    async def catch_up(self, rows: MemoryRows, head: MemoryHead) -> None:
        """Take in all commits up to a head, or more. It is safe to interrupt this."""
        if head.serial < self._serial:  # the store was restored, or another search has seen a later head
            head = await rows.head() or head
        ids = await self.changed_ids(rows, head)
        if ids is None:
            await self._load(rows)
        self._unread += ids or []
        self._serial = head.serial
        self._mark = head.mark
        while self._unread:
            await self._put_all(await self.entries(rows, self._unread[-_READ_TOGETHER:]))
            del self._unread[-_READ_TOGETHER:]

    async def changed_ids(self, rows: MemoryRows, head: MemoryHead) -> list[str] | None:
        """Return the ids of the memories that have changed up to a head; None: commits are missing."""
        if not self._mark or head.serial < self._serial:
            return None
        ids: dict[str, None] = {}
        mark = self._mark
        span = (rows.key("change", self._serial + 1), rows.key("change", head.serial + 1))
        if head.serial > self._serial:
            for row in [row async for row in scan(rows.store, *span, timeout=rows.timeout)]:
                changed = decode_row(row.value, Changed, "a change of memories")
                if changed.follows != mark:
                    return None
                mark = changed.mark
                ids |= dict.fromkeys(changed.ids)
        return [*ids] if mark == head.mark else None

    async def entries(self, rows: MemoryRows, ids: list[str]) -> dict[str, Entry]:
        """Read memories from the store."""
        found = await rows.stored_many(ids, timeout=rows.timeout)
        embedded = [id for id, record in zip(ids, found, strict=True) if record and self.has_vectors]
        vector_rows = await rows.store.get_many(
            [rows.key("vector", id) for id in embedded], timeout=rows.timeout
        )
        vectors = {id: row.value for id, row in zip(embedded, vector_rows, strict=True) if row is not None}
        return {id: (record, vectors.get(id)) for id, record in zip(ids, found, strict=True)}

    async def _load(self, rows: MemoryRows) -> None:
        self._clear()
        vectors: dict[bytes, bytes] = {}
        if self.has_vectors:
            start, end = rows.span("vector")
            found = scan(rows.store, start, end, timeout=rows.timeout)
            vectors = {row.key[len(start) - 1 :]: row.value async for row in found}
        start, end = rows.span("record")
        async for row in scan(rows.store, start, end, timeout=rows.timeout):
            record = rows.decode(row.value, 0)
            self.put(record.id, (record, vectors.get(row.key[len(start) - 1 :])))

    def put(self, id: str, entry: Entry) -> Entry:
        """Add, replace or remove a memory. Return what was there before."""
        new, vector = entry
        old = self._records.pop(id, None)
        old_vector = self._vectors.pop(id, None)
        if old is not None:
            self._size_bytes -= _size_bytes(old, old_vector)
            if self._words is not None:
                self._words.remove(id, old.searched)
        if new is not None:
            self._records[id] = new
            if vector is not None:
                self._vectors[id] = vector
            self._size_bytes += _size_bytes(new, vector)
            if 0 < new.until_ms < self._until_ms:
                self._until_ms = new.until_ms
            if self._words is not None:
                self._words.add(id, new.searched)
        return old, old_vector

    async def _put_all(self, entries: Mapping[str, Entry]) -> None:
        done_bytes = 0
        for id, entry in entries.items():
            old, _ = self.put(id, entry)
            done_bytes += sum(_size_bytes(each, None) for each in (old, entry[0]) if each is not None)
            if done_bytes > _ON_THE_LOOP_BYTES_MAX:
                done_bytes = 0
                await asyncio.sleep(0)

    async def _drop_expired(self, now_ms: int) -> None:
        if self._until_ms <= now_ms:
            expired = (id for id, record in self._records.items() if 0 < record.until_ms <= now_ms)
            await self._put_all(dict.fromkeys(expired, (None, None)))
            deadlines = (record.until_ms for record in self._records.values() if record.until_ms)
            self._until_ms = min(deadlines, default=math.inf)

    async def search(self, query: Query, now_ms: int) -> SearchHit:
        """Return the best memories. Those without an embedding like the query's are found by their words, and
        take turns with the others, because the two kinds of relevance can't be compared.
        """
        await self._drop_expired(now_ms)
        if query.with_neighbors:
            matches, others = await self._rank(query._replace(limit=max(query.limit, _CANDIDATES_MIN)))
            best = await self._compute(self._with_neighbors, query, matches)
        else:
            best, others = await self._rank(query)
        unembedded = [each for each in others if each.id not in self._vectors]
        oldest = None
        if query.wants_oldest and self._vectors and not self._checks.is_compared:
            id = min(self._vectors, key=lambda id: self._records[id].updated_us)
            oldest = self._records[id].text, self._vectors[id]
        return SearchHit(best, unembedded, self._checks, len(unembedded) < len(others), oldest)

    async def _rank(self, query: Query) -> tuple[Ranked, list[MemoryRecord]]:
        """Return the best memories, and those without a usable embedding."""
        if query.vector is None:
            return await self._by_words(query, None), []
        if query.is_hybrid:
            return await self._by_both(query, query.vector)
        near, others = await self._compute(self._by_vector, query, query.vector)
        by_words = await self._by_words(query, {each.id for each in others}) if others else []
        best = [each for each in chain(*zip_longest(near, by_words)) if each is not None]
        return best[: query.limit], others

    def _with_neighbors(self, query: Query, matches: Ranked) -> Ranked:
        cutoff = matches[-1][1] if len(matches) >= _CANDIDATES_MIN else 0.0
        scores = {record.id: score for record, score in matches}
        ordered = sorted(filter(query.admits, self._records.values()), key=lambda each: each.created_us)
        scores = fusion.with_neighbors(scores, cutoff, ordered, is_adaptive=query.is_adaptive)
        return self._best(scores.items(), query.limit)

    async def _by_both(self, query: Query, vector: bytes) -> tuple[Ranked, list[MemoryRecord]]:
        """Run a hybrid search: rank by a weighted sum of the cosine and the score by words."""
        wide = query._replace(limit=max(query.limit, _CANDIDATES_MIN))
        near, others = await self._compute(self._by_vector, wide, vector)
        by_words = await self._by_words(wide._replace(text=without_fillers(query.text)), None)
        cosines = {record.id: cosine for record, cosine in near}
        # A memory without a fitting embedding counts as just near enough, so that its words decide.
        default_cosine = near[: query.limit][-1][1] if near else 0.0
        without_vector = {each.id for each in others}
        unscored = []
        for record, _ in by_words:
            if record.id in without_vector:
                cosines[record.id] = default_cosine
            elif record.id not in cosines:
                unscored.append(record.id)
        measured = await self._compute(nearest, vector, [self._vectors[id] for id in unscored], len(unscored))
        cosines |= {unscored[position]: cosine for position, cosine in measured.items()}
        word_scores = {record.id: score for record, score in by_words}
        if query.is_adaptive:
            sample = [cosine for _, cosine in near]
            if len(near) >= _CANDIDATES_MIN:
                sample = await self._compute(self._sample_cosines, query, vector)
            usual = median(sample or [0.0])
            # Among a few memories, the default is the worst cosine. Scaled, that would outweigh the words.
            cosines |= {each.id: max(default_cosine, usual) for each in others if each.id in cosines}
            scores = fusion.adaptive(cosines, word_scores, usual)
        else:
            scores = fusion.fixed(cosines, word_scores)
        return self._best(scores.items(), query.limit), others

    def _sample_cosines(self, query: Query, vector: bytes) -> list[float]:
        """Return the cosines of memories from all times. Each process takes the same ones."""
        ordered = sorted(filter(query.admits, self._records.values()), key=lambda each: each.created_us)
        fitting = [
            each for record in ordered if len(each := self._vectors.get(record.id, b"")) == len(vector)
        ]
        sample = fitting[:: max(1, len(fitting) // _SAMPLE)]
        return [*nearest(vector, sample, len(sample)).values()]

    def _by_vector(self, query: Query, vector: bytes) -> tuple[Ranked, list[MemoryRecord]]:
        """Return the nearest memories with their cosines, and the memories without a usable embedding."""
        ids = [*self._vectors]
        vectors = [*self._vectors.values()]
        others = []
        if query.filters or len(ids) < len(self._records) or set(map(len, vectors)) != {len(vector)}:
            ids = []
            vectors = []
            for record in filter(query.admits, self._records.values()):
                embedding = self._vectors.get(record.id, b"")
                if len(embedding) == len(vector):
                    ids.append(record.id)
                    vectors.append(embedding)
                else:
                    others.append(record)
        scores = nearest(vector, vectors, query.limit).items()
        return self._best(((ids[position], score) for position, score in scores), query.limit), others

    async def _by_words(self, query: Query, among: set[str] | None) -> Ranked:
        if self._words is None:
            texts = ((id, record.searched) for id, record in self._records.items())
            self._words = await self._compute(WordIndex, texts)
        return await self._compute(self._rank_words, self._words, query, among)

    def _rank_words(self, words: WordIndex, query: Query, among: set[str] | None) -> Ranked:
        @cache
        def admits(id: str) -> bool:
            return query.admits(self._records[id]) if among is None else id in among

        scores = words.scores(query.text, query.limit, admits if query.filters or among else None)
        cutoff = min(nlargest(query.limit, scores.values()), default=0)
        return self._best((each for each in scores.items() if each[1] >= cutoff), query.limit)

    def _best(self, scores: Iterable[tuple[str, float]], limit: int) -> Ranked:
        """Return the memories with the highest scores. Among equals, the newest comes first."""
        scored = ((self._records[id], score) for id, score in scores)
        return nlargest(limit, scored, key=lambda each: (each[1], each[0].updated_us))

    async def _compute(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function, on a thread if the index is large.

        It must not change the index: a thread goes on after a search is cancelled.
        """
        if self._size_bytes <= _ON_THE_LOOP_BYTES_MAX:
            return function(*arguments)
        return await to_thread(function, *arguments)


def _size_bytes(record: MemoryRecord, vector: bytes | None) -> int:
    return _RECORD_BYTES + sys.getsizeof(record.searched) + len(record.metadata) + len(vector or b"")


class _Key(NamedTuple):
    loop: asyncio.AbstractEventLoop
    owner: str
    birth: bytes


_indexes: dict[_Key, Index] = {}
"""An LRU cache, most recently used last. Threads share it without a lock, by atomic dict operations only."""

if sys.platform != "win32":
    os.register_at_fork(after_in_child=_indexes.clear)


async def search(rows: MemoryRows, query: Query) -> SearchHit:
    """Return the best memories of an owner, with all writes that were acknowledged before this call."""
    head = await rows.head()
    if head is None or not head.count:
        drop(rows.owner)  # the owner may have been forgotten
        return SearchHit([], [], EmbeddingChecks())
    key = _Key(asyncio.get_running_loop(), rows.owner, head.birth)
    cached = _indexes.pop(key, None)
    if cached is not None and query.vector is not None and not cached.has_vectors:
        cached = None
    index = cached or Index(query.vector is not None)
    _indexes[key] = index
    async with index.lock:
        size_bytes = index.size_bytes
        try:
            if rows.store.is_one_commit:
                outside = MemoryRows(rows.store.outside, rows.owner, rows.timeout)
                return await _search_together(index, rows, outside, query)
            await index.catch_up(rows, head)
            return await index.search(query, records.earlier_ms(rows.store))
        finally:
            if cached is None or index.size_bytes > size_bytes:
                _trim()


async def _search_together(index: Index, rows: MemoryRows, outside: MemoryRows, query: Query) -> SearchHit:
    """Search within `together`. Its uncommitted writes are put into the index for this search only."""
    committed = await outside.head()
    head = await rows.head()
    assert head is not None
    changed = None
    if committed is not None:
        await index.catch_up(outside, committed)
        changed = await index.changed_ids(rows, head)
    if changed is None:
        # These are the owner's first memories, or somebody has written since the function began.
        index = Index(query.vector is not None)
        changed = []
        await index.catch_up(rows, head)
    before = {id: index.put(id, entry) for id, entry in (await index.entries(rows, changed)).items()}
    try:
        return await index.search(query, records.earlier_ms(rows.store))
    finally:
        for id, entry in before.items():
            index.put(id, entry)


def _trim() -> None:
    """Drop the indexes of closed event loops, and those that have not been used for the longest time."""
    size_bytes = 0
    count = 0
    for key, index in reversed(_indexes.copy().items()):
        if not key.loop.is_closed():
            size_bytes = size_bytes + index.size_bytes
            count = count + 1
        if key.loop.is_closed() or count > KEPT_MAX or (size_bytes > KEPT_BYTES_MAX and count > 1):
            _indexes.pop(key, None)


def drop(owner: str) -> None:
    """Drop this process's indexes of an owner."""
    for key in _indexes.copy():
        if key.owner == owner:
            _indexes.pop(key, None)
