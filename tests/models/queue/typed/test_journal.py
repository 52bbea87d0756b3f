"""A replay sees what the first run saw. `tests/system/replays` draws these features together."""

import asyncio
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

import raftstate
from raftstate import AsyncJobContext, JobContext
from raftstate.models.base.steps import threads
from raftstate.models.queue.run import cancel, journal
from raftstate.testing import JobDriver
from tests.models.queue.typed.running import DAY, run
from tests.models.queue.typed.test_calls import Flaky
from tests.support.waiting import until_async

A, B = raftstate.Topic("a", int), raftstate.Topic("b", int)


async def finished(store, definition, *others):
    job = await store.queue(definition).add()
    await run(store, definition, *others)
    await job.refresh()
    return job


async def kinds_of(job):
    return {event.kind for event in await job.timeline(limit=1_000)}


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


@pytest.mark.parametrize("form", ["by hand", "after an unstorable result"])
async def test_unchanged_code_of_a_plain_job_is_not_blamed(store, form):
    async def function(job):
        if form == "by hand":
            await job.begin_step("a") or await job.end_step("a", 1)
        else:
            try:
                await job.step("a", set)
            except raftstate.InvalidArgumentError:
                await job.step("a", list)
        await job.step("b", int)
        await job.sleep("pause", DAY)

    job = await store.queue("q").add()
    await JobDriver().run_async({store.queue("q"): function})
    assert (await job.result(0), "changed" in await kinds_of(job)) == (None, False)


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


async def test_a_cancel_within_end_step_holds_up_no_other_call(store):
    async def function(job):
        await job.begin_step("a")
        ending = asyncio.create_task(job.end_step("a", 1))
        await asyncio.sleep(0)
        ending.cancel()
        return await job.step("b", int)

    job = await store.queue("q").add()
    await JobDriver().run_async({store.queue("q"): function})
    assert await job.result(0) == 0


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


# ---- errors


async def test_a_background_step_runs_again_without_costing_a_try(store):
    flaky = Flaky("render")

    @raftstate.job(retries=1)
    async def invoice(job: AsyncJobContext) -> str:
        rendering = asyncio.create_task(job.step("render", flaky, "render"))
        await job.sleep("approval", DAY)
        return await rendering

    job = await finished(store, invoice)
    assert (await job.result(0), job.tries, flaky.calls["render"]) == ("render", 1, 2)


async def test_collected_errors_all_get_their_retries(store, monkeypatch):
    monkeypatch.setattr(journal, "GAP_TIMEOUT_S", 0.02)
    flaky = Flaky(*"abcd")

    @raftstate.job(retries=1, strict=True)
    async def batch(job: AsyncJobContext) -> None:
        async def one(name):
            async with semaphore:
                await job.step(name, flaky, name)

        semaphore = asyncio.Semaphore(2)
        for error in filter(None, await asyncio.gather(*map(one, "abcdef"), return_exceptions=True)):
            raise error

    job = await finished(store, batch)
    assert (job.status, flaky.calls.total(), "changed" in await kinds_of(job)) == ("done", 10, False)


@pytest.mark.parametrize("refunds", [False, True])
async def test_a_thread_of_a_pool_keeps_only_the_error_that_it_has_handled(store, refunds):
    flaky = Flaky("a", "b")

    @raftstate.job(retries=1)
    def batch(job: JobContext) -> None:
        def one(name):
            try:
                job.step(name, flaky, name)
            except ConnectionError:
                if refunds:
                    job.step(f"refund {name}", str)
                raise

        with ThreadPoolExecutor(1) as pool:
            futures = [pool.submit(one, name) for name in "abc"]
        for each in futures:
            each.result()

    job = await finished(store, batch)
    assert (job.status, flaky.calls.total()) == (("dead", 3) if refunds else ("done", 5))


@pytest.mark.case(129)
@pytest.mark.parametrize("retried_by", ["the step", "the job"])
async def test_an_inner_refund_is_never_followed_by_the_shipment(store, caplog, retried_by):
    flaky = Flaky("ship")

    async def buy(job):
        try:
            await job.step("ship", flaky, "ship")
        except ConnectionError:
            await job.step("refund", flaky, "refund")
            raise

    @raftstate.job(retries=int(retried_by == "the job"))
    async def agent(job: AsyncJobContext) -> None:
        await job.with_options(retries=int(retried_by == "the step"), wait=0).step("buy", buy, job)

    job = await finished(store, agent)
    await job.retry()
    await run(store, agent)
    assert (flaky.calls, "may have undone its work" in caplog.text) == ({"ship": 1, "refund": 1}, True)


@pytest.mark.case(130)
async def test_a_try_that_fails_before_it_repeats_a_refund_forgets_nothing(store):
    flaky = Flaky("ship")

    @raftstate.job(retries=2)
    async def order(job: AsyncJobContext) -> None:
        try:
            await job.step("ship", flaky, "ship")
        except ConnectionError:
            if job.tries != 2:
                await job.step("refund", flaky, "refund")
            raise

    await finished(store, order)
    assert flaky.calls == {"ship": 1, "refund": 1}


