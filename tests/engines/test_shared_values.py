"""Counters, rate limits and typed mappings on every engine, and with encryption."""

from __future__ import annotations

import asyncio

import pytest

import raftstate
from tests.models.engines import engines  # noqa: F401 - a fixture
from tests.support.clocks import DAY_S
from tests.support.etcd_server import needs_etcd
from tests.support.postgres_server import ON_POSTGRES
from tests.support.stores import emptied

KEYS = raftstate.Keyring(lambda name: bytes(range(32)), "k1")
WITH_OWN_CLOCK = [
    pytest.param("process", marks=[pytest.mark.processes, pytest.mark.gate]),
    pytest.param("etcd", marks=[pytest.mark.processes, pytest.mark.gate, needs_etcd]),
    pytest.param("postgres", marks=ON_POSTGRES),
]


@pytest.fixture(
    params=[
        *(pytest.param(kind, marks=pytest.mark.gate) for kind in ("embedded", "encrypted")),
        *WITH_OWN_CLOCK,
    ]
)
def url(request, connect_options, tmp_path):
    if request.param == "postgres":
        return request.getfixturevalue("postgres").new_url()
    if request.param == "encrypted":
        connect_options["keys"] = KEYS
        return f"embedded:{tmp_path}"
    return emptied(request.getfixturevalue("engines").url(request.param))


async def test_two_clients_share_each_value_exactly(store, url, connect_options) -> None:
    await store.put("begun", b"")
    async with raftstate.connect_async(url, **connect_options) as other:
        clients = [store, other] * 10
        totals = await asyncio.gather(*(client.counter("c").add() for client in clients))
        takes = await asyncio.gather(*(client.rate_limit("r", 15, per=DAY_S).take() for client in clients))
        updates = (client.mapping("m/", int).update("n", lambda n: n + 1, default=0) for client in clients)
        assert sorted(totals) == sorted(await asyncio.gather(*updates)) == [*range(1, 21)]
    assert sum(map(bool, takes)) == 15


@pytest.mark.parametrize("url", WITH_OWN_CLOCK, indirect=True)
def test_a_wrong_clock_neither_opens_a_rate_limit_nor_shuts_it(url, wrong_clock) -> None:
    def take(ahead_s: int) -> raftstate.RateLimitResult:
        with wrong_clock.shifted(ahead_s), raftstate.connect(url, timeout=60) as store:
            return store.rate_limit("r", 2, per=2_000).take()

    assert [bool(take(ahead_s)) for ahead_s in (-DAY_S, DAY_S)] == [True, True]
    for ahead_s in 0, 1_500, -DAY_S:
        assert 800 < take(ahead_s).retry_after <= 1_003


@pytest.mark.parametrize("url", [pytest.param("encrypted", marks=pytest.mark.gate)], indirect=True)
def test_a_value_keeps_its_owner_and_a_guess_does_not_bring_it_back(store: raftstate.Client) -> None:
    store.put("usage/ann", b"5", owner="ann")
    store.mapping("m/", int).put("ann", 5, owner="ann")
    assert store.counter("usage/ann").add() == store.mapping("m/", int).update("ann", lambda n: n + 1) == 6
    assert store.get("usage/ann").owner == store.get("m/ann").owner == "ann"
    store.forget("ann", sweep=False)
    assert store.counter("usage/ann").add() == 1
    assert store.mapping("m/", int).update("ann", lambda n: n + 1, default=0) == 1
