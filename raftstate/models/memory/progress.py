"""Tracks which messages `learn_from` has read. Reading one twice would bring back deleted memories.

A conversation's note names the last message that was read in it. But forks share messages, and outlive each
other. So each batch of messages that went into one prompt has a row, too: their hashes, under the hash of the
first. A fork skips as much of a batch as it shares. Its next message begins another batch, or is unread.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from secrets import token_hex
from typing import Any, Protocol

import msgspec

from raftstate.errors import PermissionDeniedError
from raftstate.models.base.log.rows import LogHead
from raftstate.models.base.records import ListRow, id_component
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.conversation.conversation import AsyncConversation
from raftstate.models.conversation.index import ConversationIndex, Label
from raftstate.models.conversation.messages import Message
from raftstate.models.memory.item import Opened
from raftstate.models.memory.rows import MemoryRows


class Chat(Protocol):
    """A conversation, for asyncio or for threads."""

    name: str

    @property
    def messages(self) -> Callable[..., Any]:
        """The method that reads the conversation's messages."""


class _Note(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The last message that was read. Its id and time show if the conversation was erased and begun again."""

    position: int
    id: str
    created_at: str


def note_row(name: str) -> ListRow:
    """Return the key of a conversation's note, without the owner's prefix."""
    return "learned", id_component(name, "conversation", "name")


def note_of(message: Message) -> bytes:
    """Return the note that a message was the last one read."""
    return encode_row(_Note(message.position, message.id, message.created_at.isoformat()))


def blank_note() -> bytes:
    """Return a new note that fits no message."""
    return encode_row(_Note(1, token_hex(8), ""))


def batch_row(first: Message) -> ListRow:
    """Return the key of the batch that begins with a message, without the owner's prefix."""
    return "learned", _hash(first)


def batch_of(messages: list[Message]) -> bytes:
    """Return the row of a batch."""
    return encode_row([*map(_hash, messages)])


def _hash(message: Message) -> bytes:
    return hashlib.blake2b(note_of(message), digest_size=12).digest()


def _position_in(note: bytes) -> int:
    return decode_row(note, _Note, "the note of what was learned").position


async def after_note(opened: Opened, chat: Chat, note: bytes | None) -> list[Message]:
    """Return the page of messages that follows a conversation's note."""

    async def messages(**where: int) -> list[Message]:
        page: list[Message] = await opened.caller.call("chat", chat.messages, **where)
        return page

    if note is not None:
        page = await messages(after=_position_in(note) - 1)
        if page and note_of(page[0]) == note:
            return page[1:]
    return await messages()


async def last_shared(opened: Opened, chat: Chat, page: list[Message]) -> Message | None:
    """Return the last of the messages at the start of a page that were read in other conversations."""
    rows, _, caller = opened
    last = None
    while page:
        batch = await caller.step(rows.value_at(*batch_row(page[0])))
        if batch is None:
            break
        hashes = decode_row(batch, list[bytes], "a batch of learned messages")
        if len(page) < len(hashes):  # a note in the middle of the batch would hide the rest of it
            page = await caller.call("chat", chat.messages, after=page[0].position - 1)
        for message_hash in hashes:
            if page and _hash(page[0]) == message_hash:
                last = page[0]
                page = page[1:]
    return last


async def read_in_parents(rows: MemoryRows, name: str) -> int:
    """Return the last position of a fork that was read in its ancestors, according to their notes. An
    ancestor may have such a note, but no batches.
    """
    try:
        head = await ConversationIndex(rows.store, name).log().head(timeout=rows.timeout)
    except PermissionDeniedError:
        return 0  # the program reads the conversation with another client
    if head is None:
        return 0
    ends = [min(end, await _position_in_parent(rows, head.key("reads", branch))) for branch, end in head.past]
    return max(ends, default=0)


async def _position_in_parent(rows: MemoryRows, reads_key: bytes) -> int:
    row = await rows.read(reads_key)
    if row is None:
        return 0
    label = decode_row(row.value, LogHead, "the parent of a fork").label
    name = decode_row(label, Label, "the name of a conversation").name
    note = await rows.value_at(*note_row(name))
    if note is None:
        return 0
    position = _position_in(note)
    parent = AsyncConversation(rows.store, name)
    found = await parent.messages(after=position - 1, limit=1, timeout=rows.timeout)
    return position if found and note_of(found[0]) == note else 0
