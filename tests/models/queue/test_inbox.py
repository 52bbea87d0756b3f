"""Only a run takes a message: none is lost to a deploy or a retry, and none loses a race to a late worker."""

import asyncio
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

import raftstate
from raftstate import AsyncJobContext
from raftstate.models.codec import codec
from raftstate.models.queue import inbox
from raftstate.models.queue.run.race import Race
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.models.queue.stored.wait_record import HELD, WaitRecord
from raftstate.models.queue.typed import set_aside
from tests.models.queue.queues import clock  # noqa: F401
from tests.models.queue.typed.running import DAY, A, B, run

pytestmark = pytest.mark.gate
DAY_S = DAY.total_seconds()
SENDERS = ["send", "send_or_add", "answer"]


async def send(store, by, value=1):
    queue = store.queue("order")
    job = await queue.job("o")
    if by == "send":
        assert await job.send("a", value)
    elif by == "send_or_add":
        assert await queue.send_or_add("o", "a", value)
    else:
        wait = [each for each in job._record.waits if each.topic == "a"][-1]
        assert await inbox.answer(job._rows, job._record, wait, codec.encode(value))


async def first_of(**calls):
    tasks = {asyncio.ensure_future(call): name for name, call in calls.items()}
    done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for each in pending:
        each.cancel()
    for each in done:
        each.result()
    return " and ".join(sorted(tasks[each] for each in done))


async def parked(store, *definitions):
    job = await store.queue(definitions[0]).add(id="o")
    await run(store, *definitions, skip=0)
    return job


async def messages_in(job):
    return [(it.name, it.status, it.result) for it in await job.timeline() if it.kind == "message"]


def waiting(topic, name, is_beside_sleep):
    @raftstate.job(name="order")
    async def order(job: AsyncJobContext) -> int:
        if not is_beside_sleep:
            return await job.receive(topic, name=name)
        return (await asyncio.gather(job.receive(topic, name=name), job.sleep("rest", DAY)))[0]

    return order


@pytest.mark.parametrize("by", SENDERS)
@pytest.mark.parametrize("is_beside_sleep", [False, True])
@pytest.mark.parametrize(("topic", "name"), [(A, "new"), (B, "old")])
async def test_a_message_outlives_a_new_name_or_topic_of_its_wait(
    store, monkeypatch, by, is_beside_sleep, topic, name
):
    monkeypatch.setattr("raftstate.models.queue.run.journal.CALL_TIMEOUT_S", 0.05)
    job = await parked(store, waiting(A, "old", is_beside_sleep))
    await send(store, by, 7)
    await run(store, waiting(topic, name, is_beside_sleep))
    assert (await job.result(0), await messages_in(job)) == (7, [])


@raftstate.job
async def child(job: AsyncJobContext) -> None:
    pass


def racing(rival):
    @raftstate.job(name="order")
    async def order(job: AsyncJobContext) -> str:
        calls = {
            "sleep": lambda: job.sleep("deadline", DAY),
            "timeout": lambda: job.receive(B, timeout=DAY, default=None),
            "join": lambda: job.call("child", child),
        }
        return await first_of(rival=calls[rival](), message=job.receive(A))

    return order


@pytest.mark.parametrize("rival", ["sleep", "timeout", "join"])
@pytest.mark.parametrize("is_replaying", [False, True])
@pytest.mark.parametrize("winner", ["message", "rival"])
async def test_what_came_first_wins_however_late_the_worker_is(store, clock, rival, is_replaying, winner):  # noqa: F811
    order = racing(rival)
    job = await parked(store, order)
    if is_replaying:  # then the message does not find the job parked
        await job.refresh()
        await job._rows.move(job._record, job._record.as_ready())
    if winner == "message":
        await job.send(A, 1)
    clock.now_s += 2 * DAY_S
    await run(store, child)
    if winner == "rival":
        await job.send(A, 1)
    await run(store, order, skip=0)
    assert await job.result(0) == winner
    assert await messages_in(job) == ([] if winner == "message" else [("a", "unread", 1)])


@pytest.mark.parametrize(("days", "winner"), [(0, "message"), (2, "deadline")])
async def test_a_datetime_that_is_over_at_the_start_counts_as_given(store, clock, days, winner):  # noqa: F811
    @raftstate.job
    async def order(job: AsyncJobContext, due: datetime) -> str:
        return await first_of(deadline=job.sleep("deadline", due), message=job.receive(A))

    job = await store.queue(order).add(datetime.fromtimestamp(clock.now_s + DAY_S, UTC))
    clock.now_s += days * DAY_S
    await job.send(A, 1)
    clock.now_s += 2 * DAY_S
    await run(store, order, skip=0)
    assert await job.result(0) == winner


