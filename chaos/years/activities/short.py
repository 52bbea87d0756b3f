"""Programs that open the store, do one thing, and end. Nothing keeps it open, and nobody runs upkeep."""

from __future__ import annotations

import os
from unittest import mock

import raftstate
from chaos.years import small
from chaos.years.activities import Activity
from chaos.years.moments import be_killed
from chaos.years.small import TIMEOUT_S
from chaos.years.world import World
from raftstate.engines.sqlite.writer import Writer

_KEEP_S = 1


@raftstate.job(keep=_KEEP_S)
async def errand(job: raftstate.AsyncJobContext, n: int) -> int:
    """A job that does nothing."""
    return n


async def _do_nothing(job: raftstate.AsyncJob) -> None:
    pass


async def add_lasting_chats(url: str, n: int) -> None:
    """Add chats that outlast the run. Their names come before those of the others."""
    async with raftstate.connect_async(url, timeout=TIMEOUT_S) as store:
        for number in range(20):
            await store.conversation(f"archive {number}", keep=365 * 86_400).append("Hello?")


async def live_for_a_moment(url: str, n: int) -> None:
    """Replace a value, and do one of eight other things."""
    async with raftstate.connect_async(url, timeout=TIMEOUT_S) as store:
        await store.put("report", os.urandom(20_000))
        match n % 8:
            case 0:
                await store.put(f"expiring/{n}", b"x", ttl=_KEEP_S)
                await store.memory(f"visitor {n}", keep=_KEEP_S).add("was here")
            case 1:
                async with store.lock("lock"):
                    queue = store.queue(f"tenant {n}", keep=_KEEP_S)
                    await queue.add(n)
                    await queue.work(_do_nothing, until_empty=True)
            case 2:
                await store.lock(f"killed/{n}", ttl=2).acquire()
                be_killed()
            case 3:
                await store.queue(errand).add(n)
            case 4:
                await store.work(errand, until_empty=True)
            case 5:
                await store.conversation(f"chat {n:06}", keep=_KEEP_S).append("Hello?")
            case 6:
                async with store.session(None, keep=_KEEP_S) as session:
                    session["cart"] = [n]
            case 7:
                async with store.file(f"file {n}", "w", keep=_KEEP_S) as file:
                    await file.write("text")


async def write_and_be_killed(url: str, n: int) -> None:
    """Replace a value in a SQLite file. End when that is answered, and before any clean-up behind it."""
    with mock.patch.object(Writer, "_run_cleanup", side_effect=be_killed):
        await raftstate.connect_async(url, timeout=TIMEOUT_S).put("report", os.urandom(20_000))
        be_killed()


async def commit_with_an_application(url: str, n: int) -> None:
    """Replace many values in a transaction of the program's own connection to PostgreSQL."""
    import psycopg

    small.shrink_caches(only=("raftstate.engines.postgres.",))
    puts = [raftstate.Put(f"row/{number}", b"") for number in range(500)]
    with psycopg.connect(url) as app, raftstate.connect(url, timeout=TIMEOUT_S) as store, app.transaction():
        store.together(lambda t: t.txn().then(*puts).commit(), connection=app)


async def prepare_archive(world: World) -> None:
    """Add things that stay, so that short programs must find the expired ones behind them."""
    await world.moments.run(add_lasting_chats)


async def only_writer(world: World, n: int) -> None:
    """Run the only program that writes in this part."""
    assert world.only_writer is not None
    await world.moments.run(world.only_writer, n)


async def short_programs(world: World, n: int) -> None:
    """Run a program that lives for a moment."""
    await world.moments.run(live_for_a_moment, n)


ALL = (Activity(short_programs, at_once=1, prepare=(prepare_archive,)),)
ONLY_WRITER = (Activity(only_writer, at_once=1),)
