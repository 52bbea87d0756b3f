"""Jobs of all kinds. `python -m chaos.years.activities.jobs PROBE URL [pool]` is their worker."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from contextlib import suppress
from pathlib import Path

import raftstate
from chaos.years import probe, small
from chaos.years.activities import Activity
from chaos.years.activities.things import owner_of
from chaos.years.small import KEEP_S, TIMEOUT_S
from chaos.years.world import World
from raftstate.models.queue.stored.wait_record import HELD

GO = raftstate.Topic("go", int)
_CHILD_PROBE = "YEARS_CHILD_PROBE"


def _double(n: int) -> int:
    return 2 * n


async def _fail_if(is_failing: bool) -> None:
    if is_failing:
        raise ValueError("this try is meant to fail")


@raftstate.job(keep=KEEP_S)
def part(job: raftstate.JobContext, n: int) -> int:
    """A child job, which runs on a thread."""
    return job.step(f"double {n}", _double, n)


@raftstate.job(keep=KEEP_S, keep_dead=KEEP_S, retries=1, wait=0.01)
async def order(job: raftstate.AsyncJobContext, n: int) -> None:
    """A job that dies, waits, has children, or is tried again."""
    await job.step(f"first {n}", _fail_if, n % 4 == 0 or (n % 4 == 3 and job.tries == 1))
    if n % 4 == 1:
        await job.receive(GO, question=f"Go on with {n}?", timeout=600)
    elif n % 4 == 2:
        await job.map("parts", part, [n, n + 1])
    else:
        await job.sleep("pause", 0.05)
        await job.emit("note", n)
        await job.log(f"at {n}")
        await job.set_labels({"late": str(n)})


@raftstate.job(keep=KEEP_S, limit_per_key=2, rate_per_key=(100, 1))
async def limited(job: raftstate.AsyncJobContext, n: int) -> int:
    """A job with limits for each key."""
    return n


@raftstate.job(keep=KEEP_S, keep_rounds=2, keep_message_ids=KEEP_S)
async def endless(job: raftstate.AsyncJobContext, n: int) -> None:
    """A job that never ends, and has a round for each message."""
    got = await job.receive(GO)
    await job.step("work", _fail_if, False)
    await job.emit("round", got)
    await job.set_labels({"last": str(got)})
    await job.again(got)


@raftstate.job(keep=KEEP_S)
def pooled(job: raftstate.JobContext, n: int) -> int:
    """A job that runs in a child process."""
    return job.step(f"double {n}", _double, n)


@raftstate.job(keep=KEEP_S, keep_dead=KEEP_S, cancel_scope="job")
async def changing(job: raftstate.AsyncJobContext, n: int) -> None:
    """A job whose code seems to get a new first step, once a key exists."""
    if await job.store.get(f"deployed/{n}"):
        await job.step("audit", _fail_if, False)
    await job.step("charge", _fail_if, False)
    await job.receive(GO, timeout=600)


async def start_worker(world: World) -> None:
    """Start the long-lived worker."""
    await world.start_module("worker", __name__)


async def start_pool(world: World) -> None:
    """Start a long-lived worker with one child process."""
    await world.start_module("pool", __name__, "pool")
    world.probed.append("pool's child")


async def _wait_for_end(job: raftstate.AsyncJob) -> None:
    with suppress(raftstate.NotFoundError):  # it has expired already
        await job.result(timeout=TIMEOUT_S)


async def jobs(world: World, n: int) -> None:
    """Add a job with an owner, a group and a label. Answer or cancel it if it waits."""
    job = await world.client.queue(order).add(
        n, id=f"order {n}", owner=owner_of(world, n), group=f"group {n}", labels={"number": str(n)}
    )
    if n % 8 == 1:
        await job.cancel(tidy=n % 16 == 1)
    elif n % 4 == 1:
        await job.send(GO, n, id=f"message {n}")
    with suppress(*([ValueError, raftstate.JobFailedError] if n % 4 == 0 or n % 8 == 1 else [])):
        await _wait_for_end(job)


async def limited_jobs(world: World, n: int) -> None:
    """Use a key, a schedule and a queue, each only once."""
    queue = world.client.queue(limited)
    await _wait_for_end(await queue.add(n, key=f"customer {n}"))
    schedule = await queue.add(n, id=f"schedule {n}", cron="0 0 1 1 *", overlap="skip")
    await schedule.run_now()
    await schedule.cancel()
    await (await world.client.queue(f"queue {n}").add(n)).delete()


async def end_endless_job(world: World) -> None:
    """Delete the endless job after the last round."""

    async def delete() -> None:
        job = await world.client.queue(endless).job("endless")
        assert job is not None
        await job.delete()

    world.endings.append(delete)


async def rounds(world: World, n: int) -> None:
    """Send a message to the endless job, and wait until it is ready for the next."""
    queue = world.client.queue(endless)
    await queue.send_or_add("endless", GO, n, message_id=f"message {n}", data=0)
    while (job := await queue.job("endless")) and not job.waiting_for:  # noqa: ASYNC110 - no event tells it
        await asyncio.sleep(0.02)


async def held_jobs(world: World, n: int) -> None:
    """Let a job be held. The long-lived worker replays it when another one leaves."""

    async def until_it_waits_for(topic: str) -> None:
        while [wait.topic for wait in job.waiting_for] != [topic]:
            await asyncio.sleep(0.02)
            await job.refresh()

    job = await world.client.queue(changing).add(n)
    await until_it_waits_for(GO.name)
    await world.client.put(f"deployed/{n}", b"")
    await job.cancel()
    await until_it_waits_for(HELD)
    async with world.client.worker(changing):
        pass
    await asyncio.sleep(0.2)
    await job.cancel(tidy=False)
    await world.client.delete(f"deployed/{n}")


async def pooled_jobs(world: World, n: int) -> None:
    """Run a job in the pool."""
    await _wait_for_end(await world.client.queue(pooled).add(n))


async def short_workers(world: World, n: int) -> None:
    """Run a worker for a queue that is used once. Cancel every other job while it runs."""
    began, may_end = asyncio.Event(), asyncio.Event()

    @raftstate.job(name=f"tenant {n}", keep=KEEP_S)
    async def task(job: raftstate.AsyncJobContext) -> None:
        began.set()
        await may_end.wait()

    job = await world.client.queue(task).add()
    async with world.client.worker(task):
        await began.wait()
        if n % 2:
            await job.cancel(tidy=False)
        may_end.set()


class _Mailer:
    def send(self, job: raftstate.JobContext, to: str) -> None:
        """Do nothing."""


async def definitions(world: World, n: int) -> None:
    """Make a definition for a method of a new object, as a web request may."""
    job = await world.client.queue(raftstate.job(_Mailer().send)).add(f"user {n}")
    await job.delete()


def _probe_child() -> None:
    small.shrink_caches()
    probe.answer_at(Path(os.environ[_CHILD_PROBE]))


async def work(path: Path, url: str, *words: str) -> None:
    """Run a worker. Its probe is there once it has begun."""
    logging.disable(logging.WARNING)  # of the jobs that are meant to fail
    small.shrink_caches()
    os.environ[_CHILD_PROBE] = f"{path}'s child"
    async with raftstate.connect_async(url, timeout=TIMEOUT_S) as store:
        if "pool" in words:
            worker = store.worker(pooled, processes=1, on_start=_probe_child)
        else:
            worker = store.worker(order, part, limited, endless, changing)
        async with worker:
            probe.answer_at(path)
            await worker.wait()


ALL = (
    Activity(jobs, at_once=8, prepare=(start_worker,)),
    Activity(limited_jobs, times=0.5, prepare=(start_worker,)),
    Activity(rounds, times=0.25, at_once=1, prepare=(start_worker, end_endless_job)),
    Activity(held_jobs, times=0.25, prepare=(start_worker,)),
    Activity(pooled_jobs, times=0.5, prepare=(start_pool,)),
    Activity(short_workers, times=0.5),
    Activity(definitions),
)

if __name__ == "__main__":
    from chaos.years.activities import jobs as module  # the definitions' names must not begin with __main__

    asyncio.run(module.work(Path(sys.argv[1]), *sys.argv[2:]))
