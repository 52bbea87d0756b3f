"""How many of many idle workers make requests, and that the others still step in when they are needed."""

import asyncio
import math
from contextlib import AsyncExitStack
from contextvars import copy_context
from functools import partial
from types import SimpleNamespace

import pytest

from raftstate import AsyncQueue
from raftstate.errors import ResourceExhaustedError
from raftstate.models.agent import timeouts
from raftstate.models.agent.rows import TIMEOUT, AgentRows
from raftstate.models.base.claim import duty
from raftstate.models.base.records import now_ms
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.wait_record import HELD, NEVER_MS, WaitRecord
from raftstate.models.queue.worker import agenda, finder, peers, store_speed
from raftstate.models.queue.worker.finder import ON_DUTY
from tests.models.queue import queues
from tests.models.queue.counting import Counting
from tests.models.queue.queues import echo, queue_on
from tests.support.waiting import until_async

pytestmark = pytest.mark.gate
clock = queues.clock
WORKERS = 16


class Crowd:
    """Workers of the queue "q". `runners` has each one's runner and store, in the order of their ids."""

    def __init__(self, store, stack):
        self._store, self._stack, self.runners = store, stack, {}

    async def add(self, function=echo, ttl=600, **settings):
        counting = Counting(self._store)
        queue = queue_on(counting, "q", **settings)
        queue._chore = partial(timeouts.keep_firing, counting)
        worker = await self._stack.enter_async_context(queue.worker(function, tasks=1, ttl=ttl, grace=0))
        self.runners[worker._runners.each[0]] = counting
        self.runners = dict(sorted(self.runners.items(), key=lambda each: each[0]._id))

    async def start(self, *arguments, **options):
        for _ in range(WORKERS):
            await self.add(*arguments, **options)
        await self.active()
        for runner in self.runners:  # the first ones began their waits before there was a crowd
            runner.wake()
        await self.active()

    async def kill(self, runner):
        del self.runners[runner]
        runner.cancel()
        await self._store.lease(id=runner._id).revoke()

    def _rests(self, runner):
        wait, soon_s = runner._finder._wait_timeout, asyncio.get_running_loop().time() + 100
        waits_long = wait is not None and (wait.when() is None or wait.when() > soon_s)
        knows_all = runner._finder.workers == [each._id for each in self.runners]
        return (waits_long or runner._tries) and knows_all and not self.runners[runner].open

    async def active(self):
        """Wait until all rest. Return the places of those that have made requests since the last call."""
        for _ in range(5):
            await asyncio.sleep(0)
            await until_async(lambda: all(map(self._rests, self.runners)))
        places = [place for place, each in enumerate(self.runners.values()) if each.requests]
        for each in self.runners.values():
            each.requests = 0
        return places


@pytest.fixture
async def crowd(async_store, monkeypatch):
    """Its workers leave a job to the one whose share it is, however slow the machine."""
    monkeypatch.setattr(finder, "OTHERS_S", 600)
    monkeypatch.setattr(finder, "OWN_FIRST_S", 6_000)
    monkeypatch.setattr(finder, "CROWD", 2)
    monkeypatch.setattr(timeouts, "LOOK_S", 600)
    monkeypatch.setattr(peers, "random", SimpleNamespace(random=lambda: 0.99))
    async with AsyncExitStack() as stack:
        yield Crowd(async_store, stack)


def has_no_look_planned(crowd):
    waits = [each._finder._wait_timeout for each in crowd.runners]
    return all(wait is not None and wait.when() is None for wait in waits)


async def first_try_hangs(job):
    if job._record.tries == 1:
        await asyncio.Event().wait()


@pytest.mark.parametrize("settings", [{}, {"limit": 5}])
async def test_only_the_workers_on_duty_make_periodic_requests(crowd, settings):
    await crowd.start(ttl=1, **settings)
    counts = {each._peers: each._peers.check_count for each in crowd.runners}
    await until_async(lambda: all(each.check_count >= count + 2 for each, count in counts.items()))
    assert await crowd.active() == list(range(ON_DUTY))


async def test_a_new_worker_makes_no_other_one_read(crowd):
    await crowd.start()
    await crowd.add()
    assert len(await crowd.active()) == 1


@pytest.mark.parametrize(("settings", "options"), [({}, {}), ({}, {"delay": 0.1}), ({"limit": 5}, {})])
async def test_a_job_makes_one_worker_read(store, crowd, settings, options):
    await crowd.start(**settings)
    assert await (await store.queue("q").add(7, **options)).result() == 7
    await until_async(lambda: has_no_look_planned(crowd))
    assert len(await crowd.active()) == 1


