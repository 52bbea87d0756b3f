"""An append-only log that can be forked and pruned. Conversations and events are stored in such logs.

Each entry is stored once, however many forks share it.  `prefix` is the log's own key prefix. The rows:

    (*prefix, "head")                                the log's length, and which branches hold its entries
    (*prefix, "left", branch, position)              entries that the log no longer reads, still to be deleted
    ("log", family, "reads", branch)                which entries the log that writes to this branch reads
    ("log", family, "entry", branch, position, id)  an entry; the first of a log has position 1
    ("log", family, "id", branch, id)               the position of the entry with this id

Each log writes to its own branch. A fork reads its parent's branches up to a position; nothing is copied.
Logs that are forks of one another form a family, named after its first branch. That name begins with the
model's, such as `conversation/`.

**An entry and its id live as long as some log reads them.** A log that is deleted or pruned first records, in
one transaction, which entries it no longer reads. Then it deletes those that no other log of the family
reads. A fork compares what its parent reads, so it never starts to read an entry that nobody reads any more.
So no needed entry is deleted, and no deleted entry comes back. If a delete or prune is interrupted, its
record stays, and the log's next delete or prune finishes the work.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from secrets import token_bytes, token_hex
from typing import Any, NamedTuple, TypeVar

import msgspec

from raftstate._util.loop_lock import LoopLock
from raftstate.errors import (
    ConflictError,
    DataLossError,
    InvalidArgumentError,
    NotFoundError,
    OutOfRangeError,
)
from raftstate.models.base.arguments import check_bytes, name_component
from raftstate.models.base.change import Change, claim_ended, commit
from raftstate.models.base.log.cleanup import delete_entries
from raftstate.models.base.log.rows import BRANCH_RANDOM_BYTES, OPEN, LogHead, family_prefix, overlap, unread
from raftstate.models.base.scan import get_with_revision, scan
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.tuples import Element, pack, prefix_range, unpack
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put
from raftstate.protocol.sealed import Owner

T = TypeVar("T")

APPEND_MAX = 50
"""The maximum number of entries in one transaction. Each takes two operations, and etcd allows 126."""
ENTRY_BYTES_MAX = 8_000_000
"""A transaction is limited to 8 MiB. This leaves room for the other rows that are written with the entry."""
ID_BYTES_MAX = 100
"""In keys, a longer id is replaced by its hash."""
LOST = b"\xc1lost"
"""The placeholder data that `recover` writes for a lost entry. It is neither valid msgpack nor JSON."""
_BACK_FIRST = 8
"""The number of entries in the first page when reading backwards."""
_BACK_BYTES = 256 << 10
"""Roughly the size of later pages."""


class LogEntry(NamedTuple):
    """An entry of a log. `key` and `revision` are those of its row in the store. `is_new`: whether the append
    that returned it has stored it. `created`: the create revision. `owner`: known if the row was read.
    """

    id: str
    position: int
    data: bytes
    key: bytes
    revision: int
    is_new: bool = False
    created: int = 0
    owner: str | None = None


class Append(NamedTuple):
    """Entries to be added to a log; see `Log.prepare_append`.

    `change`: stores the entries. `length`: the log's length before. `begins`: whether this creates the log.
    `entries`, `head`: their values after the change.
    """

    change: Change
    length: int
    begins: bool
    entries: tuple[LogEntry, ...]
    head: LogHead


class Seen(NamedTuple):
    """A log's head as it was read. `revision` 0: the log does not exist."""

    head: LogHead | None
    revision: int


class _Row(msgspec.Struct, array_like=True, frozen=True, tag=1):
    id: str
    data: bytes