@pytest.mark.parametrize("winner", ["message", "rival"])
async def test_wake_and_a_message_count_in_their_order_during_a_replay(store, winner):
    order = racing("sleep")
    job = await parked(store, order)
    await job.send("other")
    await job.refresh()
    await job._rows.move(job._record, job._record.as_ready())
    if winner == "message":
        await job.send(A, 1)
    assert await job.wake()
    assert not await job.wake()
    await job.send(A, 2)
    await run(store, order, skip=0)
    assert await job.result(0) == winner


async def test_an_answer_goes_to_its_own_wait_of_a_topic(store):
    @raftstate.job
    async def order(job: AsyncJobContext) -> str:
        return await first_of(one=job.receive(A, name="one"), two=job.receive(A, name="two"))

    job = await parked(store, order)
    await job.refresh()
    last = job.waiting_for[-1].name
    await send(store, "answer")
    await run(store, order)
    assert await job.result(0) == last


async def test_an_answer_after_a_rival_s_deadline_is_refused(store, clock):  # noqa: F811
    await parked(store, racing("sleep"))
    clock.now_s += 2 * DAY_S
    with pytest.raises(raftstate.ConflictError, match="'deadline' is over"):
        await send(store, "answer")


@pytest.mark.parametrize(("by", "struck"), [("send", "ship"), ("send_or_add", "receive")])
@pytest.mark.parametrize("is_race", [False, True])
@pytest.mark.parametrize("scope", ["call", "job"])
async def test_a_tidy_cancel_after_a_message_lands_in_the_right_call(store, by, struck, is_race, scope):
    seen = []

    @raftstate.job(cancel_scope=scope)
    async def order(job: AsyncJobContext) -> None:
        at = "receive"
        try:
            await (first_of(late=job.sleep("late", DAY), a=job.receive(A)) if is_race else job.receive(A))
            at = "ship"
            await job.step("ship", seen.append, "shipped")
        except raftstate.JobCancelled:
            await job.step("undo", seen.append, at)

    job = await parked(store, order)
    await send(store, by)
    await job.cancel(tidy=True)
    await run(store, order, skip=0)
    assert seen == [struck]


async def test_a_message_on_another_topic_leaves_a_held_job_alone(store):
    with pytest.warns(RuntimeWarning, match="is held"):
        job = await parked(store, waiting(raftstate.Topic(HELD, int), "hold", False))
    await job.refresh()
    held = job._record
    await job.send(A, 1)
    await job.refresh()
    assert job._record == held


async def test_a_message_after_its_wait_has_lost_a_race_begins_a_round(store):
    winners = []

    async def close() -> None:
        if len(winners) == 1:
            await send(store, "send_or_add")

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        await job.step("note", winners.append, await first_of(idle=job.sleep("idle", DAY), a=job.receive(A)))
        await job.step("close", close)

    job = await parked(store, order)
    await run(store, order)
    assert (await job.result(0), winners) == (None, ["idle", "a"])


@pytest.mark.parametrize("has_numbers", [True, False])
async def test_a_retry_from_a_step_puts_the_messages_of_send_or_add_back_in_order(store, has_numbers):
    wanted = [9, 4]

    def count() -> int:
        return wanted.pop(0)

    @raftstate.job
    async def order(job: AsyncJobContext) -> list[int]:
        return [await job.receive(A, name=f"part {at}") for at in range(await job.step("count", count))]

    queue = store.queue(order)
    for value in 1, 2, 3:
        await queue.send_or_add("o", A, value, message_id=str(value))
    await run(store, order)
    await queue.send_or_add("o", A, 4)
    job = await queue.job("o")
    for at in () if has_numbers else range(3):  # stored waits may lack them
        key = job._rows.keys_of(job._record).named(StepRow.WAIT, f"part {at}")
        wait = codec.decode_row((await store.get(key)).value, WaitRecord, "a wait")
        await store.put(key, codec.encode_row(replace(wait, number=None)))
    await job.cancel()
    await job.retry(from_step="count")
    assert not await queue.send_or_add("o", A, 1, message_id="1")
    await run(store, order)
    assert await job.result(0) == [1, 2, 3, 4]


def subscription(topic, tries, retries=2):
    @raftstate.job(name="order", retries=retries)
    async def order(job: AsyncJobContext) -> int:
        tries.append(job.tries)
        await job.step("use", str, value := await job.receive(topic))
        await job.sleep("rest", DAY)
        return value

    return order


