"""Typed mappings, and their mirrors."""

from __future__ import annotations

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

import raftstate
from raftstate import InvalidArgumentError, NotFoundError
from raftstate.client.shared import writer
from tests.client.shared.writes import around_transactions
from tests.support.costs import counting


@dataclass(frozen=True)
class Tenant:
    slots: int = 1


@dataclass
class Account:
    since: datetime
    id: UUID
    limit: Decimal
    days: set[date]
    secret: bytes
    by_year: dict[int, Tenant]
    tags: list[str] = field(default_factory=list)


@dataclass
class Cat:
    name: str


@dataclass
class Dog:
    name: str


ACCOUNT = Account(
    datetime(2027, 1, 2, tzinfo=UTC),
    UUID(int=7),
    Decimal("1.50"),
    {date(2027, 3, 4)},
    b"\xff",
    {2027: Tenant()},
)


def one_more(tenant: Tenant) -> Tenant:
    return replace(tenant, slots=tenant.slots + 1)


def test_values_are_json_under_their_keys(store: raftstate.Client) -> None:
    tenants = store.mapping("tenants/", Tenant)
    tenants.put("acme", Tenant(4))
    store.put("tenants/bücher", b'{"slots": 2}')
    store.put("tenants0", b"not of the mapping")
    assert json.loads(store.get("tenants/acme").value) == {"slots": 4}
    assert (tenants.get("acme"), tenants.get("none"), tenants.get("none", 5)) == (Tenant(4), None, 5)
    assert [*tenants.items()] == [("acme", Tenant(4)), ("bücher", Tenant(2))]
    assert (tenants.delete("acme"), tenants.delete("acme"), [*tenants.keys()]) == (True, False, ["bücher"])


@pytest.mark.parametrize(
    ("kind", "value"),
    [(Account, ACCOUNT), (Any, {"a": [1, None, 2.5]}), (Tenant | None, None), (tuple[int, str], (1, "a"))],
)
async def test_a_value_comes_back(store, kind, value) -> None:
    await store.mapping("m/", kind).put("x", value)
    assert await store.mapping("m/", kind).get("x", "missing") == value


async def test_a_time_keeps_its_hour_and_offset(store) -> None:
    noon = datetime(2027, 3, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))
    accounts = store.mapping("a/", Account)
    await accounts.put("acme", replace(ACCOUNT, since=noon))
    await accounts.update("acme", lambda account: replace(account, tags=["new"]))
    assert (await accounts.get("acme")).since.isoformat() == noon.isoformat()


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Tenant, Tenant("four")),
        (Tenant, Cat("Tom")),
        (Cat | Dog, Dog("Rex")),
        (float, float("nan")),
        (Any, {1: "one"}),
        (Any, b"bytes"),
        (Any, Tenant()),
    ],
)
async def test_a_value_that_would_not_come_back_is_refused(store, kind, value) -> None:
    with pytest.raises(InvalidArgumentError, match="b'm/x'"):
        await store.mapping("m/", kind).put("x", value)
    assert await store.get("m/x") is None


@pytest.mark.parametrize("raw", [b"", b"{", b'{"slots": "4"}', b'{"slots": 4, "new": 1}', b"[" * 100_000])
def test_an_invalid_value_fails_its_own_key_alone(store: raftstate.Client, raw: bytes, caplog) -> None:
    tenants = store.mapping("t/", Tenant)
    store.put_many([("t/bad", raw), (b"t/\xff", b"{}"), ("t/good", b"{}")])
    good = {"good": Tenant(), "\udcff": Tenant()}
    with tenants.mirror() as live:
        for call in tenants.get, live.get, lambda name: tenants.update(name, one_more):
            with pytest.raises(InvalidArgumentError, match="the value of b't/bad'"):
                call("bad")
        assert dict(tenants.items()) == dict(live.items()) == good
        assert ("bad" in live, len(live), live["\udcff"]) == (True, 3, Tenant())
    assert "leaves out a value: the value of b't/bad'" in caplog.text
    assert store.get("t/bad").value == raw


