"""Reads and writes the rows of files. `objects` has the open files that programs use.

    ("file", "record", name)               the head: which content the file has, and its size
    ("file", "name", start, name)          lists files by the start of their names
    ("file", "owner", owner, start, name)  the same for each owner, and for None
    ("file", "until", deadline, name)      lists files with a `keep`
    ("file", "piece" | "note", ...)        the contents; see `base.chunks`

A *content* is a sequence of chunks under a random id. Replacing a file writes a new content, and then the
head. An append writes one chunk and the head in one transaction. Every so often it joins the last small
chunks, so that a log does not take a row for each line.

A stored file may lack its row in the list by owners, and such a row may have outlived its file, until
`migrations.files` mends that. So readers use that list only if it has as many rows as there are files.
"""

from __future__ import annotations

import asyncio
import errno
import secrets
from collections.abc import AsyncIterator
from datetime import datetime
from functools import partial

import msgspec
from msgspec.structs import replace

from raftstate.errors import InvalidArgumentError, OutOfRangeError
from raftstate.models.base import records
from raftstate.models.base.arguments import name_component, owner_component, plain_owner
from raftstate.models.base.change import Change, commit, commit_all, unmoved
from raftstate.models.base.chunks import CHUNK_BYTES, ID_BYTES, Chunks, ChunkWriter, clean_up
from raftstate.models.base.filters import time_of
from raftstate.models.base.index.trust import was_complete_lately
from raftstate.models.base.ownership import check_owner, owned, owner_of, unowned
from raftstate.models.base.records import ListRow, Record, Records
from raftstate.models.base.scan import get_with_revision, scan
from raftstate.models.base.store import Row, Store, Timeout, compare_clocks, is_moving, refuse_missing_keys
from raftstate.protocol.operations import Delete

_PREFIX = ("file",)
_LISTED_BYTES = 150
"""Files are sorted by this many bytes of their names. That fits into a key beside the name's own component,
even if all are zero bytes, which take twice the room.
"""
_TAIL_CHUNKS_MAX = 32
"""This many small chunks are joined. That fits into a commit of `together` on an etcd."""
_EXPIRED_PER_WRITE = 4
"""How many expired files are deleted with each new one: more than one, so that they can't pile up."""
_EXPIRED_AT_ONCE = 100


class FileInfo(msgspec.Struct, frozen=True):
    """A file in a list.

    Attributes:
        name: its name.
        size: its size in bytes.
        changed_at: when it was last written, by the writer's clock.
        expires_at: when its `keep` ends; None: never.
        owner: its owner; None: it has none.
    """

    name: str
    size: int
    changed_at: datetime
    expires_at: datetime | None
    owner: str | None = None


class FileRecord(Record, frozen=True, kw_only=True):
    """The record of a file. `count`: its chunks. `tail_count`, `tail_bytes`: the last of them, which appends
    have written and not joined yet.
    """

    content: bytes
    size: int = 0
    count: int = 0
    tail_count: int = 0
    tail_bytes: int = 0
    changed_ms: int = 0
    keep_ms: int = 0
    owner: str | None = None


def _owner_list(store: Store, owner: str | None) -> ListRow:
    component = None if owner is None else owner_component(owner, "file", store)
    if isinstance(component, str) and "\0" in component:  # zeros take twice the room, and the name needs it
        component = name_component(component, bytes_max=0)
    return "owner", component


def _start_of(name: str) -> bytes:
    return name.encode(errors="surrogatepass")[:_LISTED_BYTES]


def _lists(store: Store, head: FileRecord) -> list[ListRow]:
    start = _start_of(head.id)
    rows: list[ListRow] = [("name", start), (*_owner_list(store, head.owner), start)]
    return [*rows, ("until", head.until_ms)] if head.until_ms else rows


def _with_times(head: FileRecord, store: Store) -> FileRecord:
    until_ms = records.later_ms(store) + head.keep_ms if head.keep_ms else 0
    return replace(head, changed_ms=records.now_ms(), until_ms=until_ms)


