"""Stores the long-term memory of LangGraph's agents. `models.maintenance.langgraph_items` has its rows."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import suppress
from datetime import UTC, datetime
from heapq import nlargest
from typing import Any, Self, cast

import msgspec
from langgraph.store.base import (
    BaseStore,
    GetOp,
    Item,
    ListNamespacesOp,
    PutOp,
    SearchItem,
    SearchOp,
    ensure_embeddings,
    get_text_at_path,
)

import raftstate
from raftstate._util.threads import to_thread
from raftstate.client import Client
from raftstate.errors import ClockOffsetError, InvalidArgumentError
from raftstate.integrations._shared.batches import in_batches
from raftstate.integrations._shared.clients import WithClient
from raftstate.integrations._shared.expiry import Sweeper, sweep, sweep_few
from raftstate.integrations._shared.retry import RetryingStore
from raftstate.integrations.langgraph.store_lists import Newest, keeping_lists, namespaces
from raftstate.models.base.change import Change, batches, unmoved
from raftstate.models.base.filters import microseconds
from raftstate.models.base.merging import batched
from raftstate.models.base.middleware import send
from raftstate.models.base.scan import scan
from raftstate.models.base.search import NUMBER_BYTES, matches_all, nearest, packed
from raftstate.models.base.store import Row, Store, clocks_of, operations_max
from raftstate.models.base.tuples import prefix_range
from raftstate.models.codec import codec
from raftstate.models.codec.codec import encode_row
from raftstate.models.maintenance import langgraph_lists as lists
from raftstate.models.maintenance.langgraph_items import (
    KIND,
    ItemValue,
    embeddings_of,
    key_of,
    names_in,
    value_in,
)
from raftstate.protocol.effects import whole_call

_RANKED_TOGETHER = 1_000
"""A search ranks rows in batches of this size, which is what a scan reads at once."""
_Write = list[raftstate.Put | raftstate.Delete]
"""The put or the delete of an item, followed by the operations on its lists."""


class RaftStore(WithClient, BaseStore):
    """A store for the memory of agents, for `compile(store=...)`. Threads and event loops may share it.

        with RaftStore("embedded:./state") as store:
            store.put(("ann", "memories"), "food", {"likes": "pizza"}, ttl=60)  # minutes
            store.search(("ann",), filter={"likes": "pizza"})

    Expired items are not returned. They take space, and `list_namespaces` names their namespaces, until they
    are deleted: a few by each new item with a TTL, and all by `sweep_ttl`. `start_ttl_sweeper` calls that
    regularly.

    `index={"dims": 1536, "embed": embed, "fields": ["text"]}` compares a `query` with these fields.
    `filter={"user.name": "ann"}` looks for the key `user.name`, and if an item has none, for `name` in
    `user`.

    A search without a `query` reads about as many items as it returns, or as its filter passes over. That
    holds for namespaces of up to four parts.

    A `query` reads all items of its namespace. It ranks by cosine similarity, and numpy speeds it up. A
    namespace and an item's key can have some 450 bytes together.

    To copy the items of a `PostgresStore` or `SqliteStore`, so that the newest stay the newest:

        for item in reversed(old.search((), limit=1_000_000)):
            new.put(item.namespace, item.key, item.value)

    This doesn't copy their TTLs. The copies get the new store's `default_ttl`, if it has one.

    Args:
        store: a URL as `raftstate.connect` takes it, or a client, which stays open when this is closed. None:
            the environment variable RAFTSTATE_URL, else the nodes of `raftstate dev`.
        index: LangGraph's settings for semantic search: `embed`, and `fields`, the paths of the texts, which
            SqliteStore calls `text_fields`. None: `query` is ignored.
        ttl: LangGraph's settings for the time to live: `default_ttl`, `refresh_on_read` and
            `sweep_interval_minutes`. Expired items are always omitted.
        now: the clock, in seconds since 1970.
        owner: takes a namespace, and returns the owner under whose key its items are encrypted, or None. This
            needs a client with keys. None: an item keeps the owner that it has; a new one is nobody's.
    """

    supports_ttl = True

    def __init__(
        self,
        store: str | Client | None = None,
        *,
        index: Any = None,
        ttl: Any = None,
        now: Callable[[], float] = time.time,
        owner: Callable[[tuple[str, ...]], str | None] | None = None,
    ) -> None:
        self._owner_of = owner
        self._embedder = cast(Any, ensure_embeddings(index.get("embed")) if index else None)
        self._fields = _fields_to_search(index or {})
        self._open(store)
        self.ttl_config = ttl
        self._store = RetryingStore(self.client._async)
        self._writing = keeping_lists(self._store)
        self._now = now
        self._sweeper: Sweeper | None = None

    @classmethod
    def from_conn_string(cls, conn_string: str, *, index: Any = None, ttl: Any = None) -> Self:
        """Return a store for a URL, to be entered by `with`, as LangGraph's own stores are made."""
        return cls(conn_string, index=index, ttl=ttl)

    def setup(self) -> None:
        """Do nothing: there are no tables to create. Programs that used PostgresStore call this."""

    def batch(self, ops: Iterable[Any]) -> list[Any]:
        """Run LangGraph's operations, which `get`, `put`, `search` and so on create.

        Reads return the state before the batch. If there are several puts with the same key, only the last
        one is stored. If the puts are too large for one transaction, they are stored in several.
        """
        operations = list(ops)
        texts, queries = self._texts_to_embed(operations)
        embeddings = self._embedder.embed_documents(texts) if texts else []
        query_embeddings = [self._embedder.embed_query(query) for query in queries]
        return self.client._run(
            self._run_all(operations, _by_text(texts, embeddings), _by_text(queries, query_embeddings))
        )

    async def abatch(self, ops: Iterable[Any]) -> list[Any]:
        """Run operations, as `batch` does, without blocking the event loop."""
        operations = list(ops)
        texts, queries = self._texts_to_embed(operations)
        embeddings = await self._embedder.aembed_documents(texts) if texts else []
        query_embeddings = await asyncio.gather(*(self._embedder.aembed_query(query) for query in queries))
        return await self._do(
            self._run_all(operations, _by_text(texts, embeddings), _by_text(queries, query_embeddings))
        )

    def sweep_ttl(self) -> int:
        """Delete expired items, and return how many there were."""
        return self.client._run(sweep(self._writing, KIND, _expires_s, self._now, _unlist))

    def start_ttl_sweeper(self, sweep_interval_minutes: float | None = None) -> Future[None]:
        """Call `sweep_ttl` regularly in the background, until this store is closed.

        Args:
            sweep_interval_minutes: None: as in the store's `ttl` settings, or else 5.

        Returns:
            A future. Cancelling it ends the sweeper, as `stop_ttl_sweeper` does.
        """
        if self._sweeper is None or not self._sweeper.runs:
            minutes = sweep_interval_minutes or (self.ttl_config or {}).get("sweep_interval_minutes") or 5
            self._sweeper = Sweeper(self.sweep_ttl, 60 * minutes)
        return self._sweeper.future

    def stop_ttl_sweeper(self, timeout: float | None = None) -> bool:
        """End the sweeper. Return False if it still works after `timeout` seconds; None: wait for it."""
        return self._sweeper is None or self._sweeper.stop(timeout)

    def close(self) -> None:
        """End the sweeper, without waiting for it. Close the client, too, if this store has opened it."""
        self.stop_ttl_sweeper(0)
        super().close()

    def _texts_to_embed(self, operations: list[Any]) -> tuple[list[str], list[str]]:
        """Return the texts of new items, and the queries of searches."""
        if self._embedder is None:
            return [], []
        texts = [text for put in _last_puts(operations).values() for text in self._texts(put)]
        queries = [each.query for each in operations if isinstance(each, SearchOp) and each.query]
        return list(dict.fromkeys(texts)), list(dict.fromkeys(queries))

    def _texts(self, put: Any) -> list[str]:
        if self._embedder is None or put.value is None or put.index is False:
            return []
        fields = self._fields if put.index is None else _paths(put.index)
        return [text for path in fields for text in get_text_at_path(put.value, path)]

    @whole_call
    async def _run_all(
        self, operations: list[Any], embeddings: dict[str, bytes], queries: dict[str, bytes]
    ) -> list[Any]:
        is_single = len(operations) == 1
        shared = self._store if is_single else batched(self._store)

        async def read(operation: Any) -> Any:
            if isinstance(operation, GetOp):
                return await self._get(shared, operation)
            if isinstance(operation, SearchOp):
                return await self._search(operation, queries.get(operation.query))
            return (
                await namespaces(self._store, operation) if isinstance(operation, ListNamespacesOp) else None
            )

        results = [await read(operations[0])] if is_single else await asyncio.gather(*map(read, operations))
        puts = _last_puts(operations)
        while puts:
            puts = await self._try_puts(puts, embeddings)
        return results

    async def _try_puts(self, puts: dict[bytes, Any], embeddings: dict[str, bytes]) -> dict[bytes, Any]:
        """Store items. Return those to try again, because another worker has changed their rows."""
        rows = dict(zip(puts, await self._store.get_many([*puts]), strict=True))
        writes = [self._write_of(key, put, rows[key], embeddings) for key, put in puts.items()]
        # Only an item's owner is worth a retry. Otherwise the last put wins, as in LangGraph's own stores.
        keeps_owners = self._store.encryption is not None and self._owner_of is None
        refused: dict[bytes, Any] = {}
        for part in self._parts(writes):
            keys = [write[0].key for write in part]
            same = [unmoved(key, rows[key]) for key in keys if keeps_owners and puts[key].value is not None]
            change = Change(tuple(same), tuple(each for write in part for each in write))
            if not (await send(self._writing, change, None)).succeeded:
                refused |= {key: puts[key] for key in keys}
        new = (key for key, row in rows.items() if row is None and puts[key].value is not None)
        expiring = [key for key in new if puts[key].ttl is not None]
        await sweep_few(self._writing, KIND, expiring, _expires_s, self._now, _unlist)
        return refused

    def _parts(self, writes: list[_Write]) -> Iterator[list[_Write]]:
        """Split writes into transactions. An etcd counts each item's encryption key as an operation."""
        has_key = self._store.encryption is not None
        for part in in_batches(writes, lambda write: sum(each.size_bytes for each in write)):
            yield from batches(part, len(part), operations_max(self._store), lambda each: len(each) + has_key)

    async def _get(self, store: Store, operation: Any) -> Any:
        row = await store.get(key_of(operation.namespace, operation.key))
        if row is None or self._is_expired(value := value_in(row)):
            return None
        if operation.refresh_ttl:
            await self._refresh(row, value)
        return Item(**_fields(row, value))

    async def _search(self, operation: Any, query: bytes | None) -> list[Any]:
        """Return the items of one page, sorted by similarity to the query, and then with the newest first.

        Items without an embedding come last.
        """
        count = operation.offset + operation.limit

        def is_wanted(value: ItemValue) -> bool:
            return not self._is_expired(value) and _matches(value, operation.filter)

        def best_of(best: list[_Ranked], rows: list[Row]) -> list[_Ranked]:
            items = [(row, value) for row in rows if is_wanted(value := value_in(row))]
            return nlargest(count, best + _rank(items, query, count))

        namespace = tuple(operation.namespace_prefix)
        newest = Newest(self._store, namespace, count, lambda row: is_wanted(value_in(row)))
        listed = await newest.read() if query is None else None
        if listed is None:
            best, item_count = await self._rank_all(namespace, best_of)
            await newest.check(item_count)
        else:
            best = best_of([], listed)
        found = best[operation.offset :]
        if operation.refresh_ttl:
            expiring = [(row, value) for *_, row, value in found if value.ttl_minutes is not None]
            await asyncio.gather(*(self._refresh(row, value) for row, value in expiring))
        return [
            SearchItem(**_fields(row, value), score=None if score == _NO_SCORE else score)
            for score, *_, row, value in found
        ]

    async def _rank_all(
        self, namespace: tuple[str, ...], best_of: Callable[[list[_Ranked], list[Row]], list[_Ranked]]
    ) -> tuple[list[_Ranked], int]:
        """Return the best of all items in and below a namespace, and how many there are in all."""
        # A thread ranks the rows that have come, while the store reads the next ones.
        ranking: asyncio.Future[list[_Ranked]] | None = None
        rows: list[Row] = []
        item_count = 0
        try:
            async for row in scan(self._store, *prefix_range((KIND, *namespace))):
                rows.append(row)
                item_count += 1
                if len(rows) == _RANKED_TOGETHER:
                    ranking = to_thread(best_of, await ranking if ranking else [], rows)
                    rows = []
            return best_of(await ranking if ranking else [], rows), item_count
        finally:
            if ranking is not None:
                ranking.cancel()

    def _write_of(self, key: bytes, put: Any, row: Row | None, embeddings: dict[str, bytes]) -> _Write:
        if put.value is None:
            return [raftstate.Delete(key), *lists.unlist(key, [lists.item_time(row)])]
        if not isinstance(put.value, Mapping):
            raise InvalidArgumentError(
                f"an item is a dict, and this is a {type(put.value).__name__}; put it into one", field="value"
            )
        old = None if row is None else value_in(row)
        now = datetime.fromtimestamp(self._now(), UTC)
        value = ItemValue(
            value=codec.encode(dict(put.value), "value"),
            created_at=now if old is None or self._is_expired(old) else old.created_at,
            updated_at=now,
            ttl_minutes=put.ttl,
            expires_at=0 if put.ttl is None else self._deadline(put.ttl),
            # The first version can read the row, too, if there are no embeddings.
            embeddings=msgspec.Raw(encode_row([embeddings[text] for text in self._texts(put)] or {})),
        )
        owner = None if row is None else row.owner
        owner = owner if self._owner_of is None else self._owner_of(put.namespace)
        time_us = microseconds(now)
        return [
            raftstate.Put(key, encode_row(value), owner=owner),
            *lists.list_rows(key, time_us, owner),
            *lists.unlist(key, {lists.item_time(row)} - {time_us}),
        ]

    def _is_expired(self, value: ItemValue) -> bool:
        """Return whether the deadline has passed by this machine's clock and by the store's."""
        if not value.expires_at:
            return False
        return value.expires_at <= self._now() + min(clocks_of(self._store).apart_ms, 0) / 1_000

    def _deadline(self, ttl_minutes: float) -> float:
        """Count from the later of the two clocks, so that a wrong one shortens no TTL."""
        return self._now() + max(clocks_of(self._store).apart_ms, 0) / 1_000 + 60 * ttl_minutes

    async def _refresh(self, row: Row, value: ItemValue) -> None:
        """Extend the TTL of an item that was used.

        This writes the whole item, so it is skipped if the item would live less than 1 % longer.
        """
        if value.ttl_minutes is None:
            return
        expires_at = self._deadline(value.ttl_minutes)
        if expires_at - value.expires_at >= 0.6 * value.ttl_minutes:
            value = msgspec.structs.replace(value, expires_at=expires_at)
            put = raftstate.Put(row.key, encode_row(value), owner=row.owner)
            with suppress(ClockOffsetError):  # reads go on with a wrong clock
                await self._store.txn().when(unmoved(row.key, row)).then(put).commit()


