"""Queues that come and go leave nothing behind, in the store or in a program."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

import raftstate
from raftstate.models.queue.stored import rows
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_record import HELD
from raftstate.models.queue.worker import held, peers, queue_loop
from tests.models.older import Clock
from tests.models.queue.counting import Counting
from tests.models.queue.queues import echo
from tests.support.waiting import until_async


class Mailer:
    async def send(self, job: raftstate.AsyncJobContext, to: str) -> None:
        pass


@pytest.mark.gate
async def test_a_client_keeps_no_definition_alive(store):
    mailer = Mailer()
    await store.queue(raftstate.job(mailer.send)).add("ann")
    freed = weakref.ref(mailer)
    del mailer
    gc.collect()
    assert freed() is None


async def test_new_definitions_of_a_queue_dont_read_its_limits_again(store):
    counting = Counting(store)
    await store.queue("send").set_limits(limit=1)
    for _ in range(2):
        counting.requests = 0
        await raftstate.AsyncClient.queue(counting, raftstate.job(Mailer().send)).add("ann")
    assert counting.requests == 1


@pytest.mark.gate
async def test_a_worker_keeps_only_the_recent_queues_of_children_and_parents(store, monkeypatch):
    monkeypatch.setattr(rows, "_QUEUES_KEPT", 5)
    own, opened = JobRows(store, "own"), weakref.WeakSet[JobRows]()
    for number in range(20):
        opened.add(own.of_queue(f"tenant {number}"))
        opened.add(own.of_queue("parent").of_queue(f"grandparent {number}"))
    gc.collect()
    assert len(opened) <= 5


async def test_a_queue_is_gone_when_its_running_job_is_deleted_and_its_worker_ends(store):
    queue, began = store.queue("q"), asyncio.Event()

    async def hang(job):
        began.set()
        await asyncio.Event().wait()

    job = await queue.add()
    async with queue.worker(hang, grace=0):
        await began.wait()
        await job.delete()
    assert (await store.range()).kvs == ()


async def test_upkeep_deletes_the_key_that_a_cancel_has_left_without_a_worker(store):
    await store.put(JobRows(store, "q").look_key, b"")
    await store.upkeep()
    assert [name async for name in store.queues()] == []


async def test_a_new_queues_worker_clears_queues_without_workers(store, monkeypatch):
    clock = Clock(monkeypatch)
    for name, keep in (("expired", 60), ("kept", 600)):
        await (await store.queue(name, keep=keep).add()).cancel()
    await store.put(JobRows(store, "cancelled").look_key, b"")
    clock.tick(60)

    async def is_cleared():
        return [name async for name in store.queues()] == ["kept", "new"]

    async with store.queue("new").worker(echo):
        await until_async(is_cleared)


async def test_a_worker_that_ends_at_once_deletes_expired_jobs_first(store, monkeypatch):
    clock, queue, has_left = Clock(monkeypatch), store.queue("q", keep=60), asyncio.Event()
    await (await queue.add()).cancel()
    clock.tick(60)
    requeue_all = queue_loop.JobRunner._requeue_all

    async def leave(runner):
        await requeue_all(runner)
        has_left.set()

    monkeypatch.setattr(queue_loop, "_CLEAN_UP_S", 600)
    monkeypatch.setattr(queue_loop.JobRunner, "_requeue_all", leave)
    monkeypatch.setattr(peers, "finish_cancels", lambda _: has_left.wait())  # the first part of a clean-up
    await queue.work(echo, until_empty=True, grace=600)
    assert (await store.range()).kvs == ()


async def test_a_worker_forgets_the_holds_that_have_ended(store, monkeypatch):
    monkeypatch.setattr(held, "_TRIED_KEPT", 1)
    queue = JobRows(store, "q")
    await store.put(queue.key("parked on", HELD, 1, "still held"), b"")
    jobs = held.HeldJobs(queue)
    jobs._tried = {("still held", 1), ("answered", 1)}
    await jobs.look(have_workers_changed=True)
    assert jobs._tried == {("still held", 1)}
