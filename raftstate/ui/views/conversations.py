"""Conversations, with the answers that are being written."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any, ClassVar

import msgspec
from msgspec import Meta
from typing_extensions import override

from raftstate.client import WatchEvent
from raftstate.errors import ConflictError, NotFoundError
from raftstate.models import Message, Part
from raftstate.models.base.arguments import owner_component
from raftstate.models.base.log.rows import OPEN, LogHead
from raftstate.models.base.scan import ListReader
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import prefix_range, unpack
from raftstate.models.codec.codec import decode_row
from raftstate.models.conversation.conversation import AsyncConversation
from raftstate.models.conversation.index import Label
from raftstate.models.conversation.keys import LOG, NOTES, PENDING, RECENT, component, head_key
from raftstate.models.conversation.notes import Summary, with_text
from raftstate.ui.arguments import Input
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span
from raftstate.ui.views import lists
from raftstate.ui.views.actions import Action
from raftstate.ui.views.audit_log import Subject
from raftstate.ui.views.lists import LIMIT, After, Limit, Name, Owner, Page, Prefix, Since, Until

KEYS = lists.named("conversation")


class ConversationLine(msgspec.Struct, frozen=True):
    """A conversation in a list. `waiting`: how many messages wait for an answer that nobody is writing."""

    name: str
    title: str | None
    owner: str | None
    assigned: str | None
    waiting: int
    last: Message


class Conversation(msgspec.Struct, frozen=True):
    """The end of a conversation.

    `waiting`: the messages that wait for an answer that nobody is writing. `unfinished`: the answers that
    are being written, or were cut off. `next`: give it as `before` for older messages.
    """

    name: str
    title: str | None
    owner: str | None
    assigned: str | None
    metadata: Any
    summary: Summary | None
    messages: list[Message]
    waiting: list[Message]
    unfinished: list[Part]
    next: int | None


async def conversations(
    visitor: Visitor,
    *,
    prefix: Prefix = "",
    owner: Owner = "",
    waiting: Annotated[bool, Meta(description="Only those that wait for an answer.")] = False,
    since: Since = "",
    until: Until = "",
    after: After = "",
    limit: Limit = LIMIT,
) -> Page[ConversationLine]:
    """List conversations by name, or those of an owner with the newest first."""
    period = lists.period_of(since, until)
    store = visitor.store
    if owner and not waiting:
        await lists.prepare_owner(visitor, owner)
        span = lists.named(RECENT, owner_component(owner, "conversation", store))
        source = lists.rows_of(ListReader(store))
    else:
        span = lists.named(PENDING if waiting else LOG, prefix=prefix)
        source = lists.first_rows_of(store)

    async def shown(row: Row) -> ConversationLine | None:
        name = await _name_in(visitor, row)
        if name is None or not name.startswith(prefix):
            return None
        chat = AsyncConversation(store, name)
        last = await chat.latest(1)
        if not last or not period.has(last[0].created_at):
            return None
        its_owner, details, pending = await asyncio.gather(chat.owner(), chat.details(), chat.pending())
        if owner not in ("", its_owner) or (waiting and not pending):
            return None
        return ConversationLine(name, details.title, its_owner, details.assigned, len(pending), last[0])

    return await lists.page(visitor, [span], source, shown, after, limit)


async def _name_in(visitor: Visitor, row: Row) -> str | None:
    """Return the name of the conversation that a row lists; None: it is gone."""
    prefix, name, *_ = unpack(row.key)
    if prefix == RECENT:
        return row.value.decode(errors="replace")
    if isinstance(name, str):
        return name
    whole = await visitor.client.get(row.key if prefix == PENDING else head_key(name))
    if whole is None:
        return None
    label = whole.value if prefix == PENDING else decode_row(whole.value, LogHead, "a conversation").label
    return decode_row(label, Label, "the name of a conversation").name


async def conversation(
    visitor: Visitor,
    *,
    name: Name,
    before: Annotated[int, Meta(ge=0, description="Only messages before this position; 0: the last.")] = 0,
    limit: Limit = LIMIT,
) -> Conversation:
    """Show the last messages of a conversation, and the answers that are being written."""
    chat = visitor.client.conversation(name)
    # First, so that an answer which is finished meanwhile is among the messages.
    unfinished = await chat.unfinished()
    messages, waiting, owner, details, summary = await asyncio.gather(
        chat.messages(before=before or OPEN, limit=limit),
        chat.pending(),
        chat.owner(),
        chat.details(),
        chat.summary(),
    )
    if not messages and not await chat.length():
        raise NotFoundError(f"there is no conversation {name!r:.80}", field="name")
    answered = {question for message in messages for question in message.answers}
    return Conversation(
        *(name, details.title, owner, details.assigned, details.metadata, summary, messages),
        waiting=[each for each in waiting if each.id not in answered],
        unfinished=[each for each in unfinished if each.question not in answered],
        next=messages[0].position if messages and messages[0].position > 1 else None,
    )


def conversation_keys(_visitor: Visitor, arguments: Any) -> list[Span]:
    """Return the keys that change with what `conversation` shows."""
    name = component(arguments.name, "conversation")
    return [prefix_range((prefix, name)) for prefix in (LOG, PENDING, NOTES)]


def grown(view: Conversation, event: WatchEvent) -> Conversation | None:
    """Add a part of an answer to a view. Reading the view for each part would cost a node 3 % of a core."""
    if event.kind == "delete":
        return None
    if event.prev_kv is not None and event.prev_kv.value == event.value and unpack(event.key)[0] != NOTES:
        return view  # each part writes the head again
    for answer in view.unfinished:
        if longer := with_text(answer, event.key, event.value):
            answers = [longer if each is answer else each for each in view.unfinished]
            return msgspec.structs.replace(view, unfinished=answers)
    return None


async def append(
    visitor: Visitor,
    *,
    name: Name,
    content: Any,
    id: Annotated[str, Meta(description="With an id, it is safe to send a message again.")] = "",
    pending: Annotated[bool, Meta(description="The message waits for an answer.")] = False,
    owner: Annotated[str, Meta(description="The conversation's owner, which its first message stores.")] = "",
) -> Message:
    """Add a message to a conversation. Its `by` names the caller."""
    chat = visitor.client.conversation(name, owner=owner or None)
    return await chat.append(content, id=id or None, pending=pending, by=visitor.name)


class AnswerInChat(Action, frozen=True):
    """Write in a conversation as the assistant."""

    name: Name
    question: Annotated[str, Meta(description="The id of the message that it answers; empty: none.")] = ""
    text: str = ""

    label: ClassVar = "Send answer"
    what: ClassVar = "wrote in the conversation"
    inputs: ClassVar = (Input("text", "Your answer", "text"),)

    @property
    @override
    def subject(self) -> Subject:
        return Subject("conversation", {"name": self.name})

    @override
    def owned_keys(self, _visitor: Visitor) -> Span:
        return lists.named("conversation", component(self.name, "conversation"))

    @override
    async def will(self, visitor: Visitor) -> str:
        found = await conversation(visitor, name=self.name, limit=1)
        if self.question and self.question not in (each.id for each in found.waiting):
            raise ConflictError("this message has an answer by now, or somebody is writing one")
        effect = " It answers no question: those that wait will go on waiting." if found.waiting else ""
        if self.question:
            effect = " The question will no longer wait, so no agent will answer it."
        reader = f"“{found.owner}”" if found.owner else "Whoever follows it"
        return f"Your text will be added to “{self.name}” as the assistant's. {reader} will see it.{effect}"

    @override
    async def do(self, visitor: Visitor) -> None:
        await visitor.client.conversation(self.name).append(
            {"role": "assistant", "content": self.text}, answers=self.question or None, by=visitor.name
        )
