"""Conversations of Pydantic AI in a store: the same results as its own store gives, and few requests."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any

import pytest

import raftstate

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")

from pydantic_ai import (
    Agent,
    BinaryContent,
    ModelRequest,
    ModelResponse,
    TextPart,
    UserPromptPart,
)
from pydantic_ai.conversation import Conversation
from pydantic_ai.conversation_store import ConversationConflict, ConversationStore, InMemoryConversationStore
from pydantic_ai.messages import ModelMessagesTypeAdapter, ToolReturnPart
from pydantic_ai.models.function import FunctionModel

from raftstate.integrations.pydantic_ai import RaftConversationStore, RaftDurability, durable


def message(text: str) -> ModelRequest:
    return ModelRequest(parts=[UserPromptPart(text)])


async def texts(store: ConversationStore, id: str) -> list[Any] | None:
    found = await store.load(id)
    return found and [each.parts[0].content for each in found.messages]


async def use(store: ConversationStore) -> list[Any]:
    """Return what a store gives for one of each thing that can be done to it."""
    seen: list[Any] = []
    chat = Conversation(conversation_id="c", messages=[message(text) for text in "abc"])
    await store.save(chat, scope="ann")
    chat.messages.append(message("d"))
    seen.append(len(await store.save(chat)))
    record = await store.read_record("c")
    await store.update("c", title="letters", metadata={"n": 1})
    await store.write_record(record, expected_revision=record.revision)  # a save keeps the title
    branch = await store.branch("c", at=2, expected_revision=chat.revision)
    branch.messages.append(message("x"))
    await store.save(branch)
    await store.fork("c", at=2, new_conversation_id="f")
    with pytest.raises(ConversationConflict):
        await store.save(chat)
    seen += [await texts(store, id) for id in ("c", "f", "none")]
    seen += [(each.conversation_id, each.title, each.metadata) for each in await store.list_conversations()]
    seen.append(len(await store.list_conversations(scope="bob")))
    await store.delete("c")
    seen += [await texts(store, id) for id in ("c", "f")]
    return seen


async def test_conversations_are_kept_as_the_store_in_memory_keeps_them(
    async_store: raftstate.AsyncClient,
) -> None:
    seen = await use(RaftConversationStore(async_store))
    assert seen == await use(InMemoryConversationStore())
    assert seen[1:3] == [["a", "b", "x"], ["a", "b"]]


async def test_nothing_is_left_of_conversations_once_the_last_fork_is_deleted(
    async_store: raftstate.AsyncClient,
) -> None:
    store = RaftConversationStore(async_store)
    await use(store)
    entries = [row async for row in async_store.scan() if b"entry" in row.key]
    assert len(entries) == 2
    await store.delete("f")
    assert (await async_store.range(prefix="")).count == 0


async def test_a_long_conversation_with_an_image_comes_back_and_is_deleted_in_parts(
    async_store: raftstate.AsyncClient,
) -> None:
    store = RaftConversationStore(async_store)
    image = UserPromptPart([BinaryContent(b"\xff\x00", media_type="image/png")])
    messages = [ModelRequest(parts=[image, ToolReturnPart("draw", b"\xff", "1")])]
    messages += [message(str(number)) for number in range(110)]
    for end in (60, 111):
        part = await store.load("c") or Conversation(conversation_id="c")
        part.messages = messages[:end]
        await store.save(part)
    saved = ModelMessagesTypeAdapter.validate_json(ModelMessagesTypeAdapter.dump_json(messages))
    loaded = await store.load("c")
    assert loaded is not None
    assert loaded.messages == saved
    await store.delete("c")
    assert (await async_store.range(prefix="")).count == 0


class Counting:
    """A client that counts reads. `together` has the sizes of what was read at once, each time."""

    def __init__(self, store: raftstate.AsyncClient) -> None:
        self._store = store
        self._open = 0
        self.together: list[list[int]] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    async def get(self, key: bytes, **options: Any) -> Any:
        if not self._open:
            self.together.append([])
        self._open += 1
        await asyncio.sleep(0)  # the node's thread may answer before the other reads have begun
        row = await self._store.get(key, **options)
        self._open -= 1
        self.together[-1].append(0 if row is None else len(row.value))
        return row

    async def get_many(self, keys: list[bytes], **options: Any) -> Any:
        return await asyncio.gather(*(self.get(key, **options) for key in keys))


async def test_many_messages_are_read_and_deleted_together(async_store: raftstate.AsyncClient) -> None:
    counting = Counting(async_store)
    store = RaftConversationStore(counting)  # type: ignore[arg-type]
    chat = Conversation(conversation_id="c")
    for turn in range(50):
        chat.messages += [message(f"{turn} {part}") for part in "abc"]
        await store.save(chat)
    await store.fork("c", at=100, new_conversation_id="f")
    for id, limit, expected in (
        ("c", None, chat.messages),
        ("f", None, chat.messages[:100]),
        ("c", 5, chat.messages[-5:]),
    ):
        counting.together.clear()
        loaded = await store.load(id, limit=limit)
        assert loaded is not None
        assert loaded.messages == expected
        assert len(counting.together) < 9
        assert sum(map(len, counting.together)) == 1 + len(expected)
    counting.together.clear()
    await store.delete("c")
    await store.delete("f")
    assert len(counting.together) < 30
    assert (await async_store.range(prefix="")).count == 0


async def test_large_messages_are_not_read_together(async_store: raftstate.AsyncClient) -> None:
    counting = Counting(async_store)
    store = RaftConversationStore(counting)  # type: ignore[arg-type]
    chat = Conversation(conversation_id="c")
    for letter in "abcd":
        chat.messages += [message(letter * 300_000), message(letter)]
        await store.save(chat)
        chat.messages += [message(letter), message(letter * 300_000)]
        await store.save(chat)
    counting.together.clear()
    loaded = await store.load("c")
    assert loaded is not None
    assert loaded.messages == chat.messages
    assert max(map(sum, counting.together)) < 600_000


async def test_conversations_whose_entries_name_only_the_one_before_can_be_continued_and_deleted(
    async_store: raftstate.AsyncClient,
) -> None:
    store = RaftConversationStore(async_store)
    await store.save(Conversation(conversation_id="c", messages=[message(letter) for letter in "abcd"]))
    for row in [row async for row in async_store.scan() if b"entry" in row.key]:
        entry = json.loads(row.value)[0]
        del entry["earlier"]
        await async_store.put(row.key, json.dumps([entry]).encode())
    for letter in "ef":
        chat = await store.load("c")
        assert chat is not None
        chat.messages.append(message(letter))
        await store.save(chat)
    assert await texts(store, "c") == list("abcdef")
    await store.delete("c")
    assert (await async_store.range(prefix="")).count == 0


async def test_a_turn_that_was_saved_before_the_worker_died_is_not_taken_again(
    async_store: raftstate.AsyncClient,
) -> None:
    def answer(messages: list[Any], info: Any) -> ModelResponse:
        return ModelResponse(parts=[TextPart(str(len(messages)))])

    agent = Agent(FunctionModel(answer), name="echo", capabilities=[RaftDurability()])
    store = RaftConversationStore(async_store)

    async def work(prompts: str) -> None:
        async with async_store.workflow("w").claim() as run:
            with durable(run):
                for prompt in prompts:
                    chat = await store.load("c") or Conversation(conversation_id="c")
                    if all(each.run_id != prompt for each in chat.messages):
                        await store.save(await agent.run(prompt, conversation=chat, run_id=prompt))

    await work("a")  # and then it dies
    await work("ab")
    assert await texts(store, "c") == ["a", "1", "b", "3"]


async def test_a_save_of_any_size_is_stored_as_a_whole_and_nothing_is_left_of_one_that_was_cut_off(
    async_store: raftstate.AsyncClient,
) -> None:
    class Dying:
        """A client whose worker dies before its third transaction, which has the record."""

        begun = 0

        def __getattr__(self, name: str) -> Any:
            return getattr(async_store, name)

        def txn(self) -> Any:
            self.begun += 1
            if self.begun == 3:
                raise RuntimeError("the worker dies")
            return async_store.txn()

    def chat() -> Conversation:
        return Conversation(conversation_id="c", messages=[message(letter * 5_000_000) for letter in "ab"])

    store = RaftConversationStore(async_store)
    with pytest.raises(RuntimeError, match="the worker dies"):
        await RaftConversationStore(Dying()).save(chat())  # type: ignore[arg-type]
    assert await store.load("c") is None
    await store.save(chat())
    assert await texts(store, "c") == ["a" * 5_000_000, "b" * 5_000_000]
    await store.delete("c")
    assert (await async_store.range(prefix="")).count == 0


async def test_a_conversation_waits_for_silent_nodes(
    async_store: raftstate.AsyncClient, silence: Callable[[], None]
) -> None:
    store = RaftConversationStore(async_store)
    silence()
    await store.save(Conversation(conversation_id="c", messages=[message("a")]))
    assert await texts(store, "c") == ["a"]
