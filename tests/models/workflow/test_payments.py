"""Tests that a workflow pays once: its keys, the payments that a run misses, and the errors that stay."""

from __future__ import annotations

import asyncio
import copy
import itertools
import time
from contextlib import suppress

import pytest

import raftstate
from raftstate.models import AsyncWorkflow
from raftstate.models.base import records
from raftstate.models.base.tuples import pack
from raftstate.models.workflow.payments import lives
from raftstate.models.workflow.payments.guard import PaymentGuard
from tests.models.memory_store import MemoryStore, StoppedError

FIRST_KEY = "8d7ca434-f5a8-4586-9590-bf186236a14d"
"""That of the step "pay" in the first life of the workflow "w". Services remember it."""
pay = raftstate.idempotency_key
refused = lambda: pytest.raises(raftstate.FailedPreconditionError, match="has not come to")  # noqa: E731


class ShippingError(Exception):
    pass


def fail():
    raise ShippingError("no stock")


def key_of(workflow):
    """Return the key of the step "pay", which fails, so that the next run gets its key again."""

    def lose_answer():
        raise ConnectionError(pay())

    with pytest.raises(ConnectionError) as caught, workflow.claim() as run:
        run.step("pay", lose_answer)
    return str(caught.value)


def numbers(store):
    return store.range(prefix=pack((lives.PREFIX,))).kvs


def skip_days(monkeypatch, days):
    for name in ("earlier_ms", "later_ms"):
        clock = getattr(records, name)
        monkeypatch.setattr(records, name, lambda store, clock=clock: clock(store) + days * 86_400_000)


# ---- lives


@pytest.mark.parametrize("has_events", [False, True])
def test_each_life_has_keys_of_its_own(store, has_events):
    keys = []
    for _ in range(3):
        keys.append(key_of(store.workflow("w")))
        assert key_of(store.workflow("w")) == keys[-1]
        if has_events:
            store.workflow("w").events.append("paid")
        store.workflow("w").delete()
    assert (keys[0], len(set(keys)), len(numbers(store))) == (FIRST_KEY, 3, 1)


def test_a_workflow_that_has_expired_gets_new_keys(store, monkeypatch):
    assert key_of(store.workflow("w", keep=60)) == FIRST_KEY
    skip_days(monkeypatch, 1)
    assert key_of(store.workflow("w")) != FIRST_KEY


def test_a_life_outlasts_the_number_that_was_left_for_it(store, monkeypatch):
    key_of(store.workflow("w"))
    store.workflow("w").delete()
    second = key_of(store.workflow("w"))
    skip_days(monkeypatch, 29)
    store.upkeep()
    assert len(numbers(store)) == 1
    skip_days(monkeypatch, 2)
    store.upkeep()
    assert (len(numbers(store)), key_of(store.workflow("w"))) == (0, second)
    store.workflow("w").delete()
    assert key_of(store.workflow("w")) not in (FIRST_KEY, second)


def test_a_fork_and_an_unrecorded_run_begin_a_life_too(store):
    with store.workflow("source").claim() as run:
        run.step("list", list)
        run.checkpoint({})
    key_of(store.workflow("w"))
    store.workflow("w").delete()
    assert key_of(store.workflow("source").fork("w")) != FIRST_KEY
    store.workflow("w").delete()
    with store.workflow("w").claim(record=False) as run:
        run.step("list", list)
    assert key_of(store.workflow("w")) != FIRST_KEY


def test_only_a_workflow_that_has_run_leaves_a_number_and_a_look_makes_no_workflow(store):
    store.workflow("w").checkpoint({})
    store.workflow("w").delete()
    assert not numbers(store)
    key_of(store.workflow("w"))
    store.workflow("w").delete()
    with store.workflow("w").claim() as run:
        assert run.restore() is None
    assert list(store.workflows()) == []


def test_forget_leaves_no_number(store):
    for name in ("deleted", "kept"):
        key_of(store.workflow(name, owner="ann"))
    store.workflow("deleted").delete()
    store.forget("ann", **({} if store._async.encryption else {"plain": True}))
    assert not numbers(store)


