"""Exports and imports files: a line for each file, and then its content in pieces. `lines` has the format."""

from __future__ import annotations

import codecs
from collections.abc import AsyncIterator, Iterable

from typing_extensions import override

from raftstate.admin.export.lines import Found, Line, Name, ObjectLine, Part, Wanted, named
from raftstate.admin.export.staging import concurrent_change_error
from raftstate.admin.export.times import Moment, Seconds, at_ms, deadline_of, keep_fields, ms_of
from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.base.chunks import CHUNK_BYTES, ChunkWriter
from raftstate.models.base.store import Store
from raftstate.models.files.files import FileRecord, Files

_LINE_BYTES = 64 << 10
"""Editors become slow with much longer lines."""


class ContentLine(Part, frozen=True, kw_only=True, tag="content"):
    """The next piece of a file: as `text` if it is UTF-8, and else as `base64`."""

    text: str | None = None
    base64: bytes | None = None


class FileLine(ObjectLine, frozen=True, kw_only=True, tag="file"):
    """A file."""

    PARTS = (ContentLine,)

    name: Name
    owner: Name | None = None
    changed_at: Moment | None = None
    keep: Seconds | None = None
    expires_at: Moment | None = None

    @classmethod
    @override
    async def export(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        files = Files(store, None)  # an owner's list may be late, and an export must not be
        names = (each.name async for each in files.listed("") if wanted.owner in (None, each.owner))
        async for name in named(wanted, names):
            head = await files.heads.get(name)
            if head is None or wanted.owner not in (None, head.owner):
                continue
            keep = keep_fields(head.keep_ms, head.until_ms)
            yield cls(name=name, owner=head.owner, changed_at=at_ms(head.changed_ms), **keep)
            async for line in _contents(files, head):
                yield line

    @override
    def check(self, parts: Iterable[ContentLine], store: Store) -> None:
        for part in parts:
            if (part.text is None) == (part.base64 is None):
                raise InvalidArgumentError('content needs either "text" or "base64"')

    @override
    async def find(self, store: Store) -> Found | None:
        head = await Files(store, None).heads.get(self.name)
        return None if head is None else Found(head.owner)

    @override
    async def write(self, parts: Iterable[ContentLine], store: Store, *, replaces: bool) -> bool:
        """A file needs no staging, because its head is written last."""
        if replaces and await self.find(store) != Found(self.owner):
            await Files(store, None).delete(self.name)  # it gets an owner
        files = Files(store, None).owned(self.name, self.owner)
        pending = bytearray()
        draft = ChunkWriter(files.chunks, files.key(self.name), self.label, None)
        try:
            for part in parts:
                pending += part.base64 or (part.text or "").encode()
                while len(pending) > CHUNK_BYTES:
                    await draft.add(bytes(pending[:CHUNK_BYTES]))
                    del pending[:CHUNK_BYTES]
            keep_ms, until_ms = deadline_of(self)
            times = ms_of(self.changed_at), until_ms
            await files.put(self.name, draft, bytes(pending), keep_ms, must_be_new=not replaces, times=times)
        except FileExistsError:
            raise concurrent_change_error() from None
        finally:
            await draft.end()
        if replaces or draft.count:
            await files.clean_up()
        return True


async def _contents(files: Files, head: FileRecord) -> AsyncIterator[ContentLine]:
    offset = 0
    pending = b""
    while offset < head.size or pending:
        if offset < head.size and len(pending) < _LINE_BYTES:
            chunk = await files.chunks.read(head.content, offset, head.size, None)
            if not chunk:
                raise DataLossError(f"file {head.id!r:.80} lacks its bytes from {offset:,} on")
            offset = offset + len(chunk)
            pending = pending + chunk
            continue
        piece = pending[:_LINE_BYTES]
        try:  # a character that is cut in two goes into the next line
            text, used = codecs.utf_8_decode(piece, "strict", len(piece) < _LINE_BYTES)
        except UnicodeDecodeError:
            text = None
            used = len(piece)
        yield ContentLine(of=head.id, text=text, base64=piece if text is None else None)
        pending = pending[used:]
