"""Faults at single requests of a worker. They raise the client's errors without waiting for its timeout."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import raftstate
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import MiddlewareStore, send

_OF_READS = {"stall": 10, "timeout": 20, "no leader": 10, "outage": 1}
_OF_WRITES = _OF_READS | {"lost request": 10, "lost answer": 30}
_STALL_S_MAX, _OUTAGE_S_MAX = 0.3, 0.6


class FaultyStore(MiddlewareStore):
    """`rate`: the share of requests with a fault. `note`: is told of each fault, and of each new lease."""

    def __init__(self, store: raftstate.AsyncClient, seed: str, note: Callable[[str, str], None]) -> None:
        super().__init__(store, self._commit)
        self._draw, self._note = random.Random(seed), note
        self._back_at_s = 0.0
        self._has_had_lease = False
        self.rate = 0.0

    async def get(self, key: bytes, /, **named: Any) -> Any:
        return await self._request(lambda: self.inner.get(key, **named), _OF_READS)

    async def get_many(self, keys: Any, /, **named: Any) -> Any:
        return await self._request(lambda: self.inner.get_many(keys, **named), _OF_READS)

    async def range(self, start: bytes, end: bytes, /, **named: Any) -> Any:
        return await self._request(lambda: self.inner.range(start, end, **named), _OF_READS)

    async def _commit(self, change: Change, otherwise: Sequence[Any], timeout: float | None) -> Any:
        return await self._request(lambda: send(self.inner, change, timeout, otherwise), _OF_WRITES)

    def lease(self, ttl: float, *, give_up: bool) -> Any:
        if self._has_had_lease:
            self._note("lost its lease", "")
        self._has_had_lease = True
        return self.inner.lease(ttl, give_up=give_up)

    async def _request(self, request: Callable[[], Awaitable[Any]], faults: dict[str, int]) -> Any:
        draw = self._draw
        if time.monotonic() < self._back_at_s:
            await asyncio.sleep(0.05)
            raise raftstate.NoLeaderError("the store is away, on purpose")
        if draw.random() >= self.rate:
            return await request()
        [fault] = draw.choices(list(faults), list(faults.values()))
        self._note("fault", fault)
        if fault == "stall":
            await asyncio.sleep(draw.uniform(0, _STALL_S_MAX))
            return await request()
        if fault == "outage":
            self._back_at_s = time.monotonic() + draw.uniform(0, _OUTAGE_S_MAX)
        if fault == "lost answer":
            await request()
        await asyncio.sleep(draw.uniform(0, 0.02))
        if fault.startswith("lost"):
            raise raftstate.IndefiniteError(f"a {fault}, on purpose")
        raise (raftstate.DeadlineError if fault == "timeout" else raftstate.NoLeaderError)("on purpose")
