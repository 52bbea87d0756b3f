"""A replay sees what the first run saw. `tests/system/replays` draws these features together."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

import raftstate
from raftstate import AsyncJobContext
from raftstate.models.queue.run import journal
from raftstate.models.queue.run.cancel import check
from raftstate.testing import JobDriver
from tests.models.queue.typed.running import DAY, A, B, Flaky, finished, kinds_of, run
from tests.support.waiting import until_async

# ---- order


@pytest.mark.case(115)
@pytest.mark.case(128)
@pytest.mark.parametrize("depth", [0, 5])
@pytest.mark.parametrize("logs", [False, True])
async def test_results_come_back_in_their_order(store, depth, logs):
    orders, fast_is_back = [], asyncio.Event()

    @raftstate.job
    async def pay_run(job: AsyncJobContext) -> None:
        async def nested(left):
            await (asyncio.gather(nested(left - 1)) if left else job.step("fast", int))

        async def fast():
            await nested(depth)
            fast_is_back.set()
            if logs:
                await job.log("a request that the replay does not make")
            due.append("fast")

        async def slow():
            await job.step("slow", fast_is_back.wait)
            due.append("slow")

        due = []
        await asyncio.gather(slow(), fast())
        orders.append(due)
        await job.sleep("pause", DAY)

    await finished(store, pay_run)
    assert orders == [["fast", "slow"]] * 2


@pytest.mark.gate
@pytest.mark.parametrize("first", [A, B], ids=["a", "b"])
async def test_the_older_message_wins_a_race_and_the_loser_s_stays(store, first):
    @raftstate.job
    async def race(job: AsyncJobContext) -> list[int]:
        tasks = [asyncio.create_task(job.receive(topic)) for topic in (A, B)]
        [winner], [loser] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        await job.sleep("pause", DAY)
        return [winner.result(), await job.receive(B if loser is tasks[1] else A, name="again")]

    job = await store.queue(race).add()
    await job.send(first, 1), await job.send(B if first is A else A, 2)
    await run(store, race)
    assert await job.result(0) == [1, 2]


@pytest.mark.gate
async def test_a_lost_answer_does_not_change_the_winner_of_a_race(store, monkeypatch):
    execute, lost = store._execute, []

    async def losing(operation, *args, **named):
        done = await execute(operation, *args, **named)
        if not lost and any(b"step waited" in each.key for each in getattr(operation, "success", ())):
            lost.append(await added.send(B, 2))
            await asyncio.sleep(0.6)  # the other wait finds its message
            raise raftstate.IndefiniteError("no answer")
        return done

    @raftstate.job
    async def race(job: AsyncJobContext) -> int:
        tasks = [asyncio.create_task(job.receive(topic)) for topic in (A, B)]
        [winner], [loser] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        return winner.result()

    added = await store.queue(race).add()
    await added.send(A, 1)
    monkeypatch.setattr(store, "_execute", losing)
    await run(store, race)
    assert (await added.result(0), lost) == (1, [True])


@pytest.mark.gate
async def test_unchanged_code_of_a_plain_job_is_not_blamed_after_an_unstorable_result(store):
    async def function(job):
        try:
            await job.step("a", set)
        except raftstate.InvalidArgumentError:
            await job.step("a", list)
        await job.step("b", int)
        await job.sleep("pause", DAY)

    job = await store.queue("q").add()
    await JobDriver().run_async({store.queue("q"): function})
    assert (await job.result(0), "changed" in await kinds_of(job)) == (None, False)


@pytest.mark.gate
async def test_a_slow_read_does_not_change_the_order(store, monkeypatch):
    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 0.01)
    flaky, get, orders, is_back = Flaky("fast"), store.get, [], asyncio.Event()

    async def slowly(key, **named):
        await asyncio.sleep(0.05 * (b"step child" in key))
        return await get(key, **named)

    @raftstate.job
    async def pay_run(job: AsyncJobContext) -> None:
        async def fast():
            with suppress(ConnectionError):
                await job.step("fast", flaky, "fast")
            due.append(await job.step("fast", flaky, "fast"))
            is_back.set()

        async def slow():
            await job.step("slow", is_back.wait)
            due.append("slow")

        due = []
        await asyncio.gather(slow(), fast())
        orders.append(due)
        await job.sleep("pause", DAY)

    monkeypatch.setattr(store, "get", slowly)
    await finished(store, pay_run)
    assert orders == [["fast", "slow"]] * 2


async def test_a_large_result_is_stored_although_its_try_has_ended(store):
    flaky = Flaky()

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        def charge() -> bytes:
            job._job.is_stopped = flaky.calls["charge"] == 0  # as a timeout does while the store is away
            return flaky("charge").encode() * 100_000

        await job.sleep("first", 0)
        await job.step("charge", charge)

    job = await store.queue(order).add()
    async with store.worker(order):
        await until_async(partial(has_step, job))
    assert flaky.calls == {"charge": 1}


async def has_step(job):
    return "step" in await kinds_of(job)


@pytest.mark.gate
async def test_a_wide_gather_fits_into_the_order(store):
    seen = []

    @raftstate.job
    async def wide(job: AsyncJobContext) -> None:
        async def one(number):
            await job.step(f"{number} " + "long " * 40, asyncio.sleep, number % 7 / 1_000)
            order.append(number)

        order = []
        await asyncio.gather(*map(one, range(300)))
        seen.append(order)
        await job.sleep("pause", DAY)

    await finished(store, wide)
    assert seen[0] == seen[1] != sorted(seen[0])


# ---- changed code


@pytest.mark.gate
@pytest.mark.parametrize(
    ("old", "new"),
    [("a b c", "a c"), ("a b c", "c b a"), ("a b c", "a d b c"), ("a bc", "a b c"), ("a bcd", "a bd")],
)
async def test_changed_code_goes_on_and_says_so_once(store, monkeypatch, old, new):
    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 600 if len(old.split()) == 3 else 0.05)
    flaky, plan = Flaky(), [old]

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        for word in plan[0].split():
            calls = [job.step(name, flaky, name) for name in word]
            await (asyncio.gather(*calls) if calls[1:] else calls[0])
        for number in range(2):
            await job.sleep(f"pause {number}", DAY)

    job = await store.queue(order).add()
    await run(store, order, skip=0)
    plan[0] = new
    await run(store, order)
    changes = [event for event in await job.timeline() if event.kind == "changed"]
    assert (await job.result(0), set(flaky.calls.values()), len(changes)) == (None, {1}, 1)


@pytest.mark.gate
@pytest.mark.parametrize("earlier", ["a race", "a handled error"])
async def test_strict_refuses_a_renamed_step_after_one_without_a_result(store, earlier):
    flaky, names = Flaky("quote"), ["pay"]

    @raftstate.job(strict=True, retries=0)
    async def order(job: AsyncJobContext) -> None:
        if earlier == "a race":
            loser = asyncio.create_task(job.step("loser", asyncio.sleep, 600))
            await job.step("winner", asyncio.sleep, 0.01)
            loser.cancel()
        else:
            with suppress(ConnectionError):
                await job.step("quote", flaky, "quote")
        await job.step(names[0], flaky, "charge")
        await job.sleep("delivery", DAY)

    job = await store.queue(order).add()
    await run(store, order, skip=0)
    names[0] = "payment"
    await run(store, order)
    await job.refresh()
    assert (flaky.calls["charge"], "under 'pay'" in job.error) == (1, True)


@pytest.mark.gate
async def test_strict_lets_a_retry_leave_out_the_waits_of_a_handler(store):
    @raftstate.job(strict=True, retries=0)
    async def order(job: AsyncJobContext) -> None:
        try:
            await job.receive(A, timeout=DAY)
        except raftstate.WaitTimeoutError:
            await job.sleep("cool down", DAY)
            raise
        for number in range(2):
            await job.sleep(f"pause {number}", DAY)

    job = await finished(store, order)
    await job.retry()
    await job.send(A, 1)
    await run(store, order)
    assert await job.result(0) is None


@pytest.mark.gate
@pytest.mark.parametrize("wait", ["receive", "sleep"])
async def test_strict_refuses_a_renamed_wait(store, wait):
    names = ["approval"]

    @raftstate.job(strict=True, retries=0)
    async def order(job: AsyncJobContext) -> None:
        await (job.sleep(names[0], 0) if wait == "sleep" else job.receive(raftstate.Topic(names[0], int)))
        await job.sleep("delivery", DAY)

    job = await store.queue(order).add()
    await job.send("approval", 1)
    await run(store, order, skip=0)
    names[0] = "order approval"
    await run(store, order)
    with pytest.raises(raftstate.FailedPreconditionError, match="under 'approval'"):
        await job.result(0)


@pytest.mark.gate
@pytest.mark.parametrize(
    "forms", [("step", "call"), ("call", "step"), ("step", "start"), ("step", "map")], ids=str
)
async def test_a_step_and_a_child_share_their_name(store, forms):
    flaky, form = Flaky(), [forms[0]]

    @raftstate.job
    async def payment(job: AsyncJobContext, name: str) -> str:
        return await job.step(name, flaky, name)

    @raftstate.job(strict=True, retries=0)
    async def order(job: AsyncJobContext) -> str:
        receipt = await getattr(job, form[0])(
            "charge", flaky if form[0] == "step" else payment, ["charge"] if form[0] == "map" else "charge"
        )
        await job.sleep("delivery", DAY)
        return receipt

    job = await store.queue(order).add()
    await run(store, order, payment, skip=0)
    form[0] = forms[1]
    await run(store, order, payment)
    await job.refresh()
    assert flaky.calls == {"charge": 1}
    assert await job.result(0) == "charge" if "call" in forms else "would do that work again" in job.error


# ---- requests


@pytest.mark.gate
async def test_a_step_takes_one_request_and_a_replay_one_read(store, monkeypatch):
    monkeypatch.setattr(check, "FRESH_S", 600)
    requests, counts = [], []

    def counting(request):
        def counted(*args, **named):
            requests.append(
                asyncio.current_task().get_name() == "raftstate-step" or asyncio.current_task() in tasks
            )
            return request(*args, **named)

        return counted

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        tasks.add(asyncio.current_task())
        before, turns = sum(requests), []
        for number in range(50):
            await job.step(f"step {number}", int)
            if not number:
                asyncio.get_running_loop().call_soon(turns.append, 1)
        counts.append((sum(requests) - before, len(turns)))
        await job.sleep("pause", DAY)

    tasks = set()
    for name in ("_execute", "get", "range"):
        monkeypatch.setattr(store, name, counting(getattr(store, name)))
    await finished(store, order)
    assert counts == [(52, 1), (1, 0)]


@pytest.mark.parametrize("earlier", ["nothing", "a step", "a sleep"])
@pytest.mark.parametrize("by", ["a step", "the function"])
async def test_the_next_step_gets_a_tidy_cancel(store, monkeypatch, by, earlier):
    monkeypatch.setattr(check, "FRESH_S", 600)  # as on a machine so fast that no commit gets old
    flaky = Flaky()

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        if earlier != "nothing":
            await (job.step("earlier", int) if earlier == "a step" else job.sleep("earlier", 0.001))
        await job.step("first", lambda: added.cancel(tidy=True) if by == "a step" else None)
        if by == "the function":
            await added.cancel(tidy=True)
        await job.step("second", flaky, "second")

    added = await store.queue(order).add()
    await run(store, order)
    await added.refresh()
    assert (added.status, flaky.calls) == ("cancelled", {})


# ---- tests of users


@pytest.mark.parametrize("replay", [False, True])
async def test_the_driver_finds_an_effect_outside_a_step(store, replay):
    flaky = Flaky()

    @raftstate.job(retries=0)
    async def order(job: AsyncJobContext) -> None:
        await job.step("a", flaky, "a")
        flaky("mail")
        await job.log("mailed")
        await asyncio.gather(job.step("b", flaky, "b"), job.step("c", flaky, "c"))
        await job.step("d", flaky, "d")
        flaky("thanks")
        await job.log("thanked")

    job = await store.queue(order).add()
    await JobDriver(replay=replay).run_async(store, order)
    assert (await job.result(0), len(await job.logs())) == (None, 2)
    assert flaky.calls == {"mail": 4 if replay else 1, "thanks": 1 + replay, **dict.fromkeys("abcd", 1)}


@pytest.mark.parametrize("ends", ["returns", "cancels the task", "is cancelled"])
async def test_a_task_of_an_ended_step_goes_on_while_the_run_waits_for_another_step(store, ends):
    """Such a task may make a refund, or a running step may wait for it."""
    effects, left_behind = [], []
    has_ended = asyncio.Event()

    @raftstate.job(retries=0)
    async def order(job: AsyncJobContext) -> None:
        async def late() -> None:
            try:
                await has_ended.wait()
            finally:
                await has_ended.wait()
                await asyncio.sleep(0.05)  # the run ends meanwhile
                await job.step("late", effects.append, "late")

        async def prepare() -> None:
            left_behind.append(asyncio.create_task(late()))
            await asyncio.sleep(0)
            if ends == "cancels the task":
                left_behind[0].cancel()
            elif ends == "is cancelled":
                preparing.cancel()
                await asyncio.wait(left_behind)

        async def ship() -> None:
            effects.append("ship")
            await asyncio.wait(left_behind, timeout=5)

        preparing = asyncio.create_task(job.step("prepare", prepare))
        await asyncio.wait([preparing])
        shipping = asyncio.create_task(job.step("ship", ship))
        await until_async(lambda: effects or shipping.done())
        has_ended.set()
        raise ConnectionError

    await store.queue(order).add()
    await run(store, order)
    assert effects == ["ship", "late"]


@pytest.mark.timeout(30)
async def test_a_step_does_not_wait_for_a_former_inner_step_that_it_now_runs_in(store):
    @raftstate.job(retries=0)
    async def order(job: AsyncJobContext) -> str:
        async def fail() -> None:
            raise ConnectionError

        with pytest.raises(ConnectionError):
            await job.step("a", job.step, "b", fail)
        return await job.step("b", job.step, "a", lambda: "done")

    added = await store.queue(order).add()
    await run(store, order)
    assert await added.result(0) == "done"
