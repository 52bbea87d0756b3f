"""The messages of a conversation that wait for an answer.

Each has a row (see `keys`), which is written with the message, and deleted with its answer.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from raftstate.errors import ConflictError, NotFoundError, OutOfRangeError
from raftstate.models.base.change import Change, commit, unmoved
from raftstate.models.base.log.log import LogEntry
from raftstate.models.base.log.rows import LogHead
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Timeout
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.conversation.answers import check_free
from raftstate.models.conversation.details import ConversationDetails
from raftstate.models.conversation.index import Label
from raftstate.models.conversation.keys import pending_key, pending_span
from raftstate.models.conversation.messages import Message, message_of
from raftstate.models.conversation.notes import Part, Unfinished
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put


class Pending(Label, array_like=True, frozen=True):
    """The value of a pending message's row."""

    id: str


class ConversationQuestions(ConversationDetails):
    """The part of `AsyncConversation` that knows which messages wait for an answer."""

    async def pending(self, *, timeout: Timeout = None) -> list[Message]:
        """Return the messages that wait for an answer, in order.

        These are the messages stored with `pending=True` that no message `answers`, nobody has acknowledged,
        and no `answer` has claimed. After a restart, a program finds here what it still has to do.
        """
        if await self._index.has_expired(timeout):
            return []
        waiting = await self._pending_ids(None, timeout)
        head = await self._log.head(timeout=timeout) if waiting else None
        if head is not None:
            unfinished = await self._notes(head).unfinished(None, timeout)
            waiting -= {question for question, each in unfinished.items() if each.claim is not None}
        entries = [await self._log.find(id, timeout=timeout) for id in waiting]
        found = sorted((entry for entry in entries if entry), key=lambda entry: entry.position)
        return [message_of(entry, self._migrations) for entry in found]

    async def _pending_ids(self, revision: int | None, timeout: Timeout) -> set[str]:
        """Return the ids of the unanswered messages at a revision of the store; None: now."""
        rows = scan(self._store, *pending_span(self._key), revision=revision, timeout=timeout)
        return {decode_row(row.value, Pending, f"a pending message of {self._what}").id async for row in rows}

    async def acknowledge(self, id: str, *, timeout: Timeout = None) -> None:
        """Mark a message as no longer pending. An unfinished answer to it is dropped, and its writer gets
        `ConflictError`. Repeating this has no effect.

        Raises `NotFoundError` if there is no message with this id.
        """
        await self._index.clear(timeout)

        async def prepare() -> Change:
            await self._find(id, timeout)
            seen = await self._log.stored(timeout)
            change = Change((), (Delete(pending_key(self._key, id)),))
            if seen.head is None:
                return Change()
            if self._owner is not None:  # another owner may take the name before the commit
                self._check_owner(seen.head)
                change += Change((where(seen.head.reads()[0]).exists(),))
            notes = self._notes(seen.head)
            if await self._store.get(notes.key("answer", id), timeout=timeout) is None:
                return change + Change((unmoved(notes.key("answer", id), None),))
            seen, renewal = await self._begin_write(timeout)
            return change + renewal + self._relabel(seen) + Change((), self._notes(seen.head).drop(id))

        await commit(self._store, prepare, timeout=timeout)

    async def unfinished(self, *, timeout: Timeout = None) -> list[Part]:
        """Return the answers that are being written or were cut off, each with its whole text so far.

        The text of a cut-off answer stays until the next writer begins.
        """
        while not await self._index.has_expired(timeout):
            head, revision = await self._log.head_now(timeout=timeout)
            if head is None:
                break
            notes = self._notes(head)
            with suppress(OutOfRangeError):  # compacted meanwhile
                return [
                    Part(question, await notes.text(question, 0, revision, timeout), 0, each.is_cut_off)
                    for question, each in (await self._unfinished(head, revision, timeout)).items()
                ]
        return []

    async def _unfinished(
        self, head: LogHead | None, revision: int | None, timeout: Timeout
    ) -> dict[str, Unfinished]:
        """Return the unfinished answers to pending messages.

        The rows of an unfinished answer may be left over for a message that is no longer pending.
        """
        begun = await self._notes(head).unfinished(revision, timeout)
        return {
            question: each
            for question, each in begun.items()
            if await self._store.get(pending_key(self._key, question), revision=revision, timeout=timeout)
        }

    def _mark_pending(self, head: LogHead, id: str) -> Change:
        """Return the change that marks a message as pending."""
        note = Pending(self.name, decode_row(head.label, Label, self._what).owner, id)
        return Change((), (Put(pending_key(self._key, id), encode_row(note)),))

    async def _mark_answered(
        self, head: LogHead, questions: Sequence[str], attempt: int, timeout: Timeout
    ) -> Change:
        """Return the change that marks questions as answered. Raises ConflictError."""
        if not questions:
            raise ConflictError(f"no message of {self._what} waits for this answer; nothing was stored")
        notes = self._notes(head)
        change = Change()
        unfinished = await notes.unfinished(None, timeout)
        for question in questions:
            change += await self._require_pending(question, timeout)
            check_free(self._what, question, unfinished.get(question), attempt)
            dropped = notes.drop(question) if question in unfinished else ()
            change += Change((), (Delete(pending_key(self._key, question)), *dropped))
        return change

    async def _require_pending(self, question: str, timeout: Timeout) -> Change:
        """Return a compare that holds while a message is pending. Raises ConflictError if it isn't now."""
        key = pending_key(self._key, question)
        row = await self._store.get(key, timeout=timeout)
        if row is None:
            raise ConflictError(
                f"message {question!r:.80} of {self._what} does not wait for an answer: it has one, or was"
                " not appended with pending=True, or does not exist; nothing was stored"
            )
        return Change((unmoved(key, row),))

    async def _find(self, id: str, timeout: Timeout) -> LogEntry:
        entry = await self._log.find(id, timeout=timeout)
        if entry is None:
            raise NotFoundError(f"{self._what} has no message {id!r:.80}", field="id")
        return entry
