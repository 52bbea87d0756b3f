"""Workers at awkward moments: claims that are on their way, leases in doubt, and jobs that misbehave."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

import raftstate
from raftstate import Put
from raftstate.client.txn import TxnCommand
from raftstate.models import AsyncJob
from raftstate.models.queue.stored import rows
from tests.models.queue import queues
from tests.models.queue.queues import Clock, Held, echo

clock = queues.clock

Send = Callable[[], Awaitable[object]]


class Line:
    """Passes a client's writes on. The first claim goes through `around`, which gets the call that sends it.
    If `around` leaves that in `late`, the claim arrives just before the next write, as a write that was given
    up may.
    """

    def __init__(self, store: raftstate.AsyncClient, around: Callable[[Send], Awaitable[object]]) -> None:
        self._execute, store._execute = store._execute, self
        self._around = [around]
        self.late: list[Send] = []

    async def __call__(self, operation: object, *args: object, **kwargs: object) -> object:
        while self.late:
            await self.late.pop()()
        steps = operation.success if isinstance(operation, TxnCommand) else ()
        if self._around and any(isinstance(step, Put) and b"with\0" in step.key for step in steps):
            return await self._around.pop()(lambda: self._execute(operation, *args, **kwargs))
        return await self._execute(operation, *args, **kwargs)


@pytest.mark.parametrize("tidy", [False, True])
async def test_a_job_is_stopped_if_it_was_cancelled_before_the_answer_to_its_claim(
    store: raftstate.AsyncClient, tidy: bool
) -> None:
    queue, held = store.queue("q"), Held()

    async def cancel_meanwhile(send: Send) -> object:
        answer = await send()
        await job.cancel(tidy=tidy)
        peers = worker._runners.each[0]._peers
        await (peers._end_cancelled_tries() if tidy else peers.check())  # as its watch makes it do
        return answer

    job, worker = await queue.add(id="a"), queue.worker(held, grace=0)
    Line(store, cancel_meanwhile)
    async with worker:
        assert await held.stopped.get() == "a"


async def test_a_claim_that_is_on_its_way_when_the_worker_ends_costs_no_try(
    store: raftstate.AsyncClient,
) -> None:
    queue, sent = store.queue("q", retries=0), asyncio.Event()

    async def hold_up(send: Send) -> None:
        line.late.append(send)
        sent.set()
        await asyncio.Event().wait()

    job, line = await queue.add(), Line(store, hold_up)
    async with queue.worker(echo):
        await sent.wait()
    await job.refresh()
    assert (job.status, job.tries) == ("waiting", 0)


@pytest.mark.gate
async def test_a_worker_without_room_gives_back_a_job_whose_claim_came_late(
    store: raftstate.AsyncClient,
) -> None:
    queue, held, claims = store.queue("q"), Held(), []

    async def give_up(send: Send) -> None:
        claims.append(send)
        await queue.add(id="urgent", priority=1)
        raise raftstate.IndefiniteError("no answer")

    job = await queue.add()
    Line(store, give_up)
    async with queue.worker(held, tasks=1, ttl=1, grace=0):
        assert (await held.began.get()).id == "urgent"
        assert (await claims[0]()).succeeded
        await job.refresh()
        while job.status != "waiting":
            await asyncio.sleep(0.05)
            await job.refresh()
        assert job.tries == 0


@pytest.mark.gate
async def test_a_worker_whose_lease_is_in_doubt_stops_groups_and_goes_on_under_a_new_one(
    store: raftstate.AsyncClient,
) -> None:
    queue, began, release = store.queue("q", retries=0), asyncio.Queue(), asyncio.Event()
    jobs = [await queue.add(id="alone"), await queue.add(id="in a group", group="g")]

    async def run(job: AsyncJob) -> int:
        began.put_nowait(job)
        await release.wait()
        return job._record.worker

    async with queue.worker(run, ttl=600) as worker:
        running = {job.id: job for job in [await began.get(), await began.get()]}
        lease = worker._runners._lease
        lease._end("it was not renewed in time")  # in the store, it lives on
        await asyncio.sleep(0)
        assert [running[job.id].is_stopped for job in jobs] == [False, True]
        jobs.append(await queue.add(id="later"))
        release.set()
        assert [await job.result() == lease.id for job in jobs] == [True, False, False]
    assert [job.tries for job in jobs] == [1, 1, 1]


async def test_a_job_does_not_begin_if_the_process_stood_still_after_its_claim(
    store: raftstate.AsyncClient,
) -> None:
    queue, leases = store.queue("q"), []

    async def stand_still(send: Send) -> object:
        answer = await send()
        worker._runners._lease._lives_until_s = 0
        asyncio.get_running_loop().call_later(0.05, worker._runners._lease._end, "it was not renewed in time")
        return answer

    job, worker = await queue.add(), queue.worker(lambda job: leases.append(job._record.worker))
    Line(store, stand_still)
    async with worker:
        await job.result()
        assert leases == [worker._runners.each[0]._id]
        assert worker._runners._lease._lives_until_s


class Abort(BaseException):
    pass


async def abort(_: AsyncJob) -> None:
    raise Abort


async def fail_in_a_task_group(_: AsyncJob) -> None:
    async def fail() -> None:
        raise KeyError

    async with asyncio.TaskGroup() as group:
        group.create_task(fail())


@pytest.mark.parametrize(("run", "error"), [(abort, "Abort"), (fail_in_a_task_group, "ExceptionGroup")])
async def test_any_failure_costs_a_try(
    store: raftstate.AsyncClient, run: Callable[[AsyncJob], Awaitable[None]], error: str
) -> None:
    queue = store.queue("q", retries=0)
    job = await queue.add()
    await queue.work(run, until_empty=True)
    await job.refresh()
    assert (job.status, job.error.partition(":")[0]) == ("dead", error)


@pytest.mark.gate
def test_a_task_in_which_a_signal_ends_the_program_loses_its_try_and_one_worker_logs_that(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(run: Callable[[AsyncJob], object], workers: int) -> AsyncJob:
        async with raftstate.connect_async(url, timeout=60) as store:
            queue = store.queue("q", retries=0)
            for lease in await store.leases():  # an ending program may not get to revoke its own
                await store.lease(id=lease.id).revoke()
            await queue.add(id="a")
            await asyncio.gather(*(queue.work(run, ttl=600, until_empty=True) for _ in range(workers)))
            return await queue.job("a")

    before = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(3))
    try:
        with pytest.raises(SystemExit):
            asyncio.run(work(lambda _: signal.raise_signal(signal.SIGUSR1), 1))
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert asyncio.run(work(echo, 3)).status == "dead"
    told = [each.message for each in caplog.records if "job 'a'" in each.message]
    assert told == ["queue 'q': job 'a' is dead after try 1: its worker died, or lost its lease"]


@pytest.mark.case(197)
async def test_a_job_that_returns_because_it_was_stopped_is_not_done(store: raftstate.AsyncClient) -> None:
    queue, held = store.queue("q"), Held()

    async def run(job: AsyncJob) -> None:
        with suppress(asyncio.CancelledError):
            await held(job)

    job = await queue.add()
    async with queue.worker(run, grace=0):
        await held.began.get()
    await job.refresh()
    assert (job.status, job.tries) == ("waiting", 0)


async def test_data_that_can_t_be_read_fail_their_job_and_not_the_worker(
    store: raftstate.AsyncClient,
) -> None:
    queue = store.queue("q", retries=0)
    await queue.add(bytes(2_000), id="a")
    await store.put(queue._rows.key_in("a", "data"), b"\xd4\x63\x00")  # a type of a later release
    await queue.work(echo, until_empty=True)
    [job] = [job async for job in queue.jobs(status="dead")]
    assert "unknown to this version" in job.error


@pytest.mark.gate
async def test_a_long_log_is_deleted_in_portions(
    store: raftstate.AsyncClient, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rows, "DELETED_KEYS_MAX", 10)
    queue = store.queue("q", keep=1)
    await queue.add(bytes(2_000))
    await queue.work(lambda job: asyncio.gather(*(job.log("line") for _ in range(35))), until_empty=True)
    clock.now_s += 1
    before = (await store.range(prefix="")).revision
    assert (await store.upkeep())["jobs"] == 1
    after = await store.range(prefix=b"\x07queue")
    assert (after.kvs, after.revision - before) == ((), 4)


async def test_a_worker_that_is_refused_leaves_sigterm_alone(url: str) -> None:
    before = signal.getsignal(signal.SIGTERM)
    async with raftstate.connect_async(url, timeout=60) as store:
        with pytest.raises(raftstate.InvalidArgumentError, match="ttl"):
            await store.queue("q").work(echo, ttl=0)
    assert signal.getsignal(signal.SIGTERM) is before


async def test_a_worker_stops_although_an_outage_hides_its_cancel(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    began, polls = asyncio.Event(), []

    async def poll(*_: object) -> None:
        polls.append(1)
        assert len(polls) == 1, "it has gone on after the cancel"
        began.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:  # as `gather` does, if one of its reads fails at that moment
            raise raftstate.NoLeaderError("no leader") from None

    monkeypatch.setattr("raftstate.models.queue.worker.finder.JobFinder.poll", poll)
    async with store.queue("q").worker(echo):
        await began.wait()
    assert polls == [1]