async def test_a_wait_gives_no_retries_back_to_a_step_that_still_fails(store):
    attempts, has_polled = [], asyncio.Event()

    async def ask() -> None:
        attempts.append(1)
        has_polled.clear()
        await has_polled.wait()
        if len(attempts) < 10:
            raise ValueError

    @raftstate.job(retries=2)
    async def report(job: AsyncJobContext) -> None:
        async def poll():
            for number in count():
                await job.sleep(f"poll {number}", 0.01)
                has_polled.set()

        polling = asyncio.create_task(poll())
        await job.step("ask", ask)
        polling.cancel()

    assert ((await finished(store, report)).status, len(attempts)) == ("dead", 3)


@pytest.mark.parametrize("form", ["to_thread", "a partial", "a plain function"])
async def test_a_thread_that_has_timed_out_is_not_started_beside_itself(store, monkeypatch, form):
    charges, may_return = [], threading.Event()

    def charge() -> str:
        charges.append(1)
        may_return.wait()
        return "receipt"

    def careful(job):
        return job.with_options(timeout=0.2 if job.tries == 1 else 600, retries=2, wait=0)

    def call(thread):
        if next(attempts):  # the first thread returns once the second try waits for it
            running = threads._running[thread._key]
            running.exception = lambda: may_return.set() or Future.exception(running)
        return original(thread)

    attempts, original = count(), threads.ThreadCall.__call__
    monkeypatch.setattr(threads.ThreadCall, "__call__", call)

    async def in_asyncio(job):
        function = (
            [partial(asyncio.to_thread, charge)] if form == "a partial" else [asyncio.to_thread, charge]
        )
        return await careful(job).step("charge", *function)

    plain = form == "a plain function"
    order = raftstate.job(name="order")(
        (lambda job: careful(job).step("charge", charge)) if plain else in_asyncio
    )
    try:
        job = await finished(store, order)
    finally:
        may_return.set()
    assert (await job.result(0), charges) == ("receipt", [1])


async def test_a_fallback_under_the_same_name_does_not_wait_for_a_thread(store):
    may_return = threading.Event()

    def fetch(host: str) -> str:
        return host if host == "good" or may_return.wait() else ""

    @raftstate.job(retries=0)
    def load(job: JobContext) -> str:
        with suppress(raftstate.StepTimeoutError):
            job.with_options(timeout=0.05).step("fetch", fetch, "hung")
        return job.with_options(timeout=30).step("fetch", fetch, "good")

    try:
        assert await (await finished(store, load)).result(0) == "good"
    finally:
        may_return.set()


def test_a_try_takes_over_no_error_of_an_earlier_thread():
    is_waiting = threading.Event()

    def fail():
        running = threads._running[second._key]
        running.exception = lambda: is_waiting.set() or Future.exception(running)
        later.append(pool.submit(second))
        is_waiting.wait()
        raise raftstate.ConflictError("the job is no longer with this worker")

    later, first, second = [], threads.ThreadCall("step", fail), threads.ThreadCall("step", lambda: "shipped")
    with ThreadPoolExecutor() as pool, pytest.raises(raftstate.ConflictError):
        first()
    assert later[0].result() == "shipped"


async def test_the_attempts_of_a_step_may_make_different_inner_calls(store, monkeypatch):
    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 600)
    monkeypatch.setattr(journal, "GAP_TIMEOUT_S", 0.02)
    flaky, left = Flaky("c"), ["a", "b", "c"]

    async def upload(job):
        async def one(name):
            left.remove(await job.step(name, flaky, name))

        await asyncio.gather(*map(one, list(left)))

    @raftstate.job(retries=0)
    async def backup(job: AsyncJobContext) -> None:
        await job.with_options(retries=1, wait=0).step("upload", upload, job)

    job = await finished(store, backup)
    assert (job.status, "changed" in await kinds_of(job)) == ("done", False)


async def test_an_earlier_task_group_keeps_no_later_error(store):
    flaky = Flaky("quote", "render")

    @raftstate.job(retries=1)
    async def invoice(job: AsyncJobContext) -> None:
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(job.step("quote", flaky, "quote"))
        rendering = asyncio.create_task(job.step("render", flaky, "render"))
        await job.sleep("approval", DAY)
        await job.step("book", int)
        await rendering

    assert (await finished(store, invoice)).status == "done"


# ---- children and cancels


@pytest.mark.parametrize("form", ["call", "join", "first"])
async def test_a_tidy_cancel_keeps_the_result_of_a_child_that_has_begun(store, form):
    ledger = []

    async def charge() -> int:
        await added.cancel(tidy=True)
        await asyncio.sleep(0.1)  # the parent runs meanwhile
        ledger.append(999)
        return 999

    @raftstate.job
    async def payment(job: AsyncJobContext) -> int:
        while not (await store.queue(order).job(added.id)).waiting_for:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0.01)
        return await job.step("charge", charge)

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        if form == "call":
            await job.call("pay", payment)
        else:
            late = [await job.start("never", payment, delay=DAY)] if form == "first" else []
            await job.join("paid", [*late, await job.start("pay", payment)], first=form == "first")
        try:
            await job.receive(A)
        except raftstate.JobCancelled:
            await job.step("refund", ledger.append, -999)
            raise

    added = await store.queue(order).add()
    await run(store, order, payment, skip=0)
    await added.refresh()
    assert (added.status, ledger) == ("cancelled", [999, -999])


