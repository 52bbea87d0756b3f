"""Exports and imports memories. `lines` has the format.

Each owner gets one line, followed by a line for each memory. They are grouped like this because an owner's
memories are written together.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from secrets import token_hex
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec.structs import replace
from typing_extensions import override

from raftstate.admin.export.checks import require_new, require_size
from raftstate.admin.export.lines import Count, Fields, Found, Line, Name, ObjectLine, Part, Wanted, named
from raftstate.admin.export.staging import BATCH_BYTES
from raftstate.admin.export.times import Moment, Seconds, at_ms, deadline_of, keep_fields
from raftstate.admin.export.values import Data, optional, raw_of, same_fields
from raftstate.errors import InvalidArgumentError
from raftstate.models.base import records
from raftstate.models.base.change import batches
from raftstate.models.base.filters import microseconds, moment_of
from raftstate.models.base.log.log import ENTRY_BYTES_MAX
from raftstate.models.base.names import names
from raftstate.models.base.records import ID_BYTES_MAX
from raftstate.models.base.scan import PAGE_ROWS, scan, scan_pages
from raftstate.models.base.search import NUMBER_BYTES
from raftstate.models.base.store import Row, Store
from raftstate.models.codec import codec
from raftstate.models.memory.calls import NUMBERS_MAX
from raftstate.models.memory.item import FACT, record_of
from raftstate.models.memory.rows import KIND, MemoryHead, MemoryRecord, MemoryRows
from raftstate.models.memory.writes import Draft, check_size, delete_owner, write_each
from raftstate.protocol.limits import SHORT_KEY_BYTES_MAX

Score = Annotated[float, msgspec.Meta(gt=-1e300, lt=1e300)]

_VERSION_FIELDS = "text", "because", "result", "score"
_EDITS_AT_ONCE = 150


class VersionFields(Fields, frozen=True, kw_only=True):
    """An earlier version of a memory."""

    at: Moment
    text: str
    because: str | None = None
    result: str | None = None
    score: Score | None = None
    metadata: Data | None = None


class EmbeddingFields(Fields, frozen=True, kw_only=True):
    """An embedding, as floats of 32 bits. It is dropped if the text was edited, as `text_hash` shows."""

    text_hash: str
    base64: bytes


class MemoryLine(Part, frozen=True, kw_only=True, tag="memory"):
    """A memory. `at`: when its present version was written."""

    id: Annotated[str, msgspec.Meta(pattern=rf"\A[!-~]{{1,{ID_BYTES_MAX}}}\Z")] | None = None
    text: str
    memory_kind: str = msgspec.field(default=FACT, name="kind")
    because: str | None = None
    result: str | None = None
    score: Score | None = None
    metadata: Data | None = None
    merge: bool = True
    times: Count = 1
    created_at: Moment | None = None
    at: Moment | None = None
    updated_at: Moment | None = None
    keep: Seconds | None = None
    expires_at: Moment | None = None
    earlier: tuple[VersionFields, ...] = ()
    embedding: EmbeddingFields | None = None

    def record(self) -> MemoryRecord:
        """Return the memory as it is stored."""
        now = at_ms(records.now_ms())
        keep_ms, until_ms = deadline_of(self)
        return MemoryRecord(
            self.id or token_hex(8),
            until_ms,
            kind=self.memory_kind,
            metadata=raw_of(self.metadata),
            is_separate=not self.merge,
            times=self.times,
            version=len(self.earlier) + 1,
            created_us=microseconds(self.created_at or now),
            version_us=microseconds(self.at or now),
            updated_us=microseconds(self.updated_at or now),
            keep_ms=keep_ms,
            **same_fields(self, *_VERSION_FIELDS),
        )

    def versions(self, record: MemoryRecord) -> Iterator[MemoryRecord]:
        """Yield the earlier versions of its record, as they are stored."""
        for number, old in enumerate(self.earlier, 1):
            fields = same_fields(old, *_VERSION_FIELDS) | {"metadata": raw_of(old.metadata)}
            yield replace(record, version=number, version_us=microseconds(old.at), **fields)


class LearnedLine(Part, frozen=True, kw_only=True, tag="learned"):
    """How far `learn_from` has read a conversation. A long name, or a batch, is given as a hash."""

    conversation: Data
    note: Data


class _Edit(NamedTuple):
    """One step of an import. With `list_row`: put `value` under that key. Else: add `record`, with `value` as
    its embedding.
    """

    record: MemoryRecord | None
    list_row: tuple[Any, ...] | None
    value: bytes | None


class MemoriesLine(ObjectLine, frozen=True, kw_only=True, tag="memories"):
    """The memories of an owner. An import adds those that the owner lacks."""

    PARTS = (MemoryLine, LearnedLine)
    MERGES = True

    owner: Name

    @property
    @override
    def identity(self) -> tuple[str, ...]:
        return (self.owner,)

    @classmethod
    @override
    async def export(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        async for owner in named(wanted._replace(name=wanted.name or wanted.owner), names(store, KIND)):
            rows = MemoryRows(store, owner, None)
            head = await rows.head() if wanted.owner in (None, owner) else None
            if head is None:
                continue
            yield cls(owner=owner)
            separate = await rows.separate_ids(head)
            async for page in scan_pages(store, *rows.span("record"), PAGE_ROWS):
                living = [record for record in await rows.of(page) if not record.is_expired(store)]
                vectors = await store.get_many([rows.key("vector", record.id) for record in living])
                for record, vector in zip(living, vectors, strict=True):
                    yield await _memory_line(rows, record, vector, is_separate=record.id in separate)
            async for row in scan(store, *rows.span("learned")):
                name = Data(codec.encode(rows.elements(row.key)[-1]))
                yield LearnedLine(of=owner, conversation=name, note=Data(row.value))

    @override
    def check(self, parts: Iterable[MemoryLine | LearnedLine], store: Store) -> None:
        rows = MemoryRows(store, self.owner, None)
        head = MemoryHead(self.owner, b"")
        seen: set[object] = set()
        for part in parts:
            if isinstance(part, LearnedLine):
                name = codec.decode(part.conversation.raw)
                if not isinstance(name, str | bytes):
                    raise InvalidArgumentError(f'"conversation" must be a name, got {name!r:.80}')
                require_size(len(rows.key("learned", name)), SHORT_KEY_BYTES_MAX, "the key")
                require_size(len(part.note.raw), ENTRY_BYTES_MAX, "the note")
                continue
            metadata = None if part.metadata is None else codec.decode(part.metadata.raw)
            record_of(part.text, part.memory_kind, part.because, metadata)
            record = part.record()
            check_size(record)
            require_new(seen, record.id, f"the memory id {part.id!r:.80}")
            require_new(seen, rows.same_key(record, head), f"the fact {part.text!r:.80}")
            for version in part.versions(record):
                check_size(version)
            vector = b"" if part.embedding is None else part.embedding.base64
            require_size(len(vector), NUMBERS_MAX * NUMBER_BYTES, "the embedding")
            if len(vector) % NUMBER_BYTES:
                raise InvalidArgumentError('its "embedding" is damaged; remove that field')

    @override
    async def find(self, store: Store) -> Found | None:
        return None if await MemoryRows(store, self.owner, None).head() is None else Found(self.owner)

    @override
    async def write(self, parts: Iterable[MemoryLine | LearnedLine], store: Store, *, replaces: bool) -> bool:
        """Each memory is whole once its record is there, so nothing is staged."""
        rows = MemoryRows(store, self.owner, None)
        is_written = False
        if replaces:
            await delete_owner(rows)
        for batch in batches(
            _edits(parts, store), _EDITS_AT_ONCE, BATCH_BYTES, lambda edit: len(edit.value or b"")
        ):
            is_written |= any(await write_each(rows, _apply, batch, _read_ahead))
        return is_written


async def _memory_line(
    rows: MemoryRows, record: MemoryRecord, vector: Row | None, *, is_separate: bool
) -> MemoryLine:
    id = record.id
    past = [row async for row in scan(rows.store, *rows.span("past", id))] if record.version > 1 else []
    earlier = (
        VersionFields(
            at=moment_of(old.version_us),
            metadata=optional(old.metadata),
            **same_fields(old, *_VERSION_FIELDS),
        )
        for old in (rows.decode(row.value, 0) for row in past[: record.version - 1])
    )
    embedding = None if vector is None else EmbeddingFields(text_hash=_hash(record.text), base64=vector.value)
    return MemoryLine(
        of=rows.owner,
        id=id,
        memory_kind=record.kind,
        metadata=optional(record.metadata),
        merge=not is_separate,
        times=record.times,
        created_at=moment_of(record.created_us),
        at=moment_of(record.version_us),
        updated_at=moment_of(record.updated_us),
        earlier=tuple(earlier),
        embedding=embedding,
        **same_fields(record, *_VERSION_FIELDS),
        **keep_fields(record.keep_ms, record.until_ms),
    )


def _hash(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def _edits(parts: Iterable[MemoryLine | LearnedLine], store: Store) -> Iterator[_Edit]:
    for part in parts:
        if isinstance(part, LearnedLine):
            yield _Edit(None, ("learned", codec.decode(part.conversation.raw)), part.note.raw)
        elif not part.is_expired(store):
            record = part.record()
            embedding = part.embedding
            for version in part.versions(record):
                yield _Edit(record, ("past", record.id, version.version), msgspec.msgpack.encode(version))
            matches_text = embedding is not None and embedding.text_hash == _hash(part.text)
            yield _Edit(record, None, embedding.base64 if embedding and matches_text else None)


def _first_key(rows: MemoryRows, edit: _Edit) -> bytes:
    return rows.key(*edit.list_row or ()) if edit.record is None else rows.key_of(edit.record.id)


async def _read_ahead(draft: Draft, edits: Sequence[_Edit]) -> None:
    await draft.read_rows(_first_key(draft.rows, edit) for edit in edits)
    await draft.read_same([edit.record for edit in edits if edit.record is not None])


async def _apply(draft: Draft, edit: _Edit) -> bool:
    """Make an edit, unless the owner has that memory or that fact already. Return whether it was made."""
    record = edit.record
    if record is None:
        if await draft.read(_first_key(draft.rows, edit)) is not None:
            return False
    else:
        await draft.clear(record.id)
        if await draft.stored(record.id) is not None or await draft.same_as(record) is not None:
            return False
    if edit.list_row is not None:
        draft.write(draft.rows.key(*edit.list_row), edit.value)
    elif record is not None:
        draft.insert(record, edit.value)
    return True
