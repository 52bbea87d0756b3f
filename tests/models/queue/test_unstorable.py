"""What a store can't hold fails its own job, and never ends the worker."""

import asyncio

import pytest

import raftstate
from tests.models.queue.typed.running import DAY, finished, run
from tests.support.etcd_server import EtcdServer, needs_etcd

pytestmark = pytest.mark.gate


async def check_long_names(store, fits, too_long):
    calls = []

    def ask(failures):
        calls.append(failures)
        if len(calls) <= failures:
            raise ValueError("too long for this model")

    for length, failures, status, count in [
        (fits, 1, "done", 2),
        (too_long, 1, "dead", 1),
        (too_long, 0, "done", 1),
        (9_000_000, 0, "dead", 0),
    ]:

        @raftstate.job(retries=1, wait=0)
        async def summarise(job: raftstate.AsyncJobContext) -> None:
            await job.step("x" * length, ask, failures)  # noqa: B023 - it runs in this iteration

        calls.clear()
        job = await finished(store, summarise)
        assert (job.status, len(calls)) == (status, count), job.error
        if (length, failures) == (too_long, 1):
            assert "ValueError: too long for this model" in job.error
            await job.retry()
            await run(store, summarise)
            await job.refresh()
            assert job.status == "done"

    @raftstate.job(retries=1, wait=0)
    async def among_others(job: raftstate.AsyncJobContext) -> None:
        await asyncio.gather(job.step("y" * too_long, ask, 0), job.step("z" * too_long, ask, 0))
        await job.sleep("pause", DAY)

    assert (await finished(store, among_others)).status == "done"


async def test_a_step_name_that_is_too_long_fails_only_its_job(store):
    await check_long_names(store, 1_000_000, 4_300_000)


@needs_etcd
async def test_the_same_holds_on_an_etcd(tmp_path):
    with EtcdServer(tmp_path) as etcd:
        async with raftstate.connect_async(etcd.url, timeout=60) as store:
            await check_long_names(store, 300_000, 900_000)


async def test_labels_that_a_replay_has_held_back_fail_only_their_job(store):
    runs = []

    @raftstate.job(retries=0)
    async def poll(job: raftstate.AsyncJobContext) -> None:
        runs.append(1)
        await job.step("load", int)
        if len(runs) == 1:
            await job.sleep("pause", DAY)
        for number in range(11):
            await job.set_labels({str(number): "x"})

    assert "at most 10 labels" in (await finished(store, poll)).error
