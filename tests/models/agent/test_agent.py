"""Agents: tables, types, hand-overs, and what two workers and crashes do to them."""

from __future__ import annotations

import asyncio
import enum
import itertools
import random
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from unittest.mock import patch

import msgspec
import pydantic
import pytest

import raftstate
from raftstate.errors import (
    ConflictError,
    FailedPreconditionError,
    IndefiniteError,
    InvalidArgumentError,
    OutOfRangeError,
)
from raftstate.models import AsyncAgent, AsyncConversation, StateStats
from raftstate.models.agent.agent import agents
from raftstate.models.agent.rows import clear_agents
from tests.models.agent.agents import GIVER, STATES, names
from tests.models.memory_store import MemoryStore, StoppedError
from tests.models.queue import queues

clock = queues.clock

TAKER = {"idle": {"take over": "busy"}, "busy": {}}


@dataclass
class Case:
    number: int
    note: str = None


class CaseStruct(msgspec.Struct):
    number: int
    note: str | None = None


class CaseModel(pydantic.BaseModel):
    number: int
    note: str | None = None


CASE_SCHEMA = {
    "type": "object",
    "properties": {"number": {"type": "integer"}, "note": {"type": ["string", "null"]}},
    "required": ["number"],
    "additionalProperties": False,
}


async def story(agent):
    return [(each.event, each.target if each.error is None else "refused") for each in await agent.history()]


@pytest.mark.gate
def test_the_first_lines_work_with_threads_and_in_one_commit(url, clock):
    with raftstate.connect(url, timeout=60) as store:
        chat = store.conversation("chat", owner="ann")
        chat.append("hello")
        agent = store.agent("billing-7", type=Case, states=STATES)
        agent.send("invoice", {"number": 7})
        agent.hand_over("refunds-3", context=chat)
        clock.now_s += 3_600
        for stuck in store.agents(state="busy", idle=timedelta(hours=1)):
            stuck.send("paid")
        assert (agent.state(), agent.data(), chat.assigned(), chat.owner()) == (
            "idle",
            Case(7),
            "refunds-3",
            "ann",
        )

        def both(t, event):
            t.conversation("chat").append("noted")
            t.agent("billing-7", type=Case).send("invoice", {"number": 8})
            t.agent("refunds-3", states=TAKER).hand_over(agent, context=chat)
            t.agent("billing-7").send(event)

        with pytest.raises(ConflictError, match="refuses 'approved'"):
            store.together(lambda t: both(t, "approved"))
        assert (agent.data(), len(agent.history()), chat.length(), chat.assigned()) == (
            Case(7),
            3,
            1,
            "refunds-3",
        )
        with agent.follow(after=3) as updates:
            store.together(lambda t: both(t, "unsure"))
            assert [updates.next(60).data.event for _ in range(3)] == ["invoice", "take over", "unsure"]
            assert (agent.data(), chat.length(), chat.assigned()) == (Case(8), 2, "billing-7")
            assert agent.delete()
            assert updates.next(60).kind == "deleted"


async def test_a_refusal_is_noted_and_leaves_the_agent_as_idle_as_it_was(clock):
    store = MemoryStore()
    agent = AsyncAgent(store, "a", states=STATES)
    await agent.send("invoice", {"number": 7})
    clock.now_s += 60
    with pytest.raises(
        ConflictError, match="refuses 'invoice': its state 'busy' allows only 'paid', 'unsure'"
    ):
        await agent.send("invoice", {"number": 8}, id="i", by="bob", why="again")
    [noted] = await agent.latest(1)
    assert (noted.position, noted.sent, noted.id, noted.by, noted.why) == (
        2,
        {"number": 8},
        "i",
        "bob",
        "again",
    )
    assert (await agent.data(), await names(store, idle=60)) == ({"number": 7}, ["a"])
    assert (await agent.allows("paid"), await agent.allows("invoice")) == (True, False)
    await agent.send("paid", after=1)
    with pytest.raises(ConflictError, match="accepted 'paid' at position 3, which is after 1"):
        await agent.send("invoice", after=1)
    assert (await agent.send("invoice", id="i")).new  # the refusal has not used the id up
    stats = await agent.stats()
    assert stats.states == {"busy": StateStats(1, 0, 60, 60), "idle": StateStats(0, 0, 0, 0)}
    assert (stats.transitions["idle", "invoice", "busy"], stats.refused, stats.invalid) == (2, 2, 0)


