"""Exports and imports conversations. `lines` has the format.

A fork is exported with all its messages, and is imported as a conversation of its own.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from functools import partial
from itertools import pairwise
from secrets import token_hex

import msgspec
from typing_extensions import override

from raftstate.admin.export.checks import require_length, require_new, require_size
from raftstate.admin.export.lines import Count, Fields, Found, Line, Name, ObjectLine, Part, Wanted, named
from raftstate.admin.export.staging import BATCH_BYTES, LONG_AGO_MS, apply, stamp_fields
from raftstate.admin.export.times import Moment, Seconds, at_ms, deadline_of
from raftstate.admin.export.values import Data, data_of, optional, raw_of
from raftstate.errors import InvalidArgumentError
from raftstate.models.base import records
from raftstate.models.base.change import Change, batches_with_last
from raftstate.models.base.filters import microseconds, moment_of
from raftstate.models.base.log.log import ENTRY_BYTES_MAX, Log, LogEntry, Seen
from raftstate.models.base.log.rows import LogHead
from raftstate.models.base.names import as_async, map_in_batches
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Store
from raftstate.models.codec import codec
from raftstate.models.codec.codec import decode_row
from raftstate.models.conversation.conversation import AsyncConversation
from raftstate.models.conversation.details import TITLE_CHARACTERS_MAX
from raftstate.models.conversation.index import ConversationIndex, IndexRow, Label, Titled, owned_conversation
from raftstate.models.conversation.keys import component, pending_key, pending_span
from raftstate.models.conversation.lists import conversations
from raftstate.models.conversation.messages import Native, Version, versions_of
from raftstate.models.conversation.notes import Begun, Notes, Summary
from raftstate.models.conversation.questions import Pending
from raftstate.protocol.operations import Put

_PAGE = 100
_FIRST_PAGE = 20
"""The first pages of many conversations are in memory at once."""
_MESSAGES_AT_ONCE = 18
"""Messages per transaction. Each takes up to six operations, and etcd allows 126."""

_encode = msgspec.msgpack.encode


class EditFields(Fields, frozen=True, kw_only=True):
    """What a message said before an edit."""

    content: Data
    edited_at: Moment
    by: Name | None = None
    schema: Count = 0


class SummaryFields(Fields, frozen=True, kw_only=True):
    """A summary of the messages up to the one that has it."""

    text: str
    at: Moment


class MessageLine(Part, frozen=True, kw_only=True, tag="message"):
    """A message.

    `unfinished`: the text of an answer to it that was not finished. `native`: the turn of `run_agent`.
    """

    id: Name | None = None
    at: Moment | None = None
    by: Name | None = None
    content: Data
    schema: Count = 0
    pending: bool = False
    answers: tuple[Name, ...] = ()
    edits: tuple[EditFields, ...] = ()
    unfinished: str | None = None
    summary: SummaryFields | None = None
    native: Native | None = None

    def encoded(self) -> bytes:
        """Return the message as its log stores it."""
        # An edit has the content from before it, but its own time and author. So the two lists are shifted by
        # one: the first content goes with the message's time and author, the second with the first edit's,
        # and the current content with the last edit's.
        contents = [*((each.content, each.schema) for each in self.edits), (self.content, self.schema)]
        written = [(self.at or at_ms(records.now_ms()), self.by)]
        written += [(each.edited_at, each.by) for each in self.edits]
        versions = [
            Version(at, content.raw, schema, by)
            for (content, schema), (at, by) in zip(contents, written, strict=True)
        ]
        versions[0] = msgspec.structs.replace(versions[0], answers=self.answers, native=self.native)
        return _encode(versions)

    def size_bytes(self, encoded: bytes) -> int:
        """Return roughly how much it takes in a transaction."""
        texts = (self.id or "") + (self.unfinished or "") + (self.summary.text if self.summary else "")
        return len(encoded) + len(texts.encode())


class ConversationLine(ObjectLine, frozen=True, kw_only=True, tag="conversation"):
    """A conversation. `updated_at` orders an owner's conversations."""

    PARTS = (MessageLine,)

    name: Name
    owner: Name | None = None
    title: Name | None = None
    metadata: Data | None = None
    assigned: Name | None = None
    updated_at: Moment | None = None
    keep: Seconds | None = None
    expires_at: Moment | None = None

    @classmethod
    @override
    async def export(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        names = named(wanted, conversations(store, wanted.owner, False))
        async for _, (first_lines, messages) in map_in_batches(names, partial(cls._begin, store, wanted)):
            for line in first_lines:
                yield line
            async for line in messages:
                yield line

    @classmethod
    async def _begin(cls, store: Store, wanted: Wanted, name: str) -> tuple[list[Line], AsyncIterator[Line]]:
        """Return a conversation's first lines, and its further ones. A short one needs no more reads then."""
        index = ConversationIndex(store, name)
        head = None if await index.has_expired(None) else await index.log().head()
        if head is None:
            return [], as_async(())
        label = decode_row(head.label, Titled, f"conversation {name!r}")
        row = index.row_of(head)
        if wanted.owner not in (None, label.owner):
            return [], as_async(())
        line = cls(
            name=name,
            owner=label.owner,
            title=label.title,
            metadata=optional(label.metadata),
            assigned=label.assigned,
            updated_at=None if row is None else moment_of(row.at_us),
            **stamp_fields(row, store),
        )
        messages = _messages(store, index, head, name)
        first = await anext(messages, None)  # a fork has no messages if all were a forgotten owner's
        return [] if first is None else [line, first], messages

    @override
    def check(self, parts: Iterable[MessageLine], store: Store) -> None:
        self._check_constructor_arguments(store)
        require_length(self.assigned, TITLE_CHARACTERS_MAX, '"assigned"')
        ids: set[object] = set()
        for message in parts:
            id_or_placeholder = message.id or object()  # a message without an id counts, but equals no other
            require_new(ids, id_or_placeholder, f"the message id {message.id!r:.80}")
            require_size(message.size_bytes(message.encoded()), ENTRY_BYTES_MAX, "this message")
        if not ids:
            raise InvalidArgumentError("it has no message; add one, or remove this line")

    def _check_constructor_arguments(self, store: Store) -> None:
        """Validate the name, owner, title and metadata by building a conversation. That sends no request."""
        metadata = None if self.metadata is None else codec.decode(self.metadata.raw)
        AsyncConversation(store, self.name, self.owner, title=self.title, metadata=metadata)

    @override
    async def find(self, store: Store) -> Found | None:
        index = ConversationIndex(store, self.name)
        head = None if await index.has_expired(None) else await index.log().head()
        return None if head is None else Found(decode_row(head.label, Label, self.label).owner)

    @override
    async def write(self, parts: Iterable[MessageLine], store: Store, *, replaces: bool) -> bool:
        """Nobody sees half a conversation; `staging` describes the idea.

        Each batch of messages is one transaction, which also updates the index row. Until the last batch,
        that row says that the conversation expired long ago, so readers take it for deleted. The last batch
        makes it visible: it stores the real index row, or none if there is no owner and no `keep`.

        The first batch requires that the log does not exist, and each later one that its head is unchanged.
        Otherwise `apply` raises ConflictError.
        """
        if replaces:
            await AsyncConversation(store, self.name).delete()
        index = ConversationIndex(store, self.name)
        owner_store = owned_conversation(store, self.name, self.owner)
        await index.clear(None)  # deletes it if it has expired, as after an interrupted import
        label = Titled(self.name, self.owner, self.title, raw_of(self.metadata), self.assigned)
        log = Log(owner_store, ("conversation", index.component), label=_encode(label))
        no_log_yet = Seen(head=None, revision=0)  # for the first batch; later ones use the head in `log`
        encoded = ((each, each.encoded()) for each in parts)
        for batch, is_last in batches_with_last(
            encoded, _MESSAGES_AT_ONCE, BATCH_BYTES, lambda pair: MessageLine.size_bytes(*pair)
        ):
            items = [(message.id or token_hex(8), raw) for message, raw in batch]
            append = await log.prepare_append(items, fresh=no_log_yet, are_new=True)
            notes = Notes(owner_store, index.component, append.head)
            puts: list[Put] = []
            for (message, _), entry in zip(batch, append.entries, strict=True):
                puts += self._note_puts(notes, message, entry)
            if append.begins and self.owner is not None:
                puts.append(Put(index.owned_key(self.owner), _encode(Label(self.name, self.owner))))
            row = self._index_row(append.head, append.entries[-1], is_last)
            change = append.change + Change((), tuple(puts)) + index.replace(row)
            log.appended(append, await apply(owner_store, change))
        return True

    def _index_row(self, head: LogHead, last: LogEntry, is_complete: bool) -> IndexRow | None:
        keep_ms, until_ms = deadline_of(self) if is_complete else (LONG_AGO_MS, LONG_AGO_MS)
        if self.owner is None and not keep_ms:
            return None
        at_us = microseconds(self.updated_at or versions_of(last)[0].at)
        return IndexRow(
            name=self.name,
            keep_ms=keep_ms,
            written_ms=until_ms - keep_ms,
            owner=self.owner,
            branch=head.branch,
            at_us=at_us,
        )

    def _note_puts(self, notes: Notes, message: MessageLine, entry: LogEntry) -> Iterable[Put]:
        if message.pending:
            key = pending_key(component(self.name, "conversation"), entry.id)
            yield Put(key, _encode(Pending(self.name, self.owner, entry.id)))
        if message.pending and message.unfinished is not None:
            yield Put(notes.key("answer", entry.id), _encode(Begun(question=entry.id, attempt=1)))
            yield notes.put_text(entry.id, 0, message.unfinished)
        if message.summary is not None:
            yield notes.put_summary(Summary(message.summary.text, entry.position, message.summary.at))


async def _messages(
    store: Store, index: ConversationIndex, head: LogHead, name: str
) -> AsyncIterator[MessageLine]:
    notes = Notes(store, index.component, head)
    pending_ids: set[str] = set()
    async for row in scan(store, *pending_span(index.component)):
        pending_ids.add(decode_row(row.value, Pending, "a pending message").id)
    unfinished = await notes.unfinished(None, None) if pending_ids else {}
    unfinished_text_by_id: dict[str, str] = {}
    for question in unfinished.keys() & pending_ids:
        unfinished_text_by_id[question] = await notes.text(question, 0, None, None)
    summary_by_position: dict[int, SummaryFields] = {}
    position = head.length
    while position and (summary := await notes.summary(position, None)) is not None:
        summary_by_position[summary.upto] = SummaryFields(text=summary.text, at=summary.created_at)
        position = summary.upto - 1
    starts = [
        *range(head.first, head.length + 1)[:1],
        *range(head.first + _FIRST_PAGE, head.length + 1, _PAGE),
    ]
    for first, end in pairwise([*starts, head.length + 1]):
        for entry in await index.log().read(head, first, end - 1, None):
            versions = versions_of(entry)
            edits = (
                EditFields(content=data_of(old.content), edited_at=new.at, by=new.by, schema=old.schema)
                for old, new in pairwise(versions)
            )
            yield MessageLine(
                of=name,
                id=entry.id,
                at=versions[0].at,
                by=versions[0].by,
                content=data_of(versions[-1].content),
                schema=versions[-1].schema,
                answers=versions[0].answers,
                edits=tuple(edits),
                native=versions[0].native,
                pending=entry.id in pending_ids,
                unfinished=unfinished_text_by_id.get(entry.id),
                summary=summary_by_position.get(entry.position),
            )
