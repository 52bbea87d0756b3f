"""Speeds up an import: the objects that are written at the same time share their reads and commits."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, NamedTuple

from typing_extensions import override

from raftstate._util.tasks import Tasks
from raftstate.errors import PermissionDeniedError
from raftstate.models.base.change import Change
from raftstate.models.base.merging import Merger
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.store import Committed, Row, Store
from raftstate.protocol.limits import ALL_KEYS
from raftstate.protocol.operations import Delete, Put
from raftstate.protocol.types import RangeResult, Timeout

_PROBE_READS_MIN = 4
"""Fewer reads are not worth a probe."""
_MISSES_MAX = 2
"""After so many probes that have answered few reads, the store probably has the other keys, too."""


class _Read(NamedTuple):
    start: bytes
    end: bytes
    empty_at: asyncio.Future[int]
    """A revision at which the interval was empty; 0: it must be read."""


class _Merged(NamedTuple):
    revision: int
    succeeded: bool
    responses: Sequence[Any] = ()


class SharingStore(MiddlewareStore):
    """Merges the commits of one turn of the loop, and answers its reads of missing keys together.

    Nearly all reads of an import find nothing. A *probe* asks for the first key from the lowest read on, and
    so answers all reads that end before that key. Nothing is cached, so reads stay linearizable.
    """

    def __init__(self, store: Store) -> None:
        super().__init__(store, self._commit)
        self._merger = Merger(self._send)
        self._reads: list[_Read] = []
        self._probing = Tasks()

    @override
    async def get(self, key: bytes, /, **named: Any) -> Row | None:
        if named.get("revision") is None and await self._empty_at(key, key + b"\x00"):
            return None
        return await self.inner.get(key, **named)

    @override
    async def range(self, start: bytes, end: bytes, /, **named: Any) -> RangeResult:
        if named.get("revision") is None and end != ALL_KEYS:
            revision = await self._empty_at(start, end)
            if revision:
                return RangeResult(revision=revision, kvs=(), more=False, count=0)
        return await self.inner.range(start, end, **named)

    def _empty_at(self, start: bytes, end: bytes) -> asyncio.Future[int]:
        loop = asyncio.get_running_loop()
        if not self._reads:
            self._probing.start(self._answer_reads())
        self._reads.append(_Read(start, end, loop.create_future()))
        return self._reads[-1].empty_at

    async def _answer_reads(self) -> None:
        reads, self._reads = self._reads, []
        try:
            revisions = await self._probe(reads)
        except Exception as error:  # noqa: BLE001 (each reader raises it)
            for read in reads:
                if not read.empty_at.done():
                    read.empty_at.set_exception(error)
        else:  # all in one turn, so that the next requests are shared, too
            for read in reads:
                if not read.empty_at.done():
                    read.empty_at.set_result(revisions.get(read, 0))

    async def _probe(self, reads: list[_Read]) -> dict[_Read, int]:
        """Return the reads that are known to find nothing, each with a revision."""
        revisions: dict[_Read, int] = {}
        misses = 0
        while len(reads) >= _PROBE_READS_MIN and misses < _MISSES_MAX:
            start = min(each.start for each in reads)
            end = max(each.end for each in reads)
            try:
                page = await self.inner.range(start, end, limit=1, keys_only=True, skip_count=True)
            except PermissionDeniedError:
                break  # the user need not have rights to the keys between the reads
            empty_until = start if page.more else end
            first = page.kvs[0].key if page.kvs else empty_until
            empty = {each: page.revision for each in reads if each.end <= first}
            revisions |= empty
            misses += len(empty) < _PROBE_READS_MIN
            reads = [each for each in reads if each.start > first]
        return revisions

    async def _commit(self, change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
        needs_responses = any(type(each) not in (Put, Delete) or each.prev_kv for each in change.operations)
        deletes_range = any(type(each) is Delete and each.range_end for each in change.operations)
        if otherwise or needs_responses or deletes_range or not change.operations:
            return await send(self.inner, change, timeout, otherwise)
        revision = await self._merger.commit(change)
        return _Merged(revision, succeeded=revision > 0)

    async def _send(self, change: Change) -> int:
        done = await send(self.inner, change, None)
        return done.revision if done.succeeded else 0
