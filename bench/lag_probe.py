"""Times single writes until a follower shows them, by the same method on every system.

The probe writes one key at predefined times, and keeps reading it from a follower. A write has arrived when a
read returns its revision or a later one. No write is left out: one that is refused is sent again, and its
time still counts from the planned moment of sending.
"""

from __future__ import annotations

import asyncio
import random
import time
from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from bench.systems import Followed

KEY = b"lag"
SEED = 20_250_101
WRITE_EVERY_S = (0.01, 0.03)
"""Range of the random pause between writes, so that they don't coincide with periodic work of the cluster."""
READ_EVERY_S = 0.001
RETRY_S = 0.01
ARRIVAL_TIMEOUT_S = 60.0


class Write(NamedTuple):
    """When a write was due to be sent, and when it was acknowledged."""

    due_s: float
    acknowledged_s: float
    revision: int


class Sighting(NamedTuple):
    """The first read that returned a revision."""

    revision: int
    at_s: float


def lags(writes: Sequence[Write], sightings: Sequence[Sighting]) -> dict[str, list[float]]:
    """Return the milliseconds of each write: until its acknowledgement, until a follower showed it, and
    between the two. The last is 0 if the follower came first.
    """
    revisions = [each.revision for each in sightings]
    shown = [(write, sightings[bisect_left(revisions, write.revision)].at_s) for write in writes]
    return {
        "acknowledged_ms": [(write.acknowledged_s - write.due_s) * 1e3 for write in writes],
        "propagation_ms": [(at_s - write.due_s) * 1e3 for write, at_s in shown],
        "after_acknowledgement_ms": [max(0.0, at_s - write.acknowledged_s) * 1e3 for write, at_s in shown],
    }


class Probe:
    """One measurement on a running system."""

    def __init__(self, store: Followed) -> None:
        self._store = store
        self._writes: list[Write] = []
        self._sightings = [Sighting(0, 0.0)]
        self._bounds: list[float] = []

    async def run(self, seconds: float) -> dict[str, list[float]]:
        """Write and read for some time. Return `lags`, and as `bound_ms` the age that each read promised.

        Raises `TimeoutError` if a write does not arrive.
        """
        async with asyncio.timeout(seconds + ARRIVAL_TIMEOUT_S), asyncio.TaskGroup() as group:
            writing = group.create_task(self._write(seconds))
            while not writing.done() or self._sightings[-1].revision < writing.result():
                began = time.perf_counter()
                await self._read()
                await asyncio.sleep(max(0.0, began + READ_EVERY_S - time.perf_counter()))
        return {**lags(self._writes, self._sightings), "bound_ms": self._bounds}

    async def _write(self, seconds: float) -> int:
        """Return the highest revision that was written."""
        draw = random.Random(SEED)
        due = time.perf_counter()
        end = due + seconds
        async with asyncio.TaskGroup() as writes:
            while due < end:
                await asyncio.sleep(max(0.0, due - time.perf_counter()))
                writes.create_task(self._put(due))
                due += draw.uniform(*WRITE_EVERY_S)
        return max(write.revision for write in self._writes)

    async def _put(self, due: float) -> None:
        while True:
            try:
                revision = await self._store.put_for_revision(KEY)
            except self._store.errors:
                await asyncio.sleep(RETRY_S)
            else:
                self._writes.append(Write(due, time.perf_counter(), revision))
                return

    async def _read(self) -> None:
        try:
            revision, bound_ms = await self._store.read_at_follower(KEY)
        except self._store.errors:
            return  # the time shows in the lag of the writes that wait
        if revision > self._sightings[-1].revision:
            self._sightings.append(Sighting(revision, time.perf_counter()))
        if bound_ms is not None:
            self._bounds.append(bound_ms)
