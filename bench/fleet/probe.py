"""Times small puts at the leader, and their lag at a follower, for as long as some other work lasts."""

from __future__ import annotations

import asyncio
import bisect
import random
from collections.abc import Callable, Coroutine
from functools import partial
from time import monotonic
from typing import Any, NamedTuple

from bench.fleet.tasks import until
from bench.fleet.trial import Row, Trial

_KEY = b"probe"
_READ_PAUSE_S = 0.002


class Write(NamedTuple):
    """A put of the probe."""

    due_s: float
    acknowledged_s: float
    revision: int


async def probe(trial: Trial, work: Callable[[], Coroutine[Any, Any, None]]) -> Row:
    """Make about 50 puts a second beside the work, and return `percentiles`."""
    leader = (await trial.leader()).node
    put = partial(trial.connect(leader).put, _KEY)
    read = partial(trial.connect(leader - 1).local_revision, _KEY)
    sightings = [(0, 0.0)]

    async def keep_reading() -> None:
        while True:
            revision = await trial.tasks.retry(read, 0.05)
            if revision > sightings[-1][0]:
                sightings.append((revision, monotonic()))
            await asyncio.sleep(_READ_PAUSE_S)

    async def write(due_s: float) -> Write:
        revision = await trial.tasks.retry(put)
        return Write(due_s, monotonic(), revision)

    await trial.insist(put)
    await trial.insist(read)
    reading, working = trial.tasks.spawn(keep_reading()), trial.tasks.spawn(work())
    sent, due_s = [], monotonic()
    while not working.done():
        await asyncio.sleep(due_s - monotonic())
        sent.append(trial.tasks.spawn(write(due_s)))
        due_s += random.uniform(0.01, 0.03)
    working.result()
    writes = await asyncio.gather(*sent)
    last = max(each.revision for each in writes)
    await until(lambda: sightings[-1][0] >= last, trial.plan.wait_s)
    reading.cancel()
    # A write that never showed counts with the time that was waited for it.
    return percentiles(writes, [*sightings, (last, monotonic())])


def percentiles(writes: list[Write], sightings: list[tuple[int, float]]) -> Row:
    """Return the times from a put's planned sending to its acknowledgement, and from that to its sighting.

    `sightings`: each new revision that the follower showed, and when.
    """
    seen_s = {each: sightings[bisect.bisect_left(sightings, (each.revision,))][1] for each in writes}
    times_s = {
        "put": sorted(each.acknowledged_s - each.due_s for each in writes),
        "lag": sorted(max(0, seen_s[each] - each.acknowledged_s) for each in writes),
    }
    return {"writes": len(writes)} | {
        f"{kind}_p{percent}_ms": its[len(its) * percent // 100] * 1e3
        for kind, its in times_s.items()
        for percent in (50, 99)
    }
