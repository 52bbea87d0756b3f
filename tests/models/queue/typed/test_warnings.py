"""However a job ends, it names the steps that it has not replayed. `tests/system/ledger` has more cases."""

import asyncio
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

import raftstate
from raftstate import AsyncJobContext
from raftstate.models.codec.codec import encode_row
from raftstate.models.queue.run import slow_steps
from raftstate.models.queue.stored import rounds
from raftstate.models.queue.stored.wait_keys import NAME_LENGTH_MAX
from raftstate.models.queue.stored.wait_record import RunningRecord
from raftstate.protocol.operations import RevokeLease
from tests.models.queue.typed.cancelling import ended
from tests.models.queue.typed.crashes import crashing
from tests.models.queue.typed.running import A, B
from tests.support.waiting import until_async

TOLD = "'charge' may not have been undone"


@pytest.fixture(autouse=True)
def _quick_rows(monkeypatch):
    monkeypatch.setattr(slow_steps, "SLOW_S", 0.01)


async def on_home(store, job):
    rows = job._rows
    return [each.warning for each in await rows.of((await store.range(*rows.warned)).kvs)]


async def until_shown(job, name):
    async def is_shown():
        return any(step.name == name for event in await job.timeline() for step in event.running)

    await until_async(is_shown)


async def hang():
    await asyncio.Event().wait()


async def assert_told(store, job, definition, caplog, is_told=True):
    job, warnings = await ended(store, job, definition)
    assert [each.startswith(TOLD) for each in warnings] == [True] * is_told
    assert await on_home(store, job) == warnings
    assert caplog.text.count("may not have been undone") == is_told


@pytest.mark.parametrize("new_name", ["charge", "charge card"])
async def test_a_step_that_a_stop_has_cut_is_named_unless_it_runs_again(store, caplog, new_name):
    is_new = False

    @raftstate.job(strict=True)
    async def order(job: AsyncJobContext) -> None:
        await (job.step(new_name, until_shown, added, new_name) if is_new else job.step("charge", hang))
        await job.receive(A)

    added = await store.queue(order).add()
    async with store.worker(order, grace=0):
        await until_shown(added, "charge")
    is_new = True
    await store.work(order, until_empty=True)
    await added.send(A, 1)
    await store.work(order, until_empty=True)
    await added.refresh()
    assert (added.status == "waiting") == (new_name != "charge"), "it is held before its end"
    if added.status == "waiting":
        await added.send("raftstate.held", True)

    await assert_told(store, added, order, caplog, is_told=new_name != "charge")


@pytest.mark.parametrize("name", ["charge", "x" * (NAME_LENGTH_MAX + 1)], ids=["short", "long"])
async def test_a_step_that_has_run_again_gets_no_warning_even_if_a_retry_drops_it(store, caplog, name):
    charge, is_due = hang, True

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        if await job.step("look", bool, is_due):
            await job.step(name, charge)

    added = await store.queue(order).add()
    async with store.worker(order, grace=0):
        await until_shown(added, name[:NAME_LENGTH_MAX])
    charge = int
    await assert_told(store, added, order, caplog, is_told=False)

    is_due = False
    await added.retry(from_step="look")
    await assert_told(store, added, order, caplog, is_told=False)


async def test_a_running_step_that_is_left_of_an_earlier_round(store, caplog):
    @raftstate.job
    async def bill(job: AsyncJobContext, month: int) -> None:
        if month == 1:
            await job.again(2)
        await job.receive(A)
        await job.step("remind", until_shown, added, "remind")
        await job.receive(B)

    added = await store.queue(bill).add(1)
    await store.work(bill, until_empty=True)
    await store.put(added._rows.keys_of(added._record).running(1, 0), encode_row(RunningRecord("charge", 1)))

    for topic in (A, B):
        await added.send(topic, 1)
        await assert_told(store, added, bill, caplog, is_told=False)


@pytest.mark.parametrize("end", ["returns", "raises", "is lost"])
@pytest.mark.parametrize("is_repeated", [False, True])
async def test_a_last_try_without_calls_names_the_step_of_a_lost_one(store, caplog, end, is_repeated):
    async def lose_lease() -> None:
        (row,) = (await store.range(*added._rows.span("workers"))).kvs
        await store._execute(RevokeLease(row.lease), None)
        await hang()

    async def charge(tries: int) -> None:
        if tries == 1:
            await until_shown(added, "charge")
            await lose_lease()

    @raftstate.job(retries=1 + is_repeated, wait=0)
    async def order(job: AsyncJobContext) -> None:
        if job.tries <= 1 + is_repeated:
            await job.step("charge", charge, job.tries)
        elif end == "returns":
            return
        elif end == "is lost":
            await lose_lease()
        raise LookupError

    added = await store.queue(order).add()

    await assert_told(store, added, order, caplog, is_told=not is_repeated)
    assert added.status == ("done" if end == "returns" else "dead")


async def test_an_inner_step_that_the_function_has_cut_gets_no_warning(store, caplog, monkeypatch):
    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        async def ask() -> None:
            slow = asyncio.create_task(job.step("slow offer", hang))
            await until_shown(added, "slow offer")
            monkeypatch.setattr(slow_steps.SlowSteps, "_write", lambda *_: hang())  # no tick deletes its row
            slow.cancel()
            await asyncio.wait([slow])

        await job.step("ask", ask)
        await job.receive(A)

    added = await store.queue(order).add()
    await store.work(order, until_empty=True)
    await added.send(A, 1)

    await assert_told(store, added, order, caplog, is_told=False)