def test_a_mirror_follows_and_its_values_cannot_be_spoiled(store: raftstate.Client) -> None:
    tenants, accounts = store.mapping("t/", Tenant), store.mapping("a/", Account)
    tenants.put("acme", Tenant(4))
    accounts.put("acme", ACCOUNT)
    with tenants.mirror() as live, accounts.mirror() as live_accounts:
        assert live["acme"] is live["acme"]
        live_accounts["acme"].tags.append("mine")
        assert live_accounts["acme"] == ACCOUNT
        seen = live.revision
        tenants.update("acme", one_more)
        live.wait_changed(seen)
        assert dict(live) == {"acme": Tenant(5)}
        tenants.delete("acme")
        live.sync()
        assert (live.get("acme"), "acme" in live, live.snapshot()) == (None, False, {})


@dataclass(unsafe_hash=True)
class Hashed:
    slots: int = 1


@dataclass(frozen=True)
class Tagged:
    tags: list[str] = field(default_factory=list, compare=False)


def test_a_mirror_copies_what_has_a_hash_but_can_change(store: raftstate.Client) -> None:
    store.put("t/acme", b"[[{}], {}]")
    for kind in tuple[tuple[Hashed], Tenant], tuple[tuple[Tenant], Tagged]:
        with store.mapping("t/", kind).mirror() as live:
            assert live["acme"] is not live["acme"]


async def test_updates_share_a_write_and_one_that_raises_fails_alone(store) -> None:
    tenants = store.mapping("t/", Tenant)
    with pytest.raises(NotFoundError, match="default="):
        await tenants.update("acme", one_more)

    async def slowly(tenant: Tenant) -> Tenant:
        await asyncio.sleep(0)
        return one_more(tenant)

    functions = [one_more, lambda _: 1 / 0, slowly, lambda _: Cat("Tom"), one_more]
    with counting(store) as cost:
        updates = (tenants.update("acme", each, default=Tenant(0)) for each in functions)
        first, zero, second, cat, third = await asyncio.gather(*updates, return_exceptions=True)
    assert (first, second, third) == (Tenant(1), Tenant(2), Tenant(3))
    assert (type(zero), type(cat)) == (ZeroDivisionError, InvalidArgumentError)
    assert cost.writes <= 3  # 1, unless the machine stalls during the functions
    with counting(store) as cost:
        assert await tenants.update("acme", lambda tenant: tenant) == Tenant(3)
    assert cost.writes == 0


async def test_a_function_gets_no_value_from_long_ago(store, other) -> None:
    await store.mapping("t/", Tenant).update("acme", one_more, default=Tenant())
    await other.mapping("t/", Tenant).put("acme", Tenant(7))
    seen = []
    await store.mapping("t/", Tenant).update("acme", lambda tenant: seen.append(tenant) or one_more(tenant))
    assert seen == [Tenant(7)]


async def test_a_slow_function_does_not_hold_its_turn(store, monkeypatch) -> None:
    monkeypatch.setattr(writer, "TURN_S", 0.01)
    tenants = store.mapping("t/", Tenant)
    await tenants.put("acme", Tenant(0))
    seen = []

    async def nesting(tenant: Tenant) -> Tenant:
        seen.append(tenant.slots)
        if not tenant.slots:
            await tenants.update("acme", one_more)
        await asyncio.sleep(0.03)
        return Tenant(tenant.slots + 10)

    assert (await tenants.update("acme", nesting), seen) == (Tenant(11), [0, 1])


async def test_many_slow_functions_hold_the_others_up_only_once(store, monkeypatch) -> None:
    monkeypatch.setattr(writer, "TURN_S", 0.01)
    tenants = store.mapping("t/", Tenant)
    await tenants.put("acme", Tenant(0))
    released = asyncio.Event()

    async def slowly(tenant: Tenant) -> Tenant:
        monkeypatch.setattr(writer, "TURN_S", 600)
        await released.wait()
        return one_more(tenant)

    slow = [asyncio.create_task(tenants.update("acme", slowly)) for _ in range(3)]
    await asyncio.sleep(0)
    assert await tenants.update("acme", one_more) == Tenant(1)
    released.set()
    assert sorted(each.slots for each in await asyncio.gather(*slow)) == [2, 3, 4]