class Log:
    """A log in a store. Its first entry creates it.

    Args:
        store: the store that holds it.
        prefix: the prefix of the log's own keys, which are of two kinds: "head" and "left".
        label: data stored with the log when it is created.
        check: called with the head each time it is read; may raise.
        what: the name of the log in messages.
        unit: the name of an entry in messages.
    """

    def __init__(
        self,
        store: Store,
        prefix: tuple[Element, ...],
        *,
        label: bytes = b"",
        check: Callable[[LogHead], None] = lambda _: None,
        what: str = "the log",
        unit: str = "entry",
    ) -> None:
        self._store = store
        self._prefix = prefix
        self._label = label
        self._check = check
        self._what = what
        self._unit = unit
        self.head_key = pack((*prefix, "head"))
        self._seen: Seen | None = None
        self._lock = LoopLock()
        """Held during appends. Otherwise all but one of several concurrent appends would have to retry."""

    async def append(
        self,
        items: Sequence[tuple[str | None, bytes]],
        *,
        after: int | None = None,
        extra: Callable[[Append], Awaitable[Change]] | None = None,
        refresh: Callable[[], Awaitable[bool]] | None = None,
        timeout: Timeout = None,
    ) -> tuple[LogEntry, ...]:
        """Add entries at the end in one step. Return them in the given order.

        Args:
            items: see `prepare_append`, also for `after`, `timeout` and errors.
            extra: returns further operations for the same transaction, if there are new entries to store.
            refresh: runs whenever the head is read, and at the same time, to read what `extra` needs. It
                returns whether it has changed the log.
        """
        append: Append

        async def prepare() -> Change:
            nonlocal append
            fresh = None
            if refresh is not None and self._seen is None:
                seen, is_changed = await asyncio.gather(self.stored(timeout), refresh())
                fresh = None if is_changed else self._checked(seen)
            append = await self.prepare_append(items, after=after, fresh=fresh, timeout=timeout)
            if extra is None or not append.change.operations:
                return append.change
            return append.change + await extra(append)

        async with self._lock.here():
            revision = await commit(self._store, prepare, timeout=timeout)
            return self.appended(append, revision)

    async def prepare_append(
        self,
        items: Sequence[tuple[str | None, bytes]],
        *,
        after: int | None = None,
        fresh: Seen | None = None,
        are_new: bool = False,
        timeout: Timeout = None,
    ) -> Append:
        """Return the change that adds entries at the end, to be combined with others in one transaction.

        Call `appended` after it has succeeded.

        Args:
            items: up to `APPEND_MAX` pairs of id and data. If an entry with that id exists, the new one is
                not stored, and the existing one is returned instead. None: a new id.
            after: the position that the caller expects the last entry to have; None: any.
            fresh: the head, if the caller has just read it.
            are_new: the caller knows that the log has none of these ids, so they are not looked up.
            timeout: seconds for each request to the store.

        Raises:
            ConflictError: there are new entries to store, but the last entry is not at `after`.
        """
        if len(items) > APPEND_MAX:
            raise InvalidArgumentError(
                f"one transaction can store {APPEND_MAX} entries, got {len(items)}; split them", field="items"
            )
        # Use the cached head for one attempt only. If that is refused, read it again.
        seen, self._seen = self._seen, None
        is_fresh = seen is None
        seen = seen or fresh or await self._read_head(timeout)
        head = seen.head or LogHead(self._label, 1, 0, family_prefix(self._prefix) + _new_branch())
        given_ids = [id for id, _ in items if id is not None and not are_new]
        entries = await self._find(given_ids, head, head.branches if is_fresh else head.past, timeout)
        # If nothing has changed, a retry builds the same compares. That is how `commit` detects a lost claim.
        # With a cached head, the ids are not looked up in the log's own branch. Compares check that instead.
        ids_compared = () if is_fresh else given_ids
        missing = (where(self._id_key(head, head.branch, id)).missing() for id in ids_compared)
        change = Change((self.unmoved(seen), *missing))
        ids = [token_hex(8) if id is None else id for id, _ in items]
        length = head.length
        for id, (_, data) in zip(ids, items, strict=True):
            if id not in entries:
                length += 1
                entries[id] = LogEntry(id, length, data, self._entry_key(head, head.branch, length, id), 0)
                put_id = Put(self._id_key(head, head.branch, id), encode_row(length))
                change += Change((), (put_id, self._put(entries[id])))
        new_head = msgspec.structs.replace(head, length=length)
        if length > head.length:
            if after not in (None, head.length):
                if not is_fresh:
                    return await self.prepare_append(items, after=after, timeout=timeout)
                raise ConflictError(
                    f"the last {self._unit} of {self._what} is now number {head.length}, not {after}; nothing"
                    " was stored"
                )
            change += Change((), (Put(self.head_key, encode_row(new_head)),))
            if seen.head is None:
                change += Change((), (Put(*head.reads()),))
        return Append(change, head.length, seen.head is None, tuple(entries[id] for id in ids), new_head)

    def appended(self, append: Append, revision: int) -> tuple[LogEntry, ...]:
        """Return the appended entries, in the given order.

        Args:
            append: the append that has succeeded.
            revision: the revision of its transaction.
        """
        if append.head.length > append.length:
            self._seen = Seen(append.head, revision)
        return tuple(
            entry if entry.revision else entry._replace(revision=revision, created=revision, is_new=True)
            for entry in append.entries
        )

    def prepare_rewrite(self, entry: LogEntry, data: bytes) -> Change:
        """Return the change that replaces an entry's data, if nobody has changed it since it was read. All
        forks that share the entry see the new data.
        """
        unmoved = where(entry.key).mod_revision == entry.revision
        change = Change((unmoved,), (self._put(entry._replace(data=data)),))
        return change.owned_by(entry.owner or Owner(""))  # a fork may have another owner than its entry

    def prepare_relabel(self, seen: Seen, label: bytes) -> Change:
        """Return the change that writes the head of an existing log again, with this label."""
        assert seen.head is not None
        self._check(seen.head)
        self._seen = None
        head = msgspec.structs.replace(seen.head, label=label)
        reads = () if label == seen.head.label else (Put(*head.reads()),)
        return Change((self.unmoved(seen),), (Put(self.head_key, encode_row(head)), *reads))

    async def head(self, *, revision: int | None = None, timeout: Timeout = None) -> LogHead | None:
        """Return the log's head, at a revision of the store or now; None: the log does not exist."""
        return self._checked(await self.stored(timeout, revision)).head

    async def head_now(self, *, timeout: Timeout = None) -> tuple[LogHead | None, int]:
        """Return the log's head, and the store's revision at which it was read."""
        row, revision = await get_with_revision(self._store, self.head_key, timeout)
        return self._checked(self._seen_in(row)).head, revision

    async def page(
        self, *, after: int = 0, before: int | None = None, limit: int, timeout: Timeout = None
    ) -> list[LogEntry]:
        """Return up to `limit` entries between two positions, in order: the first ones after `after`, or with
        `before`, the last ones before that.
        """
        while True:
            head = await self.head(timeout=timeout)
            if head is None:
                return []
            first = max(after + 1, head.first)
            last = head.length
            if before is None:
                last = min(last, first + limit - 1)
            else:
                last = min(last, before - 1)
                first = max(first, last - limit + 1)
            try:
                page = await self.read(head, first, last, timeout)
                if len(page) > last - first:
                    return page
                return await self.read_past_gaps(head, after, before, limit, timeout)
            except ConflictError:
                continue  # the log has changed meanwhile, or was deleted

    async def read_past_gaps(
        self, head: LogHead, after: int, before: int | None, limit: int, timeout: Timeout
    ) -> list[LogEntry]:
        """Return a page like `page`, but fill it by reading past gaps: lost or forgotten entries."""
        positions = range(max(after + 1, head.first), min(head.length + 1, before or OPEN))
        if before is not None:
            positions = positions[::-1]
        found: list[LogEntry] = []
        count = limit
        while positions and len(found) < limit:
            part = positions[:count]
            positions = positions[count:]
            found += (await self.read(head, min(part), max(part), timeout))[:: part.step]
            count *= 2  # a gap may be long
        return found[:limit][:: positions.step]

    async def backwards(
        self, head: LogHead | None = None, *, timeout: Timeout = None
    ) -> AsyncGenerator[LogEntry]:
        """Yield the entries from last to first. Pages are limited by size.

        Args:
            head: the log's head, if the caller has read it; later entries are left out.
            timeout: seconds for each request to the store.

        Raises:
            ConflictError: entries were deleted meanwhile.
        """
        head = head or await self.head(timeout=timeout)
        last = head.length if head else 0
        limit = _BACK_FIRST
        while head is not None and last >= head.first:
            first = max(head.first, last - limit + 1)
            page = await self.read(head, first, last, timeout)
            for entry in reversed(page):
                yield entry
            last = first - 1
            size_bytes = 1 + sum(len(entry.data) for entry in page)
            limit = max(1, min(4 * limit, (len(page) or limit) * _BACK_BYTES // size_bytes))

    async def find(self, id: str, *, timeout: Timeout = None) -> LogEntry | None:
        """Return the entry with this id, or None."""
        head = await self.head(timeout=timeout)
        if head is None:
            return None
        entry = (await self._find([id], head, head.branches, timeout)).get(id)
        return entry if entry is not None and entry.position >= head.first else None

    async def prepare_fork(
        self,
        fork: Log,
        position: int,
        *,
        extra: Callable[[LogHead], Change] = lambda _: Change(),
        timeout: Timeout = None,
    ) -> Change:
        """Return the change that creates another log, beginning with this one's entries up to a position.

        If the fork exists already, the change is empty. Otherwise `extra` adds to it, given the fork's head.

        Raises:
            NotFoundError: this log has no such position.
            ConflictError: another log exists under the fork's prefix.
        """
        head = await self.head(timeout=timeout)
        if head is None or not head.first <= position <= head.length:
            extent = "it is empty" if head is None else f"it has {head.first} to {head.length}"
            raise NotFoundError(f"{self._what} has no {self._unit} {position}: {extent}", field="after")
        fork_head = LogHead(fork._label, head.first, position, _new_branch(), head.past_until(position))
        seen = await fork.stored(timeout)
        if seen.head is not None:
            if seen.head.past == fork_head.past:
                fork._check(seen.head)
                return Change()
            raise ConflictError(f"{fork._what} exists, but is not a fork of {self._what} after {position}")
        key, reads = head.reads()
        return extra(fork_head) + Change(
            (where(key).value == reads, fork.unmoved(seen)),
            (Put(fork.head_key, encode_row(fork_head)), Put(*fork_head.reads())),
        )

    async def forks(self, *, timeout: Timeout = None) -> list[bytes]:
        """Return the labels of the logs that read entries first written to this one."""
        head = await self.head(timeout=timeout)
        readers = [] if head is None else await self._readers(head, timeout)
        return [each.label for each in readers if head and head.branch in dict(each.past)]

    async def delete(self, *, timeout: Timeout = None) -> list[bytes]:
        """Delete the log, and all entries that no other log reads. Returns the result of `clean`."""
        await commit(self._store, lambda: self.prepare_delete(timeout=timeout), timeout=timeout)
        return await self.clean(timeout=timeout)

    async def prepare_delete(self, *, of: Log | None = None, timeout: Timeout = None) -> Change:
        """Return the change that ends the log. After it is done, call `clean` to delete the entries.

        Args:
            of: the log must be a fork of this one, whose `clean` then deletes the entries. If it is not, the
                change is empty.
            timeout: seconds for each request to the store.
        """
        head = await self.head(timeout=timeout)
        parent = head if of is None else await of.head(timeout=timeout)
        if head is None or parent is None or parent.branch not in dict(head.branches):
            return Change()
        key, reads = head.reads()
        released = msgspec.structs.replace(head, label=parent.label, length=OPEN)
        released_key = pack((*(of or self)._prefix, "left", head.branch, head.first))
        put_released = Put(released_key, encode_row(released))
        deletes = (Delete(self.head_key), Delete(key))
        return Change((where(key).value == reads,), (*deletes, put_released))

    async def prune(self, before: int, *, timeout: Timeout = None) -> None:
        """Delete the entries before a position, except those that other logs read. The rest keep their
        positions.
        """

        async def prepare() -> Change:
            seen = await self._read_head(timeout)
            first = 0 if seen.head is None else min(before, seen.head.length + 1)
            if seen.head is None or first <= seen.head.first:
                return Change()
            released = msgspec.structs.replace(seen.head, length=first - 1)
            head = msgspec.structs.replace(seen.head, first=first)
            released_row = (
                pack((*self._prefix, "left", released.branch, released.first)),
                encode_row(released),
            )
            rows = (self.head_key, encode_row(head)), head.reads(), released_row
            return Change((self.unmoved(seen),), tuple(Put(*row) for row in rows))

        await commit(self._store, prepare, timeout=timeout)
        await self.clean(timeout=timeout)

    async def clean(self, *, timeout: Timeout = None) -> list[bytes]:
        """Finish all deletes and prunes of this log, and of forks that were deleted with it: delete the
        entries that they recorded, unless another log reads them.

        Returns:
            The labels of the other logs that still read some of these entries.
        """
        labels: set[bytes] = set()
        start, end = prefix_range((*self._prefix, "left"))
        async for released_row in scan(self._store, start, end, timeout=timeout):
            released = self._decode(released_row, LogHead, "a note")
            readers = await self._readers(released, timeout)
            for part in (part for span in released.spans() for part in unread(span, readers)):
                await delete_entries(self._store, released, part, timeout)
            labels |= {reader.label for reader in readers if overlap(released, reader)}
            done = await self._store.txn().then(Delete(released_row.key)).commit(timeout=timeout)
            if not done.succeeded:
                raise claim_ended()
        return sorted(labels)

    async def _read_head(self, timeout: Timeout) -> Seen:
        return self._checked(await self.stored(timeout))

    def _checked(self, seen: Seen) -> Seen:
        if seen.head is not None:
            self._check(seen.head)
        return seen

    async def stored(self, timeout: Timeout, revision: int | None = None) -> Seen:
        """Return the head with its revision, without calling `check`."""
        row = await self._store.get(self.head_key, revision=revision, timeout=timeout)
        return self._seen_in(row)

    def _seen_in(self, row: Row | None) -> Seen:
        if row is None:
            return Seen(None, 0)
        return Seen(self._decode(row, LogHead, "the head"), row.mod_revision)

    def unmoved(self, seen: Seen) -> Any:
        """Return a compare that holds while the head is as it was read."""
        return where(self.head_key).mod_revision == seen.revision

    async def read(self, head: LogHead, first: int, last: int, timeout: Timeout) -> list[LogEntry]:
        """Return all entries at these positions. Those that are lost, or a forgotten owner's, are left out.

        Raises ConflictError if the log no longer reads them.
        """
        found: list[LogEntry] = []
        for span in head.spans(first, last):
            rows = scan(self._store, *head.interval(span), limit=span.last - span.first + 1, timeout=timeout)
            found += [self._entry(row) async for row in rows]
        wanted = range(first, last + 1)
        missing = set(wanted) - {entry.position for entry in found}
        found = [entry for entry in found if entry.data != LOST]
        if not missing:
            return found
        encryption = self._store.encryption
        is_inherited = bool(head.past) and max(missing) <= head.inherited_length
        is_forgotten = is_inherited and encryption is not None and encryption.has_forgotten
        latest = await self.head(timeout=timeout)
        if latest is not None and (latest.branch, latest.first) == (head.branch, head.first):
            if is_forgotten:
                return found
            raise DataLossError(f"{self._unit} {min(missing)} of {self._what} was deleted")
        raise ConflictError(f"{self._what} was deleted while it was read")

    async def _find(
        self, ids: Iterable[str], head: LogHead, branches: Iterable[tuple[bytes, int]], timeout: Timeout
    ) -> dict[str, LogEntry]:
        """Return the entries with these ids, from these branches up to their last positions."""

        async def find(id: str, branch: bytes, last: int) -> LogEntry | None:
            row = await self._store.get(self._id_key(head, branch, id), timeout=timeout)
            if row is None:
                return None
            position = self._decode(row, int, f"the place of {self._unit} {id!r:.80}")
            if position > last:
                return None
            row = await self._store.get(self._entry_key(head, branch, position, id), timeout=timeout)
            return None if row is None else self._entry(row)

        found = await asyncio.gather(*(find(id, *branch) for branch in branches for id in ids))
        return {entry.id: entry for entry in found if entry is not None}

    async def _readers(self, head: LogHead, timeout: Timeout) -> list[LogHead]:
        """Return the heads of all logs of a family, at one revision."""
        start, end = prefix_range(("log", head.family, "reads"))
        while True:
            try:
                rows = scan(self._store, start, end, at_once=True, timeout=timeout)
                return [self._decode(row, LogHead, "what a fork reads") async for row in rows]
            except OutOfRangeError:
                continue  # the first page's revision was compacted meanwhile

    def _put(self, entry: LogEntry) -> Any:
        advice = f"Keep large data elsewhere and its address in the {self._unit}"
        check_bytes(f"this {self._unit} takes", entry.data, ENTRY_BYTES_MAX, advice=advice)
        return Put(entry.key, encode_row(_Row(entry.id, entry.data)))

    def _entry(self, row: Row) -> LogEntry:
        position = unpack(row.key)[-2]
        assert isinstance(position, int)
        entry = self._decode(row, _Row, f"{self._unit} {position}")
        return LogEntry(
            entry.id, position, entry.data, row.key, row.mod_revision, False, row.create_revision, row.owner
        )

    def _entry_key(self, head: LogHead, branch: bytes, position: int, id: str) -> bytes:
        return head.key("entry", branch, position, name_component(id, self._unit, ID_BYTES_MAX, field="id"))

    def _id_key(self, head: LogHead, branch: bytes, id: str) -> bytes:
        return head.key("id", branch, name_component(id, self._unit, ID_BYTES_MAX, field="id"))

    def _decode(self, row: Row, kind: type[T], what: str) -> T:
        return decode_row(row.value, kind, f"{what} of {self._what}")


def _new_branch() -> bytes:
    return token_bytes(BRANCH_RANDOM_BYTES)
