"""A job that races a message against a deadline. Both a release and this code run this module."""

import asyncio
import sys
from datetime import timedelta
from unittest import mock

import raftstate
from raftstate.models.base import records
from raftstate.testing import JobDriver

PAID, DAY = raftstate.Topic("paid", int), timedelta(days=1)
JOBS = {f"{by} {is_race}": (by, is_race) for by in ("send", "send_or_add") for is_race in (False, True)}


@raftstate.job
async def order(job: raftstate.AsyncJobContext, is_race: bool) -> list[int | None]:
    """Return the winner of the race, and a second message, which nobody sends."""
    calls = [job.sleep("deadline", DAY), job.receive(PAID)] if is_race else [job.receive(PAID)]
    done, pending = await asyncio.wait(map(asyncio.create_task, calls), return_when=asyncio.FIRST_COMPLETED)
    for each in pending:
        each.cancel()
    return [done.pop().result(), await job.receive(PAID, name="second", timeout=0, default=None)]


async def act(url: str, action: str) -> None:
    """Add the jobs and "park" them, "send" each a message in time, or "work" after the deadline."""
    async with raftstate.connect_async(url) as store:
        queue, real = store.queue(order), records.time
        for id, (by, is_race) in JOBS.items():
            if action == "park":
                await queue.add(is_race, id=id)
            elif action == "send" and by == "send":
                await (await queue.job(id)).send(PAID, 7)
            elif action == "send":
                await queue.send_or_add(id, PAID, 7, data=is_race)
        late_ns = int(2e9 * DAY.total_seconds()) if action == "work" else 0
        if action != "send":
            with mock.patch.object(records, "time", mock.Mock(time_ns=lambda: real.time_ns() + late_ns)):
                await JobDriver().run_async(store, order, skip=0)


def results(url: str) -> dict[str, list[int | None]]:
    """Return the result of each job."""
    with raftstate.connect(url) as store:
        return {job.id: job.result(0) for job in store.queue(order).jobs()}


def main() -> None:
    """Call `act` with the command's arguments."""
    asyncio.run(act(*sys.argv[1:]))