@pytest.mark.parametrize("kind", [Case, CaseStruct, CaseModel, CASE_SCHEMA], ids=lambda kind: str(kind)[-14:])
@pytest.mark.parametrize("knows_type", [True, False])
async def test_data_is_checked_also_by_programs_without_the_type(kind, knows_type):
    store = MemoryStore()
    typed = AsyncAgent(store, "a", states=STATES, type=kind)
    await typed.declare()
    agent = typed if knows_type else AsyncAgent(store, "a")
    for bad in ({"number": "seven"}, {"note": "no number"}, {"number": 7, "numbr": 7}, [7]):
        with pytest.raises(InvalidArgumentError, match="the data"):
            await agent.send("invoice", bad)
    await agent.send("invoice", {"number": 7, "note": None})
    await agent.send("unsure", {"note": "odd"})
    assert await typed.data() == (dict if kind is CASE_SCHEMA else kind)(number=7, note="odd")
    assert ((await agent.stats()).invalid, len(await agent.history())) == (4, 6)


class Step(enum.StrEnum):
    ON = "on"


@dataclass
class Price:
    amount: Decimal
    step: Step

    def __post_init__(self):
        if self.amount < 0:
            raise ValueError("a price can't be negative")


async def test_a_class_brings_its_own_values_and_checks():
    agent = AsyncAgent(MemoryStore(), "a", states={Step.ON: {Step.ON: Step.ON}}, type=Price)
    await agent.send(Step.ON, Price(Decimal(1), Step.ON))
    await agent.send("on", {"amount": Decimal("1.10")})
    with pytest.raises(InvalidArgumentError, match="not a valid Price: a price can't be negative"):
        await agent.send("on", {"amount": Decimal(-1)})
    assert await agent.data() == Price(Decimal("1.10"), Step.ON)


@dataclass
class Plan:
    due: datetime | None
    parts: list[Price | Case | CaseModel | Plan]


@pytest.mark.parametrize("knows_type", [True, False])
async def test_json_that_was_accepted_can_be_read_by_the_class(knows_type):
    store = MemoryStore()
    typed = AsyncAgent(store, "a", states={"on": {"set": "on"}}, type=Plan)
    await typed.send("set", Plan(datetime(2029, 1, 1), [Case(1)]))
    agent = typed if knows_type else AsyncAgent(store, "a")
    for bad in (
        {"due": "soon"},
        {"parts": [{"amount": "much", "step": "on"}]},
        {"parts": [{"amount": "1", "step": "x"}]},
    ):
        with pytest.raises(InvalidArgumentError, match="the data"):
            await agent.send("set", bad)
    with pytest.raises(InvalidArgumentError, match="fit `Case` and `CaseModel`"):
        await typed.send("set", {"parts": [{"due": "2030-01-01T00:00:00Z", "parts": [{"number": 2}]}]})
    price = {"amount": "2", "step": "on"}
    await agent.send("set", {"parts": [{"due": "2030-01-01T00:00:00Z", "parts": [price]}]})
    assert await typed.data() == Plan(
        datetime(2029, 1, 1), [Plan(datetime(2030, 1, 1, tzinfo=UTC), [Price(Decimal(2), Step.ON)])]
    )


async def test_a_schema_is_never_passed_over():
    store = MemoryStore()
    with pytest.raises(FailedPreconditionError, match=r"refers to 'other\.json', which is not in it"):
        await AsyncAgent(store, "b", states=STATES, type={"$ref": "other.json"}).send("invoice", 1)
    await AsyncAgent(store, "a", states=STATES, type=Case).send("invoice", {"number": 1})
    with pytest.raises(InvalidArgumentError, match="'x' is not of type 'integer'"):
        await AsyncAgent(store, "a").send("paid", {"number": "x"})
    await AsyncAgent(store, "a").send("paid")
    assert (await AsyncAgent(store, "a", type=Case).send("invoice", {"number": 2})).position == 4


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ({"states": ["idle"]}, "states must be a dict"),
        ({"states": {}}, "states must be a dict"),
        ({"states": {"a": {"go": "b"}}}, "leads from 'a' to 'b', which is not among the states"),
        ({"states": {"a": {"": "a"}}}, "event must be a str that is not empty"),
        ({"type": Case(1)}, "type must be a class"),
        ({"type": {"type": "whole"}}, "no valid JSON Schema"),
        ({"owner": ""}, "owner must be a str"),
        ({"keep": 0}, "keep must be"),
    ],
)
def test_a_bad_declaration_is_refused_at_once(arguments, says):
    with pytest.raises(InvalidArgumentError, match=says):
        AsyncAgent(MemoryStore(), "a", **arguments)


