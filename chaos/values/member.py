"""A process that uses all shared values at once. It ends when its stdin is closed.

Arguments: its number; its file for notes; the URL; as JSON, the proxy for each node, if it has some; and
optionally the folder of its wrong clock.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

import raftstate
from chaos.models import clocks
from chaos.runner.notes import noting
from chaos.runner.tolerance import PASSING_ERRORS, tolerating_outages
from chaos.values import notes
from chaos.values.notes import Begun, Ended, Held, Kind, Lost, Note
from raftstate.client.batching.shared_reads import SharedReads
from raftstate.client.connection.channels import Channels

TIMEOUT_S = 2.0
"""Shorter than the outages, so that calls end with an unknown outcome."""
_CANCELLED_SHARE = 0.02


@dataclass(frozen=True)
class Usage:
    """The mapping's value."""

    calls: int = 0


class _Proxied(Channels):
    """Reaches each node through a proxy, which the scenario can cut."""

    def __init__(self, proxies: dict[str, str]) -> None:
        super().__init__()
        self._proxies = proxies

    def unary(self, address: str, *others: Any, **named: Any) -> Any:
        return super().unary(self._proxies[address], *others, **named)

    def stream(self, address: str, *others: Any, **named: Any) -> Any:
        return super().stream(self._proxies[address], *others, **named)

    def reconnect(self, address: str) -> None:
        super().reconnect(self._proxies.get(address, address))


class Member:
    """`note` appends to its notes."""

    def __init__(self, store: raftstate.AsyncClient, number: int, note: Callable[[Note], object]) -> None:
        self._store = store
        self._number = number
        self._note = note
        self._calls = itertools.count()
        self._draw = random.Random(number)

    async def run(self) -> None:
        """Work for ever."""
        store = self._store
        hits = store.counter(notes.HITS)
        credits = store.counter(notes.CREDITS)
        loads: list[tuple[Kind, list[int], float, Callable[[int], Awaitable[int | None]]]] = [
            *4 * [("add", [1], 0.01, hits.add)],
            ("read", [0], 0.1, lambda _: hits.get()),
            *2 * [("update", [1], 0.1, lambda _: self._update())],
            *2 * [("credit", [2, -3], 0.1, partial(credits.add, at_least=0))],
            *2 * [("take", [1, 3], 0.2, self._take)],
        ]
        async with asyncio.TaskGroup() as tasks:
            for load in loads:
                tasks.create_task(self._repeat(*load))
            for _ in range(notes.PLACES):
                tasks.create_task(self._hold())

    async def _update(self) -> int:
        usage = self._store.mapping(notes.USAGE, Usage)
        return (await usage.update("acme", lambda old: Usage(old.calls + 1), default=Usage())).calls

    async def _take(self, cost: int) -> int | None:
        result = await self._store.rate_limit(notes.RATE, notes.RATE_LIMIT, per=notes.RATE_PER_S).take(cost)
        return result.remaining if result else None

    async def _repeat(
        self, kind: Kind, amounts: list[int], pause_s: float, call: Callable[[int], Awaitable[int | None]]
    ) -> None:
        while True:
            await asyncio.sleep(self._draw.uniform(0, pause_s))
            id = self._number, next(self._calls)
            amount = self._draw.choice(amounts)
            self._note(Begun(id, kind, amount, time.monotonic_ns()))
            total = None
            try:
                async with asyncio.timeout(self._patience_s(0.01)):
                    total = await call(amount)
                outcome: Any = "refused" if total is None else "ok"
            except raftstate.ConflictError:
                outcome = "refused"
            except (*PASSING_ERRORS, raftstate.SessionExpiredError) as error:
                outcome = "failed" if error.definite else "unknown"
            except TimeoutError:
                outcome = "unknown"
            self._note(Ended(id, outcome, total or 0, time.monotonic_ns()))

    def _patience_s(self, longest_s: float) -> float | None:
        """Return when to cancel a call. Most are not cancelled."""
        return self._draw.uniform(0, longest_s) if self._draw.random() < _CANCELLED_SHARE else None

    async def _hold(self) -> None:
        semaphore = self._store.semaphore(notes.SLOTS, notes.PLACES, ttl=notes.TTL_S)
        while True:
            has_place = False
            with tolerating_outages(TimeoutError, raftstate.LeaseNotFoundError):
                try:
                    async with asyncio.timeout(self._patience_s(0.5)), semaphore as slot:
                        has_place = True
                        for _ in range(self._draw.randint(1, 6)):
                            at_ns = time.monotonic_ns()
                            slot.check()
                            self._note(Held(self._number, slot.token, at_ns))
                            await asyncio.sleep(0.05)
                except raftstate.LockLostError:
                    if has_place:
                        self._note(Lost(self._number))
                    raise


async def _run(number: int, note: Callable[[Note], object], url: str, proxies: dict[str, str]) -> None:
    store = raftstate.connect_async(url, timeout=TIMEOUT_S)
    if proxies:
        store = raftstate.AsyncClient(
            store.endpoints, timeout=TIMEOUT_S, transport=lambda: SharedReads(_Proxied(proxies))
        )
    stdin = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stdin), sys.stdin)
    async with store, asyncio.TaskGroup() as tasks:
        working = tasks.create_task(Member(store, number, note).run())
        await stdin.read()
        working.cancel()


def _main(number: str, file: str, url: str, proxies: str, clock: str = "") -> None:
    logging.basicConfig(level=logging.INFO, format=f"%(asctime)s member {number}: %(message)s")
    if clock:
        clocks.follow(Path(clock))
    with noting(Path(file)) as note:
        asyncio.run(_run(int(number), note, url, msgspec.json.decode(proxies)))


if __name__ == "__main__":
    _main(*sys.argv[1:])
