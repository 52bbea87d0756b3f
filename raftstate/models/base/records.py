"""Records: one row for each object with an id, such as a job or a web session, and the lists that index them.

    (*prefix, "record", id)    a record
    (*prefix, *row, id)        one for each `row` that the model's function `lists` returns for the record

`prefix` is the model's key prefix. The rows of a list are computed from the record, and change in the same
transaction. So no writer can forget one, and reading a list reads only what it returns.

A record can have a deadline, after which no reader sees it. Its rows stay until somebody clears them: the
model as it works, or `upkeep`.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from typing import Generic, TypeVar

import msgspec

from raftstate.models.base.arguments import name_component
from raftstate.models.base.change import Change
from raftstate.models.base.scan import ListReader
from raftstate.models.base.store import Row, Store, Timeout, clocks_of
from raftstate.models.base.tuples import Element, pack, span_behind, unpack
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.protocol.compare import written_at
from raftstate.protocol.operations import Delete, Put
from raftstate.protocol.types import RangeResult

ListRow = tuple[Element, ...]
"""The start of a list row's key: the list's name, then the elements that it is sorted by."""

ID_BYTES_MAX = 70
"""In keys, a longer name or id is replaced by its hash. So three of them fit into a key, even if they consist
of zeros, which take two bytes each.
"""


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """The fields of all records. Fields are stored by name, so a later release can add some."""

    id: str
    until_ms: int = 0
    """The deadline, in ms since 1970; 0: none."""
    revision: int = 0
    """The revision at which the record was last written; 0: never. It is not stored."""

    def is_expired(self, store: Store) -> bool:
        """Return whether the deadline has passed, by this machine's clock and by that of a store."""
        return 0 < self.until_ms <= earlier_ms(store)

    @property
    def is_overdue(self) -> bool:
        """Whether the deadline has passed by this machine's clock alone. That ends sessions and cached
        values, which must not last longer because a server's clock is wrong.
        """
        return 0 < self.until_ms <= now_ms()


R = TypeVar("R", bound=Record)


def now_ms() -> int:
    """Return the time of day in ms since 1970."""
    return time.time_ns() // 1_000_000


def earlier_ms(store: Store) -> int:
    """Return the time by which objects expire: `now_ms`, or the store's time if that is far behind it."""
    return min(_both_ms(store))


def later_ms(store: Store) -> int:
    """Return the time from which a `keep` counts: `now_ms`, or the store's time if that is far ahead."""
    return max(_both_ms(store))


def _both_ms(store: Store) -> tuple[int, int]:
    """Return this machine's time and the store's. They are equal unless the clocks are far apart."""
    clocks = clocks_of(store)
    while True:
        apart_ms = clocks.apart_ms
        own_ms = now_ms()
        if abs(clocks.apart_ms - apart_ms) < 1_000:  # else the clock was set between the two
            return own_ms, own_ms + apart_ms


def id_component(id: str, what: str, field: str = "id") -> Element:
    """Return a name or an id as it appears in the keys of records. Raises InvalidArgumentError."""
    return name_component(id, what, ID_BYTES_MAX, field=field)