async def test_mistakes_write_nothing():
    store = MemoryStore()
    agent = AsyncAgent(store, "a", states=STATES, owner="ann")
    with pytest.raises(OutOfRangeError, match="there is no agent 'b'"):
        await AsyncAgent(store, "b").send("invoice")
    with pytest.raises(InvalidArgumentError, match="the limit is 256,000"):
        await agent.send("invoice", "x" * 300_000)
    with pytest.raises(InvalidArgumentError, match="to itself"):
        await agent.hand_over("a")
    with pytest.raises(InvalidArgumentError, match="context must be a conversation"):
        await agent.hand_over("b", context={"order": 1})
    with pytest.raises(OutOfRangeError, match="has no message yet"):
        await agent.hand_over("b", context="chat")
    assert (store.rows, await agent.state(), await agent.status()) == ({}, "idle", None)
    await agent.declare()
    for call in (AsyncAgent.status, AsyncAgent.delete, lambda other: other.send("invoice")):
        with pytest.raises(InvalidArgumentError, match="belongs to 'ann', not to 'bob'"):
            await call(AsyncAgent(store, "a", owner="bob"))


async def test_the_longest_names_fit_into_keys():
    store, state = MemoryStore(), "\0" * 30
    await AsyncAgent(store, "\0" * 70, states={state: {"x": state}}, owner="\0" * 100).send(
        "x", id="\0" * 100
    )
    assert await names(store, state, owner="\0" * 100) == ["\0" * 70]


async def test_an_agent_that_nobody_has_declared_keeps_what_it_was_handed():
    store = MemoryStore()
    await AsyncConversation(store, "chat").append("hello")
    await AsyncAgent(store, "a", states=GIVER).hand_over("b", context="chat", data={"number": 7})
    with pytest.raises(FailedPreconditionError, match="no program has declared agent 'b'"):
        await AsyncAgent(store, "b").send("x")
    taker = AsyncAgent(store, "b", states=TAKER, owner="desk")
    assert await taker.state() == "busy"
    status = await taker.declare()
    assert (status.state, status.data, status.context) == ("busy", {"number": 7}, "chat")
    assert await names(store, "busy", owner="desk") == ["b"]


@pytest.mark.gate
async def test_a_list_reads_only_what_it_returns(clock):
    store = MemoryStore()
    for number in range(60):
        agent = AsyncAgent(store, f"{number}", states=STATES, owner=f"user {number % 3}")
        await (agent.send("invoice") if number % 2 else agent.declare())
        clock.now_s += 1
    for filters, found in [
        ({"state": "busy", "idle": 55}, ["1", "3", "5"]),
        ({"state": "idle", "idle": 45, "owner": "user 1"}, ["4", "10"]),
        ({"idle": float("inf")}, []),
    ]:
        with patch.object(store, "get_many", wraps=store.get_many) as get_many:
            store.gets = 0
            assert (await names(store, **filters), store.gets) == (found, 1 if found else 0)
        assert sum(len(call.args[0]) for call in get_many.call_args_list) == len(found)
    store.page_max = 7
    async for agent in agents(store, None, None, None, None):  # each moves to the end of this list
        await agent.send(agent.listed.events[0])
    assert len(await names(store, "busy")) == 30


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(5))
async def test_workers_that_send_the_same_events_keep_the_table_and_count_each_once(seed):
    store, draw = MemoryStore(), random.Random(seed)
    store.turns = lambda: draw.randrange(1, 6)
    events = [(f"e{number}", draw.choice(["invoice", "paid", "unsure", "approved"])) for number in range(40)]
    told = []

    async def work():
        agent = AsyncAgent(store, "a", states=STATES)
        for id, event in events:
            try:
                told.append(await agent.send(event, {id: True}, id=id))
            except ConflictError:
                told.append(None)

    await asyncio.gather(work(), work(), work())
    agent = AsyncAgent(store, "a")
    accepted, state = [each for each in await agent.history(limit=999) if each.error is None], "idle"
    for each in accepted:
        assert (each.source, each.target) == (state, state := STATES[state][each.event])
    assert sorted(each.id for each in told if each and each.new) == sorted({each.id for each in accepted})
    assert all(each in accepted for each in told if each)
    assert await agent.data() == {each.id: True for each in accepted}
    stats = await agent.stats()
    assert (sum(stats.transitions.values()), stats.refused) == (len(accepted), told.count(None))


