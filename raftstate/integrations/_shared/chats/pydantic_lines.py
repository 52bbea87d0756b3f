"""Conversations of Pydantic AI in an export.

Each conversation has all entries of its branches. They keep their ids, so forks share them again after an
import.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import Any, ClassVar

import msgspec
from typing_extensions import override

from raftstate.admin.export.checks import require_new, require_size
from raftstate.admin.export.damage import WithoutDamage
from raftstate.admin.export.lines import Found, LeftOut, Line, Name, Part, Wanted
from raftstate.admin.export.staging import apply, concurrent_change_error, sealed_for
from raftstate.admin.export.values import Data
from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.integrations._shared.batches import ITEM_BYTES_MAX
from raftstate.integrations._shared.chats.lines import ChatLine, object_in, owner_in, parse, to_field
from raftstate.integrations._shared.chats.pydantic_rows import (
    ConversationRows,
    EntryLinks,
    NewEntry,
    NewRecord,
    RecordLinks,
    key_of,
    links_in,
)
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.names import as_async, map_in_batches
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store
from raftstate.models.base.tuples import prefix_range
from raftstate.protocol.operations import Put


class PydanticEntryLine(Part, frozen=True, kw_only=True, tag="pydantic-ai entry"):
    """An entry of a conversation. `parent_id`: the entry before it. `entry`: its other fields."""

    id: Name
    parent_id: Name | None = None
    entry: Data

    def encoded(self, earlier: tuple[str, ...]) -> bytes:
        """Return the entry as it is stored, with its id and its links to earlier entries."""
        links = {"id": self.id, "parent_id": self.parent_id, "earlier": earlier}
        return _encode(object_in(self.entry) | links)


class PydanticConversationLine(ChatLine, frozen=True, kw_only=True, tag="pydantic-ai conversation"):
    """A conversation. `record`: Pydantic AI's own, without the id."""

    record: Data

    PARTS: ClassVar = (PydanticEntryLine,)

    @property
    def lane(self) -> object:
        """All conversations are in one lane, because any two may share entries."""
        return self.kind()

    @classmethod
    @override
    async def read_all(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        key = None if wanted.name is None else key_of("conversation", wanted.name)
        span = prefix_range(("pydantic-ai conversation",)) if key is None else (key, key + b"\x00")
        async for row in scan(store, *span):
            if wanted.owner not in (None, row.owner):
                continue
            [record] = parse(row.value, "a conversation of Pydantic AI")
            name = record.pop("conversation_id")
            line = cls(name=name, owner=owner_in(row), record=to_field(record))
            try:
                lines: list[Line] = [line, *await line._read_entries(store)]
            except DataLossError:
                if not isinstance(store, WithoutDamage):
                    raise
                lines = [LeftOut(what=f"the damaged {line.label}")]
            for each in lines:
                yield each

    async def _read_entries(self, store: Store) -> Iterable[PydanticEntryLine]:
        """Return the entries of all branches, each after its parent."""
        found: dict[str, PydanticEntryLine] = {}
        for end in self._ends():
            branch: dict[str, PydanticEntryLine] = {}
            id: str | None = end
            while id is not None and id not in found:
                row = await store.get(key_of("entry", id))
                if row is None or id in branch:
                    raise DataLossError(f"{self.label} is damaged at its entry {id!r:.80}")
                branch[id] = self._line_of(row)
                id = branch[id].parent_id
            found.update(reversed(branch.items()))
        return found.values()

    def _line_of(self, row: Row) -> PydanticEntryLine:
        [entry] = parse(row.value, f"an entry of {self.label}")
        id, parent_id, _ = (entry.pop(field, None) for field in ("id", "parent_id", "earlier"))
        return PydanticEntryLine(of=self.name, id=id, parent_id=parent_id, entry=to_field(entry))

    def _ends(self) -> list[str]:
        try:
            return msgspec.convert(object_in(self.record), RecordLinks).ends()
        except msgspec.ValidationError as error:
            raise InvalidArgumentError(f"its record is not valid: {error}") from None

    def _encoded(self) -> bytes:
        return _encode(object_in(self.record) | {"conversation_id": self.name})

    @override
    def check(self, parts: Iterable[PydanticEntryLine], store: Store) -> None:
        require_size(len(self._encoded()), ITEM_BYTES_MAX, "its record")
        ids: set[str] = set()
        needed = set(self._ends())
        for part in parts:
            if part.parent_id is not None:
                if part.parent_id not in ids:
                    raise InvalidArgumentError(
                        f"no entry above has the id {part.parent_id!r:.80}; correct it"
                    )
                needed.add(part.parent_id)
            require_new(ids, part.id, f"the id {part.id!r:.80}")
            require_size(len(part.encoded(())), ITEM_BYTES_MAX, "the entry")
        if ids != needed:
            raise InvalidArgumentError(
                f'entry {min(ids ^ needed)!r:.80} is missing or unused; correct "head_id" or "branches"'
            )

    @override
    async def find(self, store: Store) -> Found | None:
        row = await store.get(key_of("conversation", self.name))
        return None if row is None else Found(owner_in(row))

    @override
    async def write(self, parts: Iterable[PydanticEntryLine], store: Store, *, replaces: bool) -> bool:
        owner = await sealed_for(store, self.owner)
        lines = {part.id: part for part in parts}
        record = NewRecord(self._ends(), lambda _: self._encoded())
        entries = {id: NewEntry(id, line.parent_id, line.encoded) for id, line in lines.items()}
        old = await store.get(key_of("conversation", self.name)) if replaces else None
        if old is not None:
            rows = ConversationRows(store, owner if old.owner else None)
            await rows.require_room(record, [*entries.values()])  # before the old conversation is deleted
            if not await rows.write(self.name, links_in(old, RecordLinks).revision, None, ()):
                raise concurrent_change_error()
        rows = ConversationRows(store, owner)
        await rows.delete_unreferenced()  # so that each entry which is left belongs to a conversation
        new: list[NewEntry] = []
        edits: list[Change] = []
        async for id, row in map_in_batches(as_async([*lines]), lambda id: store.get(key_of("entry", id))):
            line = lines[id]
            if row is None:
                new.append(entries[id])
                continue
            shared = self._line_of(row)
            if (owner_in(row), shared.parent_id) != (owner, line.parent_id):
                raise InvalidArgumentError(
                    f"another conversation has its entry {id!r:.80}, with another owner or parent; delete"
                    " that one first"
                )
            if replaces and shared.entry.raw != line.entry.raw:
                put = Put(row.key, line.encoded(links_in(row, EntryLinks).earlier), owner=owner)
                edits.append(Change((unmoved(row.key, row),), (put,)))
        for edit in edits:
            await apply(store, edit)
        if not await rows.write(self.name, None, record, new):
            raise concurrent_change_error()
        return True


def _encode(fields: dict[str, Any]) -> bytes:
    try:
        return msgspec.json.encode([fields])
    except UnicodeEncodeError as error:
        raise InvalidArgumentError(f"{error.object[:80]!r} is not valid Unicode") from None
