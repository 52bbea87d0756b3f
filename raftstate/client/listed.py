"""Notices that a key was deleted after a function of `together` has listed or counted it.

A compare of a range covers only the keys that still exist. So each listed key needs a compare of its own.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable

import raftstate
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.limits import ALL_KEYS
from raftstate.protocol.types import Timeout

Span = tuple[bytes, bytes]
"""The start and the end of an interval, as in a compare."""


class Listed:
    """The stored keys that one attempt has seen in ranges. `timeout`: for each request."""

    def __init__(self, client: raftstate.AsyncClient, timeout: Timeout) -> None:
        self._client = client
        self._timeout = timeout
        self.keys: set[bytes] = set()
        self.counted: set[Span] = set()
        """The intervals with keys that the function has only counted."""

    async def guards(
        self, revision: int, compared: Container[bytes], limit: float = math.inf
    ) -> list[Compare] | None:
        """Return compares that hold while the keys exist; None: there are more than `limit`.

        `revision`: that of the attempt. `compared`: the keys that need none.
        """
        keys = {key for key in self.keys if key not in compared}
        for span in self.counted:
            scan = self._client.scan(*_bounds(span), revision=revision, keys_only=True, timeout=self._timeout)
            async for row in scan:
                if row.key not in compared:
                    keys.add(row.key)
                if len(keys) > limit:
                    return None
        return None if len(keys) > limit else [where(key).exists() for key in sorted(keys)]

    async def has_shrunk(self, spans: Iterable[Span], revision: int) -> bool:
        """Return whether an interval has fewer keys now than at a revision."""
        for span in spans:
            if await self._count(span, revision) > await self._count(span, None):
                return True
        return False

    async def _count(self, span: Span, revision: int | None) -> int:
        page = self._client.range(*_bounds(span), revision=revision, count_only=True, timeout=self._timeout)
        return (await page).count


def _bounds(span: Span) -> tuple[bytes, bytes | None]:
    start, end = span
    return start, None if end == ALL_KEYS else end
