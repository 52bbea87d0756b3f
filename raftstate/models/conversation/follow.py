"""Finds the updates of a conversation for a reader; see `AsyncConversation.follow` and `base.follow`."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec.structs import replace

from raftstate.models.base.follow import (
    AsyncFollower,
    FoundUpdate,
    News,
    checksum_of,
    numbers_in,
    position_of,
)
from raftstate.models.base.log.follow import DELETED, PAGE, entries_after, generation_of, is_gone
from raftstate.models.base.log.rows import LogHead
from raftstate.models.codec.codec import encode_row
from raftstate.models.conversation.details import details_of
from raftstate.models.conversation.messages import message_of, versions_of
from raftstate.models.conversation.notes import Notes, Part

if TYPE_CHECKING:
    from raftstate.models.conversation.conversation import AsyncConversation

_CLAIMS_EVERY_S = 0.5
"""How often to check whether the writers of answers are alive. The end of a lease does not move the head."""

_Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class _Position(msgspec.Struct, array_like=True, omit_defaults=True, forbid_unknown_fields=True):
    """A reader's position: the updates that it has seen.

    Attributes:
        messages: how many messages.
        mark: the log's generation, so that a new conversation of the same name is noticed; 0: unknown.
        edits: the edits up to this revision of the store.
        details: the checksum of the details; 0: none.
        answers: for each unfinished answer its attempt, how many characters, and whether it was cut off.
        edited_us: the latest time among those edits. It shows whether `edits` is a revision of another store.
        last: the checksum of the last message's id; see `is_gone`.
    """

    messages: _Count = 0
    mark: _Count = 0
    edits: _Count = 0
    details: _Count = 0
    answers: dict[str, tuple[_Count, _Count, bool]] = {}
    edited_us: _Count = 0
    last: _Count = 0


def _decode(text: str) -> _Position:
    """Read a position, or that of a message alone. Raises ValueError."""
    count, _, rest = text.partition(".")
    [messages] = numbers_in(count, 1)
    if not rest:
        return _Position(messages)
    raw = base64.b64decode(rest + "=" * (-len(rest) % 4), b"-_", validate=True)
    return replace(msgspec.msgpack.decode(raw, type=_Position), messages=messages)


def _encode(position: _Position) -> str:
    rest = base64.urlsafe_b64encode(encode_row(position)).decode().rstrip("=")
    return f"{position.messages}.{rest}"


class _Poll:
    """Collects the updates after a position, and moves the position with each."""

    def __init__(self, chat: AsyncConversation, head: LogHead, position: _Position, revision: int) -> None:
        self._chat = chat
        self._head = head
        self._notes: Notes = chat._notes(head)
        self._position = replace(position, mark=generation_of(head.branch))
        self._revision = revision
        self._found: list[FoundUpdate] = []

    def _emit(self, kind: str, load: Callable[[], Any]) -> None:
        self._found.append(FoundUpdate(_encode(self._position), kind, load))

    async def news(self) -> News:
        """Return the updates."""
        self._emit_details()
        if await self._emit_edits() or await self._emit_messages():
            return News(self._found, more=True)
        return News(self._found, again_s=_CLAIMS_EVERY_S if await self._emit_answers() else None)

    def _emit_details(self) -> None:
        details = details_of(self._head)
        checksum = 0 if details == details_of(None) else zlib.crc32(self._head.label) + 1
        if checksum != self._position.details:
            self._position.details = checksum
            self._emit("details", partial(details_of, self._head))

    async def _emit_edits(self) -> bool:
        """Emit the edits of messages that the reader has. Return whether there are more."""
        edits = await self._notes.edits(self._revision)
        seen = self._position
        newest = edits[-1].revision if edits else 0

        def pass_edits(revision: int) -> None:
            seen.edits = revision
            seen.edited_us = max((each.at_us for each in edits if each.revision <= revision), default=0)

        has_missed = any(each.revision <= seen.edits and each.at_us > seen.edited_us for each in edits)
        if has_missed or seen.edits > newest:
            pass_edits(0)
        new = [each for each in edits if each.revision > seen.edits and each.position <= seen.messages]
        for index, (revision, position, _) in enumerate(new):
            entries = await self._chat._log.read(self._head, position, position, None)
            # One commit of `together` can have several edits. The position passes them all at once.
            is_last = index + 1 == len(new) or new[index + 1].revision > revision
            if is_last:
                pass_edits(revision)
            for entry in entries:  # none, if its owner was forgotten
                self._emit("edit", partial(message_of, entry, self._chat._migrations))
            if is_last and index >= PAGE:
                return True
        pass_edits(newest)  # later messages come with their edits
        return False

    async def _emit_messages(self) -> bool:
        """Emit the next messages. Return whether there are more."""
        entries, more = await entries_after(self._chat._log, self._head, self._position.messages)
        for entry in entries:
            self._position.messages = entry.position
            self._position.last = checksum_of(entry.id)
            for question in versions_of(entry)[0].answers if self._position.answers else ():
                self._position.answers.pop(question, None)
            self._emit("message", partial(message_of, entry, self._chat._migrations))
        return more

    async def _emit_answers(self) -> bool:
        """Emit the changes of unfinished answers. Return whether one of them has a writer."""
        unfinished = await self._chat._unfinished(self._head, self._revision, None)
        seen = self._position.answers
        for question in [each for each in seen if each not in unfinished]:
            del seen[question]
            self._emit("dropped", partial(Part, question, ""))
        for question, answer in unfinished.items():
            attempt = answer.attempt
            is_new = question not in seen or seen[question][0] != attempt
            _, offset, was_cut_off = (0, 0, False) if is_new else seen[question]
            if was_cut_off:
                continue
            text = await self._notes.text(question, offset, self._revision, None)
            end = offset + len(text)
            if text or is_new:
                seen[question] = attempt, end, False
                self._emit("part", partial(Part, question, text, offset))
            if answer.is_cut_off:
                seen[question] = attempt, end, True
                self._emit("cut off", partial(Part, question, "", end, True))
        return any(each.claim is not None for each in unfinished.values())


def follow(chat: AsyncConversation, after: str | int | None) -> AsyncFollower:
    """Return an iterator over the updates of a conversation."""

    async def poll(at: str, revision: int) -> News:
        position = _decode(at)
        has_expired = await chat._index.copy().has_expired(None)
        head = None if has_expired else await chat._log.head(revision=revision)
        last = position.last if at == after else 0
        if await is_gone(chat._log, head, position.messages, position.mark, last):
            return DELETED
        return News() if head is None else await _Poll(chat, head, position, revision).news()

    kind = chat._owner, None if chat._migrations is None else tuple(map(id, chat._migrations))
    return AsyncFollower(chat._store, [chat._log.head_key], poll, position_of(after, _decode), kind)
