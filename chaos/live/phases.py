"""Measures and judges one phase of the scenario `disks`: for how long a client got nothing done."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from itertools import pairwise

import msgspec

from chaos.live.readers import DISTANT_LAG_MS
from cluster.interface import DiskReads
from raftstate.client import AsyncClient
from raftstate.errors import RaftstateError

KINDS = ("writes", "reads", "watches", "locks")
PACE_S = 0.05
TIMEOUT_S = 60.0
"""Longer than any allowed pause. The library must leave an ill node by itself, without a new call."""
LOOP_WAITS_MAX = 1_000
"""For how many pages the event loop of a cold node may wait. The cold values have about 8,000."""
COLD_BYTES_MIN = 8_000_000
"""A node only counts as cold if it reads this much from its disk."""


class Limits(msgspec.Struct, frozen=True):
    """What a phase demands. `elections`: None allows any number. `named`: an alarm must name the disk."""

    pause_s: float
    elections: int | None = None
    named: bool = False


class Phase(msgspec.Struct, kw_only=True):
    """What happened while some disks were ill."""

    name: str
    ill: list[str]
    """The nodes with those disks."""
    from_ms: float
    to_ms: float
    limits: Limits
    pauses_ms: dict[str, float]
    """For each of `KINDS`, the longest time without a success. A phase ends soon after one is too long."""
    elections: int
    """By how much the highest term grew. Handovers and failed elections count."""
    named_ms: dict[str, float]
    """Node -> time until its status had an alarm about its disk. Nodes without one are missing."""
    slow: list[str] = []
    """The nodes whose status called their disks slow at the end. That is no alarm."""
    cold: DiskReads | None = None
    """The reads of a cold node; None: this phase has none."""

    @property
    def blocked_loop(self) -> bool:
        """Whether a cold node has read too much on its event loop."""
        return self.cold is not None and self.cold.loop_waits > LOOP_WAITS_MAX

    @property
    def stayed_warm(self) -> bool:
        """Whether a node that should be cold found its values in the cache."""
        return self.cold is not None and self.cold.size_bytes < COLD_BYTES_MIN

    @property
    def stalled(self) -> list[str]:
        """The kinds of calls that paused for too long."""
        return [kind for kind, ms in self.pauses_ms.items() if ms > self.limits.pause_s * 1e3]

    @property
    def has_too_many_elections(self) -> bool:
        """Whether there were more elections than allowed."""
        return self.limits.elections is not None and self.elections > self.limits.elections

    @property
    def is_misnamed(self) -> bool:
        """Whether the alarms had to name exactly the ill nodes, and did not."""
        return self.limits.named and set(self.named_ms) != set(self.ill)

    def complaints(self) -> list[str]:
        """Return the limits that were broken; empty: none."""
        named = ", ".join(self.named_ms) or "no node"
        broken = {
            f"{', '.join(self.stalled)} paused for more than {self.limits.pause_s:g} s": self.stalled,
            f"{self.elections} elections, with {self.limits.elections} allowed": self.has_too_many_elections,
            f"the disk of {', '.join(self.ill)} was ill, but alarms named {named}": self.is_misnamed,
            f"the event loop waited for more than {LOOP_WAITS_MAX:,} pages": self.blocked_loop,
        }
        return [f"{what} ({self.name})" for what, is_so in broken.items() if is_so]


def longest_pause_ms(successes_ns: Iterable[int], from_ns: int, to_ns: int) -> float:
    """Return the longest time without a success between two moments, including the start and the end."""
    moments = [from_ns, *(at for at in successes_ns if from_ns < at < to_ns), to_ns]
    return max(after - before for before, after in pairwise(moments)) / 1e6


class Probe:
    """A client that knows all nodes. It writes, reads, watches, and takes turns at a lock with a rival.

    Args:
        now_ns: returns the time since the run began.
        tell: called with a text if a call fails.
    """

    def __init__(self, now_ns: Callable[[], int], tell: Callable[[str], None]) -> None:
        self._now_ns = now_ns
        self._tell = tell
        self._key = f"probe/{secrets.token_hex(8)}"
        self.successes_ns: dict[str, list[int]] = {kind: [] for kind in KINDS}

    @asynccontextmanager
    async def running(self, endpoints: Sequence[str]) -> AsyncIterator[None]:
        """Work while the block runs. Watches and bounded reads begin at the first endpoint."""
        async with (
            AsyncClient(tuple(endpoints), timeout=TIMEOUT_S) as client,
            AsyncClient(tuple(endpoints), timeout=TIMEOUT_S) as rival,
        ):
            client._connected().tracker.set_home(endpoints[0])
            rival._connected().tracker.set_home(endpoints[-1])
            loops = (
                self._repeat(lambda: client.put(self._key, b""), self.successes_ns["writes"]),
                self._repeat(lambda: self._read(client), self.successes_ns["reads"]),
                self._repeat(lambda: self._hold_lock(client), self.successes_ns["locks"]),
                self._repeat(lambda: self._hold_lock(rival), []),
                self._watch(client),
            )
            tasks = [asyncio.create_task(each) for each in loops]
            try:
                yield
            finally:
                for task in tasks:
                    task.cancel()
                for outcome in await asyncio.gather(*tasks, return_exceptions=True):
                    if isinstance(outcome, Exception):
                        raise outcome

    def has_succeeded(self, since_ns: int) -> bool:
        """Return whether each kind of call has succeeded since a moment."""
        return all(each and each[-1] >= since_ns for each in self.successes_ns.values())

    def pauses_ms(self, from_ns: int) -> dict[str, float]:
        """Return the longest pause of each kind of call since a moment."""
        now_ns = self._now_ns()
        return {kind: longest_pause_ms(each, from_ns, now_ns) for kind, each in self.successes_ns.items()}

    async def _repeat(self, call: Callable[[], Awaitable[object]], successes_ns: list[int]) -> None:
        while True:
            try:
                await call()
                successes_ns.append(self._now_ns())
            except RaftstateError as error:
                self._tell(f"a call of the probe failed: {error}")
            await asyncio.sleep(PACE_S)

    async def _read(self, client: AsyncClient) -> None:
        await client.get(self._key)
        await client.get(self._key, consistency="bounded", max_lag_ms=DISTANT_LAG_MS)

    async def _hold_lock(self, client: AsyncClient) -> None:
        async with client.lock(self._key):
            await asyncio.sleep(4 * PACE_S)  # so that the other one has to wait

    async def _watch(self, client: AsyncClient) -> None:
        try:
            async for _ in client.watch(self._key):
                self.successes_ns["watches"].append(self._now_ns())
        except RaftstateError as error:  # the pause that follows is judged
            self._tell(f"the watch of the probe ended: {error}")
