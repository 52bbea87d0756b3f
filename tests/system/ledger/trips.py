"""More programs, in which one handler undoes all that was done. `shapes` explains their calls.

The handler knows only the steps that its own run has come to. So it misses some if an added step fails.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftstate import JobCancelled, NonRetryableError
from tests.system.ledger.shapes import shape

if TYPE_CHECKING:
    from tests.system.ledger.release import Calls

_TRIP = {"path": "charge a, charge b, wait a, ship a, ship b", "guarded": "charge a, charge b"}


async def travel(do: Calls, *middle: str) -> bool:
    """Charge for two parts, make the calls of `middle`, and ship. Return whether an error has undone it."""
    charged = []
    try:
        for part in "ab":
            await do(f"charge {part}")
            charged.append(part)
        for each in middle:
            await do(each)
        for part in "ab":
            await do(f"ship {part}")
            charged.remove(part)
    except (do.declined, JobCancelled) as error:
        for part in charged:
            await do(f"refund {part}")
        if isinstance(error, JobCancelled):
            raise
        return True
    return False


@shape("trip", **_TRIP, edited="charge b")
@shape("trip on threads", **_TRIP, on_threads=True)
async def trip(do: Calls) -> None:
    await travel(do, "wait a")


@shape("trip that goes on", "charge a, charge b, wait a, wait end", guarded="charge b")
async def trip_that_goes_on(do: Calls) -> None:
    """After the handler come recorded calls, so the missed ones look as if they were removed."""
    await travel(do)
    await do("wait a")
    await do("wait end")


@shape("trip that gives up", **_TRIP)
async def trip_that_gives_up(do: Calls) -> None:
    if await travel(do, "wait a"):
        raise NonRetryableError("sold out")


@shape("trip in a loop", **_TRIP)
async def trip_in_a_loop(do: Calls) -> None:
    if do.data == 0:
        await travel(do, "wait a")
    if do.data < 2:
        await do.job.again(do.data + 1)


@shape("trip within a step", "charge b, ship a", guarded="charge b", unreplayed="charge b, ship a")
async def trip_within_a_step(do: Calls) -> None:
    await do.outer("trip", "charge a", "charge b", "ship a", "ship b", body=lambda: travel(do))
    await do("wait end")


@shape(
    "trip under gather",
    "note a, charge a, charge b, wait a",
    together="charge a, charge b",
    guarded="charge b",
    edited="charge b",
)
async def trip_under_gather(do: Calls) -> None:
    charged = []

    async def charge(part: str) -> None:
        await do(f"charge {part}")
        charged.append(part)

    await do("note a")
    try:
        for error in filter(None, await asyncio.gather(*map(charge, "ab"), return_exceptions=True)):
            raise error
        await do("wait a")
        for part in "ab":
            await do(f"ship {part}")
    except (do.declined, JobCancelled):
        for part in charged:
            await do(f"refund {part}")
