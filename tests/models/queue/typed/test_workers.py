"""One worker for many definitions: on threads, in tasks, in processes, and from a shell."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

import raftstate
from raftstate import AsyncJobContext, JobContext
from raftstate.testing import JobDriver
from tests.models.queue.typed import shop
from tests.models.queue.typed.running import ORDER_TOLD, told
from tests.models.queue.typed.shop import APPROVAL, Order


@pytest.mark.gate
@pytest.mark.case(122)
def test_queues_take_turns_on_one_thread(url):
    done = []
    definitions = [raftstate.job(name=name)(lambda job: done.append(job.queue)) for name in "abc"]
    with raftstate.connect(url) as store:
        for definition, count in zip(definitions, (30, 5, 5), strict=True):
            for _ in range(count):
                store.queue(definition).add()
        store.work(*definitions, until_empty=True)
    first_turns = done[:3]  # in the order in which the queues' first reads have ended
    assert sorted(first_turns) == ["a", "b", "c"]
    assert done == first_turns * 5 + ["a"] * 25


@pytest.mark.gate
async def test_all_queues_together_keep_to_the_workers_size(store):
    under_way, most, was_full = set(), [], asyncio.Event()

    async def nap(job):
        under_way.add(job.id)
        most.append(len(under_way))
        if len(under_way) == 3:
            was_full.set()
        await was_full.wait()  # on a busy machine, a claim takes longer than a nap
        await asyncio.sleep(0.01)
        under_way.remove(job.id)

    definitions = [raftstate.job(name=name)(nap) for name in "abcd"]
    async with store.worker(*definitions, tasks=3):
        jobs = await asyncio.gather(*(store.queue(each).add() for each in definitions * 15))
        await asyncio.gather(*(job.result() for job in jobs))
    assert (len(most), max(most)) == (60, 3)


async def test_a_queue_that_is_held_back_holds_back_no_other(store):
    @raftstate.job(rate=(1, 3_600))
    async def rare(job: AsyncJobContext) -> None:
        pass

    @raftstate.job
    async def often(job: AsyncJobContext) -> None:
        pass

    for _ in range(3):
        await store.queue(rare).add()
    async with store.worker(rare, often, tasks=1):
        for _ in range(3):
            await (await store.queue(often).add()).result()
    assert (await store.queue(rare).stats()).done == 1
    await store.queue(rare).set_limits(rate=(5, 1))
    await store.queue(rare).add()
    assert (await store.queue(rare).limits()).rate == (5, 1)


@pytest.mark.gate
async def test_a_worker_stores_a_schedule_and_removes_it_with_the_code(store):
    def nightly(job: JobContext, order: Order) -> None:
        pass

    async def start(schedule):
        definition = raftstate.job(schedule=schedule)(nightly)
        await store.work(definition, until_empty=True)
        return [(job.cron, job.data, job.owner) async for job in store.queue(definition).jobs()]

    order = Order(("news",))
    assert await start(raftstate.Schedule("0 3 * * *", order)) == [("0 3 * * *", order, None)]
    assert await start(raftstate.Schedule("@hourly", order, owner="ann")) == [("@hourly", order, "ann")]
    assert await start(None) == []
    with pytest.raises(raftstate.InvalidArgumentError, match=r"Schedule\('@daily', data\)"):
        await start("@daily")


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.parametrize("has_keys", [False, True])
async def test_all_of_it_works_in_child_processes(url, tmp_path, has_keys):
    (tmp_path / "keys").write_text(raftstate.Keyring.text_of("k", bytes(32)))
    (tmp_path / "keys").chmod(0o600)
    keys = raftstate.Keyring.from_file(tmp_path / "keys") if has_keys else None
    async with raftstate.connect_async(url, keys=keys) as store:
        job = await store.queue(shop.order).add(Order(("book",)), owner="ann")
        await job.send(APPROVAL, True)
        await store.work(shop.order, shop.pack, processes=1, until_empty=True)
        [box] = await job.result(0)
        assert (box.label, box.pid != os.getpid()) == ("a box with a book", True)
        assert await told(job) == ORDER_TOLD
        assert [(await store.get(key)).value for key in ("packed/book", "price")] == [b"yes", b"9.90"]


@pytest.mark.gate
@pytest.mark.processes
def test_the_command_serves_all_that_a_module_has(url):

    def work(*arguments):
        command = [
            sys.executable,
            "-m",
            "raftstate",
            "queue",
            "work",
            "--url",
            url,
            "--until-empty",
            *arguments,
        ]
        root = Path(raftstate.__file__).parents[1]
        return subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)

    with raftstate.connect(url) as store:
        job = store.queue(shop.order).add(Order(("book", "pen")))
        job.send(APPROVAL, True)
        assert work(f"{shop.__name__}:pack").returncode == 0
        assert store.queue(shop.order).stats().waiting == 1
        ended = work(shop.__name__)
        assert (ended.returncode, "queues 'pack', 'order'" in ended.stderr) == (0, True)
        assert len(job.result(0)) == 2
    assert "has its own queue" in work(shop.__name__, "--retries", "1").stderr
    assert "has no definition" in work("json").stderr


@pytest.mark.gate
def test_the_fixture_runs_coroutine_functions_for_a_plain_test(url):
    with raftstate.connect(url) as store:
        job = store.together(lambda t: t.queue(shop.order).add(Order(("book",))))
        job.send(APPROVAL, True)
        JobDriver().run(store, shop.order, shop.pack)
        assert [box.label for box in job.result(0)] == ["a box with a book"]
        assert [event.kind for event in job.events()][-1] == "end"
        with pytest.raises(raftstate.InvalidArgumentError, match="connect_async"):
            store.worker(shop.order)
        with pytest.raises(raftstate.InvalidArgumentError, match="the store comes before"):
            JobDriver().run(shop.order, shop.pack)