async def desk():
    store = MemoryStore()
    chat = AsyncConversation(store, "chat", "ann", keep=60)
    for text in ("one", "two"):
        await chat.append(text)
    await chat.assign("a")
    for name, states in (("a", GIVER), ("b", TAKER), ("c", TAKER)):
        await AsyncAgent(store, name, states=states).declare()
    return store


async def holder(store):
    """Return the agent that has the work, after checking that everything agrees on it."""
    chat = AsyncConversation(store, "chat")
    [name] = await names(store, "busy")
    assert (await chat.assigned(), await chat.owner(), await chat.length()) == (name, "ann", 2)
    given = [each for each in await story(AsyncAgent(store, "a")) if each[1] != "refused"]
    assert given == ([] if name == "a" else [("hand over", "done")])
    for other in "bc":
        status = await AsyncAgent(store, other).status()
        has = ({"number": 7}, "chat", 1) if other == name else (None, None, 0)
        assert (status.data, status.context, status.position) == has
    return name


def hand_over(store, to="b", id="h"):
    return AsyncAgent(store, "a").hand_over(to, context="chat", data={"number": 7}, id=id)


@pytest.mark.gate
async def test_a_crash_at_any_request_of_a_hand_over_leaves_one_holder(clock):
    for requests in itertools.count():
        store = await desk()
        store.requests_left, store.lose_answer = requests, True
        with pytest.raises((StoppedError, IndefiniteError)) as crash:
            await hand_over(store)
        store.requests_left, store.lose_answer = None, False
        is_done = crash.type is IndefiniteError
        assert await holder(store) == ("b" if is_done else "a")
        assert (await hand_over(store)).new != is_done
        assert await holder(store) == "b"
        if is_done:
            break
    assert requests > 5


@pytest.mark.parametrize("seed", range(20))
async def test_of_two_agents_that_hand_one_chat_over_one_wins(seed, clock):
    store, draw = await desk(), random.Random(seed)
    chat = AsyncConversation(store, "chat")
    await chat.assign(None)
    store.turns = lambda: draw.randrange(1, 9)
    ends = await asyncio.gather(
        *(AsyncAgent(store, giver, states=GIVER).hand_over(to, context=chat) for giver, to in ("xb", "yc")),
        return_exceptions=True,
    )
    [won] = [end for end in ends if not isinstance(end, ConflictError)]
    assert await chat.assigned() == won.other
    assert [name for name in "bc" if await AsyncAgent(store, name).state() == "busy"] == [won.other]


async def test_a_delete_that_is_interrupted_is_finished_by_upkeep(clock):
    for requests in itertools.count():
        store = MemoryStore()
        agent = AsyncAgent(store, "a", states=STATES, owner="ann", keep=60)
        await agent.send("invoice")
        store.requests_left = requests
        try:
            await agent.delete()
            break
        except StoppedError:
            store.requests_left = None
        assert len(await agent.history()) == len(await names(store))
        clock.now_s += 60 * len(await names(store))
        assert (await clear_agents(store, None), store.rows) == (1, {})
    assert (requests > 5, store.rows) == (True, {})


async def test_a_new_agent_clears_expired_ones(clock):
    store = MemoryStore()
    await AsyncAgent(store, "old", states=STATES, keep=60).send("invoice")
    clock.now_s += 60
    await AsyncAgent(store, "new", states=STATES, keep=60).send("invoice")
    assert [key for key in store.rows if b"old" in key] == []
