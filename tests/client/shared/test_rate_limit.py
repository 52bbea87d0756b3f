"""Rate limits, by a clock that the tests set."""

from __future__ import annotations

import asyncio
import json
import random
from datetime import timedelta
from types import SimpleNamespace

import pytest

import raftstate
from raftstate import InvalidArgumentError, RateLimitResult
from raftstate.protocol.clocks import Clocks
from tests.support.costs import counting


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    now = SimpleNamespace(ms=1_000_000)
    monkeypatch.setattr(Clocks, "store_ms", lambda _: now.ms)
    return now


def test_a_bucket_fills_evenly(store: raftstate.Client, clock) -> None:
    limit = store.rate_limit("rate/acme", 600, per=timedelta(minutes=1))
    assert limit.take(cost=598) == RateLimitResult(True, 2, 0)
    assert json.loads(store.get("rate/acme").value) == {"tokens": 2, "at_ms": 1_000_000}
    refused = limit.take(cost=5)
    assert (bool(refused), refused) == (False, RateLimitResult(False, 2, 0.3))
    clock.ms += 299
    assert not limit.take(cost=5)
    clock.ms += 1
    assert limit.take(cost=5)
    clock.ms += 3_600_000
    assert limit.take(cost=0) == RateLimitResult(True, 600, 0)
    assert store.rate_limit("rate/acme", 10, per=1).take().remaining == 9
    assert (limit.delete(), limit.take().remaining) == (True, 599)


@pytest.mark.parametrize(("size", "per_s"), [(1, 3_600), (1, 7), (3, 10), (7, 0.3)])
async def test_tokens_are_there_on_time(store, clock, size: int, per_s: float) -> None:
    limit = store.rate_limit("r", size, per=per_s)
    assert await limit.take(size)
    assert (await limit.take(size)).retry_after == per_s
    clock.ms += round(1_000 * per_s)
    assert await limit.take(size)
    for _ in range(10):
        clock.ms += round(1_000 * (await limit.take()).retry_after)
        assert await limit.take()


async def test_two_clients_share_the_tokens_and_a_refusal_writes_nothing(store, other, clock) -> None:
    takes = [client.rate_limit("r", 25, per=600).take() for client in [store, other] * 20]
    assert sum(map(bool, await asyncio.gather(*takes))) == 25
    await store.rate_limit("r", 25, per=600).take()
    with counting(store) as cost:
        assert not any(await asyncio.gather(*(store.rate_limit("r", 25, per=600).take() for _ in range(20))))
    assert (cost.reads, cost.writes) == (1, 0)


@pytest.mark.parametrize("per_s", [0.01, 600, 86_400])
async def test_the_key_outlives_the_filling_of_its_bucket_and_little_more(store, per_s: float) -> None:
    limit = store.rate_limit("r", 5, per=per_s)
    await limit.take()
    pair = await store.get("r")
    if pair is not None or per_s > 1:  # the machine may stall for as long as the shortest one lives
        assert per_s <= (await store.lease(id=pair.lease).time_to_live()).ttl_s <= 1.1 * per_s + 3


async def test_no_time_is_credited_twice_though_clocks_differ(store, clock) -> None:
    chance = random.Random(5)
    limit = store.rate_limit("r", 10, per=100)
    taken = 0
    for second in range(100):
        clock.ms = 1_000 * (second + chance.choice([0, 20]))
        result = await limit.take(cost=2)
        taken += 2 * result.allowed
        assert result.retry_after <= 101
    assert 18 <= taken <= 10 + 12


@pytest.mark.parametrize("value", [b"5", b'{"tokens": -1, "at_ms": 0}', b'{"name": "ann"}', b'"\xff"'])
async def test_another_value_is_no_rate_limit(store, value: bytes) -> None:
    await store.put("r", value)
    with pytest.raises(InvalidArgumentError, match="the key b'r' is no rate limit"):
        await store.rate_limit("r", 5, per=1).take()
    assert (await store.get("r")).value == value


@pytest.mark.parametrize(
    ("limit", "per", "cost", "field"),
    [
        (0, 1, 1, "limit"),
        (5, 0, 1, "per"),
        (5, float("nan"), 1, "per"),
        (5, 1, 6, "cost"),
        (5, 1, -1, "cost"),
    ],
)
async def test_bad_arguments_are_refused(store, limit, per, cost, field: str) -> None:
    with pytest.raises(InvalidArgumentError, match=f"^{field} must be"):
        await store.rate_limit("r", limit, per=per).take(cost)


async def test_the_numbers_of_a_session_are_plain_numbers_here(store) -> None:
    async with store.session() as session:
        session["plan"] = {"limit": 5, "cost": 2}
    async with store.session(session.id) as session:
        plan = session["plan"]
        assert (await store.rate_limit("r", plan["limit"], per=600).take(plan["cost"])).remaining == 3
        assert type(await store.counter("c").add(plan["cost"])) is int