async def test_an_added_step_within_a_step_that_a_stop_has_cut(store, caplog):
    is_new = False

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        async def pay() -> None:
            with suppress(ValueError):
                if is_new:
                    await job.step("check", int, "sold out")
                await job.step("charge", int)
                worker.stop()
                await hang()

        await job.step("pay", pay)
        await job.receive(A)

    added, worker = await store.queue(order).add(), store.worker(order, grace=0)
    async with worker:
        await worker.wait()
    is_new = True
    await store.work(order, until_empty=True)
    await added.send(A, 1)

    added, warnings = await ended(store, added, order)
    assert "a step has not come to its finished 'charge'" in warnings[-1]
    assert await on_home(store, added) == warnings[-1:]


async def test_unchanged_code_that_dies_early_in_a_replay_gets_no_warning(store, caplog):
    settings = {"url": ""}

    @raftstate.job(retries=0)
    async def order(job: AsyncJobContext) -> None:
        with suppress(ValueError):
            await job.step("discount", int, "none")
        await job.step("charge", str, settings.pop("url"))
        await job.receive(A)

    added = await store.queue(order).add()
    await store.work(order, until_empty=True)
    await added.send(A, 1)

    await assert_told(store, added, order, caplog, is_told=False)
    assert added.status == "dead"


async def test_a_loop_keeps_the_warning_of_a_round_for_a_while(store, caplog, monkeypatch):
    is_new = False

    @raftstate.job
    async def bill(job: AsyncJobContext, month: int) -> None:
        try:
            if is_new and month == 1:
                raise LookupError("the function's own error counts, too")
            await job.step("charge", int)
            await job.receive(A)
        except LookupError:
            await job.step("apologize", int)
            await job.receive(B)
        await job.again(month + 1)

    added = await store.queue(bill).add(1)
    await store.work(bill, until_empty=True)
    is_new = True
    await added.send(A, 1)
    await store.work(bill, until_empty=True)
    await added.send(B, 1)

    await assert_told(store, added, bill, caplog)
    assert (added.status, added.round) == ("waiting", 3)

    monkeypatch.setattr(rounds, "ROUND_WARNING_MS", -60_000)
    await added.send(A, 1)
    assert (await ended(store, added, bill))[1] == await on_home(store, added) == []


# ---- processes that die


@pytest.mark.gate
@pytest.mark.sqlite
@pytest.mark.parametrize("status", ["done", "dead", "cancelled"])
@pytest.mark.parametrize("victim", ["worker", "child process"])
def test_a_step_that_was_running_at_a_crash_is_named(tmp_path, status, victim):
    url = f"sqlite:///{tmp_path}/state.db"
    with raftstate.connect(url) as store:
        queue = store.queue(status, wait=0, retries=int(status != "dead"))
        added = queue.add(url, id="only")
        if victim == "worker":
            work = f"raftstate.connect({url!r}).queue({status!r}).work(crashing, ttl=5)"
            code = f"import raftstate; from {crashing.__module__} import crashing; {work}"
            assert subprocess.run([sys.executable, "-c", code]).returncode == -signal.SIGKILL
        queue.work(crashing, processes=1, until_empty=True)
        added.refresh()
        assert (added.status == "waiting") == (status != "dead"), "the interrupted step holds it"
        while added.waiting_for:
            added.send("raftstate.held", not added.waiting_for[0].name.startswith("held: cancel"))
            queue.work(crashing, until_empty=True)
            added.refresh()

        (warning,) = [event.error for event in added.timeline() if event.kind == "warning"]
        assert "a worker was interrupted in 'charge'" in warning
        assert (added.status, added._async._record.warning) == (status, warning)


@pytest.mark.parametrize("scope", ["call", "job"])
@pytest.mark.parametrize(
    ("retried_by", "is_told"),
    [("step", True), ("job", True), ("nobody", False), ("step, with success", False)],
)
async def test_a_cancel_names_a_step_that_has_only_failed_unless_the_function_knows(
    store, caplog, scope, retried_by, is_told
):
    calls = []

    async def charge():
        calls.append(1)
        if len(calls) == 1 or retried_by != "step, with success":
            raise TimeoutError("the bank has not answered")

    @raftstate.job(cancel_scope=scope, retries=1, wait=3_600)
    async def order(job: AsyncJobContext) -> None:
        wait = 3_600 if retried_by == "step" else 0
        with suppress(*[TimeoutError] * (retried_by == "nobody")):
            options = job.with_options(retries=int("step" in retried_by), wait=wait, suspend_after=1)
            await options.step("charge", charge)
        await job.receive(A)

    added = await store.queue(order).add()
    async with store.worker(order):

        async def is_waiting():
            await added.refresh()
            return calls and added.status == "waiting"

        await until_async(is_waiting)
    await added.cancel(tidy=True)

    await assert_told(store, added, order, caplog, is_told)


@pytest.mark.parametrize("caught_by", ["the outer step", "the function"])
async def test_a_cancel_does_not_name_an_inner_step_whose_error_was_handled(store, caplog, caught_by):
    async def charge():
        raise TimeoutError("the bank has not answered")

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        async def pay():
            with suppress(*[TimeoutError] * (caught_by == "the outer step")):
                await job.step("charge", charge)

        with suppress(TimeoutError):
            await job.step("pay", pay)
        await job.receive(A)

    added = await store.queue(order).add()
    await store.work(order, until_empty=True)
    await added.cancel(tidy=True)

    await assert_told(store, added, order, caplog, is_told=False)
