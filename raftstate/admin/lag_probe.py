"""Times single writes until nodes show them, for `raftstate lag` and the benchmark.

The probe writes one key at predefined times, and keeps reading it from each node. A write has arrived when a
read returns its revision or a later one. Its time counts from the planned moment of sending, so a stall hides
no write.

The benchmark copies this file into earlier commits, so it imports only the standard library.
"""

from __future__ import annotations

import asyncio
import random
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from time import perf_counter

SEED = 20_250_101
WRITE_EVERY_S = (0.01, 0.03)
"""Range of the random pause between writes, so that they don't coincide with periodic work of the cluster."""
READ_EVERY_S = 0.001
"""For all nodes together, so that more nodes don't slow the process that measures."""
PACE_S = 0.005
"""Writes of a load that are due within this time are sent together."""
UNDER_WAY_MAX = 4096

Write = tuple[float, float, int]
"""When a write was due to be sent, when it was acknowledged, and its revision."""


@dataclass
class Reader:
    """Reads the probe's key at one node.

    `read` returns the key's revision, and the answer's greatest age in ms (None: no promise). It may raise
    `errors`; `failure` has the last one. `sightings`: each new revision, and when a read first returned it.
    """

    read: Callable[[], Awaitable[tuple[int, float | None]]]
    errors: type[Exception]
    sightings: list[tuple[int, float]] = field(default_factory=lambda: [(0, 0.0)])
    bounds_ms: list[float] = field(default_factory=list)
    failure: str = "it has not shown all writes in time"
    last_revision: float = float("inf")

    async def follow(self, every_s: float) -> None:
        """Read until the node shows `last_revision`."""
        while self.sightings[-1][0] < self.last_revision:
            began_s = perf_counter()
            try:
                revision, bound_ms = await self.read()
            except self.errors as error:
                self.failure = str(error)  # the lost time shows in the lag of the writes that wait
            else:
                if revision > self.sightings[-1][0]:
                    self.sightings.append((revision, perf_counter()))
                if bound_ms is not None:
                    self.bounds_ms.append(bound_ms)
            await asyncio.sleep(max(0.0, began_s + every_s - perf_counter()))

    def times_ms(self, writes: Sequence[Write]) -> dict[str, list[float]]:
        """Return the times of each write: until its acknowledgement, until the node showed it, and between
        the two (0 if the node came first). `bound_ms` is the age that each read promised.

        Empty: the node has not shown all writes.
        """
        if self.sightings[-1][0] < max(revision for _, _, revision in writes):
            return {}
        shown = [self.sightings[bisect_left(self.sightings, (revision,))][1] for _, _, revision in writes]
        both = list(zip(writes, shown, strict=True))
        return {
            "acknowledged_ms": [(acked_s - due_s) * 1e3 for due_s, acked_s, _ in writes],
            "propagation_ms": [(at_s - due_s) * 1e3 for (due_s, _, _), at_s in both],
            "after_acknowledgement_ms": [max(0.0, at_s - acked_s) * 1e3 for (_, acked_s, _), at_s in both],
            "bound_ms": self.bounds_ms,
        }


async def probe(
    put: Callable[[], Awaitable[int]], readers: Sequence[Reader], seconds: float, wait_s: float
) -> list[Write]:
    """Write for `seconds`, and then wait at most `wait_s` until all readers have seen the last write.

    `put` writes the key and returns the revision. Its errors end the probe, in an `ExceptionGroup`.
    """

    async def write(due_s: float) -> Write:
        revision = await put()
        return due_s, perf_counter(), revision

    pauses = random.Random(SEED)
    began_s = perf_counter()
    planned_s = 0.0
    sent = []
    async with asyncio.TaskGroup() as group:
        reading = [group.create_task(each.follow(READ_EVERY_S * len(readers))) for each in readers]
        while planned_s < seconds:
            await asyncio.sleep(max(0.0, began_s + planned_s - perf_counter()))
            sent.append(group.create_task(write(began_s + planned_s)))
            planned_s += pauses.uniform(*WRITE_EVERY_S)
        writes = await asyncio.gather(*sent)
        for reader in readers:
            reader.last_revision = max(revision for _, _, revision in writes)
        _, unfinished = await asyncio.wait(reading, timeout=wait_s)
        for task in unfinished:
            task.cancel()
    return writes


async def write_at(
    put: Callable[[], Awaitable[object]], per_s: float, seconds: float, errors: type[Exception]
) -> tuple[int, int, float]:
    """Send writes at a fixed rate, however long the answers take.

    Returns how many were acknowledged; how many were refused, or not sent because `UNDER_WAY_MAX` were under
    way; and the seconds until the last answer.
    """
    acknowledged = 0
    due = 0
    under_way: set[asyncio.Task[None]] = set()

    async def write() -> None:
        nonlocal acknowledged
        with suppress(errors):  # it counts as not written
            await put()
            acknowledged += 1

    began_s = perf_counter()
    async with asyncio.TaskGroup() as group:
        while (passed_s := perf_counter() - began_s) < seconds:
            before, due = due, int(passed_s * per_s)
            for _ in range(min(due - before, UNDER_WAY_MAX - len(under_way))):
                task = group.create_task(write())
                under_way.add(task)
                task.add_done_callback(under_way.discard)
            await asyncio.sleep(PACE_S)
    return acknowledged, due - acknowledged, perf_counter() - began_s


def summary(times_ms: Sequence[float]) -> dict[str, float]:
    """Return the p50, p99 and max of at least one time."""
    ranks = {"p50": len(times_ms) // 2, "p99": int(len(times_ms) * 0.99), "max": -1}
    return {name: round(sorted(times_ms)[rank], 3) for name, rank in ranks.items()}