def test_a_first_life_that_comes_back_keeps_its_keys(store):
    key_of(store.workflow("w"))
    rows = store.range(prefix=pack(("workflow", "w"))).kvs
    store.workflow("w").delete()
    for row in rows:
        store.put(row.key, row.value)
    assert key_of(store.workflow("w")) == FIRST_KEY


@pytest.mark.gate
async def test_a_delete_that_dies_at_any_request_ends_the_life_with_its_steps():
    full = MemoryStore()
    await full.put(pack(("workflow", "w", "step", "pay")), b"")
    await AsyncWorkflow(full, "w").checkpoint({})
    await AsyncWorkflow(full, "w").events.append("paid")
    for requests in itertools.count():
        store = copy.deepcopy(full)
        store.requests_left = requests
        with suppress(StoppedError):
            await AsyncWorkflow(store, "w").delete()
            break
        store.requests_left = None
        life, _ = await lives.life_of(store, ("workflow", "w"))
        assert (life is None) == (await AsyncWorkflow(store, "w").restore() is not None)


# ---- payments that a run misses


@pytest.fixture(params=["marked", "unmarked"])
def earlier(request, store, monkeypatch):
    """Return what runs a function in the workflow "w". Its steps may be stored without marks."""

    def run_once(function):
        with monkeypatch.context() as patch, suppress(ShippingError), store.workflow("w").claim() as run:
            if request.param == "unmarked":
                patch.setattr(PaymentGuard, "mark_of", lambda *_: None)
            function(run)

    return run_once


@pytest.mark.parametrize("first", [pay, lambda: (pay(), fail())], ids=["done", "failed"])
def test_a_renamed_payment_gets_no_key_until_the_old_name_is_back(store, earlier, first):
    earlier(lambda run: run.step("charge", first))
    for _ in range(2):
        with refused(), store.workflow("w").claim() as run:
            run.checkpoint("begun")
            run.step("mail", str)
            run.with_options(retries=3, wait=60, keep_errors=Exception).step("bill", pay)
    with store.workflow("w").claim() as run:
        run.step("charge", lambda: None)
        run.step("bill", pay)


def test_a_function_that_swallows_the_refusal_gets_no_result(store, earlier):
    def try_to_pay():
        with suppress(Exception):
            pay()

    earlier(lambda run: run.step("charge", pay))
    with refused(), store.workflow("w").claim() as run:
        run.step("bill", try_to_pay)
    assert [step.name for step in store.workflow("w").steps()] == ["charge"]


def test_steps_without_keys_may_change(store):
    with store.workflow("w").claim() as run:
        run.step("mail", str)
    with store.workflow("w").claim() as run:
        run.step("charge", pay)


@pytest.mark.parametrize("how", ["checkpoint", "event", "list"])
def test_a_run_may_resume_behind_its_payments(store, earlier, how):
    def first(run):
        run.step("pay 1", pay)
        if how == "checkpoint":
            run.checkpoint(1)
        if how == "event":
            run.events.append("paid")

    earlier(first)
    with store.workflow("w").claim() as run:
        if how == "list":
            run.steps()
        run.checkpoint(2)
        run.prune(keep=1)
        run.step("pay 2", pay)


def test_inner_steps_and_kept_errors_count_as_reached(store, earlier):
    def first(run):
        run.step("outer", run.step, "inner", pay)
        with suppress(raftstate.StepFailedError):
            run.with_options(keep_errors=ShippingError).step("declined", lambda: (pay(), fail()))

    earlier(first)
    with store.workflow("w").claim() as run:
        first(run)
        run.step("next", pay)


def test_an_outer_step_may_ask_before_its_inner_payment(store):
    with suppress(ShippingError), store.workflow("w").claim() as run:
        run.step("outer", lambda: (run.step("inner", pay), fail()))
    with store.workflow("w").claim() as run:
        run.step("outer", lambda: (pay(), run.step("inner", pay)))


