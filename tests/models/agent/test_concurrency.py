"""Agents: calls that meet, and programs of two versions."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import pytest

import raftstate
from raftstate.errors import ConflictError, FailedPreconditionError
from raftstate.models import AsyncAgent
from raftstate.models.agent.data import DATA_BYTES_MAX
from raftstate.models.agent.rows import AgentRows, clear_agents
from raftstate.models.base.log.log import APPEND_MAX, Log
from tests.models import engines
from tests.models.agent.agents import GIVER, STATES, names
from tests.models.memory_store import MemoryStore, StoppedError
from tests.models.queue import queues
from tests.support.etcd_server import needs_etcd

clock, shared_url = queues.clock, engines.shared_url

TICKING = {"on": {"tick": "on", "stop": "off"}, "off": {}}


def once_after(monkeypatch, owner, name, meanwhile):
    """Run `meanwhile` when the next call of a method has its result."""
    method = getattr(owner, name)

    async def call(*arguments, **others):
        monkeypatch.setattr(owner, name, method)
        result = await method(*arguments, **others)
        await meanwhile()
        return result

    monkeypatch.setattr(owner, name, call)


@pytest.mark.parametrize(
    ("filters", "event", "found"),
    [
        ({}, "tick", ["a"]),
        ({}, "stop", ["a"]),
        ({"state": "on", "owner": "ann"}, "tick", ["a"]),
        ({"state": "on"}, "stop", []),
        ({"idle": 5}, "tick", []),
    ],
)
async def test_a_list_has_an_agent_that_gets_an_event_meanwhile(filters, event, found, clock, monkeypatch):
    store = MemoryStore()
    agent = AsyncAgent(store, "a", states=TICKING, owner="ann")
    await agent.declare()
    clock.now_s += 10
    once_after(monkeypatch, store, "range", lambda: agent.send(event))
    assert await names(store, **filters) == found


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(5))
async def test_back_finds_its_place_while_events_arrive(seed):
    store, draw = MemoryStore(), random.Random(seed)
    store.turns = lambda: draw.choice([1, 1, 1, 60])

    async def work():
        agent = AsyncAgent(store, "a", states=TICKING)
        for _ in range(15):
            await agent.send("tick")
            await agent.back()

    await asyncio.gather(work(), work(), work())
    assert len(await AsyncAgent(store, "a").history()) == 90


async def test_a_slow_delete_leaves_a_later_one_for_upkeep(monkeypatch):
    store = MemoryStore()
    agent = AsyncAgent(store, "a", states=TICKING)

    async def stop(*_, **__):
        raise StoppedError

    async def begin_anew_and_die_in_a_delete():
        await agent.send("tick")
        with monkeypatch.context() as dying:
            dying.setattr(Log, "clean", stop)
            with pytest.raises(StoppedError):
                await agent.delete()

    await agent.send("tick")
    once_after(monkeypatch, Log, "clean", begin_anew_and_die_in_a_delete)
    assert await AsyncAgent(store, "a").delete()
    await clear_agents(store, None)
    assert store.rows == {}


@pytest.mark.parametrize("seed", range(10))
async def test_senders_hand_overs_and_deletes_leave_whole_agents(seed):
    store, draw = MemoryStore(), random.Random(seed)
    store.turns = lambda: draw.choice([1, 1, 2, 30])

    async def work():
        for _ in range(15):
            one, other = (AsyncAgent(store, name, states=STATES) for name in draw.sample("ab", 2))
            with suppress(ConflictError):
                match draw.randrange(4):
                    case 0:
                        await one.delete()
                    case 1:
                        await one.hand_over(other)
                    case _:
                        await one.send(draw.choice(["invoice", "paid"]), id=draw.choice([None, "x"]))

    await asyncio.gather(work(), work(), work())
    for name in await names(store):
        agent, state = AsyncAgent(store, name), "idle"
        for each in await agent.history():
            assert each.source == state
            state = each.target
        assert await agent.state() == state
        await agent.delete()
    assert store.rows == {}


@pytest.mark.gate
async def test_together_begins_anew_after_a_long_history_has_expired(url, clock):
    async with raftstate.connect_async(url, timeout=60) as store:
        await store.agent("a", states=TICKING, keep=60).send("tick")
        for _ in range(12):  # more rows than one commit can delete
            await AgentRows(store).log("a").append([(None, b"")] * APPEND_MAX)
        clock.now_s += 60
        done = await store.together(lambda t: t.agent("a", states=TICKING).send("tick"))
        assert (done.position, len(await store.agent("a").history())) == (1, 1)
        await store.agent("a").delete()
        assert (await store.range(prefix=b"\x07log\x00")).kvs == ()


@pytest.mark.slow
@pytest.mark.parametrize(
    "shared_url", ["embedded", pytest.param("etcd", marks=[pytest.mark.processes, needs_etcd])], indirect=True
)
async def test_the_largest_hand_over_fits_into_one_commit(shared_url):
    states = {f"{number:0150}": {} for number in range(205)}
    async with raftstate.connect_async(shared_url, timeout=60) as store:
        await store.conversation("chat", owner="ann", keep=60).append("hello")
        one, other = (store.agent(name, states=states, owner="ann", keep=60) for name in "ab")
        data, text = "x" * (DATA_BYTES_MAX - 5), "\N{SNOWMAN}" * 2_000
        await other.hand_over(one, data=data)
        await one.hand_over(other, context="chat", data=data, id=text, by=text, why=text)
        assert await other.data() == data
        assert [await agent.delete() for agent in (one, other)] == [True, True]


@pytest.mark.parametrize("first", ["old", "new"])
async def test_each_version_of_a_program_follows_its_own_table(first):
    store = MemoryStore()
    newer = {**STATES, "busy": {"paid": "idle", "cancel": "cancelled"}, "cancelled": {"undo": "busy"}}
    old, new = AsyncAgent(store, "a", states=STATES), AsyncAgent(store, "a", states=newer)
    await (old if first == "old" else new).declare()
    await old.send("invoice")
    await new.send("cancel")
    for program in (old, AsyncAgent(store, "a", states=GIVER)):
        with pytest.raises(FailedPreconditionError, match="'cancelled', which this program's table lacks"):
            await program.send("undo")
    await AsyncAgent(store, "a").send("undo")  # by the table of the last write
    assert (await old.send("unsure")).target == "asks a human"
    assert (await new.status()).states == STATES
    with pytest.raises(ConflictError, match="can't go back to 'cancelled'"):
        await old.back("cancelled")
    assert (await new.back("cancelled")).target == "cancelled"
