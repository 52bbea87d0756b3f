"""The rows of an owner's memories. All keys begin with ("memory", owner), so one permission covers them.

    "about"                        the head: the number of memories, and the last commit
    "change", serial               the ids that a commit has changed; the last 1,000 commits are kept
    "record", id                   a memory
    "vector", id                   its embedding
    "past", id, version            an earlier version of it
    "same", hash                   the id of the memory that states this fact
    "newest", -time, id            lists all memories
    "kind", kind, -time, id        lists those of a kind
    "until", deadline, id          lists those that expire
    "learned", conversation        the last message that `learn_from` has read
    "learned", hash                a batch of messages that it has read; see `progress`
    "cleared"                      random, and new whenever all memories are deleted

Each commit compares the head and rewrites it (`writes`). So an owner's commits form a chain, and a
process that keeps an index learns from one read whether it is up to date (`index`).

On an encrypted store, the owner in the prefix of its keys is a keyed hash, which is known only after
`find_prefix`. The hash of a fact is keyed with the head's `birth`, so it reveals nothing once the owner is
forgotten.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from heapq import nlargest
from typing import Any

import msgspec
from msgspec.structs import replace
from typing_extensions import override

from raftstate.models.base.arguments import owner_component, plain_owner, text_component
from raftstate.models.base.change import Change
from raftstate.models.base.filters import Period, moment_of
from raftstate.models.base.merging import batched
from raftstate.models.base.names import map_in_batches, visible_names
from raftstate.models.base.records import ListRow, Record, Records, id_component
from raftstate.models.base.scan import ListReader, scan
from raftstate.models.base.store import Row, Store, Timeout, is_moving, refuse_missing_keys
from raftstate.models.base.tuples import Element, pack
from raftstate.models.codec import codec
from raftstate.models.codec.codec import decode_row
from raftstate.models.memory.bm25 import normalized
from raftstate.protocol.sealed import Owner

KIND = "memory"
CHANGES_KEPT = 1_000
_PAGE_ROWS_MAX = 1_000


class MemoryRecord(Record, frozen=True, omit_defaults=True, gc=False):
    """A memory without its embedding and its earlier versions. Times are microseconds since 1970."""

    text: str = ""
    kind: str = ""
    because: str | None = None
    result: str | None = None
    score: float | None = None
    metadata: bytes = b""
    """Encoded by `codec`; empty: none."""
    times: int = 1
    version: int = 1
    created_us: int = 0
    version_us: int = 0
    updated_us: int = 0
    """Unique among an owner's memories."""
    keep_ms: int = 0
    is_separate: bool = False
    """Whether its metadata are part of the fact. A stored record may lack this; see `separate_ids`."""

    def decoded_metadata(self) -> dict[str, Any]:
        """Return a copy of the metadata."""
        return codec.decode(self.metadata) if self.metadata else {}

    @property
    def searched(self) -> str:
        """The text in which a search looks for words."""
        if self.because is None and self.result is None:
            return self.text
        return f"{self.text}\n{self.because or ''}\n{self.result or ''}"


