"""Overwrites random keys at a fixed rate while something else goes on, and measures the lag meanwhile.

The lag runs from a write's planned sending until a read at a follower shows it. A write that fails is sent
again, so no time is left out. Unlike the probe of `bench.lag`, this one needs no duration in advance, and
reads only while it waits for a write.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from time import perf_counter

from bench.large.cluster import Cluster
from bench.large.data import PROBE_KEY
from raftstate.admin.lag_probe import PACE_S, READ_EVERY_S, SEED, UNDER_WAY_MAX, WRITE_EVERY_S, summary

BATCH_PUTS_MAX = 128
UNDER_WAY_BYTES_MAX = 32 << 20
RETRY_S = 0.01


class Load:
    """A load that may run several times, and pools its times.

    `limit_s`: it ends after so long, even if the other work has not, so that a trial comes to an end.
    """

    def __init__(self, cluster: Cluster, limit_s: float) -> None:
        self.lags_ms: list[float] = []
        self.seconds = 0.0
        """How long the blocks of `running` took."""
        self._cluster = cluster
        self._limit_s = limit_s
        self._draw = random.Random(SEED)
        self._is_wanted = self.was_cut = False
        self._acknowledged = self._under_way = self._elections = 0
        self._writing_s = 0.0

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Write during the block, and then wait for the writes that are under way."""
        term = await self._cluster.term()
        self._is_wanted = True
        began_s = perf_counter()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._pace(group, began_s))
            yield
            self._is_wanted = False
            self.seconds += perf_counter() - began_s
        self._writing_s += min(perf_counter() - began_s, self._limit_s)
        self._elections += await self._cluster.term() - term

    def figures(self) -> dict[str, float]:
        """Return the figures of all its runs."""
        return {f"lag_{rank}_ms": ms for rank, ms in summary(self.lags_ms).items()} | {
            "lag_samples": len(self.lags_ms),
            "writes_per_s": self._acknowledged / self._writing_s,
            "elections": self._elections,
            "load_cut": int(self.was_cut),
        }

    async def _pace(self, group: asyncio.TaskGroup, began_s: float) -> None:
        """Start writes when they are due, however long the answers take."""
        data = self._cluster.data
        batch_min = max(1, int(data.load_per_s * PACE_S))
        batch_max = min(BATCH_PUTS_MAX, self._cluster.batch_puts)
        under_way_max = data.fitting(UNDER_WAY_MAX, UNDER_WAY_BYTES_MAX)
        planned, probe_due_s = 0, began_s
        while True:
            now_s = perf_counter()
            due = int((now_s - began_s) * data.load_per_s)
            while due - planned >= batch_min:
                count = min(batch_max, due - planned)
                planned += count
                if self._under_way < under_way_max:  # otherwise they are dropped, and the rate shows it
                    self._under_way += count
                    group.create_task(self._write(count))
            while probe_due_s <= now_s:
                group.create_task(self._probe(probe_due_s))
                probe_due_s += self._draw.uniform(*WRITE_EVERY_S)
            if not self._is_wanted:
                return
            if now_s - began_s >= self._limit_s:
                self.was_cut = True
                return
            await asyncio.sleep(max(0.001, min(PACE_S, probe_due_s - perf_counter())))

    async def _write(self, count: int) -> None:
        with suppress(self._cluster.errors):  # it counts as not written
            await self._cluster.put(self._cluster.data.pairs(self._cluster.data.sample(count)))
            self._acknowledged += count
        self._under_way -= count

    async def _probe(self, due_s: float) -> None:
        revision = 0
        while True:
            pause_s = READ_EVERY_S
            try:
                revision = revision or await self._cluster.put([(PROBE_KEY, b"1")])
                if await self._cluster.revision_at_follower(PROBE_KEY) >= revision:
                    break
            except self._cluster.errors:
                pause_s = RETRY_S
            # Many probes wait during a stall, so each asks less often the longer it has waited.
            await asyncio.sleep(max(pause_s, (perf_counter() - due_s) / 20))
        self.lags_ms.append((perf_counter() - due_s) * 1e3)