def info_of(head: FileRecord) -> FileInfo:
    """Return a file as lists show it."""
    expires_at = time_of(head.until_ms) if head.until_ms else None
    return FileInfo(head.id, head.size, time_of(head.changed_ms), expires_at, head.owner)


def exists_already(name: str) -> FileExistsError:
    """Return the error for mode "x"."""
    return FileExistsError(errno.EEXIST, "the store has a file of this name already", name)


class _Heads(Records[FileRecord]):
    def of_row(self, row: Row) -> FileRecord:
        """Return the head in a row. If it is encrypted, its key names the owner."""
        head = self.decode(row.value, row.mod_revision)
        return replace(head, owner=str(row.owner)) if row.owner else head


class Files:
    """The files of a store. `timeout`: seconds for each request to it. `owner`: only this owner's files."""

    def __init__(self, store: Store, timeout: Timeout, owner: str | None = None) -> None:
        if owner is not None:
            owner_component(owner, "file")
        self._owner = plain_owner(owner)
        self._store = store
        self.timeout = timeout
        self.heads = _Heads(store, _PREFIX, FileRecord, partial(_lists, store), what="file")
        self.chunks = Chunks(store, _PREFIX)

    def key(self, name: str) -> bytes:
        """Return the key of a file's head. Raises InvalidArgumentError if the name is invalid."""
        return self.heads.key("record", records.id_component(name, "file", "name"))

    def owner_key(self, head: FileRecord) -> bytes:
        """Return the key of a file's row in the list by owners."""
        id = records.id_component(head.id, "file")
        return self.heads.key(*_owner_list(self._store, head.owner), _start_of(head.id), id)

    def owned(self, name: str, owner: str | None) -> Files:
        """Return the object through which one file is written; see `base.ownership`. Raises
        InvalidArgumentError.
        """
        store = owned(
            self._store,
            self.key(name),
            owner,
            what=f"file {name!r}",
            named=lambda row: self.heads.of_row(row).owner,
            has_expired=lambda row: self.heads.of_row(row).is_expired(self._store),
            keeps_owner=True,
        )
        return Files(store, self.timeout, owner)

    def owner_of(self, head: FileRecord | None) -> str | None:
        """Return the owner that a file has, or gets if it is new.

        Raises InvalidArgumentError if this object was opened for a different owner.
        """
        if head is None or head.is_expired(self._store):
            return self._owner
        check_owner(f"file {head.id!r}", head.owner, self._owner)
        return head.owner

    async def _owner_after_write(self, head: FileRecord | None) -> str | None:
        """Like `owner_of`, but an encrypted file that is made again keeps the owner that its writer saw."""
        return self.owner_of(head) or await owner_of(self._store, self.timeout)

    async def find(self, name: str) -> tuple[FileRecord, int]:
        """Return a file's head, and the revision at which it was read. Raises FileNotFoundError."""
        row, revision = await get_with_revision(self._store, self.key(name), self.timeout)
        if row is not None:
            head = self.heads.of_row(row)
            if not head.is_expired(self._store):
                self.owner_of(head)
                return head, revision
        raise FileNotFoundError(errno.ENOENT, "the store has no such file", name)

    async def listed(self, prefix: str, *, in_order: bool = True) -> AsyncIterator[FileInfo]:
        """Yield the files whose names begin with a prefix. `in_order`: of their names."""
        if self._owner is not None and await self._may_list_by_owner():
            span = self.span(prefix, _owner_list(self._store, self._owner))
            heads = self.heads.listed(*span, timeout=self.timeout)
        elif in_order or prefix != "":
            heads = self.heads.listed(*self.span(prefix), timeout=self.timeout)
        else:  # the list would only add a read for each file
            rows = scan(self._store, *self.heads.span("record"), timeout=self.timeout)
            heads = (self.heads.of_row(row) async for row in rows)
        is_empty = True
        async for head in heads:
            is_empty = False
            if (
                self._owner in (None, head.owner)
                and head.id.startswith(prefix)
                and not head.is_expired(self._store)
            ):
                yield info_of(head)
        if self._owner is not None and is_empty:
            await refuse_missing_keys(self._store, self.timeout)

    async def _may_list_by_owner(self) -> bool:
        if await is_moving(self._store, self.timeout):
            return False
        return await was_complete_lately(self._store, self.heads.key("owner"), self._are_all_listed)

    async def _are_all_listed(self) -> bool:
        # Within `together`, the commit would have to compare each key that was counted.
        count = partial(self._store.outside.range, limit=1, keys_only=True, timeout=self.timeout)
        listed, files = await asyncio.gather(
            count(*self.heads.span("owner")), count(*self.heads.span("record"))
        )
        if files.revision != listed.revision:
            try:
                files = await count(*self.heads.span("record"), revision=listed.revision)
            except OutOfRangeError:
                return False
        return listed.count == files.count

    def span(self, prefix: str, within: ListRow = ("name",)) -> tuple[bytes, bytes]:
        """Return [start, end) of the rows that list the files with a prefix. A long one lists others, too."""
        if not isinstance(prefix, str):
            raise InvalidArgumentError(f"prefix must be a str, got {prefix!r:.80}", field="prefix")
        # Without its terminator, the element is a prefix of all longer ones.
        start = self.heads.key(*within, _start_of(prefix))[:-1]
        return start, start + b"\xff"

    def _replace_change(self, old: FileRecord | None, new: FileRecord | None) -> Change:
        change = self.heads.change(old, new)
        if old is not None and new is not None and old.is_expired(self._store):
            # The new file may have another owner, so it takes over no row as it is.
            written = {each.key for each in change.operations}
            puts = self.heads.change(None, new).operations
            change += Change((), tuple(each for each in puts if each.key not in written))
        return change if old is None else change + self.chunks.release(old.content, old.size, old.count)

    async def put(
        self,
        name: str,
        draft: ChunkWriter,
        rest: bytes,
        keep_ms: int,
        *,
        must_be_new: bool,
        times: tuple[int, int] | None = None,
    ) -> None:
        """Make a draft, with one more chunk, the content of a file. Raises FileExistsError.

        `times`: when it was changed, and its deadline; None: its `keep` begins now.
        """
        size = draft.size + len(rest)
        count = draft.count + bool(rest)
        head = FileRecord(name, content=draft.id, size=size, count=count, keep_ms=keep_ms)

        async def prepare() -> Change:
            old = await self.heads.stored(name, timeout=self.timeout)
            if must_be_new and old is not None and not old.is_expired(self._store):
                raise exists_already(name)
            new = _with_times(replace(head, owner=await self._owner_after_write(old)), self._store)
            if times is not None:
                changed_ms, until_ms = times
                new = replace(new, changed_ms=changed_ms, until_ms=until_ms)
            change = self._replace_change(old, new)
            change += self.chunks.put(draft.id, draft.size, rest)
            change += await draft.commit_guard()
            # Deleting the note saves `collect_garbage` from checking this content again and again.
            return change + Change((), (Delete(draft.note),) if draft.count else ())

        await commit(self._store, prepare, timeout=self.timeout)

    async def append(self, name: str, data: bytes, keep_ms: int, known: FileRecord | None) -> FileRecord:
        """Add a chunk to a file, which is made if there is none. Return its head.

        `keep_ms`: 0 leaves the file's own. `known`: the head as it probably is; this saves a read.
        """
        new: FileRecord | None = None

        async def prepare() -> Change:
            nonlocal known, new
            old = known or await self.heads.stored(name, timeout=self.timeout)
            known = None  # a retry must read the head
            owner = await self._owner_after_write(old)
            if old is None or old.is_expired(self._store):
                empty = FileRecord(name, content=secrets.token_bytes(ID_BYTES), keep_ms=keep_ms, owner=owner)
                new, change = await self._prepare_append(empty, data)
                return change + self._replace_change(old, new)
            new, change = await self._prepare_append(replace(old, keep_ms=keep_ms or old.keep_ms), data)
            return change + self.heads.change(old, new)

        revision = await commit(self._store, prepare, timeout=self.timeout)
        assert new is not None
        if new.size == len(data):
            await self.clean_up()
        return replace(new, revision=revision)

    async def _prepare_append(self, head: FileRecord, data: bytes) -> tuple[FileRecord, Change]:
        """Return a head with more data, and the change of its chunks."""
        grown = replace(head, size=head.size + len(data), count=head.count + bool(data))
        grown = _with_times(grown, self._store)
        put = self.chunks.put(head.content, head.size, data)
        if not data:
            return grown, put
        if head.tail_bytes + len(data) > CHUNK_BYTES:
            return replace(grown, tail_count=1, tail_bytes=len(data)), put
        if head.tail_count >= _TAIL_CHUNKS_MAX:
            start = head.size - head.tail_bytes
            tail = await self.chunks.read_all(head.content, start, head.size, self.timeout)
            if tail is not None:
                cut = self.chunks.cut(head.content, start, head.size)
                joined = replace(grown, count=grown.count - head.tail_count, tail_count=0, tail_bytes=0)
                return joined, cut + self.chunks.put(head.content, start, tail + data)
        return replace(grown, tail_count=head.tail_count + 1, tail_bytes=head.tail_bytes + len(data)), put

    async def delete(self, name: str) -> bool:
        """Delete a file. Return whether there was one."""
        self.key(name)  # validates the name
        was_there = False

        async def prepare() -> Change:
            nonlocal was_there
            old = await self.heads.stored(name, timeout=self.timeout)
            self.owner_of(old)
            was_there = old is not None and not old.is_expired(self._store)
            return Change() if old is None else self._replace_change(old, None)

        if await commit(self._store, prepare, timeout=self.timeout):
            await self.clean_up()
        return was_there

    async def delete_stale_rows(self) -> None:
        """Delete the rows of the owner's list that have outlived their files."""
        span = self.heads.span(*_owner_list(self._store, self._owner))
        async for row in scan(self._store, *span, keys_only=True, timeout=self.timeout):
            if not await self.heads.of([row], timeout=self.timeout):
                change = Change((unmoved(row.key, row),), (Delete(row.key),))
                await commit_all(self._store, [change], timeout=self.timeout)

    async def clean_up(self) -> None:
        """Delete a few expired files, and the contents that no file has. Errors are only logged."""
        others = Files(unowned(self._store), self.timeout)

        async def clear() -> None:
            await others._expire(_EXPIRED_PER_WRITE)
            await others.chunks.collect_garbage(self.timeout)

        if not self._store.is_one_commit:  # the commit should not depend on other files
            await clean_up(clear())

    async def clear(self) -> int:
        """Delete all expired files, and the contents that no file has. Return the number of the files."""
        deleted = 0
        more = True
        while more:
            count, more = await self._expire(_EXPIRED_AT_ONCE)
            deleted += count
        await self.chunks.collect_garbage(self.timeout)
        return deleted

    async def _expire(self, limit: int) -> tuple[int, bool]:
        """Delete some expired files. Return their number, and whether there are more."""
        await compare_clocks(self._store, self.timeout)
        page = await self._store.range(*self.heads.due(), limit=limit, skip_count=True, timeout=self.timeout)
        heads = await self.heads.of(page.kvs, timeout=self.timeout)
        changes = [self._replace_change(head, None) for head in heads]
        done = await asyncio.gather(
            *(commit_all(self._store, [each], timeout=self.timeout) for each in changes)
        )
        return sum(done), page.more and bool(changes)


async def clear_files(store: Store, timeout: Timeout) -> int:
    """Delete what has expired; see `upkeep`."""
    return await Files(store, timeout).clear()
