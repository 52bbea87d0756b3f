"""Keeps a framework's messages in a conversation; see `Native`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Literal

from raftstate.errors import NotFoundError
from raftstate.models.base.change import Change, commit
from raftstate.models.base.ownership import unowned
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Store
from raftstate.models.conversation.conversation import PAGE, AsyncConversation
from raftstate.models.conversation.messages import Message, Native, message_of, versions_of
from raftstate.protocol.operations import Delete, Put


class NativeConversation:
    """A conversation, opened again on a wrapped store. `owner`: None keeps the one that it was given."""

    def __init__(self, given: AsyncConversation, wrap: Callable[[Store], Store], owner: str | None) -> None:
        store = wrap(unowned(given._store))
        self.conversation = AsyncConversation(store, given.name, owner or given._owner, **given._options)
        self.what = self.conversation._what
        """Its name in messages."""

    async def check_owner(self) -> None:
        """Raise InvalidArgumentError with the field "owner" if it belongs to another owner."""
        await self.conversation._head(None)

    async def state_of(self, id: str) -> Literal["pending", "answered", "gone"]:
        """Return what has become of a message that was appended as pending."""
        chat = self.conversation
        if await chat._index.has_expired(None) or await chat._log.find(id) is None:
            return "gone"
        return "pending" if id in await chat._pending_ids(None, None) else "answered"

    async def is_pending(self, id: str) -> bool:
        """Return whether a message with this id waits for an answer."""
        chat = self.conversation
        return id in await chat._pending_ids(None, None) and not await chat._index.has_expired(None)

    async def length_and_pending(self) -> tuple[int, set[str]]:
        """Return the number of its messages and the ids of the pending ones, both as of one moment."""
        head, revision = await self.conversation._log.head_now()
        return head.length if head else 0, await self.conversation._pending_ids(revision, None)

    async def append(
        self, content: object, id: str, answers: list[str] | None, native: Native | None
    ) -> None:
        """Append a message that also holds the framework's messages; see `AsyncConversation.append`."""
        await self.conversation._append(content, id, answers=answers, by=None, native=native, timeout=None)

    async def note_calls(self, question: str, run: str, calls: bytes | None) -> None:
        """Store the tool calls of a run so far, unless its question was deleted. None removes them."""
        chat = self.conversation

        async def prepare() -> Change:
            seen, change = await chat._begin_write(timeout=None)
            if calls is not None and await chat._log.find(question) is None:
                return Change()
            key = chat._notes(seen.head).key("calls", run)
            write = Delete(key) if calls is None else Put(key, calls)
            return change + chat._relabel(seen) + Change((), (write,))

        with suppress(NotFoundError):
            await commit(chat._store, prepare)

    async def noted_calls(self) -> list[bytes]:
        """Return what `note_calls` has stored for all runs."""
        chat = self.conversation
        head = await chat._head(None)
        if head is None:
            return []
        return [row.value async for row in scan(chat._store, *chat._notes(head).span("calls"))]

    async def messages_up_to(self, length: int) -> AsyncIterator[tuple[Message, Native | None]]:
        """Yield the messages up to a position, each with the framework's messages that it holds."""
        chat = self.conversation
        position = 0
        while position < length:
            page = await chat._log.page(after=position, limit=PAGE)
            if not page:
                return
            position = page[-1].position
            for entry in page:
                if entry.position <= length:
                    yield message_of(entry, chat._migrations), versions_of(entry)[0].native
