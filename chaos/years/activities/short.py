"""Programs that open the store, do one thing, and end. Nothing keeps it open, and nobody runs upkeep."""

from __future__ import annotations

import os

import raftstate
from chaos.years.activities import Activity
from chaos.years.moments import be_killed
from chaos.years.small import TIMEOUT_S
from chaos.years.world import World

_KEEP_S = 1


@raftstate.job(keep=_KEEP_S)
async def errand(job: raftstate.AsyncJobContext, n: int) -> int:
    """A job that does nothing."""
    return n


async def live_for_a_moment(url: str, n: int) -> None:
    """Replace a value, and do one of eight other things."""
    async with raftstate.connect_async(url, timeout=TIMEOUT_S) as store:
        await store.put("report", os.urandom(20_000))
        match n % 8:
            case 0:
                await store.put(f"expiring/{n}", b"x", ttl=_KEEP_S)
            case 1:
                async with store.lock("lock"):
                    pass
            case 2:
                await store.lock(f"killed/{n}", ttl=2).acquire()
                be_killed()
            case 3:
                await store.queue(errand).add(n)
            case 4:
                await store.work(errand, until_empty=True)
            case 5:
                await store.conversation(f"chat {n}", keep=_KEEP_S).append("Hello?")
            case 6:
                async with store.session(None, keep=_KEEP_S) as session:
                    session["cart"] = [n]
            case 7:
                async with store.file(f"file {n}", "w", keep=_KEEP_S) as file:
                    await file.write("text")


async def short_programs(world: World, n: int) -> None:
    """Run a program that lives for a moment."""
    await world.moments.run(live_for_a_moment, n)


ALL = (Activity(short_programs, at_once=1),)
