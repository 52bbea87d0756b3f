"""Queues that come and go leave nothing behind, in the store or in a program."""

from __future__ import annotations

import gc
import weakref

import pytest

import raftstate
from raftstate.models.queue.stored import rows
from raftstate.models.queue.stored.rows import JobRows
from tests.models.queue.test_idle_workers import Counting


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
