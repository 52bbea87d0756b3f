"""Transcripts of Claude's agent SDK in an export.

An import stores the summary with the last entries. A transcript without a summary is in no list, and the next
import begins it anew.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterable
from typing import ClassVar

from typing_extensions import override

from raftstate.admin.export.checks import require_new, require_size
from raftstate.admin.export.lines import Found, Line, Name, Part, Wanted
from raftstate.admin.export.staging import BATCH_BYTES, apply, sealed_for
from raftstate.admin.export.values import Data
from raftstate.errors import InvalidArgumentError
from raftstate.integrations._shared.batches import ITEM_BYTES_MAX, TXN_BYTES, TXN_ITEMS
from raftstate.integrations._shared.chats.claude_rows import NAME_BYTES_MAX, SUMMARY, Transcript, pointer_to
from raftstate.integrations._shared.chats.lines import (
    ChatLine,
    element_of,
    name_of,
    object_in,
    owner_in,
    parse,
    to_field,
)
from raftstate.models.base.arguments import name_component
from raftstate.models.base.change import Change, batches_with_last
from raftstate.models.base.ownership import owned, refusing_others
from raftstate.models.base.scan import PAGE_ROWS, scan
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import prefix_range, unpack
from raftstate.protocol.operations import Put


class ClaudeEntryLine(Part, frozen=True, kw_only=True, tag="claude entry"):
    """An entry of a transcript."""

    entry: Data

    def encoded(self) -> tuple[str | None, bytes]:
        """Return the id and the text of the entry."""
        entry = object_in(self.entry)
        return entry.get("uuid") or None, json.dumps(entry).encode()


class ClaudeTranscriptLine(ChatLine, frozen=True, kw_only=True, tag="claude transcript"):
    """The transcript of the session `name`, or with `subpath`, that of one of its subagents."""

    project: Name
    subpath: Name | None = None
    summary: Data

    PARTS: ClassVar = (ClaudeEntryLine,)

    @property
    @override
    def identity(self) -> tuple[str, ...]:
        return self.project, *filter(None, [self.subpath]), self.name

    @property
    @override
    def lane(self) -> object:
        """The first transcript sets the session's owner."""
        return self.kind(), self.project, self.name

    def _open(self, store: Store) -> Transcript:
        names = (element_of(each, NAME_BYTES_MAX) for each in (self.project, self.name))
        subpath = self.subpath and name_component(self.subpath, "transcript", NAME_BYTES_MAX)
        return Transcript(store, (*names, subpath), self.name)

    @classmethod
    @override
    async def read_all(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        wanted_session = None if wanted.name is None else element_of(wanted.name, NAME_BYTES_MAX)
        async for row in scan(store, *prefix_range((SUMMARY,))):
            _, project, session, _ = unpack(row.key)
            if wanted.owner not in (None, row.owner) or wanted_session not in (None, session):
                continue
            stored = parse(row.value, f"the summary of session {session!r}")
            line = cls(
                name=name_of(session),
                owner=owner_in(row),
                project=name_of(project),
                subpath=stored["subpath"],
                summary=to_field(stored["summary"]),
            )
            transcript = line._open(store)
            position = 0
            while page := await transcript.log.page(after=position, limit=PAGE_ROWS):
                if not position:  # an interrupted delete leaves a summary without entries
                    yield line
                for each in page:
                    entry = parse(await transcript.text_of(each), line.label)
                    yield ClaudeEntryLine(of=line.name, entry=to_field(entry))
                position = page[-1].position

    def _summary(self) -> bytes:
        summary = object_in(self.summary)
        if self.subpath is None and not summary.keys() >= {"session_id", "mtime", "data"}:
            raise InvalidArgumentError('its summary needs "session_id", "mtime" and "data"')
        return json.dumps({"subpath": self.subpath, "summary": summary}).encode()

    @override
    def check(self, parts: Iterable[ClaudeEntryLine], store: Store) -> None:
        require_size(len(self._summary()), ITEM_BYTES_MAX - TXN_BYTES, "its summary")
        ids: set[str] = set()
        is_empty = True
        for part in parts:
            id, _ = part.encoded()
            is_empty = False
            if id is not None:
                name_component(id, "entry", field="uuid")
                require_new(ids, id, f"the uuid {id!r:.80}")
        if is_empty:
            raise InvalidArgumentError("it has no entry; remove the line")

    @override
    async def find(self, store: Store) -> Found | None:
        transcript = self._open(store)
        row = await store.get(transcript.summary_key)
        return None if row is None or await transcript.log.head() is None else Found(owner_in(row))

    @override
    async def write(self, parts: Iterable[ClaudeEntryLine], store: Store, *, replaces: bool) -> bool:
        transcript = self._open(refusing_others(store, self.owner, self.label))
        if await transcript.log.head() is not None:
            if not replaces and await self.find(store) is not None:
                return False  # a program has just begun it
            await transcript.delete()
        owner = await sealed_for(store, self.owner)
        length = 0
        session = owned(store, prefix_range(transcript.session), owner, what=f"session {self.name!r:.80}")
        items = (part.encoded() for part in parts)
        for batch, is_last in batches_with_last(items, TXN_ITEMS, BATCH_BYTES, lambda item: len(item[1])):
            change = Change((), (Put(transcript.summary_key, self._summary()),) if is_last else ())
            id, text = batch[0]
            if len(text) > TXN_BYTES:  # such an entry is a batch by itself
                change += await transcript.put_parts(session, text, None)
                batch[0] = id, pointer_to(text)
            append = await transcript.log.prepare_append(batch, after=length, are_new=True)
            await apply(session, append.change + change)
            length = append.head.length
        return True