@pytest.mark.parametrize("settings", [{"limit": 1}, {"rate": (1, 0.3)}])
async def test_jobs_behind_a_limit_wake_few_workers(store, crowd, settings):
    await crowd.start(**settings)
    jobs = [await store.queue("q").add(number) for number in range(3)]
    assert [await job.result() for job in jobs] == [0, 1, 2]
    assert len(await crowd.active()) <= 3


@pytest.mark.parametrize("settings", [{}, {"limit": 5}])
async def test_a_death_makes_few_workers_read_and_its_job_runs_again(store, crowd, settings):
    await crowd.start(first_try_hangs, **settings)
    job = await store.queue("q").add()
    [runner] = await until_async(lambda: [each for each in crowd.runners if each._tries])
    await crowd.active()
    await crowd.kill(runner)
    await job.result()
    assert len(await crowd.active()) <= 2 * ON_DUTY + 1


async def test_the_last_worker_recovers_the_job_of_all_that_died(store, crowd, monkeypatch):
    await crowd.start(first_try_hangs)
    job = await store.queue("q").add()
    [runner] = await until_async(lambda: [each for each in crowd.runners if each._tries])
    dying = [runner, *[each for each in crowd.runners if each is not runner][:-1]]
    for each in dying:
        each.cancel()
    monkeypatch.setattr(finder, "OTHERS_S", 0.01)
    await asyncio.gather(*map(crowd.kill, dying))
    await job.result()


async def test_a_death_makes_all_workers_look_at_a_held_job(store, crowd):
    await crowd.start(limit=5)
    rows, hold = store.queue("q")._rows, WaitRecord(name="held", kind="message", since_ms=1, topic=HELD)
    await rows.commit(rows.change(None, JobRecord("a", data=b"\xc0", due_ms=NEVER_MS, waits=(hold,))))
    await crowd.active()
    await crowd.kill(next(iter(crowd.runners)))
    await until_async(
        lambda: all(each.requests and not runner.held.is_outdated for runner, each in crowd.runners.items())
    )


@pytest.mark.parametrize("settings", [{}, {"limit": WORKERS}, {"rate": (5, 0.2)}])
async def test_every_worker_gets_a_job_and_hears_of_its_cancel(store, crowd, monkeypatch, settings):
    monkeypatch.setattr(finder, "OTHERS_S", 0.01)
    await crowd.start(first_try_hangs, **settings)
    jobs = [await store.queue("q").add(delay=number % 2 * 0.1) for number in range(WORKERS)]
    await until_async(lambda: all(each._tries for each in crowd.runners))
    for job in jobs:
        await job.cancel()
    await until_async(lambda: not any(each._tries for each in crowd.runners))


async def test_a_worker_off_duty_puts_back_a_claim_that_nothing_has_announced(store, crowd, monkeypatch):
    await crowd.start(ttl=1)
    queue, last = store.queue("q"), list(crowd.runners)[-1]
    restored = JobRecord("a", status="running", data=b"\x01", worker=last._id, tries=1)
    await queue._rows.commit(queue._rows.change(None, restored))
    monkeypatch.setattr(peers.random, "random", lambda: 0)
    assert await (await queue.job("a")).result() == 1


async def test_a_worker_off_duty_tries_again_to_put_back_a_job_that_has_changed(store, crowd, monkeypatch):
    await crowd.start(ttl=1)
    queue, last = store.queue("q"), list(crowd.runners)[-1]
    commit = last._commit_while_alive

    async def commit_after_a_change(change):
        monkeypatch.setattr(last, "_commit_while_alive", commit)
        job = await queue._rows.stored("a")
        assert await queue._rows.move(job, job)
        return await commit(change)

    monkeypatch.setattr(last, "_commit_while_alive", commit_after_a_change)
    left = JobRecord("a", status="running", data=b"\x01", worker=last._id, tries=1)
    await queue._rows.commit(queue._rows.change(None, left))
    last._requeues_left = 1  # as after a try that was stopped
    assert await (await queue.job("a")).result() == 1


async def test_a_worker_calls_the_chore_of_its_queue_without_arguments(store):
    calls = []

    async def chore(*arguments):
        calls.append((arguments, duty.get()))

    settings = SimpleNamespace(name="q", rules=store.queue("q")._rules, limits={})
    async with AsyncQueue(store, settings, chore).worker(echo, tasks=1) as worker:
        [(arguments, is_on_duty)] = await until_async(lambda: calls)
        assert (arguments, is_on_duty()) == ((), True)
        worker._runners.each[0]._finder.workers[:0] = range(ON_DUTY)
        assert not is_on_duty()


