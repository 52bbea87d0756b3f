"""Runs random operations on conversations and compares the results with plain Python objects.

The program may die at any request to the store, and then repeats the operation.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftstate.errors import ConflictError, OutOfRangeError, RaftstateError
from raftstate.models import AsyncConversation, conversations
from tests.models.memory_store import MemoryStore, StoppedError

NAMES = ["a", "b", "c\0" * 60, "d" * 101]
OWNERS = {"a": "ann", "b": "ann", NAMES[2]: None, NAMES[3]: "o" * 101}
NAME = st.sampled_from(NAMES)
ID = st.sampled_from(["1", "2", "3", "\0" * 100])
STEPS = st.one_of(
    st.tuples(st.just("append"), NAME, ID, st.booleans(), st.none() | ID),
    st.tuples(st.just("edit"), NAME, ID, st.integers(0, 1)),
    st.tuples(st.just("acknowledge"), NAME, ID),
    st.tuples(st.just("fork"), NAME, NAME, ID),
    st.tuples(st.just("erase"), NAME, st.booleans()),
)


class Chat:
    """The model of a conversation. A message is a tuple: its id, all its versions, and the conversation that
    it was first appended to. Forks share the same tuples.
    """

    def __init__(self, owner: str | None, past: list[Any]) -> None:
        self.owner = owner
        self.past = past
        self.messages = list(past)
        self.pending: set[str] = set()
        self.edited: set[str] = set()

    def find(self, id: str) -> Any:
        found = [message for message in self.messages if message[0] == id]
        if not found:
            raise OutOfRangeError("")
        return found[0]


class Twin:
    def __init__(self) -> None:
        self.chats: dict[str, Chat] = {}

    def append(self, name: str, id: str, pending: bool, answers: str | None) -> None:
        chat = self.chats.get(name) or Chat(OWNERS[name], [])
        with contextlib.suppress(OutOfRangeError):
            chat.find(id)
            return
        if answers is not None and answers not in chat.pending:
            raise ConflictError("")
        chat.messages.append((id, [id], chat))
        chat.pending = chat.pending - {answers} | ({id} if pending else set())
        self.chats[name] = chat

    def edit(self, name: str, id: str, content: int) -> None:
        versions = self.of(name).find(id)[1]
        if versions[-1] != content:
            versions.append(content)
            self.of(name).edited.add(id)

    def acknowledge(self, name: str, id: str) -> None:
        self.of(name).find(id)
        self.of(name).pending.discard(id)

    def fork(self, name: str, child: str, id: str) -> None:
        chat = self.of(name)
        past = chat.messages[: chat.messages.index(chat.find(id)) + 1]
        if child not in self.chats:
            self.chats[child] = Chat(chat.owner, past)
        elif [*map(builtins_id, self.chats[child].past)] != [*map(builtins_id, past)]:
            raise ConflictError("")

    def erase(self, name: str, forks: bool) -> list[str]:
        chat = self.chats.pop(name, None)
        if chat is None:
            return []
        for other, each in list(self.chats.items()):
            if forks and any(message[2] is chat for message in each.messages):
                del self.chats[other]
        erased = {*map(builtins_id, chat.messages)}
        return [other for other, each in self.chats.items() if erased & {*map(builtins_id, each.messages)}]

    def of(self, name: str) -> Chat:
        return self.chats.get(name) or Chat(None, [])


builtins_id = id


async def do(store: MemoryStore, kind: str, name: str, *rest: Any) -> Any:
    chat = AsyncConversation(store, name)
    if kind == "append":
        id, pending, answers = rest
        owner = None if await chat.length() else OWNERS[name]
        await AsyncConversation(store, name, owner).append(id, id=id, pending=pending, answers=answers)
    elif kind == "fork":
        await chat.fork(rest[0], after=rest[1])
    elif kind == "erase":
        return await chat.erase(forks=rest[0])
    else:
        await getattr(chat, kind)(*rest)
    return None


async def seen(store: MemoryStore) -> dict[str, Any]:
    """Return everything that the API shows of all conversations."""
    found = {}
    async for name in conversations(store, None, False):
        chat = AsyncConversation(store, name)
        messages = [
            (each.id, [*(edit.content for edit in each.edits), each.content])
            for each in await chat.messages()
        ]
        found[name] = (await chat.owner(), messages, {message.id for message in await chat.pending()})
    return found


@given(st.lists(st.tuples(STEPS, st.none() | st.integers(0, 14)), max_size=20), st.integers(1, 5))
def test_conversations_match_the_model_even_if_programs_die_at_any_request(
    steps: list[tuple[Any, int | None]], page_max: int
) -> None:
    async def run() -> None:
        store, twin = MemoryStore(page_max), Twin()
        for step, dies_after in steps:
            expected: Any = None
            error: type[RaftstateError] | None = None
            try:
                expected = getattr(twin, step[0])(*step[1:])
            except RaftstateError as raised:
                error = type(raised)
            if dies_after is not None:
                store.requests_left = dies_after
                with contextlib.suppress(StoppedError, RaftstateError):
                    await do(store, *step)
                store.requests_left = None
            if error is not None:
                with pytest.raises(error):
                    await do(store, *step)
            else:
                result = await do(store, *step)
                assert dies_after is not None or sorted(result or []) == sorted(expected or [])
            chats = twin.chats
            assert await seen(store) == {
                name: (chat.owner, [message[:2] for message in chat.messages], chat.pending)
                for name, chat in chats.items()
            }
            for owner in {*OWNERS.values()} - {None}:
                listed = [name async for name in conversations(store, owner, False)]
                assert sorted(listed) == sorted(name for name, chat in chats.items() if chat.owner == owner)
            waiting = [name async for name in conversations(store, None, True)]
            assert sorted(waiting) == sorted(name for name, chat in chats.items() if chat.pending)
            messages = {id(message) for chat in chats.values() for message in chat.messages}
            notes = sum(
                len(chat.pending) + len(chat.edited) + 3 * (chat.owner is not None) for chat in chats.values()
            )
            assert len(store.rows) == 2 * len(messages) + 2 * len(chats) + notes

    asyncio.run(run())
