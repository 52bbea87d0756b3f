"""Reads a store within one transaction. Each key and value is verified before it is used."""

from __future__ import annotations

import sqlite3
import struct
import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from itertools import islice, starmap
from operator import attrgetter
from typing import Any, TypeVar

import msgspec
from xxhash import xxh3_64_intdigest

from raftstate.engines.sql.changes import POSITION_BITS, end_of, header_of, unsigned
from raftstate.engines.sql.refusals import refusal
from raftstate.engines.sqlite import litestream, schema
from raftstate.engines.sqlite.connection import RESTORE
from raftstate.errors import DataLossError
from raftstate.pb.v1 import common_pb2, kv_pb2, txn_pb2
from raftstate.server.machine.limits import PAIR_OVERHEAD_BYTES_MAX, SORT_KEYS_MAX, total_weight

T = TypeVar("T")

_HEAD = (
    f"select version, store, coalesce((select max(id) from log), 0) >> {POSITION_BITS}, compacted, swept,"
    f" erased, cleaned, boot, (select min(due_ms) from leases where {schema.IS_WHOLE_LEASE}),"
    " max(0, ifnull((select cast(key_count as integer) from log order by id desc limit 1), 0)),"
    f" exists (select 1 from sqlite_master where name in ({litestream.TABLES}))"
    f" from meta where sum = {schema.META_SUM} or version <> {schema.VERSION}"
)
_VALUE = "", ", log.value_sum, log.value"
"""The extra columns without and with values. This and the lists of queries are indexed by `with_values`."""
_PRESENT = [
    f"select keys.key, keys.id, prev, created, version, keys.lease, time_ms, keys.sum{value}"
    " from keys left join log using (id) where "
    for value in _VALUE
]
"""Selects current keys. The sum in `keys` also proves that a key leads to the right row of the log."""
_LOGGED_COLUMNS = "key, id, prev, created, version, lease, time_ms, sum"
_LOGGED = [f"select {_LOGGED_COLUMNS}{value} from log where " for value in _VALUE]
_FIND = [f"{query} keys.key = ?" for query in _PRESENT]
_NTH_KEY = "select (select key from {} where key >= ? and key < ? order by key limit 1 offset ?) as key"
_WINDOW_LAST = (
    f"select min(key) from ({_NTH_KEY.format('keys')} union all {_NTH_KEY.format('replaced')})"
    " where typeof(key) = 'blob'"
)
_WINDOW_ROWS = 256
_KEYS_PER_QUERY = 256
_SORT_TARGETS = ("key", "version", "create_revision", "mod_revision", "value")
_pack = struct.Struct("<6q").pack


class RefusedError(Exception):
    """The store refuses a request. The arguments are those of `refusal`."""

    def __init__(self, name: str, *numbers: int) -> None:
        self.error = refusal(name, *numbers)


def row_sum(key: bytes, *numbers: int) -> int:
    """Return the column `sum` for a key, and its id, prev, created, version, lease and time_ms."""
    return xxh3_64_intdigest(_pack(*numbers) + key) >> 1


def value_sum(value: bytes | None, id: int) -> int:
    """Return the column `value_sum`."""
    return 0 if value is None else xxh3_64_intdigest(value, id) >> 1 | 1


def take_weighed(rows: Iterator[T], key_of: Callable[[T], bytes], weight_max: int) -> tuple[list[T], int]:
    """Return rows, and the `total_weight` of their keys. Stop soon after that exceeds `weight_max`."""
    taken: list[T] = []
    weight = 0
    while weight <= weight_max and (more := list(islice(rows, _WINDOW_ROWS))):
        taken += more
        weight += total_weight(list(map(key_of, more)))
    return taken, weight


class Row(msgspec.Struct, gc=False):
    """A row of the log. `value`: None if it is erased, or was not read. Raises `DataLossError`."""

    key: bytes
    id: int
    prev: int
    create_revision: int
    version: int
    signed_lease: int
    time_ms: int
    sum: int
    value_sum: int = 0
    value: bytes | None = None

    def __post_init__(self) -> None:
        try:
            numbers = self.id, self.prev, self.create_revision, self.version, self.signed_lease, self.time_ms
            found = row_sum(self.key, *numbers)
            is_whole = found == self.sum and value_sum(self.value, self.id) == self.value_sum
        except (struct.error, TypeError):  # a column has changed its type, or the row is missing
            is_whole = False
        if not is_whole:
            raise DataLossError(f"a row of the key {self.key!r:.120} is damaged; {RESTORE}")

    @property
    def mod_revision(self) -> int:
        """The revision of this change."""
        return self.id >> POSITION_BITS

    @property
    def lease(self) -> int:
        """The lease's id as clients know it."""
        return unsigned(self.signed_lease)

    @property
    def size_bytes(self) -> int:
        """An upper bound of its size in a reply."""
        return len(self.key) + len(self.value or b"") + PAIR_OVERHEAD_BYTES_MAX

    def fill(self, pair: common_pb2.KeyValue) -> common_pb2.KeyValue:
        """Write it into an empty message, and return that."""
        pair.key = self.key
        pair.value = self.value or b""
        pair.version = self.version
        pair.create_revision = self.create_revision
        pair.mod_revision = self.id >> POSITION_BITS
        if self.signed_lease:
            pair.lease = self.lease
        return pair


