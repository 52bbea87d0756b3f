"""Makes any number of reads with few requests.

Gets may be answered in several parts, at different revisions. The oldest of these counts, and keys that may
have changed since then are read again at that revision.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from typing import Any

from raftstate.client.api.base import BaseClient
from raftstate.client.connection.many_reads import READ_MANY, Read, ReadMany
from raftstate.errors import DeadlineError, OutOfRangeError
from raftstate.pb.v1 import kv_pb2
from raftstate.protocol import limits
from raftstate.protocol.types import Timeout

READS_AT_ONCE = 512
"""Reads in one request. They fill half of a stream's batches, which leaves room for other reads."""

Got = dict[bytes, kv_pb2.GetResponse]


class ManyReader:
    """Makes the requests of one call. A `timeout` is for all of them; None: each has the client's."""

    def __init__(self, client: BaseClient, timeout: Timeout) -> None:
        self._client = client
        self._timeout_s = None if timeout is None else limits.check_timeout(timeout)
        self._began_s = time.monotonic()

    async def get(self, keys: Iterable[bytes], revision: int) -> Got:
        """Return the reply for each key, all at one revision; 0: the latest."""
        distinct = [*dict.fromkeys(keys)]
        while True:
            got = await self._get_each(distinct, revision)
            if revision or not got:
                return got
            oldest = min(reply.header.revision for reply in got.values())
            unsure = [key for key, reply in got.items() if not _holds_at(reply, oldest)]
            try:
                return got | await self._get_each(unsure, oldest)
            except OutOfRangeError:
                continue  # it was compacted meanwhile

    async def _get_each(self, keys: Sequence[bytes], revision: int) -> Got:
        gets = [kv_pb2.GetRequest(key=key, revision=revision) for key in keys]
        return dict(zip(keys, await self.read(gets), strict=True))

    async def read(self, reads: Sequence[Read]) -> list[Any]:
        """Return the reply to each read. Their revisions may differ."""
        replies: list[Any] = [None] * len(reads)
        for start in range(0, len(reads), READS_AT_ONCE):
            unread = [*range(start, min(start + READS_AT_ONCE, len(reads)))]
            while unread:
                request = ReadMany([reads[at] for at in unread])
                answer = await self._client._read(READ_MANY, request, self._left_s())
                for position, reply in answer.by_position.items():
                    replies[unread[position]] = reply
                unread = [at for at in unread if replies[at] is None]
        return replies

    def _left_s(self) -> float | None:
        if self._timeout_s is None:
            return None
        left_s = self._began_s + self._timeout_s - time.monotonic()
        if left_s <= 0:
            raise DeadlineError(f"the keys were not all read within {self._timeout_s:g} s")
        return left_s


def _holds_at(reply: kv_pb2.GetResponse, revision: int) -> bool:
    """Return whether a reply is known to be true of a revision that is not newer than its own."""
    return reply.header.revision == revision or 0 < reply.kv.mod_revision <= revision