@pytest.mark.parametrize("is_typed", [False, True])
async def test_a_task_group_within_a_step_hides_no_cancel(store, is_typed):
    flaky = Flaky()

    async def outer(job):
        flaky("outer")
        await added.cancel(tidy=True)
        async with asyncio.TaskGroup() as group:
            group.create_task(job.step("ship", flaky, "ship"))

    async def order(job):
        try:
            await job.with_options(retries=1, wait=0).step("outer", outer, job)
        except (raftstate.JobCancelled, raftstate.JobCancelledError):
            await job.step("refund", flaky, "refund")
            await job.sleep("pause", DAY)
            raise

    added = await store.queue("order").add()
    await (
        run(store, raftstate.job(order)) if is_typed else JobDriver().run_async({store.queue("order"): order})
    )
    await added.refresh()
    assert (added.status, flaky.calls) == ("cancelled", {"outer": 1, "refund": 1})


@pytest.mark.parametrize("star", [False, True])
async def test_the_worker_warns_if_a_task_group_hides_a_cancel(store, caplog, star):
    @raftstate.job
    async def trip(job: AsyncJobContext) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(job.receive(A)), group.create_task(job.receive(B))
        except* raftstate.JobCancelled:
            if star:
                await job.step("release", int)
            raise

    job = await finished(store, trip)
    await job.cancel(tidy=True)
    await run(store, trip)
    assert ("except*" in caplog.text) != star
    assert "may have undone" in (await job.retry_plan()).obstacles[0]


@pytest.mark.parametrize("form", ["call", "map", "join", "not handled"])
async def test_the_retry_of_a_child_says_that_its_parent_has_handled_the_error(store, caplog, form):
    @raftstate.job(retries=0)
    async def shipping(job: AsyncJobContext, _: int) -> None:
        raise ConnectionError

    @raftstate.job(retries=0)
    async def order(job: AsyncJobContext) -> None:
        with suppress(() if form == "not handled" else ConnectionError):
            if form == "join":
                await job.join("shipped", [await job.start("ship", shipping, 1)])
            await (job.map("ship", shipping, [1]) if form == "map" else job.call("ship", shipping, 1))
        await job.step("refund", int)

    [link] = await (await finished(store, order, shipping)).children()
    child = await store.queue(shipping).job(link.id)
    obstacles = " ".join((await child.retry_plan()).obstacles)
    await child.retry()
    assert ["has handled its error" in each for each in (obstacles, caplog.text)] == [
        form != "not handled"
    ] * 2


@pytest.mark.parametrize("moment", ["before its try", "between its steps"])
async def test_nothing_begins_below_a_cancel_that_is_still_on_its_way(store, monkeypatch, moment):
    flaky = Flaky()

    async def cancel_only_the_top() -> None:
        with monkeypatch.context() as patch:
            patch.setattr("raftstate.models.queue.cancelling._finish_pending", lambda *_: asyncio.sleep(0))
            await top.cancel()

    @raftstate.job
    async def payout(job: AsyncJobContext) -> None:
        flaky("try")
        await job.step("first", cancel_only_the_top)
        await job.step("second", flaky, "second")

    @raftstate.job
    async def pay_run(job: AsyncJobContext, depth: int) -> None:
        await (job.call("below", pay_run, depth - 1) if depth else job.call("payout", payout))

    top = await store.queue(pay_run).add(1)
    await run(store, pay_run)
    if moment == "before its try":
        await cancel_only_the_top()
    await run(store, payout)
    assert [job.status async for job in store.queue(payout).jobs()] == ["cancelled"]
    assert flaky.calls == ({} if moment == "before its try" else {"try": 1})


async def test_again_frees_the_old_steps_whatever_comes_first(store):
    @raftstate.job
    async def watch(job: AsyncJobContext, number: int) -> None:
        await job.progress(number)
        await job.step("fetch", str, f"page {number}")
        await (job.again(number + 1) if number < 3 else job.receive(A))

    await store.queue(watch).add(0)
    await run(store, watch)
    rows = (await store.range(*store.queue(watch)._rows.span())).kvs
    assert sum(b"page " in row.value for row in rows) == 1


# ---- requests


async def test_a_step_takes_one_request_and_a_replay_one_read(store, monkeypatch):
    monkeypatch.setattr(cancel, "FRESH_S", 600)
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


@pytest.mark.parametrize("by", ["a step", "the function"])
async def test_the_next_step_gets_a_tidy_cancel(store, monkeypatch, by):
    monkeypatch.setattr(cancel, "FRESH_S", 600)
    flaky = Flaky()

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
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
