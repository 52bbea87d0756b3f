"""Orders that pay, with default settings. This uses only 0.8.0's API.

Stored jobs replay these functions. So add programs, but don't change the existing ones.
"""

from __future__ import annotations

import asyncio
from typing import Any

import raftstate
from raftstate import AsyncJobContext, Client, JobCancelled, JobCancelledError, JobContext
from raftstate.testing import JobDriver

PACKED, RETURNED = raftstate.Topic("packed", str), raftstate.Topic("returned", str)
IDS = "goes on", "waits", "asked", "halfway"
paid: list[tuple[str, str]] = []
"""Each payment of this process, with its job's id."""


def pay(id: str, what: str) -> None:
    raftstate.idempotency_key()
    paid.append((id, what))


def _order(job: Any, caught: type[BaseException], packed: Any, returned: Any) -> None:
    job.step("charge", pay, job.id, "charge")
    try:
        job.receive(packed)
        job.step("ship", pay, job.id, "ship")
    except caught:
        job.step("release", pay, job.id, "release")
        job.receive(returned)
        job.step("refund", pay, job.id, "refund")
        raise


@raftstate.job(name="typed")
def typed(job: JobContext) -> None:
    _order(job, JobCancelled, PACKED, RETURNED)


def plain(job: Any) -> None:
    _order(job, JobCancelledError, "packed", "returned")


def broad(job: Any) -> None:
    _order(job, Exception, "packed", "returned")


@raftstate.job(name="tasks")
async def tasks(job: AsyncJobContext) -> None:
    await job.step("charge", pay, job.id, "charge")
    try:
        await asyncio.gather(*(job.receive(PACKED, name=part) for part in ("lid", "box")))
        await job.step("ship", pay, job.id, "ship")
    except JobCancelled:
        await job.step("release", pay, job.id, "release")
        await job.receive(RETURNED)
        await job.step("refund", pay, job.id, "refund")
        raise


PROGRAMS: dict[str, Any] = {"typed": typed, "plain": plain, "broad": broad, "tasks": tasks}


def queue_of(store: Client, name: str) -> Any:
    program = PROGRAMS[name]
    return store.queue(name if program in (plain, broad) else program)


def work(store: Client, name: str) -> None:
    """Run a program's jobs up to their waits."""
    program = PROGRAMS[name]
    if program in (plain, broad):
        JobDriver().run({store.queue(name): program}, skip=0)
    else:
        JobDriver().run(store, program, skip=0)


def begin(store: Client) -> None:
    """Charge all orders. Then one waits in its handler, and one has not seen its cancel."""
    for name in PROGRAMS:
        jobs = {id: queue_of(store, name).add(id=id) for id in IDS}
        work(store, name)
        jobs["halfway"].cancel(tidy=True)
        work(store, name)
        jobs["asked"].cancel(tidy=True)
        assert sorted(paid) == sorted([*((id, "charge") for id in IDS), ("halfway", "release")]), paid
        paid.clear()
