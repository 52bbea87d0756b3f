"""What was deleted is not learned again."""

from __future__ import annotations

import asyncio
import random

import pytest

from raftstate.models import AsyncConversation, AsyncMemory
from raftstate.models.base.tuples import unpack
from raftstate.models.objects.forget_plain import forget_plain
from raftstate.models.objects.upkeep import upkeep
from tests.models.memory.memories import texts
from tests.models.memory_store import MemoryStore


def echo(prompt: str) -> list[str]:
    """A model for which each message is a fact."""
    return prompt.split("New messages:\n")[1].split("\n\n")[0].splitlines()


async def chat_of(store: MemoryStore, *messages: str, owner: str | None = "ann") -> AsyncConversation:
    chat = AsyncConversation(store, "c", owner)
    for message in messages:
        await chat.append(message)
    return chat


def memory_keys(store: MemoryStore) -> list[bytes]:
    return [key for key in store.rows if unpack(key)[0] == "memory"]


@pytest.mark.parametrize("clear", [AsyncMemory.delete, AsyncMemory.erase])
async def test_a_cleared_memory_learns_only_from_new_messages(clear) -> None:
    store = MemoryStore()
    memory, chat = AsyncMemory(store, "ann"), await chat_of(store, "ill")
    await memory.learn_from(chat, echo)
    await clear(memory)
    await upkeep(store, None)
    await chat.append("thanks")
    assert texts(await memory.learn_from(chat, echo)) == ["thanks"]
    await forget_plain(store, "ann", None)
    assert memory_keys(store) == []


@pytest.mark.parametrize("seed", range(10))
async def test_each_message_counts_once_among_forks_that_come_and_go(seed: int) -> None:
    store, draw = MemoryStore(), random.Random(seed)
    memory, chats = AsyncMemory(store, "ann"), [await chat_of(store, "first")]
    learned, offered = [], set()
    for step in range(40):
        chat, action = draw.choice(chats), draw.random()
        if action < 0.45:
            await chat.append(str(step))
        elif action < 0.7:
            chats.append(await chat.fork(str(step), after=draw.randint(1, await chat.length())))
        elif action < 0.8 and len(chats) > 1:
            await chat.delete()
            chats.remove(chat)
        else:
            two = chat, draw.choice(chats)
            for found in await asyncio.gather(*(memory.learn_from(each, echo) for each in two)):
                learned += texts(found)
            offered |= {message.content for each in two for message in await each.messages()}
            await memory.delete()
    assert sorted(learned) == sorted(offered)


async def test_a_fork_skips_several_pages_that_were_read_in_a_deleted_conversation() -> None:
    store = MemoryStore()
    memory, chat = AsyncMemory(store, "ann"), await chat_of(store, *map(str, range(210)))
    await memory.learn_from(chat, lambda _: [])
    fork = await chat.fork("f", after=205)
    await chat.delete()
    await fork.append("new")
    assert texts(await memory.learn_from(fork, echo)) == ["new"]


@pytest.mark.parametrize(("after", "unread"), [(1, []), (2, []), (3, ["three"])])
async def test_a_fork_skips_what_was_read_without_batches(after: int, unread: list[str]) -> None:
    store = MemoryStore()
    memory, chat = AsyncMemory(store, "ann"), await chat_of(store, "one", "two")
    await memory.learn_from(chat, lambda _: [])
    for key in memory_keys(store):
        if isinstance(unpack(key)[-1], bytes):
            del store.rows[key]
    await chat.append("three")
    assert texts(await memory.learn_from(await chat.fork("f", after=after), echo)) == unread


async def test_an_answer_does_not_restore_what_was_forgotten_while_the_model_ran() -> None:
    async def model(_prompt):
        await ill.forget()
        return ["Is ill.", {"text": "is very ill", "replaces": 1}, "likes tea"]

    store = MemoryStore()
    memory = AsyncMemory(store, "ann")
    ill = await memory.add("is ill")
    await memory.learn_from(await chat_of(store, "hello"), model)
    assert texts(await memory.recent()) == ["likes tea"]


async def test_an_answer_is_dropped_if_the_memory_was_cleared_while_the_model_ran() -> None:
    async def model(prompt):
        await memory.delete()
        return echo(prompt)

    store = MemoryStore()
    memory, chat = AsyncMemory(store, "ann"), await chat_of(store, "ill")
    assert await memory.learn_from(chat, model) == []
    await chat.append("thanks")
    assert texts(await memory.learn_from(chat, echo)) == ["thanks"]


@pytest.mark.parametrize("owner", ["ann", None])
async def test_nothing_is_stored_of_a_person_who_was_forgotten_while_the_model_ran(owner: str | None) -> None:
    async def model(prompt):
        await forget_plain(store, "ann", None)
        return echo(prompt)

    store = MemoryStore()
    learned = await AsyncMemory(store, "ann").learn_from(await chat_of(store, "ill", owner=owner), model)
    assert (learned, memory_keys(store)) == ([], [])


@pytest.mark.gate
async def test_nothing_is_left_of_a_person_who_is_forgotten_at_any_request_of_learning() -> None:
    async def left_after(requests: int) -> list[bytes] | None:
        store = MemoryStore()
        chat = await chat_of(store, "ill")
        delays = iter([1] * requests + [1_000])
        learning = asyncio.create_task(AsyncMemory(store, "ann").learn_from(chat, echo))
        store.turns = lambda: next(delays, 1) if asyncio.current_task() is learning else 1
        for _ in range(200):
            await asyncio.sleep(0)
        if learning.done():
            return None
        await forget_plain(store, "ann", None)
        await learning
        return memory_keys(store)

    requests = 0
    while (left := await left_after(requests)) is not None:
        assert left == [], requests
        requests += 1
    assert requests > 5
