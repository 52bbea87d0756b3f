"""Random programs on a conversation with answers that grow, against a plain twin in memory.

Browsers follow it. They read at random moments, and reload at random positions. Each must end up with the
twin's page, and must never be told anything twice.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import AsyncExitStack, nullcontext
from dataclasses import dataclass, field

import pytest

import raftstate
from raftstate import ConflictError
from raftstate.models.conversation import answers
from tests.models import engines

shared_url = engines.shared_url


@dataclass
class Page:
    title: str | None = None
    messages: dict[str, object] = field(default_factory=dict)
    unfinished: dict[str, tuple[str, bool]] = field(default_factory=dict)

    def apply(self, update):
        data = update.data
        match update.kind:
            case "deleted":
                self.__init__()
            case "details":
                self.title = data.title
            case "edit":
                assert data.id in self.messages
                self.messages[data.id] = data.content
            case "message":
                assert data.position == len(self.messages) + 1
                self.messages[data.id] = data.content
                for question in data.answers:
                    self.unfinished.pop(question, None)
            case "dropped":
                del self.unfinished[data.question]
            case "part" | "cut off":
                before = self.unfinished[data.question][0] if data.offset else ""
                assert len(before) == data.offset
                self.unfinished[data.question] = before + data.text, data.is_cut_off
            case _:
                pytest.fail(update.kind)


class Browser:
    def __init__(self, chat):
        self.chat, self.page, self.last, self.follower = chat, Page(), None, chat.follow()

    async def read(self, until, chance):
        while self.page != until:
            update = await self.follower.next(60)
            self.page.apply(update)
            self.last = update.id
            if chance.random() < 0.3:
                self.follower = self.chat.follow(after=self.last)
            if chance.random() < 0.1:
                return


class Program:
    def __init__(self, store, seed, writing):
        self.store, self.name, self.writing = store, f"chat {seed}", writing
        self.chance, self.twin, self.pending, self.writers = random.Random(seed), Page(), [], {}
        self.chats = [store.conversation(self.name) for _ in "12"]

    async def step(self, number):
        chat, twin, choice = self.chance.choice(self.chats), self.twin, self.chance.random()
        question = self.chance.choice([*twin.messages][-4:] or [None])
        is_free = question in self.pending and question not in self.writers
        if question is None or choice < 0.15:
            await chat.append(number, id=f"m{number}", pending=True)
            twin.messages[f"m{number}"] = number
            self.pending.append(f"m{number}")
        elif choice < 0.4:
            with nullcontext() if is_free else pytest.raises(ConflictError):
                self.writers[question] = await self.writing.enter_async_context(Writer(chat, question))
                twin.unfinished[question] = "", False
        elif choice < 0.75 and self.writers:
            await self.write(self.chance.choice([*self.writers]), number)
        elif choice < 0.8:
            with nullcontext() if is_free else pytest.raises(ConflictError):
                self.answered(question, await chat.append("by hand", answers=question))
        elif choice < 0.85:
            await chat.acknowledge(question)
            self.answered(question, None)
        elif choice < 0.93:
            twin.messages[question] = (await chat.edit(question, f"edit {number}")).content
        elif choice < 0.98:
            await chat.set_title(title := self.chance.choice([None, f"title {number}"]))
            twin.title = title
        else:
            await chat.erase()
            self.twin, self.pending, self.writers = Page(), [], {}
        assert [each.id for each in await chat.pending()] == [
            q for q in self.pending if q not in self.writers
        ]

    async def write(self, question, number):
        answer, choice = self.writers[question], self.chance.random()
        await answer.write(f"{number}é😀 ")
        self.twin.unfinished[question] = answer.text, choice < 0.15
        if choice < 0.15:
            await self.writers.pop(question).__aexit__(KeyError, KeyError(), None)
        elif choice < 0.4:
            await answer.__aexit__(None, None, None)
            assert answer.message.content["content"] == self.twin.unfinished[question][0]
            self.answered(question, answer.message)

    def answered(self, question, message):
        self.pending = [each for each in self.pending if each != question]
        self.writers.pop(question, None)
        self.twin.unfinished.pop(question, None)
        if message is not None:
            self.twin.messages[message.id] = message.content


class Writer:
    """Begins an answer, and cuts it off at the end of the program."""

    def __init__(self, chat, question):
        self.answer = chat.answer(question, ttl=600)

    async def __aenter__(self):
        return await self.answer.__aenter__()

    async def __aexit__(self, *_):
        await self.answer.__aexit__(KeyError, KeyError(), None)


@pytest.mark.gate
@engines.with_seeds
async def test_browsers_see_what_the_twin_has(shared_url, seeds, monkeypatch):
    monkeypatch.setattr(answers, "PAUSE_S", 0.001)
    async with raftstate.connect_async(shared_url, timeout=60) as store:
        for seed in seeds:
            async with AsyncExitStack() as writing:
                program = Program(store, seed, writing)
                browsers = [Browser(store.conversation(program.name)) for _ in range(3)]
                for number in range(150):
                    await program.step(number)
                    reading = [
                        each
                        for each, often in zip(browsers, (1, 0.3, 0.03), strict=True)
                        if program.chance.random() < often
                    ]
                    await asyncio.gather(*(each.read(program.twin, program.chance) for each in reading))
                for browser in [*browsers, Browser(program.chats[0])]:
                    while browser.page != program.twin:
                        await browser.read(program.twin, program.chance)
