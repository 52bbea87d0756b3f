"""Functions of jobs that wait. Child processes import them."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import raftstate
from raftstate.models import AsyncJob, Job


def order(job: Job) -> str:
    job.with_options(retries=5).step("charge", len, job.data)
    boxes = [job.start(f"pack {item}", "packing", item) for item in job.data["items"]]
    labels = job.join("packed", boxes)
    if not job.receive("approval", timeout=timedelta(days=3), default=False, question="Ship it?"):
        return job.step("refund", str, "refunded")
    job.sleep("cool off", timedelta(days=1))
    return job.step("ship", " and ".join, labels)


def pack(job: Job) -> str:
    return f"a box with a {job.data}"


def everything(job: Job) -> object:
    """Make each kind of call once. The data tell a child, and the job after `again`."""
    if job.data == "child":
        return "of the child"
    if job.data == "anew":
        try:
            job.sleep("long", timedelta(days=1))
        except raftstate.JobCancelledError:
            job.step("undo", int)
            raise
    try:
        job.step("divide", divmod, 1, 0)
    except ZeroDivisionError:
        job.log(str(job.join("joined", [job.start("child", job.queue, "child", group="g")])))
    job.sleep("short", 0.01)
    job.log(job.receive("word"))
    return job.again("anew")


async def everything_async(job: AsyncJob) -> object:
    if job.data == "child":
        return "of the child"
    if job.data == "anew":
        try:
            await job.sleep("long", timedelta(days=1))
        except raftstate.JobCancelledError:
            await job.step("undo", int)
            raise
    try:
        await job.step("divide", divmod, 1, 0)
    except ZeroDivisionError:
        await job.log(
            str(await job.join("joined", [await job.start("child", job.queue, "child", group="g")]))
        )
    _, word = await asyncio.gather(job.sleep("short", 0.01), job.receive("word"))
    await job.log(word)
    return await job.again("anew")


def ask(job: Job) -> object:
    return job.receive("name", question="Who?")