Rows = closing[Generator[Row, None, None]]
"""Use it in `with`: an unfinished query would keep its connection on an old state."""


class Snapshot:
    """The state in the caller's transaction. The attributes are those of the table `meta`, the newest
    revision, the time at which the next lease ends, the number of keys, and whether the file has Litestream's
    tables. Raises `DataLossError`.
    """

    store: int
    revision: int
    compacted: int
    swept: int
    erased: int
    cleaned: int
    boot: int
    due_ms: int | None
    key_count: int
    has_litestream: bool

    def __init__(self, db: sqlite3.Connection) -> None:
        self.db = db
        head = self.row(_HEAD)
        if not head:
            raise DataLossError(f"the table meta is damaged; {RESTORE}")
        version, self.store, self.revision, self.compacted, self.swept = head[:5]
        self.erased, self.cleaned, self.boot, self.due_ms, self.key_count, self.has_litestream = head[5:]
        schema.check_version(version)

    def header(self) -> common_pb2.ResponseHeader:
        """Return the header of a response."""
        return header_of(self.store, self.revision)

    def row(self, query: str, *values: object) -> Any:
        """Return the only row of a query; None: it has none."""
        found = self.db.execute(query, values).fetchall()
        return found[0] if found else None

    def one(self, query: str, *values: object) -> Any:
        """Return the only value of a query; None: it has no row."""
        found = self.row(query, *values)
        return found[0] if found else None

    def find(self, key: bytes, with_value: bool = False) -> Row | None:
        """Return the last put of a key that exists."""
        found = self.row(_FIND[with_value], key)
        return Row(*found) if found else None

    def find_all(self, keys: Sequence[bytes], with_values: bool = False) -> Iterator[Row]:
        """Yield the last puts of those of some keys that exist, in any order."""
        for first in range(0, len(keys), _KEYS_PER_QUERY):
            part = keys[first : first + _KEYS_PER_QUERY]
            size = 1 << (len(part) - 1).bit_length()  # few different queries, so that all stay prepared
            query = f"{_PRESENT[with_values]}keys.key in (?{', ?' * (size - 1)})"
            yield from starmap(Row, self.db.execute(query, [*part, *[None] * (size - len(part))]).fetchall())

    def leases(self, where: str, *values: int) -> list[tuple[int, int, int]]:
        """Return the signed id, `ttl_ms` and `due_ms` of the leases that meet a condition."""
        query = f"select id, ttl_ms, due_ms, {schema.IS_WHOLE_LEASE} from leases where {where}"
        found = self.db.execute(query, values).fetchall()
        for id, _, _, is_whole in found:
            if not is_whole:
                raise DataLossError(f"the lease {unsigned(id)} is damaged; revoke it, or {RESTORE}")
        return [lease[:3] for lease in found]

    def present(self, where: str, *values: object, with_values: bool = False) -> Rows:
        """Return the last puts of the keys that meet a condition."""
        return closing(self._rows(_PRESENT[with_values] + where, values))

    def logged(self, where: str, *values: object, with_values: bool = False) -> Rows:
        """Return the changes that meet a condition."""
        return closing(self._rows(_LOGGED[with_values] + where, values))

    def between(self, key: bytes, range_end: bytes, with_values: bool, revision: int = 0) -> Rows:
        """Return a range in the order of its keys. `revision`: 0 for the present. Raises `RefusedError`."""
        self._check_revision(revision)
        return closing(self._ascending_rows(key, end_of(key, range_end), with_values, revision))

    def select(
        self,
        request: kv_pb2.RangeRequest | txn_pb2.RangeOp,
        result: kv_pb2.RangeResponse | txn_pb2.RangeResult,
        admit: Callable[[Row], bool],
    ) -> None:
        """Answer a range. `admit`: returns whether the answer has room for one more row."""
        if request.count_only:
            result.count = self._count(request)
            return
        limit = request.limit or -1
        add = result.kvs.add
        count = 0
        more = False
        if request.sort_target or request.sort_order == txn_pb2.SORT_ORDER_DESCEND:
            found = closing(self._sorted_rows(request))
        else:
            found = self.between(request.key, request.range_end, not request.keys_only, request.revision)
        with found as rows:
            for row in rows:
                more = count == limit or not admit(row)
                if more:
                    break
                row.fill(add())
                count += 1
        result.more = more
        if not getattr(request, "skip_count", False):
            result.count = self._count(request) if more else count

    def count_attached(self, lease: int) -> int:
        """Return the number of a lease's keys. Its id is signed."""
        return int(self.one("select count(*) from keys where lease = ? and lease <> 0", lease))

    def attached(self, lease: int) -> Rows:
        """Return a lease's keys in order. Its id is signed."""
        return self.present("keys.lease = ? and keys.lease <> 0 order by 1", lease)

    def time_ms_of(self, revision: int) -> int:
        """Return when a revision was made. It must not be swept. Damage must not stop this."""
        query = "select cast(time_ms as integer) from log where id >= ? limit 1"
        return self.one(query, revision << POSITION_BITS) or 0

    def made_by_ms(self, revision: int) -> int:
        """Return a time by which a revision was made. That is its own, unless a clock that was ahead has put
        it into the future. Then it is that of the next revision that is not in the future, or the present.
        """
        now_ms = time.time_ns() // 1_000_000
        time_ms = self.time_ms_of(revision)
        if time_ms <= now_ms:
            return time_ms
        later = range(revision + 1, self.revision + 1)
        first = bisect_left(later, True, key=lambda each: self.time_ms_of(each) <= now_ms)
        return self.time_ms_of(later[first]) if first < len(later) else now_ms

    def revision_at(self, time_ms: int, low: int, high: int) -> int:
        """Return the last revision from `low` to `high` that was made by a time; `low` - 1: there is none."""
        return low - 1 + bisect_right(range(low, high + 1), time_ms, key=self.made_by_ms)

    def _rows(self, query: str, values: Sequence[object]) -> Generator[Row, None, None]:
        with closing(self.db.execute(query, values)) as cursor:
            yield from starmap(Row, cursor)

    def _ascending_rows(
        self, start: bytes, end: bytes, with_values: bool, revision: int
    ) -> Generator[Row, None, None]:
        """Yield rows, and check their order. A damaged page can show a valid row twice, or out of place."""
        last = b""
        for span in self._windows(start, end) if revision else [(start, end)]:
            query, values = self._range_query(span, with_values, revision)
            with closing(self.db.execute(f"{query} order by 1", values)) as cursor:
                for row in starmap(Row, cursor):
                    if row.key <= last:
                        raise DataLossError(f"the keys after {last!r:.120} are out of order; {RESTORE}")
                    last = row.key
                    yield row

    def _windows(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Split an interval into windows that have ever more rows of `keys` and `replaced`.

        SQLite merges the past from both tables, and looks for the next match in each, however far away. With
        the whole interval, each page of a scan could search all the rest of it.
        """
        rows = _WINDOW_ROWS
        while start < end:
            last = self.one(_WINDOW_LAST, start, end, rows, start, end, rows)
            stop = end if last is None else min(end, max(start, last) + b"\0")  # damage must not lead back
            yield start, stop
            start = stop
            rows = 2 * rows

    def _check_revision(self, revision: int) -> None:
        if revision and not self.compacted <= revision <= self.revision:
            raise RefusedError("no revision", revision, self.compacted, self.revision)

    def _range_query(
        self, span: tuple[bytes, bytes], with_values: bool, revision: int
    ) -> tuple[str, Sequence[object]]:
        query = _PRESENT[with_values] + "keys.key >= ? and keys.key < ?"
        if not revision:
            return query, span
        # The past has the keys that are unchanged since, and the puts that later changes have replaced.
        bound = (revision + 1) << POSITION_BITS
        unindexed = self.one("select unindexed from meta")
        query = f"{query} and keys.id < ?"
        values = [*span, bound]
        sources = {"log": bound} if bound >= unindexed else {"replaced": bound, "log": unindexed}
        for table, first in sources.items():
            query += (
                " union all select later.key, later.prev, log.prev, log.created, log.version, log.lease,"
                " log.time_ms, (select log.sum from log next where next.id = later.id and next.prev = log.id)"
                f"{_VALUE[with_values]} from {table} later left join log on log.id = later.prev"
                " where later.key >= ? and later.key < ? and later.id >= ? and later.prev between 1 and ?"
                " and log.value_sum is not 0"
            )
            values += *span, first, bound - 1
        return query, values

    def _count(self, request: kv_pb2.RangeRequest | txn_pb2.RangeOp) -> int:
        self._check_revision(request.revision)
        span = request.key, end_of(request.key, request.range_end)
        query, values = self._range_query(span, False, request.revision)
        if not request.revision:
            query = "select 1 from keys where key >= ? and key < ?"
        return int(self.one(f"select count(*) from ({query})", *values))

    def _sorted_rows(self, request: kv_pb2.RangeRequest | txn_pb2.RangeOp) -> Generator[Row, None, None]:
        target = _SORT_TARGETS[request.sort_target]
        with self.between(request.key, request.range_end, target == "value", request.revision) as rows:
            ranked, weight = take_weighed(rows, attrgetter("key"), SORT_KEYS_MAX)
        if weight > SORT_KEYS_MAX:
            raise RefusedError("too many to sort")
        ranked.sort(key=attrgetter(target), reverse=request.sort_order == txn_pb2.SORT_ORDER_DESCEND)
        for row in ranked:
            yield from self._rows(_LOGGED[not request.keys_only] + "id = ?", (row.id,))