async def test_concurrent_payments_may_come_in_any_order(async_store):
    async with async_store.workflow("w").claim() as run:
        await asyncio.create_task(run.step("a", pay))
    async with async_store.workflow("w").claim() as run:
        await run.step("b", pay)
    async with async_store.workflow("w").claim() as run:
        await asyncio.create_task(run.step("c", pay))
        with refused():
            await run.step("d", pay)


# ---- errors that stay


@pytest.mark.parametrize("is_in_handler", [True, False])
def test_a_workflow_that_has_refunded_does_not_ship(store, is_in_handler):
    def order(name, ship):
        with store.workflow(name).claim() as run:
            try:
                return run.step("ship", ship)
            except ShippingError as error:
                why = str(error)
                if is_in_handler:
                    run.step("refund", pay)
            if not is_in_handler:
                run.step("refund", pay)
            run.checkpoint(why)
            return why

    assert [order("w", fail), order("w", lambda: "shipped")] == ["no stock"] * 2
    store.workflow("w").fork("fork")
    assert order("fork", lambda: "shipped") == "no stock"
    store.workflow("w").delete()
    assert order("w", lambda: "shipped") == "shipped"


def test_the_error_is_stored_before_the_refund_begins(store):
    def refund():
        return len(store.range(prefix=pack(("workflow", "w", "step a followed error"))).kvs)

    with store.workflow("w").claim() as run:
        with suppress(ShippingError):
            run.step("ship", fail)
        assert run.step("refund", refund) == 1


async def test_a_step_that_was_cut_off_does_not_run_after_its_refund(async_store):
    for seconds in (3_600, 0):
        async with async_store.workflow("w").claim() as run:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(1):
                    await run.step("ship", asyncio.sleep, seconds)
            await run.step("refund", pay)


def test_a_step_runs_again_after_an_alert(store):
    with store.workflow("w").claim() as run:
        try:
            run.step("ship", fail)
        except ShippingError:
            run.step("alert", time.time)
    with store.workflow("w").claim() as run:
        assert run.step("ship", lambda: "shipped") == "shipped"


def test_a_loop_that_goes_on_after_an_error_repeats_that_item(store):
    paid = []

    def pay_out(seller, broken):
        pay()
        paid.append(fail() if seller == broken else seller)

    for broken in ("a", None):
        with store.workflow("w").claim() as run:
            for seller in "abc":
                with suppress(ShippingError):
                    run.step(seller, pay_out, seller, broken)
    assert paid == ["b", "c", "a"]


@pytest.mark.parametrize(("has_next_item", "shipped"), [(False, []), (True, ["b"])])
def test_a_payment_with_a_function_that_was_used_before_may_be_a_refund(store, has_next_item, shipped):
    seen = []

    def ship(item, broken):
        seen.append(fail() if item == broken else item)

    for broken in ("a", None):
        with store.workflow("w").claim() as run:
            run.step("charge a", pay)
            with suppress(ShippingError):
                run.step("ship a", ship, "a", broken)
            run.step("charge b, or refund a", pay)
            if has_next_item:
                run.step("ship b", ship, "b", broken)
    assert seen == shipped


def test_a_program_may_call_a_step_again_after_a_payment(store):
    def order(first):
        with store.workflow("w").claim() as run:
            with pytest.raises(ShippingError):
                run.step("ship", first)
            run.step("restock", pay)
            return run.step("ship", lambda: "shipped")

    assert [order(fail), order(str)] == ["shipped"] * 2


def test_a_user_who_may_not_read_the_number_runs_steps_but_gets_no_key(store, monkeypatch):
    read_life = lives.read_life

    async def refuse(store, key, timeout=None):
        if key.startswith(pack((lives.PREFIX,))):
            raise raftstate.PermissionDeniedError("the user lacks the right")
        return await read_life(store, key, timeout)

    monkeypatch.setattr(lives, "read_life", refuse)
    with store.workflow("w").claim() as run:
        run.step("list", list)
        with pytest.raises(raftstate.PermissionDeniedError, match="Grant the right"):
            run.step("pay", pay)
        run.delete()
