"""Counters, and with them the writer that all shared values have."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftstate
from raftstate import ConflictError, DeadlineError, IndefiniteError, InvalidArgumentError
from raftstate.client.shared import fairness, writer
from raftstate.protocol.effects import WholeCall
from tests.client.shared.writes import Gate, around_transactions
from tests.support.costs import counting
from tests.support.waiting import until_async


def test_a_counter_is_decimal_text_under_its_key(store: raftstate.Client) -> None:
    used = store.counter("usage/acme")
    assert (used.get(), used.add(0), store.get("usage/acme")) == (0, 0, None)
    assert (used.add(412), used.add(), used.add(-420)) == (412, 413, -7)
    assert store.get("usage/acme").value == b"-7"
    store.put("usage/acme", b"5\n")
    assert (used.get(), used.add()) == (5, 6)
    used.set(100)
    assert (used.add(), used.delete(), used.delete(), used.add()) == (101, True, False, 1)


def test_threads_get_each_total_once(store: raftstate.Client) -> None:
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(lambda _: store.counter("c").add(), range(100))) == [*range(1, 101)]


async def test_clients_get_each_total_once(store, other) -> None:
    async def count(client: raftstate.AsyncClient) -> list[int]:
        return [await client.counter("c").add() for _ in range(10)]

    totals = await asyncio.gather(*map(count, [store, other] * 8))
    assert sorted(total for each in totals for total in each) == [*range(1, 161)]


async def test_callers_share_a_write_and_the_last_writer_reads_nothing(store) -> None:
    await store.counter("c").add()
    with counting(store) as cost:
        assert await asyncio.gather(*(store.counter("c").add() for _ in range(20))) == [*range(2, 22)]
    assert cost.reads == 0
    assert cost.writes <= 5  # 1, unless the machine stalls during the edits
    await until_async(lambda: not store._connected().writers._running)
    with counting(store) as cost:
        assert await store.counter("c").add() == 22
    assert cost.writes == 1


@pytest.mark.skipif(not hasattr(asyncio, "eager_task_factory"), reason="this Python has no eager tasks")
async def test_tasks_may_begin_eagerly(store) -> None:
    loop = asyncio.get_running_loop()
    before = loop.get_task_factory()
    loop.set_task_factory(asyncio.eager_task_factory)
    try:
        assert await asyncio.gather(store.counter("c").add(), store.counter("c").add()) == [1, 2]
    finally:
        loop.set_task_factory(before)


async def test_a_bound_refuses_one_caller_alone(store) -> None:
    credits = store.counter("credits")
    await credits.set(25)
    spends = (credits.add(-cost, at_least=0) for cost in (10, 10, 10, 5))
    first, second, refused, last = await asyncio.gather(*spends, return_exceptions=True)
    assert (first, second, last, await credits.get()) == (15, 5, 0, 0)
    assert (type(refused), refused.detail, refused.definite) == (ConflictError, {"total": 5}, True)
    with pytest.raises(ConflictError, match="at 0, so adding 3 would leave it above 2"):
        await credits.add(3, at_most=2)
    await credits.set(2**63 - 1)
    with pytest.raises(ConflictError):
        await credits.add()


async def test_a_refusal_rests_on_a_fresh_read(store, other) -> None:
    await store.counter("c").set(0)
    await other.counter("c").add(5)
    assert await store.counter("c").add(-5, at_least=0) == 0
    await other.counter("c").add(7)
    assert await store.counter("c").add(0) == 7
    with counting(store) as cost, pytest.raises(ConflictError):
        await store.counter("c").add(-8, at_least=0)
    assert (cost.reads, cost.writes) == (1, 0)


async def test_a_refusal_does_not_rest_on_a_write_that_has_failed(store, other) -> None:
    counter = store.counter("c")
    await counter.set(1)
    await other.counter("c").set(2)
    assert await asyncio.gather(counter.add(-1, at_least=0), counter.add(-1, at_least=0)) == [1, 0]


async def test_a_cancelled_caller_costs_the_others_nothing(store) -> None:
    counter = store.counter("c")
    gate = Gate()
    with around_transactions(store, gate):
        sent = [asyncio.create_task(counter.add(amount)) for amount in (1, 10)]
        await gate.reached.wait()
        waiting = [asyncio.create_task(counter.add(amount)) for amount in (100, 1_000)]
        await asyncio.sleep(0)
        sent[0].cancel()
        waiting[0].cancel()
        gate.opened.set()
        assert (await sent[1], await waiting[1]) == (11, 1_011)


async def test_a_timeout_says_whether_the_add_was_sent(store) -> None:
    counter = store.counter("c")
    await counter.set(0)
    gate = Gate()
    with around_transactions(store, gate):
        sent = asyncio.create_task(counter.add(1, timeout=0.2))
        patient = asyncio.create_task(counter.add(10))
        await gate.reached.wait()
        with pytest.raises(DeadlineError, match="was not applied"):
            await counter.add(100, timeout=0.01)
        [outcome] = await asyncio.gather(sent, return_exceptions=True)
        gate.opened.set()
        assert (type(outcome), await patient) in [(IndefiniteError, 11), (DeadlineError, 10)]


@pytest.mark.parametrize("error", [IndefiniteError, raftstate.NoLeaderError])
async def test_the_callers_of_a_failed_write_get_its_error_and_nothing_counts_twice(store, error) -> None:
    counter = store.counter("c")
    await counter.set(0)

    async def fail(send):
        if error is IndefiniteError:
            await send()
        raise error("lost")

    with around_transactions(store, fail):
        outcomes = await asyncio.gather(counter.add(), counter.add(), return_exceptions=True)
    assert [*map(type, outcomes)] == [error, error]
    assert await counter.add() == (3 if error is IndefiniteError else 1)


async def test_an_add_is_an_effect_of_the_call_around_it(store) -> None:
    async def add_and_fail(amount: int) -> None:
        with WholeCall():
            await store.counter("c").add(amount)
            raise DeadlineError("late")

    outcomes = await asyncio.gather(add_and_fail(0), add_and_fail(1), add_and_fail(1), return_exceptions=True)
    assert [error.definite for error in outcomes] == [True, False, False]


async def test_closing_the_client_ends_all_callers(other) -> None:
    gate = Gate()
    with around_transactions(other, gate):
        sent = asyncio.create_task(other.counter("c").add())
        await gate.reached.wait()
        waiting = asyncio.create_task(other.counter("c").add())
        await asyncio.sleep(0)
        await other.close()
        outcomes = await asyncio.gather(sent, waiting, return_exceptions=True)
    assert [*map(type, outcomes)] == [IndefiniteError, raftstate.ClosedError]


async def test_a_counter_keeps_its_ttl(store) -> None:
    await store.put("c", b"1", ttl=600)
    lease = (await store.get("c")).lease
    assert (await store.counter("c").add(), await store.counter("c").add()) == (2, 3)
    assert (await store.get("c")).lease == lease
    await store.lease(id=lease).revoke()
    assert (await store.counter("c").add(), (await store.get("c")).lease) == (1, 0)


@pytest.mark.parametrize("value", [b"", b"1.5", b"1_000", b"\xff", b"9" * 5_000])
async def test_another_value_is_no_counter(store, value: bytes) -> None:
    await store.put("c", value)
    for call in store.counter("c").add, store.counter("c").get:
        with pytest.raises(InvalidArgumentError, match="the key b'c' is no counter"):
            await call()
    await store.counter("c").set(3)
    assert await store.counter("c").add() == 4


@pytest.mark.parametrize("arguments", [{"amount": 1.5}, {"amount": True}, {"at_least": 2, "at_most": 1}])
async def test_bad_arguments_are_refused(store, arguments) -> None:
    with pytest.raises(InvalidArgumentError, match=[*arguments][-1]):
        await store.counter("c").add(**arguments)


async def test_a_counter_is_a_part_of_together(store) -> None:
    async def order(t: raftstate.AsyncTogether) -> raftstate.AsyncCounter:
        await t.put("order", b"%d" % await t.counter("orders").add())
        await t.counter("credits").add(-1, at_least=0)
        return t.counter("orders")

    await store.counter("credits").set(1)
    orders = await store.together(order)
    with pytest.raises(ConflictError):
        await store.together(order)
    assert ((await store.get("order")).value, await orders.add()) == (b"1", 2)


async def test_a_client_remembers_only_so_many_keys(store, monkeypatch) -> None:
    monkeypatch.setattr(writer, "KEYS_REMEMBERED_MAX", 3)
    await asyncio.gather(*(store.counter(f"c{number}").add() for number in range(10)))
    writers = store._connected().writers
    await until_async(lambda: not writers._running)
    assert len(writers._seen) == 3


@pytest.mark.gate
async def test_a_distant_client_does_not_starve_beside_a_busy_one(store, other, monkeypatch) -> None:
    monkeypatch.setattr(fairness, "BUSY_WRITES_PER_S", 0)
    monkeypatch.setattr(fairness, "PAUSE_S_MAX", 30)

    async def count() -> None:
        while True:
            await store.counter("c").add()

    async def travel(send):
        """Arrive only after another write, unless the other client pauses."""
        before = await other.counter("c").get()

        async def may_arrive() -> bool:
            return await other.counter("c").get() != before or not await _has_no_lease(other)

        await until_async(may_arrive)
        await asyncio.sleep(0.05)
        return await send()

    busy = asyncio.create_task(count())
    try:
        with around_transactions(other, travel):
            await other.counter("c").add(1_000_000, timeout=30)
    finally:
        busy.cancel()
        await asyncio.wait([busy])
    await until_async(lambda: _has_no_lease(other))


async def _has_no_lease(store: raftstate.AsyncClient) -> bool:
    return not await store.leases()