@pytest.mark.parametrize("retries", [0, 2])
async def test_a_message_of_the_wrong_type_is_set_aside_in_the_last_try(store, caplog, retries):
    tries = []
    order = subscription(A, tries, retries)
    await store.queue("order").send_or_add("o", "a", "five")
    await store.queue("order").send_or_add("o", "a", "six")
    await run(store, order)
    assert tries[: retries + 1] == [*range(1, retries + 2)]
    await send(store, "send_or_add", 7)
    await run(store, order)
    job = await store.queue(order).job("o")
    assert await job.result(0) == 7
    assert await messages_in(job) == [
        *[("a", "failed", None)] * 2,
        *[("a (set aside)", "unread", each) for each in ("five", "six")],
    ]
    assert caplog.text.count("has set a message aside") == 2


@pytest.mark.parametrize("retries", [0, 2])
async def test_a_sibling_s_steps_do_not_keep_a_message_from_being_set_aside(store, monkeypatch, retries):
    is_last_try, is_refused, has_stepped = set_aside._is_last_try, asyncio.Event(), asyncio.Event()

    async def after_a_step(claim):  # as on a slow store
        is_refused.set()
        await has_stepped.wait()
        return await is_last_try(claim)

    @raftstate.job(retries=retries)
    async def order(job: AsyncJobContext) -> None:
        async def sibling() -> None:
            await is_refused.wait()
            await job.step("beside", int)
            has_stepped.set()

        await asyncio.gather(job.receive(A), sibling())

    monkeypatch.setattr(set_aside, "_is_last_try", after_a_step)
    await store.queue("order").send_or_add("o", "a", "five")
    await run(store, order)
    job = await store.queue(order).job("o")
    assert (job.status, await messages_in(job)) == ("waiting", [("a", "failed", None)])


async def test_a_message_that_the_job_has_used_is_not_set_aside(store):
    await store.queue("order").send_or_add("o", "a", "five")
    await run(store, subscription(raftstate.Topic("a", str), []), skip=0)
    await run(store, subscription(A, []))
    job = await store.queue("order").job("o")
    assert (job.status, await messages_in(job)) == ("dead", [])


async def test_a_message_that_is_set_aside_does_not_decide_its_race(store):
    order = racing("sleep")
    job = await parked(store, order)
    await send(store, "send_or_add", "five")
    await run(store, order)
    assert await job.result(0) == "rival"


async def test_a_large_message_wakes_its_job_and_is_put_back(store):
    text, topic = "x" * 900_000, raftstate.Topic("a", str)

    @raftstate.job
    async def order(job: AsyncJobContext) -> str:
        return await job.receive(topic, name="old")

    job = await parked(store, order)
    await send(store, "send_or_add", text)
    await run(store, order)
    await job.retry(from_step="old")
    await run(store, order)
    assert await job.result(0) == text


async def test_a_message_is_found_while_a_deadline_gives_way(store, clock, monkeypatch):  # noqa: F811
    is_overtaken, gave_way = Race.is_overtaken, asyncio.Event()

    async def send_first(self, wait):
        if wait.kind == "sleep" and not gave_way.is_set():
            clock.now_s -= 2 * DAY_S
            await send(store, "send")
            clock.now_s += 2 * DAY_S
            gave_way.set()
        return await is_overtaken(self, wait)

    async def work() -> None:
        async with store.watch(
            prefix=queue._rows.keys_of(job._record).of_run(StepRow.WAIT), start_revision=1
        ) as rows:
            await anext(rows), await anext(rows)
        clock.now_s += 2 * DAY_S
        await gave_way.wait()

    @raftstate.job
    async def order(job: AsyncJobContext) -> str:
        race = first_of(message=job.receive(A), deadline=job.sleep("deadline", DAY))
        return (await asyncio.gather(race, job.step("work", work)))[0]

    monkeypatch.setattr(Race, "is_overtaken", send_first)
    queue = store.queue(order)
    job = await queue.add(id="o")
    async with store.worker(order):
        assert await job.result(10) == "message"


@pytest.mark.parametrize("by", SENDERS)
async def test_the_timeline_shows_an_answer_before_a_run_has_taken_it(store, by):
    job = await parked(store, waiting(A, "a", is_beside_sleep=False))
    await send(store, by, 7)

    waits = [(each.status, each.result) for each in await job.timeline() if each.kind == "wait"]
    assert waits == [("done", 7)]
