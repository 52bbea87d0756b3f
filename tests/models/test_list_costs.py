"""A page of each list takes the same requests, and reads the same rows, however large the store is."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Any

import pytest

import raftstate
from raftstate.models.base import names
from raftstate.models.base.index import lists as index_lists
from raftstate.ui.logins import Visitor
from raftstate.ui.views import conversations, files, sessions, workflows
from tests.support.costs import Cost, counting

Store = raftstate.AsyncClient
Call = Callable[[Store], Awaitable[Any]]


async def chat(store: Store, number: int) -> None:
    await store.conversation(f"c{number:03}", owner="ann").append("hello")


async def fact(store: Store, number: int) -> None:
    await store.memory("ann").add(f"fact {number}")


async def workflow(store: Store, number: int) -> None:
    await store.workflow(f"w{number:03}", owner="ann").checkpoint({})


async def session(store: Store, number: int) -> None:
    async with store.session() as opened:
        opened["number"] = number
        opened.log_in("ann")


async def file(store: Store, number: int) -> None:
    async with store.file(f"f{number:03}", "wb") as opened:
        await opened.write(b"x")


async def agent(store: Store, number: int) -> None:
    await store.agent(f"a{number:03}", states={"idle": {"go": "busy"}, "busy": {}}).send("go")


async def first(listed: AsyncIterator[Any]) -> None:
    async with aclosing(listed):
        await anext(listed)


def ui(view: Callable[..., Awaitable[Any]], **arguments: Any) -> Call:
    return lambda store: view(Visitor(store, None), **arguments)


LISTS: dict[Callable[[Store, int], Awaitable[None]], dict[str, tuple[Call, int]]] = {
    chat: {
        "recent": (lambda store: store.recent_conversations("ann"), 4),
        "names": (lambda store: first(store.conversations(owner="ann")), 2),
        "ui": (ui(conversations.conversations, owner="ann"), 8),
    },
    fact: {
        "text": (lambda store: store.memory("ann").text(300), 2),
        "recent": (lambda store: store.memory("ann").recent(), 2),
    },
    workflow: {
        "recent": (lambda store: store.recent_workflows(), 7),
        "names": (lambda store: first(store.workflows()), 2),
        "ui": (ui(workflows.workflows, order="newest"), 9),
    },
    session: {"all": (lambda store: first(store.sessions(owner="ann")), 3), "ui": (ui(sessions.sessions), 2)},
    file: {"all": (lambda store: first(store.files()), 2), "ui": (ui(files.files), 2)},
    agent: {"all": (lambda store: first(store.agents()), 3)},
}
"""For each kind of thing, its lists, each with the most requests that a page may take."""


async def cost_of(store: Store, call: Call) -> Cost:
    await call(store)
    with counting(store) as cost:
        await call(store)
    return cost


@pytest.mark.gate
@pytest.mark.parametrize("add", LISTS, ids=lambda add: add.__name__)
async def test_a_page_costs_the_same_in_a_larger_store(
    store: Store, add: Callable[[Store, int], Awaitable[None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(index_lists, "SMALL_KEYS_MAX", 100)  # a small store is checked before each list
    costs = []
    for numbers in (range(101), range(101, 250)):
        await names.gather_in_batches(lambda number: add(store, number), numbers)
        costs.append({name: await cost_of(store, call) for name, (call, _) in LISTS[add].items()})
    assert costs[0] == costs[1]
    assert {name: cost for name, cost in costs[1].items() if cost.reads > LISTS[add][name][1]} == {}


async def test_twenty_chats_and_a_prompt_take_few_requests(store: Store) -> None:
    await asyncio.gather(*(add(store, number) for add in (chat, fact) for number in range(20)))
    assert await cost_of(store, lambda _: store.recent_conversations("ann")) == Cost(reads=4, rows=80)
    assert await cost_of(store, lambda _: store.memory("ann").text()) == Cost(reads=2, rows=40)


async def of_owner(store: Store, name: str, owner: str) -> None:
    await store.workflow(name, owner=owner).checkpoint({})
    await store.agent(name, states={"idle": {"go": "busy"}, "busy": {}}, owner=owner).send("go")
    await store.conversation(name, owner=owner).append("hello")
    async with store.session() as opened:
        opened.log_in(owner)


async def test_an_owners_lists_read_nothing_of_others(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index_lists, "SMALL_KEYS_MAX", 0)
    await of_owner(store, "hers", "ann")
    lists = store.workflows, store.agents, store.conversations, store.sessions

    async def read_all(_: Store) -> None:
        for listed in lists:
            assert len([each async for each in listed(owner="ann", newest_first=True)]) == 1

    before = await cost_of(store, read_all)
    await asyncio.gather(*(of_owner(store, f"his {number}", "bob") for number in range(5)))
    assert await cost_of(store, read_all) == before


@pytest.mark.in_clear
async def test_of_others_files_an_owner_s_list_reads_none_and_a_plain_forget_one_row(store: Store) -> None:
    calls: list[Call] = [
        lambda _: anext(store.files(owner="ann", newest_first=True), None),
        lambda _: store.forget("ann", plain=True),
    ]
    await file(store, 0)
    before = [await cost_of(store, call) for call in calls]
    await asyncio.gather(*(file(store, number) for number in range(1, 11)))
    listing, forget = [await cost_of(store, call) for call in calls]
    assert listing == before[0]
    assert forget == Cost(reads=before[1].reads, writes=before[1].writes, rows=before[1].rows + 10)


async def others(store: Store, number: int) -> None:
    await store.conversation(f"c{number}", owner=f"o{number}", keep=3_600).append("hello")
    await store.memory(f"o{number}").add("a fact")


@pytest.mark.in_clear
async def test_a_plain_forget_reads_one_row_of_each_chat_and_upkeep_reads_pages(store: Store) -> None:
    forgets, upkeeps = [], []
    for numbers in (range(2), range(2, 14)):
        await asyncio.gather(*(others(store, number) for number in numbers))
        forgets.append(await cost_of(store, lambda _: store.forget("ann", plain=True)))
        upkeeps.append(await cost_of(store, lambda _: store.upkeep()))
    assert (forgets[1].reads, forgets[1].rows) == (forgets[0].reads, forgets[0].rows + 12)
    assert (upkeeps[0].reads, upkeeps[0].writes) == (upkeeps[1].reads, 0)


@pytest.mark.in_clear
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_plain_forget_deletes_expired_chats_and_passes_expired_forks(
    store: Store, is_deleted: bool
) -> None:
    await store.conversation("brief", owner="ann", keep=0.001).append("secret")
    parent = store.conversation("parent", owner="ann")
    await parent.append("secret")
    await parent.fork("fork", owner="bob")
    if is_deleted:
        await parent.delete()
    await store.conversation("fork", keep=0.001).append("more")
    await asyncio.sleep(0.005)
    await store.forget("ann", plain=True)
    assert [pair.key for pair in await store.range() if b"secret" in pair.value or b"ann" in pair.key] == []
