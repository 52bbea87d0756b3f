"""Reads any number of keys at one revision.

They may be answered in several parts, at different revisions. The oldest of these counts, and keys that may
have changed since then are read again at that revision.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from raftstate.client.api.base import BaseClient
from raftstate.client.connection.many_gets import GET_MANY, GetMany, Replies
from raftstate.errors import DeadlineError, OutOfRangeError
from raftstate.pb.v1 import kv_pb2
from raftstate.protocol import limits
from raftstate.protocol.types import Timeout

KEYS_AT_ONCE = 512
"""Keys in one request. They fill half of a stream's batches, which leaves room for other reads."""


class ManyReader:
    """Makes the requests of one call of `get_many`. A `timeout` is for all of them; None: each has the
    client's.
    """

    def __init__(self, client: BaseClient, timeout: Timeout) -> None:
        self._client = client
        self._timeout_s = None if timeout is None else limits.check_timeout(timeout)
        self._began_s = time.monotonic()

    async def read(self, keys: Sequence[bytes], revision: int) -> Replies:
        """Return the reply for each key, at a revision; 0: the latest."""
        while True:
            replies = await self._read_parts(keys, revision)
            if revision or not replies:
                return replies
            oldest = min(reply.header.revision for reply in replies.values())
            unsure = [key for key, reply in replies.items() if not _holds_at(reply, oldest)]
            try:
                return replies | await self._read_parts(unsure, oldest)
            except OutOfRangeError:
                continue  # it was compacted meanwhile

    async def _read_parts(self, keys: Sequence[bytes], revision: int) -> Replies:
        replies: Replies = {}
        for start in range(0, len(keys), KEYS_AT_ONCE):
            unread = keys[start : start + KEYS_AT_ONCE]
            while unread:
                got = await self._client._read(GET_MANY, GetMany(unread, revision), self._left_s())
                replies |= got.replies
                unread = [key for key in unread if key not in replies]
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