class MemoryHead(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """An owner's memories as a whole.

    Attributes:
        owner: the full name.
        birth: random. It tells these memories from those of an owner of the same name in another store.
        count: the number of memories, with those that have expired and are not yet deleted.
        serial: the number of the last commit.
        mark: a nonce, new in each commit. After a restore from a backup, serials are used again.
        time_us: the latest `updated_us` of any memory.
    """

    owner: str
    birth: bytes
    count: int = 0
    serial: int = 0
    mark: bytes = b""
    time_us: int = 0


class Changed(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """One commit: the nonce of the commit before it, its own, and the memories that it wrote or deleted."""

    follows: bytes
    mark: bytes
    ids: list[str]


def _lists(record: MemoryRecord) -> list[ListRow]:
    rows: list[ListRow] = [
        ("newest", -record.updated_us),
        ("kind", id_component(record.kind, KIND, "kind"), -record.updated_us),
    ]
    return [*rows, ("until", record.until_ms)] if record.until_ms else rows


class MemoryRows(Records[MemoryRecord]):
    """The memories of one owner. `timeout` is for each request."""

    def __init__(self, store: Store, owner: str, timeout: Timeout) -> None:
        super().__init__(store, (KIND, owner_component(owner, KIND)), MemoryRecord, _lists, what=KIND)
        self.store = store
        self.owner = plain_owner(owner)
        self.timeout = timeout
        self.is_hashed = False
        """Whether the prefix is that of the hashed owner."""
        self._pinned_owner: str | None = owner if isinstance(owner, Owner) else None
        """The `Owner` whose rows this has read or written; see `base.ownership`."""

    @property
    def head_key(self) -> bytes:
        """The key of the head."""
        return self.key("about")

    async def find_prefix(self) -> None:
        """Choose where the rows are. During a move to encryption, they stay until they are copied."""
        if self.store.encryption is None:
            return
        phase = await self.store.encryption.phase(self.timeout)
        in_clear = KIND, owner_component(self.owner, KIND)
        is_in_clear = phase == "moving" and await self.read(pack((*in_clear, "about"))) is not None
        if phase != "announced" and not is_in_clear:
            self.use_hashed_prefix()
        elif self.is_hashed:
            self.is_hashed = False
            self.move_to(in_clear)

    def use_hashed_prefix(self) -> None:
        """Use the prefix of the owner's hash, if the store is encrypted."""
        component = owner_component(self.owner, KIND, self.store)
        self.is_hashed = component != owner_component(self.owner, KIND)
        self.move_to((KIND, component))

    async def head_row(self) -> Row | None:
        """Find the prefix, and return the row of the head."""
        while True:
            await self.find_prefix()
            row = await self.read(self.head_key)
            if row is not None or self.is_hashed or not await is_moving(self.store, self.timeout):
                if row is None:
                    await refuse_missing_keys(self.store, self.timeout)
                self._pinned_owner = self._pinned_owner or (row.owner if row else None)
                return row

    async def pin_owner_key(self) -> None:
        """Find the prefix, and pin the owner's current encryption key. So data that is read next can't be
        stored after a forget.
        """
        await self.find_prefix()
        encryption = self.store.encryption
        if self.is_hashed and encryption is not None:
            self._pinned_owner = await encryption.owner(self._pinned_owner or self.owner, self.timeout)

    async def with_owner(self, change: Change) -> Change:
        """Return a change under the owner's key, if the store is encrypted."""
        encryption = self.store.encryption
        if encryption is None or not change.operations or await encryption.phase(self.timeout) == "announced":
            return change
        self._pinned_owner = await encryption.owner(self._pinned_owner or self.owner, self.timeout)
        return change.owned_by(self._pinned_owner)

    @override
    async def get(self, id: str, *, timeout: Timeout = None) -> MemoryRecord | None:
        await self.find_prefix()
        record = await super().get(id, timeout=timeout)
        if record is None:
            await refuse_missing_keys(self.store, timeout)
        return record

    async def read(self, key: bytes) -> Row | None:
        """Return a row; None: there is none."""
        return await self.store.get(key, timeout=self.timeout)

    async def value_at(self, *elements: Element) -> bytes | None:
        """Find the prefix, and return the value of a row in it; None: there is none."""
        await self.find_prefix()
        row = await self.read(self.key(*elements))
        return None if row is None else row.value

    async def head(self) -> MemoryHead | None:
        """Return the head; None: the owner has no memories."""
        return head_of(await self.head_row())

    def same_key(self, record: MemoryRecord, head: MemoryHead) -> bytes:
        """Return a key that is the same for all memories that state the same fact."""
        parts = [record.kind, plain_text(record.text), plain_text(record.because or "")]
        if record.is_separate:
            parts.append(codec.encode(_sort_keys(record.decoded_metadata())).hex())
        fact = msgspec.json.encode(parts)
        hash_key = head.birth if self.is_hashed else b""
        return self.key("same", text_component(fact.decode(), self.owner, hash_key))

    async def separate_ids(self, head: MemoryHead) -> set[str]:
        """Return the memories whose metadata are part of the fact, even if their records lack
        `is_separate`. Without that, a copy would state one fact twice.
        """
        stored = scan(self.store, *self.span("record"), timeout=self.timeout)
        found = {self.id_in(row).encode(): self.decode(row.value, 0) async for row in stored}
        same = scan(self.store, *self.span("same"), timeout=self.timeout)
        listed = {row.key: row.value async for row in same if row.value in found}
        return {
            record.id
            for id, record in found.items()
            if record.is_separate
            or listed.get(self.same_key(replace(record, is_separate=True), head)) == id
            or listed.setdefault(self.same_key(record, head), id) != id
        }

    def list_of(self, kind: str | None, period: Period) -> tuple[bytes, bytes]:
        """Return the interval that lists the memories of a kind and a period, the newest first."""
        prefix: ListRow = ("newest",) if kind is None else ("kind", id_component(kind, KIND, "kind"))
        return period.span(self.key(*prefix))

    async def newest(self, limit: int, kind: str | None, period: Period) -> list[MemoryRecord]:
        """Return the memories that were written last, the newest first."""
        await self.find_prefix()
        start, end = self.list_of(kind, period)
        found: dict[str, MemoryRecord] = {}
        reader = ListReader(self.store, self.timeout)
        count = min(limit, _PAGE_ROWS_MAX)
        while start < end and len(found) < limit:
            page = await reader.page(start, end, count)
            # A memory that was written to since the page was read has a new time, but still belongs here.
            listed = await self.living(map(self.id_in, page.kvs))
            found |= {each.id: each for each in listed if period.has(moment_of(each.updated_us))}
            start = page.kvs[-1].key + b"\x00" if page.more else end
            count = min(2 * count, _PAGE_ROWS_MAX)  # there may be many expired ones to pass
        if not found:
            await refuse_missing_keys(self.store, self.timeout)
        return nlargest(limit, found.values(), key=lambda each: each.updated_us)

    async def ids(self) -> list[str]:
        """Return the ids of all memories, expired ones included."""
        if await self.head() is None:
            return []
        found = scan(self.store, *self.span("record"), keys_only=True, timeout=self.timeout)
        return [self.id_in(row) async for row in found]

    def id_in(self, row: Row) -> str:
        """Return the id at the end of a row's key."""
        return str(self.elements(row.key)[-1])

    async def living(self, ids: Iterable[str]) -> list[MemoryRecord]:
        """Return the memories with these ids, except those that are gone or have expired."""
        found = await self.stored_many(ids, timeout=self.timeout)
        return [each for each in found if each is not None and not each.is_expired(self.store)]


def head_of(row: Row | None) -> MemoryHead | None:
    """Return the head in a row. Raises DataLossError."""
    return None if row is None else decode_row(row.value, MemoryHead, "the head of an owner's memories")


def _sort_keys(value: object) -> object:
    """Return plain data with the keys of each dict sorted."""
    if isinstance(value, dict):
        keys = sorted(value, key=codec.encode)
        return dict(zip(keys, map(_sort_keys, map(value.get, keys)), strict=True))
    return [*map(_sort_keys, value)] if isinstance(value, list) else value


def plain_text(text: str) -> str:
    """Return a text in lower case, with single spaces, and without a full stop at the end."""
    return " ".join(normalized("NFC", text.casefold()).split()).rstrip(". \u3002")


async def owners(store: Store, timeout: Timeout) -> AsyncIterator[str]:
    """Yield the owners that have memories."""
    named = visible_names(store, KIND, timeout=timeout)
    shared = batched(store)
    async for owner, head in map_in_batches(named, lambda owner: MemoryRows(shared, owner, timeout).head()):
        if head is not None and head.count:
            yield owner
