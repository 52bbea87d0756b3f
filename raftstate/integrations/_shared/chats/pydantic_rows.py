"""Conversations of Pydantic AI: a log of messages. Branches and forks share messages, so each is stored once.

    ("pydantic-ai conversation", id)          its record: title, usage, and the last entries of its branches
    ("pydantic-ai entry", entry)              a message, and the entry before it
    ("pydantic-ai shared", entry)             number of references after the first, from records and entries
    ("pydantic-ai left", revision, entry)     an entry without references, to be deleted
    ("pydantic-ai unsaved", entry)            this entry and others are stored, and their record is not

One transaction writes a record, its new entries, and the changed numbers of references. Entries that have no
room there are stored before, each part with a note that the record's transaction deletes. Entries without
references are deleted afterwards. If that is interrupted, the next call that deletes something continues it.

The last entry of a save also lists up to 32 entries before it, and so do some others in a long save. So one
request reads or deletes many entries.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, TypeVar

import msgspec

import raftstate
from raftstate.integrations._shared.batches import ITEM_BYTES_MAX, in_batches
from raftstate.models.base.arguments import name_component
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.middleware import send
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store
from raftstate.models.base.tuples import Element, pack, prefix_range

T = TypeVar("T")

_DELETED_AT_ONCE = 50
_LISTED_MAX = 32


class RecordLinks(msgspec.Struct, frozen=True):
    """The fields of a record that decide which rows it needs."""

    revision: str
    head_id: str | None
    branches: list[str] = []

    def ends(self) -> list[str]:
        """Return the last entry of each branch."""
        return [end for end in (self.head_id, *self.branches) if end is not None]


class EntryLinks(msgspec.Struct, frozen=True):
    """The fields of an entry that name others. `earlier`: the nearest first; empty: see `parent_id`."""

    parent_id: str | None
    earlier: tuple[str, ...] = ()

    def before(self) -> tuple[str, ...]:
        """Return the entries before this one, as far as it names them."""
        return self.earlier or (() if self.parent_id is None else (self.parent_id,))


class NewRecord(NamedTuple):
    """A record to store. `encode` gets the row that it replaces, and returns the new value."""

    ends: list[str]
    encode: Callable[[Row | None], bytes]


class NewEntry(NamedTuple):
    """An entry to store. `encode` gets its `EntryLinks.earlier`, and returns the row's value."""

    id: str
    parent_id: str | None
    encode: Callable[[tuple[str, ...]], bytes]


def links_in(row: Row, kind: type[T]) -> T:
    """Return the `RecordLinks` or `EntryLinks` of a row."""
    return msgspec.convert(json.loads(row.value)[0], kind)


