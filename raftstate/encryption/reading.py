"""Reads ranges of an encrypted store, and decrypts their values.

The rows of encryption keys and of forgotten owners are hidden, and more rows are read to fill the page.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy

from msgspec.structs import replace

from raftstate.encryption.key_rows import END, START
from raftstate.encryption.keys import Keys
from raftstate.errors import InvalidArgumentError, OutOfRangeError, ResourceExhaustedError
from raftstate.pb.v1 import common_pb2, kv_pb2, txn_pb2
from raftstate.protocol import limits
from raftstate.protocol.types import IfStale, KeyValue, RangeResult, Timeout, answered_by


def refuse_sorting_by_value(target: txn_pb2.SortTarget) -> None:
    """Raise `InvalidArgumentError` if the nodes are to sort by value."""
    if target == txn_pb2.SORT_TARGET_VALUE:
        raise InvalidArgumentError(
            "nodes can't sort encrypted values; read the range, and sort it in your program", field="sort"
        )


def key_rows_within(start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
    """Return the overlap of an interval with the rows of encryption keys; None: there is none."""
    first = max(start, START)
    last = END if end == limits.ALL_KEYS else min(end, END)
    return (first, last) if end and first < last else None


def _is_key_row(row: KeyValue) -> bool:
    """Return whether a row is one of those that hold the encryption keys."""
    return START <= row.key < END


async def visible_rows(
    keys: Keys, rows: tuple[KeyValue, ...], *, keys_only: bool, has_values: bool, timeout: Timeout
) -> list[KeyValue]:
    """Return the rows that a caller gets. `has_values`: whether they were read with their values."""
    if not has_values:
        return [row for row in rows if not _is_key_row(row)]
    if not keys_only:
        return await keys.opened(rows, timeout)
    cache = await keys.for_rows(rows, timeout)
    visible = (row for row in rows if not cache.is_forgotten(row) and not _is_key_row(row))
    return [replace(row, value=b"") for row in visible]


async def read_page(
    keys: Keys, request: kv_pb2.RangeRequest, timeout: Timeout, if_stale: IfStale
) -> tuple[RangeResult, common_pb2.ResponseHeader]:
    """Return the answer to a range, and the header of its first reply."""
    refuse_sorting_by_value(request.sort_target)
    sent = await _as_sent(keys, request, timeout)
    while True:
        first, header = await keys.raw._page(sent, timeout, if_stale)
        try:
            return await _filled(keys, request, sent, first, header, timeout), header
        except OutOfRangeError:
            if request.revision:
                raise  # otherwise the revision was compacted between two requests


async def read_pages(
    keys: Keys, requests: Sequence[kv_pb2.RangeRequest], timeout: Timeout
) -> list[tuple[RangeResult, common_pb2.ResponseHeader]]:
    """Do the same as `read_page` for many ranges of the latest revision, with few requests."""
    sent = [await _as_sent(keys, request, timeout) for request in requests]
    pages = []
    for request, as_sent, (first, header) in zip(
        requests, sent, await keys.raw._pages(sent, timeout), strict=True
    ):
        try:
            pages.append((await _filled(keys, request, as_sent, first, header, timeout), header))
        except OutOfRangeError:
            pages.append(await read_page(keys, request, timeout, "forward"))
    return pages


async def _as_sent(keys: Keys, request: kv_pb2.RangeRequest, timeout: Timeout) -> kv_pb2.RangeRequest:
    cache = keys.cache
    if cache is None or (request.keys_only and request.consistency == common_pb2.CONSISTENCY_LINEARIZABLE):
        cache = await keys.fresh(timeout)
    sent = copy(request)
    # The owner is stored in a row's value. So values are needed until forgotten rows are swept.
    sent.keys_only = request.keys_only and cache.is_swept
    return sent


async def _filled(
    keys: Keys,
    request: kv_pb2.RangeRequest,
    sent: kv_pb2.RangeRequest,
    first: RangeResult,
    header: common_pb2.ResponseHeader,
    timeout: Timeout,
) -> RangeResult:
    """Return the page that begins with the reply to `sent`."""
    again = copy(sent)
    again.revision = request.revision or first.revision
    again.consistency = common_pb2.CONSISTENCY_LOCAL
    again.min_applied_index = header.applied_index
    return await fill_page(keys, again, first, request.keys_only, timeout)


async def fill_page(
    keys: Keys, request: kv_pb2.RangeRequest, first: RangeResult, keys_only: bool, timeout: Timeout
) -> RangeResult:
    """Remove hidden rows from the page `first`, and read on until it is full again.

    `request`: reads the same range at the same revision.
    """
    count = first.count
    limit = request.limit
    has_values = not request.keys_only
    hidden = key_rows_within(request.key, request.range_end)
    if count and hidden:
        counting = copy(request)
        counting.key, counting.range_end = hidden
        counting.count_only = True
        count -= (await keys.raw._page(counting, timeout))[0].count
    rows = await visible_rows(keys, first.kvs, keys_only=keys_only, has_values=has_values, timeout=timeout)
    page = first
    forgotten = _count_forgotten(page, rows)
    # Rows were hidden, or the page has values that the caller didn't ask for. Both can leave it too short.
    if len(rows) < len(first.kvs) or (keys_only and has_values):
        while page.more and page.kvs and len(rows) < (limit or 1):
            request.limit = min(2 * len(page.kvs), limits.PAGE_PAIRS_MAX)
            request.skip_count = True
            before = page.kvs
            if first.by_key:
                request.key = END if _is_key_row(before[-1]) else before[-1].key + b"\x00"
            page, _ = await keys.raw._page(request, timeout)
            more = await visible_rows(
                keys, page.kvs, keys_only=keys_only, has_values=has_values, timeout=timeout
            )
            if first.by_key:
                rows = rows + more
                forgotten = forgotten + _count_forgotten(page, more)
            elif len(page.kvs) > len(before):  # a sorted range starts over, with a higher limit
                rows = more
                forgotten = _count_forgotten(page, more)
            elif rows:
                break
            else:
                raise ResourceExhaustedError(
                    "a whole page of this sorted range holds only rows of keys or of forgotten owners; read"
                    " it in the order of its keys, or choose a narrower range"
                )
    kvs = tuple(rows[: limit or None])
    filled = replace(first, kvs=kvs, more=page.more or len(kvs) < len(rows), count=max(0, count - forgotten))
    return answered_by(first.node_id, filled)


def _count_forgotten(page: RangeResult, rows: list[KeyValue]) -> int:
    """Return how many rows of forgotten owners were left out."""
    left_out = len(page.kvs) - len(rows)
    if not left_out:
        return 0
    return left_out - sum(_is_key_row(row) for row in page.kvs)