class Records(Generic[R]):
    """The records of one type in one prefix.

    Args:
        store: the store that holds them.
        prefix: the prefix of all their keys.
        kind: their type.
        lists: returns the rows of all lists that a record is in.
        what: the name of a record in messages.
        copied: the lists whose rows hold a copy of the record, so that one read returns both.
    """

    def __init__(
        self,
        store: Store,
        prefix: tuple[Element, ...],
        kind: type[R],
        lists: Callable[[R], Collection[ListRow]],
        *,
        what: str,
        copied: Collection[str] = (),
    ) -> None:
        self._store = store
        self._kind = kind
        self._lists = lists
        self._what = what
        self._copied = copied
        self.move_to(prefix)

    def move_to(self, prefix: tuple[Element, ...]) -> None:
        """Use another prefix from now on."""
        self._prefix = pack(prefix)
        self._records = self.key("record")

    def key(self, *elements: Element) -> bytes:
        """Return a key within the prefix."""
        return self._prefix + pack(elements)

    def span(self, *elements: Element) -> tuple[bytes, bytes]:
        """Return [start, end) for the keys within the prefix that begin with these elements."""
        return span_behind(self.key(*elements))

    def due(self) -> tuple[bytes, bytes]:
        """Return the part of the list "until" that has the expired records."""
        return self.span("until")[0], self.key("until", earlier_ms(self._store) + 1)

    def elements(self, key: bytes) -> tuple[Element, ...]:
        """Return the elements of a key within the prefix. This is the inverse of `key`."""
        return unpack(key[len(self._prefix) :])

    def key_of(self, id: str) -> bytes:
        """Return the key of a record. Raises InvalidArgumentError."""
        return self._records + pack((id_component(id, self._what),))

    def decode(self, raw: bytes, revision: int) -> R:
        """Return the record in a row, or in a copy. Raises DataLossError."""
        record = decode_row(raw, self._kind, f"a {self._what}")
        msgspec.structs.force_setattr(record, "revision", revision)
        return record

    def of_row(self, row: Row) -> R:
        """Return the record in its own row. Raises DataLossError."""
        return self.decode(row.value, row.mod_revision)

    async def get(self, id: str, *, timeout: Timeout = None) -> R | None:
        """Return a record; None: there is none, or it has expired."""
        record = await self.stored(id, timeout=timeout)
        return None if record is None or record.is_expired(self._store) else record

    async def stored(self, id: str, *, timeout: Timeout = None) -> R | None:
        """Return a record, even if it has expired; None: there is none."""
        return await self._read(self.key_of(id), timeout)

    async def _read(self, key: bytes, timeout: Timeout) -> R | None:
        row = await self._store.get(key, timeout=timeout)
        return None if row is None else self.of_row(row)

    async def stored_many(self, ids: Iterable[str], *, timeout: Timeout = None) -> list[R | None]:
        """Do the same as `stored` for each id, with few requests."""
        return await self._read_many([*map(self.key_of, ids)], timeout)

    async def _read_many(self, keys: Sequence[bytes], timeout: Timeout) -> list[R | None]:
        rows = await self._store.get_many(keys, timeout=timeout)
        return [None if row is None else self.of_row(row) for row in rows]

    def change(self, old: R | None, new: R | None) -> Change:
        """Return the change that makes `old` into `new`; None: no record. It is refused if the record was
        written since `old` was read.
        """
        either = old or new
        assert either is not None
        suffix = pack((id_component(either.id, self._what),))
        key = self._records + suffix
        before = () if old is None else self._lists(old)
        after = () if new is None else self._lists(new)
        operations: list[Put | Delete] = [
            Delete(self.key(*row) + suffix) for row in before if row not in after
        ]
        if new is None:
            operations.append(Delete(key))
        else:
            raw = encode_row(msgspec.structs.replace(new, revision=0))
            operations.append(Put(key, raw))
            for row in after:
                is_copied = row[0] in self._copied
                if is_copied or row not in before:
                    operations.append(Put(self.key(*row) + suffix, raw if is_copied else b""))
        return Change((written_at(key, 0 if old is None else old.revision),), tuple(operations))

    async def of(self, rows: Sequence[Row], *, timeout: Timeout = None, read_at: int = 0) -> list[R]:
        """Return the records that some list rows refer to, expired ones included.

        A record is left out if it is not in the list. With `read_at`, the revision at which the rows were
        read, a record stays if it may have left the list since. The caller must then check that it wants it.
        """
        if all(row.value for row in rows):
            return [self.decode(row.value, row.mod_revision) for row in rows]
        listed = [self.elements(row.key) for row in rows]
        found = await self._read_many([self.key("record", row[-1]) for row in listed], timeout)
        pairs = ((row, record) for row, record in zip(listed, found, strict=True) if record is not None)
        return [each for row, each in pairs if 0 < read_at < each.revision or self.is_in(each, row[:-1])]

    def is_in(self, record: R, row: ListRow) -> bool:
        """Return whether a record should have this list row."""
        return row in self._lists(record)

    async def of_page(self, page: RangeResult, reader: ListReader) -> list[R]:
        """Return the records of a reader's last page as they are now, wherever they have moved."""
        rows = page.kvs
        if page.revision != reader.revision and rows and rows[0].value:
            # The copies may be outdated. One more range is much cheaper than a read of each record.
            span = rows[0].key, rows[-1].key + b"\x00"
            again = await self._store.range(*span, limit=len(rows), skip_count=True, timeout=reader.timeout)
            current = {row.key: row for row in again.kvs}
            rows = tuple(current.get(row.key) or msgspec.structs.replace(row, value=b"") for row in rows)
        return await self.of(rows, timeout=reader.timeout, read_at=reader.revision)

    def is_within(self, record: R, start: bytes, end: bytes) -> bool:
        """Return whether a record has a list row in [start, end)."""
        id = id_component(record.id, self._what)
        return any(start <= self.key(*row, id) < end for row in self._lists(record))

    async def listed(self, start: bytes, end: bytes, *, timeout: Timeout = None) -> AsyncIterator[R]:
        """Yield the records in [start, end) of a list, each once, expired ones included; see `ListReader`."""
        reader = ListReader(self._store, timeout)
        seen = set[str]()
        async for page in reader.pages(start, end):
            for record in await self.of_page(page, reader):
                if record.id not in seen and self.is_within(record, start, end):
                    seen.add(record.id)
                    yield record
