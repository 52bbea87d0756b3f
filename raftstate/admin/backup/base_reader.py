"""Reads the pairs of a full copy from a store.

The node and this program work at the same time: the node reads the next page while the last one is converted,
and the next segment while the last one is stored.
"""

from __future__ import annotations

import asyncio
from typing import Self

from raftstate._util.tasks import cancel_all
from raftstate.admin.backup.layout import BackupRecord
from raftstate.admin.backup.pending import memory_bytes
from raftstate.client import AsyncClient
from raftstate.client.connection.methods import RANGE
from raftstate.pb.v1 import common_pb2, kv_pb2
from raftstate.protocol import wrapped_keys
from raftstate.protocol.limits import ALL_KEYS, PAGE_PAIRS_MAX

PAGE_BYTES = 1 << 20
"""The memory that the records of a page should take. Sending a page takes a millisecond or two of a node's
event loop.
"""
_PAGE_PAIRS_FIRST = 100
_SEND_S = 0.001
"""A request leaves after a few turns of the event loop. Converting a page before that would delay it."""


class BaseReader:
    """Reads all pairs but the wrapped keys, in order, segment by segment. Use it in `async with`.

    Args:
        client: a client that has seen the revision.
        revision: the revision to read.
        after: begin after this key; empty: at the first one.
        segment_bytes: a segment is complete when its records take this much memory.
    """

    def __init__(self, client: AsyncClient, revision: int, after: bytes, segment_bytes: int) -> None:
        self._client = client
        self._revision = revision
        self._segment_bytes = segment_bytes
        self._segments: asyncio.Queue[list[BackupRecord] | Exception] = asyncio.Queue()
        self._page = self._ask(after, _PAGE_PAIRS_FIRST)
        self._reading = asyncio.create_task(self._read_segments())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await cancel_all([self._reading, self._page])

    async def next_segment(self) -> list[BackupRecord]:
        """Return the records of the next segment; empty: there are no more. Raises as `AsyncClient.range`."""
        segment = await self._segments.get()
        self._segments.task_done()
        if isinstance(segment, Exception):
            raise segment
        return segment

    def _ask(self, after: bytes, limit: int) -> asyncio.Future[kv_pb2.RangeResponse]:
        request = kv_pb2.RangeRequest(
            key=after + b"\0",
            range_end=ALL_KEYS,
            limit=limit,
            revision=self._revision,
            skip_count=True,
            consistency=common_pb2.CONSISTENCY_LOCAL,
        )
        client = self._client
        return asyncio.ensure_future(client._read(RANGE, client._in_session(request, "session"), None))

    async def _read_segments(self) -> None:
        records: list[BackupRecord] = []
        size = 0
        limit = _PAGE_PAIRS_FIRST
        has_more = True
        try:
            while has_more:
                reply = await self._page
                pairs = reply.kvs[:]
                has_more = reply.more
                if has_more:
                    self._page = self._ask(pairs[-1].key, limit)
                    await asyncio.wait([self._page], timeout=_SEND_S)
                page_bytes = 1
                for pair in pairs:
                    key = pair.key
                    value = pair.value
                    pair_bytes = memory_bytes(len(key) + len(value), 1)
                    page_bytes += pair_bytes
                    if key.startswith(wrapped_keys.PREFIX):
                        continue
                    records.append(
                        BackupRecord(
                            key, value, pair.create_revision, pair.mod_revision, pair.version, pair.lease
                        )
                    )
                    size += pair_bytes
                    if size >= self._segment_bytes:
                        await self._hand_over(records)
                        records = []
                        size = 0
                limit = max(1, min(PAGE_PAIRS_MAX, PAGE_BYTES * len(pairs) // page_bytes))
            if records:
                await self._hand_over(records)
            await self._hand_over([])
        except Exception as error:  # noqa: BLE001 - `next_segment` raises it
            await self._hand_over(error)

    async def _hand_over(self, segment: list[BackupRecord] | Exception) -> None:
        """Wait until `next_segment` has taken one, so that segments don't pile up behind a slow upload."""
        self._segments.put_nowait(segment)
        await self._segments.join()