def _expires_s(row: Row) -> float:
    return value_in(row).expires_at


def _unlist(row: Row) -> list[raftstate.Delete]:
    return lists.unlist(row.key, [lists.item_time(row)])


_NO_SCORE = -2.0
"""The score of items without an embedding: less than any cosine."""
_Ranked = tuple[float, datetime, bytes, Row, ItemValue]
"""An item as it is sorted: its score, the time of its last put, its key, its row and its value."""


def _rank(items: list[tuple[Row, ItemValue]], query: bytes | None, count: int) -> list[_Ranked]:
    """Score the items. An item's score is that of its most similar text.
    Items that can't be among the best `count` may get none.
    """
    scores = [_NO_SCORE] * len(items)
    if query is not None and items:
        by_item = [list(embeddings_of(value)) for _, value in items]
        embeddings = [each for item_embeddings in by_item for each in item_embeddings]
        numbers = [number for number, item_embeddings in enumerate(by_item) for _ in item_embeddings]
        for other in set(map(len, embeddings)) - {len(query)}:
            raise InvalidArgumentError(
                f"the query's embedding has {len(query) // NUMBER_BYTES} numbers, and an item's has"
                f" {other // NUMBER_BYTES}: they come from different models. Put the items again, and they"
                " get embeddings of the new one",
                field="query",
            )
        for position, score in nearest(query, embeddings, count * max(map(len, by_item))).items():
            scores[numbers[position]] = max(scores[numbers[position]], score)
    return [
        (score, value.updated_at, row.key, row, value)
        for score, (row, value) in zip(scores, items, strict=True)
    ]