async def test_nobody_waits_for_a_function_that_was_slow_before(store, monkeypatch) -> None:
    monkeypatch.setattr(writer, "TURN_S", 0.01)
    tenants = store.mapping("t/", Tenant)
    await tenants.put("acme", Tenant(0))

    async def slowly(tenant: Tenant) -> Tenant:
        if tenant.slots < 2:
            await tenants.update("acme", one_more)
        if not tenant.slots:
            await asyncio.sleep(0.02)
            asyncio.current_task().add_done_callback(lambda _: monkeypatch.setattr(writer, "TURN_S", 600))
        return Tenant(tenant.slots + 10)

    assert await tenants.update("acme", slowly) == Tenant(12)


async def test_a_function_that_meets_a_cancelled_future_fails_alone(store) -> None:
    tenants = store.mapping("t/", Tenant)
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    functions = one_more, lambda _: future.result(), one_more
    updates = (tenants.update("acme", each, default=Tenant(0)) for each in functions)
    first, cancelled, second = await asyncio.gather(*updates, return_exceptions=True)
    assert (first, type(cancelled), second) == (Tenant(1), asyncio.CancelledError, Tenant(2))


async def test_a_caller_that_leaves_during_a_round_is_not_applied(store) -> None:
    tenants = store.mapping("t/", Tenant)
    await tenants.put("acme", Tenant(0))

    async def cancelling(tenant: Tenant) -> Tenant:
        first.cancel()
        return Tenant(tenant.slots + 10)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(writer, "_EDITS_S_MAX", 60)
        first = asyncio.create_task(tenants.update("acme", one_more))
        assert await asyncio.create_task(tenants.update("acme", cancelling)) == Tenant(10)


async def test_a_value_that_the_store_refuses_fails_its_caller_alone(store, monkeypatch) -> None:
    monkeypatch.setattr(writer, "_EDITS_S_MAX", 60)
    words = store.mapping("w/", list[str])
    made = []

    async def refuse_long_ones(send):
        if "long" in made[-1]:
            raise InvalidArgumentError("too large")
        return await send()

    def adding(word: str):
        return words.update("x", lambda old: made.append([*old, word]) or made[-1], default=[])

    with around_transactions(store, refuse_long_ones):
        outcomes = await asyncio.gather(*map(adding, ["a", "long", "b"]), return_exceptions=True)
    assert (outcomes[0], type(outcomes[1]), outcomes[2]) == (["a"], InvalidArgumentError, ["a", "b"])


def test_a_function_runs_on_its_callers_thread_and_may_use_the_client(store: raftstate.Client) -> None:
    tenants = store.mapping("t/", Tenant)
    store.put("step", b"1")

    def update(_: int) -> int:
        thread = threading.get_ident()

        def step(tenant: Tenant) -> Tenant:
            assert threading.get_ident() == thread
            return Tenant(tenant.slots + int(store.get("step").value))

        return tenants.update("acme", step, default=Tenant(0)).slots

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(update, range(20))) == [*range(1, 21)]


@pytest.mark.parametrize("error", [KeyboardInterrupt, KeyError])
def test_a_function_that_is_interrupted_changes_nothing(store: raftstate.Client, error) -> None:
    def fail(_: Tenant) -> Tenant:
        raise error

    tenants = store.mapping("t/", Tenant)
    with pytest.raises(error):
        tenants.update("acme", fail, default=Tenant())
    assert tenants.update("acme", one_more, default=Tenant(0)) == Tenant(1)


def test_a_mapping_is_a_part_of_together(store: raftstate.Client) -> None:
    def move(t: raftstate.Together) -> dict[str, Tenant]:
        tenants = t.mapping("t/", Tenant)
        tenants.put("new", tenants.update("old", one_more))
        tenants.delete("old")
        assert store.get("t/new") is None
        return dict(tenants.items())

    store.mapping("t/", Tenant).put("old", Tenant(1))
    assert store.together(move) == dict(store.mapping("t/", Tenant).items()) == {"new": Tenant(2)}
