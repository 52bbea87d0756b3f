"""Waits for the deletion of keys in a lock's queue.

A node limits the watches of all its clients, so the contenders of one client share a few. They get them in
the order in which they began to wait, so the next in a queue gets one first. The others poll every second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from raftstate.errors import DeadlineError, NoLeaderError, OutOfRangeError, ResourceExhaustedError
from raftstate.protocol.types import KeyValue

if TYPE_CHECKING:
    from raftstate.client.async_client import AsyncClient

POLL_S = 1.0
"""How often to check whether keys still exist, without a watch."""

RETRYABLE = (NoLeaderError, DeadlineError)
"""Errors after which a read is repeated as long as the lease lives."""


class Deletions:
    """The waits of one contender. From its first wait until `close`, it has one of the client's `watches`, or
    keeps its place in the line for them.
    """

    def __init__(self, client: AsyncClient, watches: asyncio.Semaphore) -> None:
        self._client = client
        self._watches = watches
        self._permit: asyncio.Future[Any] | None = None

    async def wait(self, pairs: Sequence[KeyValue], revision: int, may_remain: int = 0) -> None:
        """Wait until at most `may_remain` of these pairs are left. They existed at `revision`."""
        if self._permit is None:
            self._permit = asyncio.ensure_future(self._watches.acquire())
        permit = self._permit
        left = {pair.key: pair.create_revision for pair in pairs}
        while len(left) > may_remain:
            await asyncio.wait([permit], timeout=POLL_S)
            if permit.done() and await self._watch(set(left), revision, may_remain):
                return
            try:
                page = await self._client.range(min(left), max(left) + b"\x00", keys_only=True)
            except RETRYABLE:
                continue
            left = {
                pair.key: pair.create_revision for pair in page if left.get(pair.key) == pair.create_revision
            }
            revision = page.revision

    def close(self) -> None:
        """Give the watch to the next contender."""
        permit, self._permit = self._permit, None
        if permit is not None and not permit.cancel() and not permit.cancelled():
            self._watches.release()

    async def _watch(self, keys: set[bytes], revision: int, may_remain: int) -> bool:
        """Watch keys until enough of them are deleted. Return False if that is not possible now."""
        end = max(keys) + b"\x00" if len(keys) > 1 else None
        watch = self._client.watch(min(keys), range_end=end, start_revision=revision + 1, kinds="delete")
        try:
            while len(keys) > may_remain:
                keys.discard((await watch.next()).key)
        except OutOfRangeError:
            return False  # compacted meanwhile
        except ResourceExhaustedError:
            await asyncio.sleep(POLL_S)
            return False
        finally:
            await watch.close()
        return True