def _paths(fields: Any) -> list[str]:
    """Return the paths of the texts to search. A single one may be a str, as in LangGraph's own stores."""
    found = [fields] if isinstance(fields, str) else fields
    if not isinstance(found, list | tuple) or not all(isinstance(path, str) for path in found):
        raise InvalidArgumentError(
            f'the fields to search must be a list of paths such as ["text"], got {fields!r:.80}',
            field="index",
        )
    return list(found)


def _fields_to_search(index: Mapping[str, Any]) -> list[str]:
    """Return the paths of the texts to search; "$" is the whole item."""
    given = [_paths(index[name]) for name in ("fields", "text_fields") if index.get(name)]
    if len(given) == 2 and given[0] != given[1]:
        raise InvalidArgumentError(
            f"index has two names for the fields to search, with different values: fields {given[0]} and"
            f" text_fields {given[1]}; give one of them",
            field="index",
        )
    return given[0] if given else ["$"]


def _last_puts(operations: list[Any]) -> dict[bytes, Any]:
    """Return the last put of each row."""
    return {key_of(each.namespace, each.key): each for each in operations if isinstance(each, PutOp)}


def _by_text(texts: list[str], embeddings: Iterable[Any]) -> dict[str, bytes]:
    return dict(zip(texts, map(packed, embeddings), strict=True))


def _matches(value: ItemValue, filter: dict[str, Any] | None) -> bool:
    return not filter or matches_all(codec.decode(value.value), filter)


def _fields(row: Row, value: ItemValue) -> dict[str, Any]:
    """Return the arguments of LangGraph's `Item`."""
    namespace, key = names_in(row)
    return {
        "namespace": namespace,
        "key": key,
        "value": codec.decode(value.value),
        "created_at": value.created_at,
        "updated_at": value.updated_at,
    }
