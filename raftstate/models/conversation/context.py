"""Chooses the messages of a conversation that fit into a model's context, which is limited in tokens."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing
from typing import Any, NamedTuple

import msgspec

from raftstate.models.base.log.log import Log
from raftstate.models.base.log.rows import LogHead
from raftstate.models.codec.migrations import Migrations
from raftstate.models.conversation.messages import Message, message_of
from raftstate.models.conversation.notes import Summary
from raftstate.models.conversation.tool_calls import is_answer, is_instruction, repair

SUMMARY_BEGINS = "A summary of our conversation so far:\n\n"
_CHARACTERS_PER_TOKEN = 4
_IMAGE_TOKENS = 1_600
"""Roughly the cost of the largest images. It does not depend on the size of their data."""


class Context(NamedTuple):
    """What to choose from; see `AsyncConversation.context`.

    Attributes:
        log: the conversation's messages.
        head: the log's head; later messages are left out.
        waiting: the ids of the messages that were pending then.
        asked: those of them that the model is to answer; None: all.
        max_tokens: the maximum for all messages together.
        count: returns the number of tokens of a content.
        migrations: bring contents up to date.
        timeout: seconds for each request to the store.
    """

    log: Log
    head: LogHead
    waiting: set[str]
    asked: set[str] | None
    max_tokens: int
    count: Callable[[Any], int]
    migrations: Migrations | None
    timeout: float | None

    async def choose(self, summary: Summary | None) -> list[Any]:
        """Return the contents for a model. Raises ConflictError if the conversation was erased meanwhile."""
        begin = await self._instructions()
        if summary is not None:
            told = {"role": "user", "content": SUMMARY_BEGINS + summary.text}
            context = await self._after([*begin, told], max(len(begin), summary.upto))
            # The last message counts for more than a summary that leaves no room for it.
            if context and (context[-1] != told or summary.upto == self.head.length):
                return context
        return await self._after(begin, len(begin))

    async def _after(self, begin: list[Any], position: int) -> list[Any]:
        """Return `begin`, and the last messages behind a position that fit."""
        count = self.count
        left_tokens = self.max_tokens - sum(map(count, begin))
        left_out = set() if self.asked is None else self.waiting - self.asked
        chosen: list[Message] = []
        async with aclosing(self._backwards(position)) as messages:
            async for message in messages:
                if message.id not in left_out:
                    left_tokens -= count(message.content)
                    if left_tokens < 0:
                        break
                    chosen.append(message)
        chosen.reverse()
        if chosen and is_answer(chosen[-1].content):
            # A question that arrived while another was being answered comes before that answer.
            chosen.sort(key=lambda message: message.id in self.waiting)
        contents = [message.content for message in chosen]
        is_whole = left_tokens >= 0
        while is_whole or contents:
            context = repair(begin + contents) if is_whole else begin + repair(contents)
            if context == begin + contents or sum(map(count, context)) <= self.max_tokens:
                return context
            is_whole, contents = False, contents[1:]
        return []

    async def _backwards(self, position: int) -> AsyncGenerator[Message]:
        """Yield the messages behind a position, the last first, and then the earlier ones that still wait."""
        waiting = set(self.waiting)
        async with aclosing(self.log.backwards(self.head, timeout=self.timeout)) as entries:
            async for entry in entries:
                if entry.position <= position:
                    break
                waiting.discard(entry.id)
                yield message_of(entry, self.migrations)
        found = [each for id in waiting if (each := await self.log.find(id, timeout=self.timeout))]
        for entry in sorted(found, key=lambda each: -each.position):
            if not is_instruction((message := message_of(entry, self.migrations)).content):
                yield message

    async def _instructions(self) -> list[Any]:
        """Return the contents of the system messages at the beginning."""
        found: list[Any] = []
        while len(found) < self.head.length:
            entries = await self.log.read(self.head, len(found) + 1, len(found) + 1, self.timeout)
            if not entries:
                break  # its owner was forgotten
            content = message_of(entries[0], self.migrations).content
            if not is_instruction(content):
                break
            found.append(content)
        return found


def estimate_tokens(content: object) -> int:
    """Estimate the tokens of a message: one for every four characters of its JSON, and 1,600 for each image
    in OpenAI's or Anthropic's format.
    """
    images = list(_images(content))
    characters = _characters(content) - sum(map(_characters, images))
    return characters // _CHARACTERS_PER_TOKEN + 1 + _IMAGE_TOKENS * len(images)


def _characters(content: object) -> int:
    return len(msgspec.json.encode(content, enc_hook=str))


def _images(content: object) -> Iterator[object]:
    """Yield the images in a message, including those in tool results."""
    if isinstance(content, list):
        for block in content:
            yield from _images(block)
    elif isinstance(content, dict):
        if content.get("type") in ("image_url", "image"):
            yield content
        else:
            yield from _images(content.get("content"))
