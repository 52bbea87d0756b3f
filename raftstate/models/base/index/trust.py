"""Remembers for some minutes that a list was complete, because finding that out takes a count of its rows."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from weakref import WeakKeyDictionary

from raftstate.models.base.store import Store

TRUST_S = 300.0
_TRUSTED_MAX = 1_000

_trusted: WeakKeyDictionary[Store, dict[bytes, float]] = WeakKeyDictionary()
"""For each client, the prefixes of the lists that were complete, and until when that counts."""


async def was_complete_lately(
    store: Store, prefix: bytes, is_complete: Callable[[], Awaitable[bool]]
) -> bool:
    """Return whether a store's client may rely on a list. Call `is_complete` unless it has lately held."""
    until_s = _trusted.setdefault(store.outside, {})
    if time.monotonic() < until_s.get(prefix, 0):
        return True
    if not await is_complete():
        return False
    if len(until_s) >= _TRUSTED_MAX:
        until_s.clear()
    until_s[prefix] = time.monotonic() + TRUST_S
    return True
