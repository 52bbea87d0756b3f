"""Jobs go on from the rare rows in the samples of `make_jobs`."""

from __future__ import annotations

import asyncio

import pytest

import raftstate
from raftstate.models.base.tuples import prefix_range, unpack
from raftstate.testing import JobDriver
from tests.compat import books, make_jobs, messages, noted
from tests.compat.stored_models import skip_without
from tests.support.waiting import until

pytestmark = pytest.mark.sqlite


@pytest.fixture
def url(tmp_path):
    return make_jobs.unpack("mixed", tmp_path)


def keys_of(store, *names):
    return [unpack(row.key)[2:] for row in store.range(*prefix_range(("queue", *names)), keys_only=True)]


@pytest.mark.parametrize("sample", [name for name in make_jobs.SAMPLES if name.startswith("woken")])
def test_a_message_that_stands_in_its_wait_wins_and_is_read_once(sample, tmp_path):
    url = make_jobs.unpack(sample, tmp_path)
    asyncio.run(messages.act(url, "work"))
    assert messages.results(url) == {id: [7, None] for id in messages.JOBS}


def test_values_without_notes_come_back_with_their_classes(tmp_path):
    url = make_jobs.unpack("noted", tmp_path)
    noted.finish(url)
    noted.check_states(url)


@pytest.mark.parametrize("name", books.PROGRAMS)
def test_orders_that_wait_or_are_being_cancelled_end_with_the_right_books(name, tmp_path):
    books.paid.clear()
    with raftstate.connect(make_jobs.unpack("books", tmp_path), timeout=60) as store:
        jobs = [books.queue_of(store, name).job(id) for id in books.IDS]
        assert jobs[1].cancel()
        books.work(store, name)
        for topic in ("packed", "packed", "returned"):
            for job in jobs:
                job.send(topic, "here")
        books.work(store, name)
        assert {job.id: [what for id, what in books.paid if id == job.id] for job in jobs} == {
            "goes on": ["ship"],
            "waits": ["release", "refund"],
            "asked": ["release", "refund"],
            "halfway": ["refund"],
        }
        for job, status in zip(jobs, ["done", *["cancelled"] * 3], strict=True):
            job.refresh()
            assert job.status == status
            assert {each.kind for each in job.timeline()}.isdisjoint({"held", "warning"}), job.id


@pytest.mark.gate
def test_an_agent_without_a_compaction_step_repeats_no_request_or_tool(tmp_path):
    skip_without("pydantic_ai")
    from tests.compat import agent_jobs

    reply = agent_jobs.definition(history="framework")
    agent_jobs.effects.clear()
    with raftstate.connect(make_jobs.unpack("agent", tmp_path), timeout=60) as store:
        job = store.queue(reply).job("pay")
        for call in ("call_1", "call_2"):
            job.send(f"approve pay {call}", True)
            JobDriver(replay=True).run(store, reply, skip=0)
        assert job.result(0) == "Done."
        assert agent_jobs.effects == ["pay", "model 3 has pay", "pay", "model 4 has pay"]
        assert {each.kind for each in job.timeline()}.isdisjoint({"held", "warning"})


@pytest.mark.parametrize("is_migrated", [False, True])
def test_jobs_of_each_family_are_counted_and_listed(store, is_migrated):
    if is_migrated:
        store.upkeep()
    before, queue = store.range(limit=1).revision, store.queue("fair")
    stats = queue.stats()
    assert (stats.waiting, stats.delayed, stats.schedules) == (5, 1, 1)
    assert {job.id for job in queue.jobs()} == {"ann 1", "ann 2", "ann 3", "bob 1", "sent", "later", "report"}
    assert store.range(limit=1).revision == before
    lists = {key[0] for key in keys_of(store, "fair")} - {"record", "of", "owner", "workers"}
    former = {"restricted", "restricted by key", "guarded", "guarded by key"}
    assert lists == ({"waiting", "by key", "newest"} if is_migrated else former)


def test_migrated_jobs_still_take_turns(store):
    queue, ran = store.queue("fair"), []
    for id in ("later", "report"):
        queue.job(id).delete()
    queue.work(
        lambda job: ran.append(job.id) or job.id != "sent" or job.receive("event"),
        threads=1,
        until_empty=True,
    )
    assert ({*ran[:3]}, ran[3:]) == ({"ann 1", "bob 1", "sent"}, ["ann 2", "ann 3"])
    assert queue.job("sent").result(0) == "hello"


def test_messages_are_read_that_a_worker_has_left_unread_at_a_job_s_end(store):
    queue = store.queue("mail")
    store.upkeep()  # it doesn't know the queue's options, so it must leave these jobs to a worker
    assert [job.status for job in queue.jobs()] == ["done", "done"]
    with queue.worker(lambda job: job.receive("event"), ttl=2):
        until(lambda: (queue.job("reads").round, queue.job("deaf").status) == (2, "dead"))
        assert queue.job("deaf").retry()
        assert [queue.job(id).result(60) for id in ("reads", "deaf")] == ["late", "late"]
    store.upkeep()
    assert keys_of(store, "mail", "adopting") == []


@pytest.mark.parametrize("clean_up", [raftstate.Client.upkeep, lambda store: store.forget("eve", plain=True)])
def test_the_rows_of_deleted_jobs_are_in_no_search_and_go(store, clean_up):
    def ids():
        return {key[-1] for key in keys_of(store, "labelled") if key[0] not in ("of", "workers")}

    assert ids() == {"stays", "deleted", "sent"}
    assert [job.id for job in store.jobs(labels={"order": "17"})] == ["stays"]
    clean_up(store)
    assert ids() == {"stays"}


def test_children_without_time_rows_are_listed_in_their_order(store):
    def pages(**options):
        found, after = [], None
        while jobs := list(store.queue("page").jobs(owner="ann", limit=2, after=after, **options)):
            found += [job.data for job in jobs]
            after = jobs[-1].cursor
        return found

    for time_rows in (2 * 3, 2 * 4):
        assert len(keys_of(store, "page", "added")) == time_rows
        assert (pages(), pages(newest_first=True)) == ([0, 2, 3, 4], [4, 3, 2, 0])
        store.upkeep()
