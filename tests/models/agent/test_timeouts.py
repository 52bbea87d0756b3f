"""Tests the timeouts of agents' states, and the jobs that transitions start and wake."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import raftstate
from raftstate.client.api.models.models import ModelCalls
from raftstate.encryption import key_rows, managing
from raftstate.errors import ConfigError, ConflictError, InvalidArgumentError, PermissionDeniedError
from raftstate.models.agent.rows import AgentRows
from raftstate.models.agent.timeouts import fire_timeouts, keep_firing
from raftstate.models.base.middleware import MiddlewareStore, send
from tests.models.memory_store import MemoryStore
from tests.models.older import Clock
from tests.support.waiting import until_async

STATES = {"new": {"ask": "asking"}, "asking": {"yes": "done", "nudge": "asking", "late": "done"}, "done": {}}


class Store(MemoryStore, ModelCalls):
    pass


async def asking(store: Any, seconds: float = 60, **more: Any) -> Any:
    agent = store.agent("a", states=STATES, timeouts={"asking": (seconds, "late")}, **more)
    await agent.send("ask", {"number": 7})
    return agent


async def story(store: Any) -> list[tuple[str, str | None, bool]]:
    return [(each.event, each.by, each.error is None) for each in await store.agent("a").history()]


async def test_a_late_event_never_overtakes_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    store, clock = Store(), Clock(monkeypatch)
    await asking(store)
    clock.tick(59)
    nudged = await store.agent("a").send("nudge")  # a program that declares nothing keeps the timeout
    assert ((await store.agent("a").status()).timeout_at - nudged.at).total_seconds() == 60
    clock.tick(60)
    with pytest.raises(ConflictError, match="its state 'done' allows no event"):
        await store.agent("a").send("yes")
    assert (await story(store))[2:] == [("late", "timeout", True), ("yes", None, False)]


async def test_all_who_look_at_once_fire_a_timeout_once(monkeypatch: pytest.MonkeyPatch) -> None:
    store, clock = Store(), Clock(monkeypatch)
    await asking(store, starts={"late": "mail"})
    clock.tick(60)

    async def listed() -> list[str]:
        return [each.name async for each in store.agents(state="done")]

    found = await asyncio.gather(store.agent("a").state(), listed(), fire_timeouts(store, None))
    assert (found, await story(store)) == (
        ["done", ["a"], None],
        [("ask", None, True), ("late", "timeout", True)],
    )
    assert len([job async for job in store.queue("mail").jobs()]) == 1


async def test_a_worker_fires_a_timeout_and_gets_its_job(store: raftstate.AsyncClient) -> None:
    await asking(store, 0.05, starts={"late": "mail"}, owner="ann")
    got: asyncio.Queue[Any] = asyncio.Queue()
    async with store.queue("mail").worker(lambda job: got.put((job.owner, job.data))):
        assert await got.get() == (
            "ann",
            {"agent": "a", "event": "late", "state": "done", "data": {"number": 7}},
        )


@pytest.mark.parametrize("error", [PermissionDeniedError, ConfigError])
async def test_a_timeout_that_a_worker_may_not_fire_is_logged_and_stops_no_other(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, error: type[Exception]
) -> None:
    store, clock = Store(), Clock(monkeypatch)

    async def refuse_payroll(change: Any, otherwise: Any, timeout: Any) -> Any:
        if any(b"payroll" in each.key for each in change.operations):
            raise error("no right or key for payroll")
        return await send(store, change, timeout, otherwise)

    monkeypatch.setattr("raftstate.models.agent.timeouts.LOOK_S", 0.01)
    monkeypatch.setattr("raftstate.models.base.names._BATCH_ITEMS", 1)
    await asking(store, starts={"late": "payroll"})
    await store.agent("b", states=STATES, timeouts={"asking": (90, "late")}, starts={"late": "mail"}).send(
        "ask"
    )
    clock.tick(60)
    firing = asyncio.create_task(keep_firing(MiddlewareStore(store, refuse_payroll)))
    await until_async(lambda: firing.done() or "no right or key for payroll" in caplog.text)
    assert not firing.done()
    clock.tick(30)
    while not [job async for job in store.queue("mail").jobs()]:  # noqa: ASYNC110 - it has no event
        await asyncio.sleep(0.01)
    firing.cancel()
    assert [job async for job in store.queue("payroll").jobs()] == []


async def test_an_owners_missing_key_keeps_no_other_agent_from_its_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, masters = f"sqlite:///{tmp_path}/state.db", {"old": b"o" * 32, "new": b"n" * 32}
    both, renew, clock = raftstate.Keyring(masters.get, "old"), managing._renew, Clock(monkeypatch)

    async def renew_all_but_anns(keys: Any, row: Any, master: Any) -> bool:
        stored, *_ = await key_rows.unwrap(both, row, key_rows.StoredKey)
        return stored.owner != "ann" and await renew(keys, row, master)

    monkeypatch.setattr(managing, "_renew", renew_all_but_anns)
    async with raftstate.connect_async(url, keys=both) as store:
        for name in ("ann", "bob"):
            await store.agent(name, states=STATES, timeouts={"asking": (60, "late")}, owner=name).send("ask")
        await managing.rotate(store.encryption, "new", lambda done: None)
    clock.tick(61)
    del masters["old"]
    async with raftstate.connect_async(url, keys=raftstate.Keyring(masters.get, "new")) as store:
        with pytest.raises(ConfigError):
            await fire_timeouts(store, None)
        assert [agent.name async for agent in store.agents(owner="bob", state="done")] == ["bob"]


@pytest.mark.gate
async def test_a_transition_wakes_a_job_in_its_commit(store: raftstate.AsyncClient) -> None:
    async def order(job: Any) -> Any:
        return (await job.receive("answer"))["event"]

    orders = store.queue("orders")
    job = await orders.add(id="order-7")
    agent = await asking(store, wakes=dict.fromkeys(("yes", "nudge"), ("orders", "order-7", "answer")))
    await orders.work(order, until_empty=True)
    before = (await store.range(limit=1)).revision
    await store.agent("a").send("nudge")
    assert (await store.range(limit=1)).revision == before + 1
    await orders.work(order, until_empty=True)
    assert await job.result() == "nudge"
    assert (await agent.send("yes")).target == "done"  # though the job has ended


async def test_a_refused_or_repeated_event_starts_no_job() -> None:
    store = Store()
    agent = await asking(store, starts={"yes": "mail", "ask": "other"})
    with pytest.raises(ConflictError):
        await agent.send("ask")
    for _ in range(2):
        await agent.send("yes", id="click")
    assert [len([job async for job in store.queue(name).jobs()]) for name in ("mail", "other")] == [1, 1]


async def test_a_timeout_that_its_record_lacks_leaves_no_row(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store, clock = Store(), Clock(monkeypatch)
    await asking(store)
    rows = AgentRows(store)
    older = replace(await rows.stored("a"), timeouts={})
    await store.txn().then(*rows.change(older, older).operations).commit()
    clock.tick(60)
    await fire_timeouts(store, None)
    assert await store.agent("a").state() == "asking"
    assert not any(key.startswith(rows.key("timeout")) for key in store.rows)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"timeouts": {"new": (1, "late")}}, "the table has no such event there"),
        ({"timeouts": {"asking": 5}}, "timeouts must be a dict like"),
        ({"timeouts": {"asking": (0, "late")}}, "at least 1 ms"),
        ({"starts": {"never": "mail"}}, "which no state has"),
        ({"wakes": {"yes": "orders"}}, "wakes must be a dict like"),
        ({"starts": {"yes": "mail"}, "states": None}, "needs states="),
    ],
)
def test_bad_declarations_are_refused(arguments: Any, message: str) -> None:
    with pytest.raises(InvalidArgumentError, match=message):
        Store().agent("a", **{"states": STATES} | arguments)
