"""Reads ranges. Rows of the keys and of forgotten owners are left out, and the page is filled up."""

from __future__ import annotations

from copy import copy

from msgspec.structs import replace

from raftstate.encryption.key_rows import END, START
from raftstate.encryption.keys import Keys
from raftstate.errors import InvalidArgumentError, OutOfRangeError, ResourceExhaustedError
from raftstate.pb.v1 import common_pb2, kv_pb2, txn_pb2
from raftstate.protocol import limits
from raftstate.protocol.types import IfStale, KeyValue, RangeResult


def refuse_sorting_by_value(target: txn_pb2.SortTarget) -> None:
    """Raise `InvalidArgumentError` if the nodes are to sort by value."""
    if target == txn_pb2.SORT_TARGET_VALUE:
        raise InvalidArgumentError(
            "nodes can't sort encrypted values; read the range, and sort it in your program", field="sort"
        )


def of_keys(start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
    """Return the part of an interval in which the rows of the keys are; None: it has no such part."""
    part = max(start, START), END if end == limits.ALL_KEYS else min(end, END)
    return part if end and part[0] < part[1] else None


async def shown(
    keys: Keys, rows: tuple[KeyValue, ...], *, keys_only: bool, has_values: bool, timeout: float | None
) -> list[KeyValue]:
    """Return the rows that a caller gets. `has_values`: whether they were read with their values."""
    if not has_values:
        return [row for row in rows if not START <= row.key < END]
    if not keys_only:
        return await keys.opened(rows, timeout)
    gone = await forgotten_among(keys, rows, timeout)
    return [replace(row, value=b"") for row in rows if row.key not in gone and not START <= row.key < END]


async def forgotten_among(keys: Keys, rows: tuple[KeyValue, ...], timeout: float | None) -> set[bytes]:
    """Return the keys of the rows whose owners were forgotten."""
    cache = await keys.for_rows(rows, timeout)
    return {row.key for row in rows if cache.is_forgotten(row)}


async def page(
    keys: Keys, request: kv_pb2.RangeRequest, timeout: float | None, if_stale: IfStale
) -> tuple[RangeResult, common_pb2.ResponseHeader]:
    """Return the answer to a range, and the header of its first reply."""
    refuse_sorting_by_value(request.sort_target)
    cache = keys.cache
    if cache is None or (request.keys_only and request.consistency == common_pb2.CONSISTENCY_LINEARIZABLE):
        cache = await keys.fresh(timeout)
    while True:
        asked = copy(request)
        # Only its value tells whose a row is.
        asked.keys_only = request.keys_only and cache.is_swept
        first, header = await keys.raw._page(asked, timeout, if_stale)
        asked.revision = request.revision or first.revision
        asked.consistency, asked.min_applied_index = common_pb2.CONSISTENCY_LOCAL, header.applied_index
        try:
            return await filled(keys, asked, first, request.keys_only, timeout), header
        except OutOfRangeError:
            if request.revision:
                raise  # otherwise the revision was compacted between two requests


async def filled(
    keys: Keys, asked: kv_pb2.RangeRequest, first: RangeResult, keys_only: bool, timeout: float | None
) -> RangeResult:
    """Return a page as the caller gets it. `asked`: reads its range again at the same revision."""
    count, limit, has_values = first.count, asked.limit, not asked.keys_only
    if count and (part := of_keys(asked.key, asked.range_end)):
        counting = copy(asked)
        (counting.key, counting.range_end), counting.count_only = part, True
        count -= (await keys.raw._page(counting, timeout))[0].count
    rows = await shown(keys, first.kvs, keys_only=keys_only, has_values=has_values, timeout=timeout)
    read = first
    gone = _gone(read, rows)
    if len(rows) < len(first.kvs) or (keys_only and has_values):
        while read.more and read.kvs and len(rows) < (limit or 1):
            asked.limit, asked.skip_count = min(2 * len(read.kvs), limits.PAGE_PAIRS_MAX), True
            before = read.kvs
            if first.by_key:
                asked.key = END if START <= before[-1].key < END else before[-1].key + b"\x00"
            read, _ = await keys.raw._page(asked, timeout)
            more = await shown(keys, read.kvs, keys_only=keys_only, has_values=has_values, timeout=timeout)
            if first.by_key:
                rows, gone = rows + more, gone + _gone(read, more)
            elif len(read.kvs) > len(before):
                rows, gone = more, _gone(read, more)
            elif rows:
                break
            else:
                raise ResourceExhaustedError(
                    "a whole page of this sorted range holds only rows of keys or of forgotten owners; read"
                    " it in the order of its keys, or choose a narrower range"
                )
    kvs = tuple(rows[: limit or None])
    return replace(first, kvs=kvs, more=read.more or len(kvs) < len(rows), count=max(0, count - gone))


def _gone(read: RangeResult, rows: list[KeyValue]) -> int:
    """Return how many rows of forgotten owners were left out."""
    left_out = len(read.kvs) - len(rows)
    return left_out and left_out - sum(START <= row.key < END for row in read.kvs)
