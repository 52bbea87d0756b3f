"""Jobs with owners, and what a forget does to them."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress

import pytest

import raftstate
from raftstate.models import AsyncJob
from tests.models.queue import encrypted
from tests.models.queue.encrypted import MASTER
from tests.models.queue.queues import echo

sealed = encrypted.sealed


async def test_jobs_are_listed_by_owner_and_another_owner_is_refused(store: raftstate.AsyncClient) -> None:
    queue = store.queue("q")
    await queue.add(id="a", owner="ann", group="g")
    await queue.add(id="b", owner="bob", delay=60)
    assert [(job.id, job.owner) async for job in queue.jobs(owner="ann")] == [("a", "ann")]
    assert [job.id async for job in queue.jobs(owner="ann", status="delayed")] == []
    for clash in ({"id": "a"}, {"id": "a", "replace": True}, {"group": "g"}):
        with pytest.raises(raftstate.InvalidArgumentError, match=r"belongs to 'ann'|another owner"):
            await queue.add(owner="bob", **clash)
    assert await queue.cancel_all(owner="bob") == 1
    async with queue.worker(echo):
        assert await (await queue.add(1, owner="cy")).result() == 1


@pytest.mark.gate
@pytest.mark.case(98)
async def test_a_forget_takes_all_rows_of_a_job(sealed: raftstate.AsyncClient) -> None:
    queue = sealed.queue("q", retries=0)

    async def run(job: AsyncJob) -> None:
        await job.log("secret")
        await job.step("step", str, "secret")
        raise KeyError("secret")

    await queue.add("secret" * 500, owner="ann")
    await queue.work(run, ttl=600, until_empty=True)
    for _ in range(2):
        await queue.add(owner="ann", group="g")
    await queue.add(id="daily", cron="@daily", owner="ann")
    await sealed.forget("ann")
    left = [queue._rows.elements(row.key) for row in (await sealed.range(*queue._rows.span())).kvs]
    assert left == []


@pytest.mark.gate
@pytest.mark.case(99)
async def test_a_job_is_stopped_and_can_t_bring_its_owner_back(sealed: raftstate.AsyncClient) -> None:
    queue, began, refusals = sealed.queue("q", limit=1), asyncio.Event(), asyncio.Queue()

    async def run(job: AsyncJob) -> None:
        if job.owner == "ann":
            began.set()
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            writes = sealed.memory("ann").add("back"), sealed.put("k", b"", owner="ann")
            refusals.put_nowait(
                [type(each) for each in await asyncio.gather(*writes, return_exceptions=True)]
            )

    await queue.add(owner="ann")
    async with queue.worker(run, ttl=600):
        await began.wait()
        other = await queue.add(owner="bob")
        await sealed.forget("ann")
        assert await refusals.get() == [raftstate.NeededKeyMissingError] * 2
        await other.result()


def test_a_thread_can_t_bring_its_job_s_owner_back(url: str) -> None:
    def run(_: raftstate.Job) -> None:
        store.forget("ann")
        with suppress(raftstate.NeededKeyMissingError):
            store.memory("ann").add("back")
        tried.set()

    tried, keys = threading.Event(), raftstate.Keyring(lambda _: MASTER, "test")
    with raftstate.connect(url, timeout=60, keys=keys) as store:
        store.queue("q").add(owner="ann")
        with store.queue("q").worker(run, ttl=600):
            tried.wait()
        assert list(store.memory("ann").recent()) == []
