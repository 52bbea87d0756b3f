"""The notes of a conversation: rows that belong to it, but not to its log.

All keys begin with ("conversation notes", name, branch):

    ("answer", question)        an answer was begun, and is not finished
    ("calls", run)              the tool calls of an agent's turn; its end or the next turn removes them
    ("claim", question)         its writer is alive; the row ends with the writer's lease
    ("edit", position)          this message was edited, and when; an empty row has no time
    ("summary", -position)      a summary of the messages up to this position
    ("text", question, end)     a part of an unfinished answer, which ends at this offset

Each write of a note also writes the head of the log. So readers watch one key, and a compare of the head
guards all notes. Only the end of a lease does not move the head.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any, NamedTuple, cast

import msgspec

from raftstate.models.base.arguments import name_component
from raftstate.models.base.filters import microseconds
from raftstate.models.base.log.rows import LogHead
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.tuples import Element, pack, prefix_range, unpack
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.conversation.keys import NOTES
from raftstate.protocol.operations import Delete, Put

_ID_BYTES_MAX = 100


class Part(msgspec.Struct, frozen=True):
    """Text of an answer that is not finished.

    Attributes:
        question: the id of the message that it answers.
        text: the text, or the next piece of it.
        offset: how many characters come before this part. At 0 the answer begins, or starts over.
        is_cut_off: whether its writer has died or given up. The question then waits again.
    """

    question: str
    text: str
    offset: int = 0
    is_cut_off: bool = False


class Summary(msgspec.Struct, frozen=True):
    """A text that stands for the messages up to the position `upto`."""

    text: str
    upto: int
    created_at: datetime


class Begun(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of an answer's row.

    `attempt`: a random number of its writer. `is_draft`: it needs no claim; see `drafts`.
    """

    question: str
    attempt: int
    is_draft: bool = False


class _Summary(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """`at`: a datetime, see `checkpoints.CheckpointRecord`."""

    text: str
    at: Any


class Unfinished(NamedTuple):
    """An answer that was begun. `claim`: the row of its writer, if that is alive. `is_draft`: see `Begun`."""

    attempt: int
    claim: Row | None
    is_draft: bool

    @property
    def is_cut_off(self) -> bool:
        """Whether its writer has died or given up."""
        return self.claim is None and not self.is_draft


class LastEdit(NamedTuple):
    """The last edit of the message at a position. `at_us`: its time; 0: its row has none."""

    revision: int
    position: int
    at_us: int


class Notes:
    """The notes of the conversation with this head. `name`: as it appears in keys."""

    def __init__(self, store: Store, name: Element, head: LogHead) -> None:
        self._store = store
        self._prefix = (NOTES, name, head.branch)

    def key(self, kind: str, question: str, *rest: Element) -> bytes:
        """Return the key of a note about a question."""
        return pack((*self._prefix, kind, name_component(question, "message", _ID_BYTES_MAX), *rest))

    def span(self, kind: str) -> tuple[bytes, bytes]:
        """Return [start, end) of the notes of one kind."""
        return prefix_range((*self._prefix, kind))

    async def unfinished(self, revision: int | None, timeout: Timeout) -> dict[str, Unfinished]:
        """Return the unfinished answers by their questions, at a revision of the store; None: now."""
        span = pack((*self._prefix, "answer")), pack((*self._prefix, "edit"))
        rows = {row.key: row async for row in scan(self._store, *span, revision=revision, timeout=timeout)}
        begun = [
            decode_row(row.value, Begun, "an unfinished answer")
            for key, row in rows.items()
            if unpack(key)[3] == "answer"
        ]
        return {
            each.question: Unfinished(each.attempt, rows.get(self.key("claim", each.question)), each.is_draft)
            for each in begun
        }

    async def text(self, question: str, offset: int, revision: int | None, timeout: Timeout) -> str:
        """Return the text of an unfinished answer from an offset on."""
        span = self.key("text", question, offset + 1), self.key("text", question) + b"\xff"
        parts = []
        async for row in scan(self._store, *span, revision=revision, timeout=timeout):
            # Parts overlap if a writer did not learn that one was stored.
            end = cast(int, unpack(row.key)[-1])
            parts.append(decode_row(row.value, str, "a part of an answer")[offset - end :])
            offset = end
        return "".join(parts)

    def put_text(self, question: str, offset: int, text: str) -> Put:
        """Return the operation that stores a part of an answer."""
        return Put(self.key("text", question, offset + len(text)), encode_row(text))

    def drop_text(self, question: str) -> Delete:
        """Return the operation that deletes all parts of an answer."""
        return Delete(self.key("text", question) + b"\x01", range_end=self.key("text", question) + b"\xff")

    def drop(self, question: str) -> tuple[Delete, ...]:
        """Return the operations that delete an unfinished answer."""
        rows = Delete(self.key("answer", question)), Delete(self.key("claim", question))
        return (*rows, self.drop_text(question))

    def put_edit(self, position: int, at: datetime) -> Put:
        """Return the operation that notes an edit."""
        return Put(pack((*self._prefix, "edit", position)), encode_row(microseconds(at)))

    async def edits(self, revision: int) -> list[LastEdit]:
        """Return the last edit of each edited message, in the order of their revisions."""
        found = []
        async for row in scan(self._store, *prefix_range((*self._prefix, "edit")), revision=revision):
            at_us = decode_row(row.value, int, "the time of an edit") if row.value else 0
            found.append(LastEdit(row.mod_revision, cast(int, unpack(row.key)[-1]), at_us))
        return sorted(found)

    def put_summary(self, summary: Summary) -> Put:
        """Return the operation that stores a summary."""
        row = encode_row(_Summary(summary.text, summary.created_at))
        return Put(pack((*self._prefix, "summary", -summary.upto)), row)

    async def summary(self, position: int, timeout: Timeout) -> Summary | None:
        """Return the summary that covers the most messages, but none after a position."""
        for row in await self.summary_rows(position, timeout):
            stored = decode_row(row.value, _Summary, "a summary")
            return Summary(stored.text, -cast(int, unpack(row.key)[-1]), stored.at)
        return None

    async def summary_rows(self, position: int, timeout: Timeout) -> tuple[Row, ...]:
        """Return the row of `summary`, if there is one."""
        span = pack((*self._prefix, "summary", -position)), prefix_range((*self._prefix, "summary"))[1]
        return (await self._store.range(*span, limit=1, skip_count=True, timeout=timeout)).kvs

    def put_copy(self, summary: Row) -> Put:
        """Return the operation that stores another conversation's summary. It stays its owner's."""
        return Put(pack((*self._prefix, *unpack(summary.key)[-2:])), summary.value, owner=summary.owner)


def with_text(answer: Part, key: bytes, value: bytes) -> Part | None:
    """Return an unfinished answer with the text in a row; None: that row does not continue it."""
    position, _, _, kind, question, end = [*unpack(key), None, None, None, None][:6]
    if (position, kind, question) != (
        NOTES,
        "text",
        name_component(answer.question, "message", _ID_BYTES_MAX),
    ):
        return None
    text = decode_row(value, str, "a part of an answer")
    missing = cast(int, end) - len(answer.text)
    if missing > len(text):
        return None
    return answer if missing <= 0 else msgspec.structs.replace(answer, text=answer.text + text[-missing:])


def drop_all(name: Element) -> Delete:
    """Return the operation that deletes all notes of a conversation."""
    start, end = prefix_range((NOTES, name))
    return Delete(start, range_end=end)
