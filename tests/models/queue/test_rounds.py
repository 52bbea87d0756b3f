"""Loops that keep their last rounds."""

import pytest

import raftstate
from raftstate import AsyncJobContext
from raftstate.models.base.tuples import prefix_range
from raftstate.models.queue.stream import writer
from tests.models.queue.queues import clock  # noqa: F401
from tests.models.queue.typed.running import DAY, A, run


def looping(**settings):
    @raftstate.job(**settings)
    async def subscription(job: AsyncJobContext) -> None:
        month = await job.receive(A)
        await job.step("charge", lambda: month)
        await job.log(f"charged {month}")
        await job.emit("charged", month)
        await job.again()

    return subscription


@pytest.fixture
def renew(store, clock):  # noqa: F811
    async def renew(definition, job, *months):
        for month in months:
            clock.now_s += 1
            await job.send(A, month, id=f"month {month}")
            await run(store, definition)
            clock.now_s += 1

    return renew


async def take(follower, count):
    async with follower:
        return [await anext(follower) for _ in range(count)]


@pytest.mark.gate
async def test_the_last_rounds_keep_their_timelines(store, renew):
    loop = looping(keep_rounds=2)
    job = await store.queue(loop).add()
    await renew(loop, job, 1, 2, 3, 4)

    assert [each.number for each in await job.rounds()] == [3, 4]
    assert job.round == 5
    told = [(each.kind, each.status, each.result) for each in await job.timeline(round=4)]
    assert told == [("wait", "done", 4), ("step", "done", 4), ("try", "done", None)]
    assert await job.timeline(round=5) == await job.timeline()
    for number in 2, 6:
        with pytest.raises(raftstate.OutOfRangeError, match=f"has no round {number}"):
            await job.timeline(round=number)


@pytest.mark.gate
async def test_without_the_option_all_logs_and_ids_stay_and_no_round(store, renew, clock):  # noqa: F811
    loop = looping()
    job = await store.queue(loop).add()
    await renew(loop, job, 1, 2)
    clock.now_s += 400 * DAY.total_seconds()
    await renew(loop, job, 3)
    assert (await job.rounds(), len(await job.logs())) == ([], 3)
    assert not await job.send(A, 1, id="month 1")


@pytest.mark.gate
async def test_older_events_and_lines_go_and_readers_are_told(store, renew):
    loop = looping(keep_rounds=1)
    job = await store.queue(loop).add()
    await renew(loop, job, 1)
    [first] = await take(job.events(), 1)
    [status, line] = await take(job.follow(), 2)
    await renew(loop, job, 2)
    assert [each.data for each in await take(job.events(after=first.id), 1)] == [2]  # it has missed nothing
    assert [each.kind for each in await take(job.follow(after=line.id), 2)] == ["status", "log"]
    await renew(loop, job, 3, 4)

    assert [each.data for each in await take(job.events(), 1)] == [4]
    trimmed, last = await take(job.events(after=first.id), 2)
    assert (trimmed.kind, last.kind, last.data) == ("trimmed", "charged", 4)
    assert await take(job.events(after=trimmed.id), 1) == [last]
    assert [each.message for each in await job.logs()] == ["charged 4"]
    for position in status, line:
        assert [each.kind for each in await take(job.follow(after=position.id), 3)] == [
            "trimmed",
            "status",
            "log",
        ]
    assert [each.kind for each in await take(job.follow(), 2)] == ["status", "log"]


async def test_another_worker_appends_to_a_stream_whose_first_event_is_gone(store, renew):
    loop = looping(keep_rounds=0)
    job = await store.queue(loop).add()
    await renew(loop, job, 1, 2)
    writer._tails.clear()  # another process doesn't know the stream's length
    await renew(loop, job, 3)
    assert [each.data for each in await take(job.events(), 1)] == [3]


@pytest.mark.gate
async def test_no_clock_decides_which_lines_go(store, renew, clock):  # noqa: F811
    loop = looping(keep_rounds=2)
    job = await store.queue(loop).add()
    clock.now_s += 60
    await renew(loop, job, 1)
    clock.now_s -= 60
    await renew(loop, job, 2, 3)
    assert [each.message for each in await job.logs()] == ["charged 2", "charged 3"]


@pytest.mark.gate
async def test_a_message_id_goes_by_its_age_and_not_with_its_round(store, renew, clock):  # noqa: F811
    loop = looping(keep_rounds=0)
    job = await store.queue(loop).add()
    await renew(loop, job, 1, 2)
    clock.now_s += 6.9 * 86_400
    await renew(loop, job, 3)
    assert not await job.send(A, 1, id="month 1")
    clock.now_s += 2 * 86_400
    await renew(loop, job, 4)
    assert not await job.send(A, 3, id="month 3")
    assert await job.send(A, 1, id="month 1")


@pytest.mark.gate
async def test_a_loop_stops_growing(store, renew):
    async def size():
        return (await store.range(*prefix_range(("queue", "subscription", "of")), limit=1)).count

    loop = looping(keep_rounds=2, keep_message_ids=0)
    job = await store.queue(loop).add()
    await renew(loop, job, *range(5))
    early = await size()
    await renew(loop, job, *range(5, 12))
    assert await size() == early


@pytest.mark.gate
async def test_a_lower_setting_deletes_the_rounds_beyond_it(store, renew):
    job = await store.queue(looping()).add()
    await renew(looping(keep_rounds=5), job, 1, 2, 3)
    await renew(looping(keep_rounds=1), job, 4)
    assert [each.number for each in await job.rounds()] == [4]


@pytest.mark.parametrize("settings", [{"keep_rounds": -1}, {"keep_rounds": True}, {"keep_message_ids": "1d"}])
def test_wrong_settings_are_refused(settings):
    with pytest.raises(raftstate.InvalidArgumentError, match=next(iter(settings))):
        raftstate.job(**settings)
