"""Short programs that look at a store, or let time pass in it. See `moments`."""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from unittest import mock

import raftstate
from chaos.years.census import count_state_rows
from chaos.years.small import TIMEOUT_S
from raftstate.models.base.tuples import unpack

KEYS = "keys like "
AHEAD_S = 400 * 86_400
"""The markers of deletes stay for 30 days, and the web UI's notes for 90."""
_LINGER_S = 0.2


async def state_of(store: raftstate.AsyncClient) -> dict[str, int]:
    """Write once, because the databases only clean up while somebody writes. Return the store's status."""
    await store.put("tick", b"")
    return await _status_of(store)


async def look(url: str, n: int) -> dict[str, int]:
    """Return the store's status, without a write."""
    async with raftstate.connect_async(url, timeout=TIMEOUT_S) as store:
        return await _status_of(store)


async def _status_of(store: raftstate.AsyncClient) -> dict[str, int]:
    status = max(await store.status(), key=lambda each: each.revision)
    return {
        "revision": status.revision,
        "compacted": status.compacted_revision,
        "leases": status.leases,
        "sessions": status.sessions,
    }


async def tick(url: str, n: int) -> dict[str, int]:
    """Return `state_of` the store. Stay for a moment, so that leases can run out."""
    async with raftstate.connect_async(url, timeout=TIMEOUT_S) as store:
        state = await state_of(store)
        await asyncio.sleep(_LINGER_S)
        return state


async def count_stored(url: str, n: int) -> dict[str, int]:
    """Return the stored keys by their kind, and the counts of the store's status."""
    async with raftstate.connect_async(url, timeout=TIMEOUT_S, keys=False) as store:
        figures = Counter([KEYS + kind_of(pair.key) async for pair in store.scan(prefix="", keys_only=True)])
        statuses = await store.status()
        for name in ("leases", "sessions", "watches"):
            figures[name] = max(getattr(each, name) for each in statuses)
        if not url.startswith(("sqlite:", "postgresql:")):  # their tables are counted
            figures["entries in the log"] = max(
                each.last_log_index - each.first_log_index for each in statuses
            )
        return {**figures, **(count_state_rows() if url.startswith("embedded:") else {})}


async def upkeep_far_ahead(url: str, n: int) -> None:
    """Run `upkeep` with a clock that is over a year ahead."""
    real_ns = time.time_ns

    def ahead_ns() -> int:
        return real_ns() + AHEAD_S * 10**9

    def ahead_s() -> float:
        return ahead_ns() / 1e9

    with mock.patch.multiple(time, time=ahead_s, time_ns=ahead_ns):
        async with raftstate.connect_async(url, timeout=TIMEOUT_S) as store:
            await store.upkeep()


def kind_of(key: bytes) -> str:
    """Return a key with `*` for each part that is not a plain word. All names in the run have a number."""
    try:
        parts = [part if isinstance(part, str) else "*" for part in unpack(key)]
    except raftstate.InvalidArgumentError:
        # What follows the first name may be binary, with slashes of its own.
        words = re.match(rb"[\0-\x1f\xff]*((?:[a-z -]+[/\0])*)([a-z]+$)?", key)
        assert words is not None
        return words[1].replace(b"\0", b"/").decode() + (words[2] or b"*").decode()
    return "/".join(part if re.fullmatch(r"[a-z :_-]+", part) else "*" for part in parts)
