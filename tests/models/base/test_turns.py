"""Callers of one client take turns on a key."""

from __future__ import annotations

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftstate
from raftstate.models.base import turns
from tests.client.shared.writes import around_transactions
from tests.support.costs import counting
from tests.support.waiting import until, until_async

CALLERS = 16


@pytest.fixture(autouse=True)
def _long_turns(monkeypatch: pytest.MonkeyPatch):
    """No stall of the machine ends a turn. And each test leaves no line behind."""
    monkeypatch.setattr(turns, "TURN_S", 600)
    yield
    until(lambda: not turns._lines)


async def spend(t: raftstate.AsyncTogether, *keys: str) -> None:
    for key in keys:
        await t.counter(key).add()


async def test_together_takes_turns_on_whichever_key_is_shared(store) -> None:
    await store.together(lambda t: spend(t, "warm"))
    with counting(store) as cost:
        calls = (store.together(lambda t, n=n: spend(t, f"own/{n}", "shared")) for n in range(CALLERS))
        await asyncio.gather(*calls)
    assert (await store.counter("shared").get(), cost.writes < 2 * CALLERS) == (CALLERS, True)


async def test_together_takes_turns_on_a_range(store) -> None:
    async def book(t: raftstate.AsyncTogether) -> None:
        await t.put(f"seats/{(await t.range(prefix='seats/')).count}", b"")

    await store.together(book)
    with counting(store) as cost:
        await asyncio.gather(*(store.together(book) for _ in range(CALLERS)))
    assert ((await store.range(prefix="seats/")).count, cost.writes < 2 * CALLERS) == (CALLERS + 1, True)


async def test_calls_with_several_keys_never_wait_for_each_other(store) -> None:
    pairs = [random.Random(seed).sample("abcd", 2) for seed in range(CALLERS)]
    await asyncio.gather(*(store.together(lambda t, keys=keys: spend(t, *keys)) for keys in pairs))
    assert sum([await store.counter(key).get() for key in "abcd"]) == 2 * CALLERS


def test_threads_take_turns_and_one_that_raises_passes_its_turn_on(store: raftstate.Client) -> None:
    def call(number: int) -> None:
        runs = []

        def function(t: raftstate.Together) -> None:
            runs.append(t.counter("c").add())
            if len(runs) == 2 and number % 2:
                raise KeyError

        store.together(function)

    store.together(lambda t: t.put("warm", b""))
    with counting(store) as cost, ThreadPoolExecutor(CALLERS) as pool:
        errors = [each.exception() for each in [pool.submit(call, n) for n in range(CALLERS)]]
    assert (store.counter("c").get(), cost.writes < 2 * CALLERS) == (errors.count(None), True)


async def test_appends_to_a_chat_take_turns(store) -> None:
    await store.conversation("c").append("first")
    with counting(store) as cost:
        await asyncio.gather(*(store.conversation("c").append(number) for number in range(CALLERS)))
    assert (await store.conversation("c").length(), cost.writes < 2 * CALLERS) == (CALLERS + 1, True)


async def test_saves_of_a_session_take_turns(store) -> None:
    async with store.session() as first:
        first["visits"] = 0

    async def visit() -> None:
        async with store.session(first.id) as session:
            session["visits"] += 1

    with counting(store) as cost:
        await asyncio.gather(*(visit() for _ in range(CALLERS)))
    async with store.session(first.id) as session:
        assert (session["visits"], cost.writes < 1.5 * CALLERS) == (CALLERS, True)


class Holder:
    """A function of `together` that loses once, and so has the turn when it runs `meanwhile`."""

    def __init__(self, store: raftstate.AsyncClient, meanwhile) -> None:
        self.runs = 0
        self._store = store
        self._meanwhile = meanwhile

    async def __call__(self, t: raftstate.AsyncTogether) -> None:
        await spend(t, "c")
        self.runs += 1
        if self.runs == 1:
            await self._store.put("c", b"100")
        elif self.runs == 2:
            await self._meanwhile()


async def test_a_nested_call_takes_no_turn(store) -> None:
    await store.together(Holder(store, lambda: store.together(lambda t: spend(t, "c"))))
    assert await store.counter("c").get() == 102


async def test_a_wait_for_a_turn_ends_with_the_timeout_or_a_cancel(store) -> None:
    released = asyncio.Event()
    holder = Holder(store, released.wait)
    holding = asyncio.create_task(store.together(holder))
    await until_async(lambda: holder.runs == 2)
    cancelled, patient = (asyncio.create_task(store.together(lambda t: spend(t, "c"))) for _ in range(2))
    await until_async(lambda: [*map(len, turns._lines.values())] == [3])
    cancelled.cancel()
    with pytest.raises(raftstate.DeadlineError):
        await store.together(lambda t: spend(t, "c"), timeout=0.2)
    released.set()
    await asyncio.gather(holding, patient)
    assert await store.counter("c").get() == 102


async def test_nobody_waits_long_for_a_slow_function(store, monkeypatch) -> None:
    monkeypatch.setattr(turns, "TURN_S", 0.2)
    released = asyncio.Event()
    holder = Holder(store, released.wait)
    holding = asyncio.create_task(store.together(holder))
    await until_async(lambda: holder.runs == 2)
    await asyncio.gather(*(store.together(lambda t: spend(t, "c")) for _ in range(3)))
    released.set()
    await holding
    assert await store.counter("c").get() == 104


@pytest.mark.parametrize("is_silent", [True, False])
async def test_in_an_outage_callers_do_not_try_one_after_another(store, monkeypatch, is_silent: bool) -> None:
    await store.together(lambda t: spend(t, "c"))
    monkeypatch.setattr(turns, "TURN_S", 0.01 if is_silent else 600)
    everybody = asyncio.Barrier(CALLERS - 1)
    sent = []

    async def fail(_) -> None:
        monkeypatch.setattr(turns, "TURN_S", 600)
        sent.append(None)
        if len(sent) > 1:
            await everybody.wait()
        elif is_silent:
            await until_async(lambda: len(sent) == CALLERS)
        else:
            await until_async(lambda: [*map(len, turns._lines.values())] == [CALLERS])
        raise raftstate.NoLeaderError("out of reach")

    prepared = asyncio.Barrier(CALLERS)
    runs = []

    async def call(t: raftstate.AsyncTogether) -> None:
        await spend(t, "c")
        runs.append(t)
        if len(runs) <= CALLERS:
            await prepared.wait()

    with around_transactions(store, fail):
        calls = asyncio.gather(*(store.together(call) for _ in range(CALLERS)), return_exceptions=True)
        assert {*map(type, await asyncio.wait_for(calls, 10))} == {raftstate.NoLeaderError}