class ConversationRows:
    """Writes and deletes conversations. `owner`: the one that they must have; None: any."""

    def __init__(self, store: Store, owner: str | None) -> None:
        self._store = store
        self._owner = owner

    async def write(
        self, id: str, revision: str | None, record: NewRecord | None, entries: Sequence[NewEntry]
    ) -> bool:
        """Replace the record with this revision by another, or delete it. Return False for a conflict."""
        key = key_of("conversation", id)
        while True:
            row = await self._store.get(key)
            old = None if row is None else links_in(row, RecordLinks)
            if (None if old is None else old.revision) != revision:
                return False
            compares = [unmoved(key, row)]
            operations: list[Any] = []
            lists: dict[str, tuple[str, ...]] = {}
            read_rows = [] if row is None else [row]
            # Count how the references to stored entries change, and compare that these entries still exist.
            references = Counter(entry.parent_id for entry in entries if entry.parent_id is not None)
            references.update(record.ends if record else ())
            references.subtract(old.ends() if old else ())
            # An import stores several branches at once, so even a new entry may be shared.
            branching = (entry.id for entry in entries if references[entry.id] > 1)
            operations += (_set_count(each, references[each] - 1, "") for each in branching)
            for entry_id in references.keys() - {entry.id for entry in entries}:
                entry_key = key_of("entry", entry_id)
                found = await self._store.get(entry_key)
                if found is None:
                    return False
                read_rows.append(found)
                lists[entry_id] = _ids_to_carry(links_in(found, EntryLinks).earlier, found.value)
                compares.append(raftstate.where(entry_key).exists())
                if references[entry_id]:
                    shared = key_of("shared", entry_id)
                    count = await self._store.get(shared)
                    compares.append(unmoved(shared, count))
                    new_count = _count_in(count) + references[entry_id]
                    operations.append(_set_count(entry_id, new_count, str(revision)))
            owner = self._owner_of(id, read_rows)
            groups = _put_groups(entries, lists)
            if len(groups) == 1:  # they fit the record's transaction
                operations += [put for _, put in groups.pop()]
            for group in groups:  # otherwise they are stored first, each part with an "unsaved" note
                ids, puts = zip(*group, strict=True)
                note = raftstate.Put(key_of("unsaved", ids[0]), json.dumps(ids).encode())
                # Only while the record can still be written: a note of saved entries would delete them.
                await send(self._store, Change((unmoved(key, row),), (note, *puts)).owned_by(owner), None)
                compares.append(raftstate.where(note.key).exists())
                operations.append(raftstate.Delete(note.key))
            if record is None:
                operations.append(raftstate.Delete(key))
            else:
                operations.append(raftstate.Put(key, record.encode(row)))
            change = Change(tuple(compares), tuple(operations)).owned_by(owner)
            if (await send(self._store, change, None)).succeeded:
                return True

    async def require_room(self, record: NewRecord, entries: Sequence[NewEntry]) -> None:
        """Raise InvalidArgumentError if the record's transaction may have too many operations for the store.

        An etcd doesn't tell its limit, so this sends as many compares.
        """
        groups = _put_groups(entries, {})
        count = 1 + 2 * len(record.ends) + (len(entries) if len(groups) == 1 else len(groups))
        compares = tuple(raftstate.where(key_of("unsaved", str(each))).exists() for each in range(count))
        await send(self._store, Change(compares, ()), None)

    def _owner_of(self, id: str, rows: Sequence[Row]) -> str | None:
        """Return the owner of a conversation with this record and these entries. Forks count their references
        in shared rows, so all of them must have one owner.
        """
        owners = [row.owner for row in rows] + ([] if self._owner is None else [self._owner])
        if len(set(owners)) > 1:
            names = " and ".join(sorted("nobody" if each is None else repr(each) for each in set(owners)))
            raise raftstate.InvalidArgumentError(
                f"conversation {id!r:.80} can't belong to both {names}; nothing was stored", field="owner"
            )
        return owners[0] if owners else None

    async def delete_unreferenced(self) -> None:
        """Delete entries without references, and those before them, up to one that is still shared. Delete
        the entries of unfinished saves, too. A save that is still running then starts over.
        """
        async for row in scan(self._store, *prefix_range(("pydantic-ai unsaved",))):
            deletes = (raftstate.Delete(key_of("entry", entry_id)) for entry_id in json.loads(row.value))
            same = unmoved(row.key, row)
            await self._store.txn().when(same).then(raftstate.Delete(row.key), *deletes).commit()
        async for row in scan(self._store, *prefix_range(("pydantic-ai left",))):
            note: Row | None = row
            while note is not None:
                await self._delete_part(note)
                note = await self._store.get(note.key)

    async def _delete_part(self, note: Row) -> None:
        ids: tuple[str, ...] = (note.value.decode(),)
        compares: list[Any] = [unmoved(note.key, note)]
        operations: list[Any] = []
        while ids and len(operations) < _DELETED_AT_ONCE:
            keys = [key_of("entry", ids[-1]), *(key_of("shared", entry_id) for entry_id in ids)]
            last, *counts = await self._store.get_many(keys)
            for entry_id, key, count in zip(ids, keys[1:], counts, strict=True):
                compares.append(unmoved(key, count))
                if count is not None:
                    operations.append(_set_count(entry_id, _count_in(count) - 1, ""))
                    ids = ()
                    break
                operations.append(raftstate.Delete(key_of("entry", entry_id)))
            else:
                # If the row is gone, another client has deleted the entry and moved the note on.
                ids = () if last is None else links_in(last, EntryLinks).before()
        move_note = raftstate.Put(note.key, ids[0].encode()) if ids else raftstate.Delete(note.key)
        await send(self._store, Change(tuple(compares), (*operations, move_note)).owned_by(note.owner), None)


def _put_groups(
    entries: Sequence[NewEntry], lists: dict[str, tuple[str, ...]]
) -> list[list[tuple[str, raftstate.Put]]]:
    """Split the result of `_entry_puts` into parts that each fit a transaction."""
    return list(in_batches(list(_entry_puts(entries, lists)), lambda each: each[1].size_bytes))


def _entry_puts(
    entries: Sequence[NewEntry], lists: dict[str, tuple[str, ...]]
) -> Iterator[tuple[str, raftstate.Put]]:
    """Return the operations that store new entries, with their ids.

    `lists`: what `_ids_to_carry` returns for the stored entries that new ones follow. The new ones are added.
    """
    for entry in entries:
        parent = entry.parent_id
        earlier = () if parent is None else (parent, *lists.get(parent, ()))
        is_listing = entry is entries[-1] or len(earlier) == _LISTED_MAX
        put = raftstate.Put(key_of("entry", entry.id), entry.encode(earlier if is_listing else ()))
        lists[entry.id] = _ids_to_carry(earlier, put.value)
        yield entry.id, put


def _ids_to_carry(earlier: tuple[str, ...], value: bytes) -> tuple[str, ...]:
    """Return which of the entries before this one the next entry lists, too.

    There are none if the list is full, or if this entry is large. The entries of a list are read at once, and
    several large ones could take longer than a request may.
    """
    return earlier if len(earlier) < _LISTED_MAX and len(value) <= ITEM_BYTES_MAX // _LISTED_MAX else ()


def _set_count(entry_id: str, number: int, revision: str) -> Any:
    """Return the operation that stores how many references an entry has after the first; -1: it has none."""
    shared = key_of("shared", entry_id)
    if number < 0:
        return raftstate.Put(key_of("left", revision, entry_id), entry_id.encode())
    return raftstate.Put(shared, str(number).encode()) if number else raftstate.Delete(shared)


def _count_in(row: Row | None) -> int:
    return 0 if row is None else int(row.value)


def key_of(kind: str, *names: str) -> bytes:
    """Return the key of a row. Raises InvalidArgumentError."""
    parts: list[Element] = [name_component(name, kind, 100, field="id") for name in names]
    return pack((f"pydantic-ai {kind}", *parts))
