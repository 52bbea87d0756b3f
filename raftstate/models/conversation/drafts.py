"""Drafts: the text that a job has written so far in answer to a pending message of a conversation.

Readers that follow the conversation see a draft grow, as they see the text of an `AsyncAnswer`. Both use the
same rows; `notes` lists their keys.

An `AsyncAnswer` claims its question with a row that ends with the writer's lease. A job can't do that,
because it may move to another worker, or wait for days without one. So a draft has no claim. It stays stored
while the job waits, and it does not keep another writer from answering the question.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftstate.errors import ConflictError, NotFoundError, OutOfRangeError
from raftstate.models.base.change import Change, commit
from raftstate.models.codec.codec import encode_row
from raftstate.models.conversation.answers import PART_CHARACTERS_MAX, check_free
from raftstate.models.conversation.notes import Begun, Notes
from raftstate.protocol.operations import Delete, Put

if TYPE_CHECKING:
    from raftstate.models.conversation.conversation import AsyncConversation

_NO_DRAFT = 0
"""In place of an attempt's id: the writer has no draft, so its writes do nothing."""


class Draft:
    """Writes the draft for a pending message. `question` is the id of that message.

    Call `resume` first. If another writer takes the question or answers it, `add` and `cut_off` do nothing.
    """

    def __init__(self, chat: AsyncConversation, question: str) -> None:
        self._chat = chat
        self._question = question
        self._attempt = _NO_DRAFT
        """A random id that is stored with the draft. Another id there means that the draft was replaced."""
        self._offset = 0
        """How many characters the draft has."""

    async def resume(self, text: str) -> None:
        """Continue the stored draft if it has exactly this text. Otherwise, start a new one with this text.

        In the first case nothing is written, so readers don't see the answer start over.
        """
        chat = self._chat
        question = self._question
        head = await chat._head(timeout=None)
        if head is not None:
            begun = (await chat._unfinished(head, revision=None, timeout=None)).get(question)
            if begun and begun.is_draft:
                stored_text = await chat._notes(head).text(question, offset=0, revision=None, timeout=None)
                if stored_text == text:
                    self._attempt = begun.attempt
                    self._offset = len(text)
                    return
        self._attempt = secrets.randbits(32) + 1  # the id is never `_NO_DRAFT`
        self._offset = 0
        await self._write(
            lambda notes: (self._put_begun(notes, is_draft=True), notes.drop_text(question)), starts_over=True
        )
        for at in range(0, len(text), PART_CHARACTERS_MAX):
            await self.add(text[at : at + PART_CHARACTERS_MAX])

    async def add(self, text: str) -> None:
        """Append text to the draft."""
        await self._write(lambda notes: (notes.put_text(self._question, self._offset, text),))
        self._offset += len(text)

    async def cut_off(self) -> None:
        """Tell readers that the job has failed.

        This clears `is_draft`. Readers take an answer that is neither a draft nor claimed as one whose writer
        has died; see `Unfinished.is_cut_off`.
        """
        await self._write(lambda notes: (self._put_begun(notes, is_draft=False),))

    def _put_begun(self, notes: Notes, is_draft: bool) -> Put:
        """Return the write of the row which says that this attempt has begun an answer."""
        row = encode_row(Begun(self._question, self._attempt, is_draft))
        return Put(notes.key("answer", self._question), row)

    async def _write(
        self, rows: Callable[[Notes], tuple[Put | Delete, ...]], starts_over: bool = False
    ) -> None:
        """Commit rows of the draft, if the question is still pending and no other writer has claimed it.

        `rows` returns the operations. `starts_over`: they may replace an earlier attempt; otherwise the
        stored attempt must be this one. If a condition fails, the writer gives up its draft, and raises
        nothing.
        """
        chat = self._chat
        question = self._question

        async def prepare() -> Change:
            seen, change = await chat._begin_write(timeout=None)
            # `_relabel` writes the conversation's head again, unchanged. Readers watch only that key.
            change += chat._relabel(seen) + await chat._require_pending(question, timeout=None)
            notes = chat._notes(seen.head)
            begun = (await notes.unfinished(revision=None, timeout=None)).get(question)
            check_free(chat._what, question, begun)
            if not starts_over and (begun is None or begun.attempt != self._attempt):
                raise ConflictError("another writer has begun an answer")
            return change + Change((), rows(notes))

        try:
            if self._attempt != _NO_DRAFT:
                await commit(chat._store, prepare)
        except (ConflictError, NotFoundError, OutOfRangeError):
            # The question is taken or gone. The model's answer is paid for, so the job goes on with no draft.
            self._attempt = _NO_DRAFT