@pytest.mark.parametrize("slow_call", ["page", "commit"])
async def test_a_crowd_looks_within_half_a_second_unless_the_store_was_slow(store, monkeypatch, slow_call):
    queue, time = queue_on(store, "q"), SimpleNamespace(now_s=0)
    call = getattr(queue._rows, slow_call)

    async def slowly(*arguments, **named):
        time.now_s += 0.5
        return await call(*arguments, **named)

    monkeypatch.setattr(queue._rows, slow_call, slowly)
    monkeypatch.setattr(finder, "Pace", lambda _: store_speed.Pace(lambda: time.now_s))
    async with queue.worker(echo, tasks=1, ttl=600) as worker:
        await (await store.queue("q").add()).result()
        idle = worker._runners.each[0]._finder
    idle.rank = int

    def count_looks(within_s):
        return sum(idle._delay_s(b"%d" % rank, 1) <= within_s for rank in range(300))

    assert [count_looks(each) for each in (0, 0.05, 0.5)] == [1, 16, 21]
    time.now_s += store_speed.SLOW_FOR_S
    assert [count_looks(each) for each in (0, 0.05, 0.151, 0.5)] == [1, 16, 32, 300]


async def test_a_worker_off_duty_polls_after_its_clock_was_set(store, clock):
    idle = finder.JobFinder(store.queue("q")._rows, 9)
    idle.workers, idle._now_s = list(range(10)), lambda: 0
    await idle.poll(1)
    assert not idle.must_poll
    clock.now_s += 60
    assert idle.must_poll


@pytest.mark.parametrize("is_refused", [False, True])
async def test_a_worker_off_duty_reads_timeouts_only_when_one_is_set(store, monkeypatch, is_refused):
    async def refuse(*_):
        raise ResourceExhaustedError("too many watches")

    monkeypatch.setattr(timeouts, "LOOK_S", 0.005)
    if is_refused:
        monkeypatch.setattr("raftstate.AsyncWatch._begin", refuse)
    counting, key = Counting(store), AgentRows(store).key(TIMEOUT, now_ms(), "gone")
    context = copy_context()
    context.run(duty.set, lambda: False)
    firing = asyncio.create_task(timeouts.keep_firing(counting), context=context)
    await until_async(lambda: counting.watches)
    await asyncio.sleep(0.1)
    assert is_refused or counting.requests == 2
    async with asyncio.timeout(120):
        await store.put(key, b"")
        while await store.get(key):  # noqa: ASYNC110 - watches may be refused
            await asyncio.sleep(0.01)
    firing.cancel()


def test_a_full_agenda_still_looks_in_time_for_the_rows_that_it_has_dropped(monkeypatch):
    monkeypatch.setattr(agenda, "ROWS_MAX", 4)
    looks = agenda.Agenda()
    assert looks.next_s == math.inf
    for at_s in (5, 1, 4, 2, 3, 6):
        looks.add(b"%d" % at_s, at_s)
    assert (list(looks), looks.next_s) == ([b"1", b"2"], 1)
    for key in (b"1", b"2", b"3"):
        looks.remove(key)
    assert looks.next_s == 3


@pytest.mark.parametrize(("kind", "places"), [("plain", 1), ("waits", 3), ("has a child", 4)])
@pytest.mark.parametrize("settings", [{}, {"limit": 5, "fair": True}], ids=["free", "limits"])
async def test_a_worker_gets_only_the_events_of_waiting_jobs(
    crowd, store, settings, kind, places, monkeypatch
):
    """`places`: how often this job or its child enters the list of waiting jobs."""

    async def function(job):
        for number in range(10):
            await job.step(f"step {number}", int)
        if job.data == "waits":
            await job.receive("go")
        if job.data == "has a child":
            await job.join("end", [await job.start("child", store.queue("q"), "child")])

    def note(self, event, agenda):
        events.append(self._rows.elements(event.key)[0])
        return on_event(self, event, agenda)

    events, on_event = [], finder.JobFinder._on_event
    monkeypatch.setattr(finder.JobFinder, "_on_event", note)
    for _ in range(4):
        await crowd.add(function, **settings)
    await crowd.active()
    job = await store.queue("q").add(kind, owner="ann")
    if kind == "waits":
        await crowd.active()
        await job.send("go")
    await job.result(60)
    await crowd.active()
    assert set(events) == {"waiting"}
    assert len(events) <= places * 2 * 4  # a put and a delete for each worker
