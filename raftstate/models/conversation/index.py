"""The index row of a conversation: when it last got a message, and how long it is kept.

A conversation has one if it has an owner or a `keep`. A second row puts it into its owner's list of recent
conversations; see `keys`.

Both are written in the transaction that stores a message. Neither holds any content: the title is in the
log's label, and the last message is read from the log. So the end of the log erases all that was said. An
interrupted delete leaves an index row that names a branch which no longer exists. Readers pass over such an
index row, and `repair` deletes it.

As in `base.ttl`, a conversation has expired only if its index row is due and none of its rows is newer than
that.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import msgspec

from raftstate.errors import ConflictError
from raftstate.models.base import records
from raftstate.models.base.arguments import owner_component
from raftstate.models.base.change import Change, commit
from raftstate.models.base.filters import microseconds
from raftstate.models.base.log.log import Log, LogEntry
from raftstate.models.base.log.rows import LogHead
from raftstate.models.base.middleware import send
from raftstate.models.base.ownership import owned
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.ttl import (
    FOR_EVER,
    GUARDED_KEYS_MAX,
    Stamp,
    clear_few,
    not_after,
    unchanged_ranges,
)
from raftstate.models.base.tuples import pack, prefix_range
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.conversation.keys import (
    INDEX_ROWS,
    LOG,
    OWNED,
    RECENT,
    component,
    head_key,
    index_key,
    pending_span,
)
from raftstate.models.conversation.messages import versions_of
from raftstate.models.conversation.notes import drop_all
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put

_ENDS_WITH_ROW_MAX = 3
"""How many attempts of an erase delete the index row in the same transaction. Each new message changes that
row, so in a busy conversation the erase could conflict for ever. After that, the row is deleted separately.
"""


class Label(msgspec.Struct, array_like=True, frozen=True):
    """The fixed properties of a conversation."""

    name: str
    owner: str | None


class Titled(Label, array_like=True, frozen=True, omit_defaults=True):
    """The label of a conversation's log.

    `metadata`: encoded; empty: none.
    """

    title: str | None = None
    metadata: bytes = b""
    assigned: str | None = None


class IndexRow(Stamp, array_like=True, frozen=True, tag=1):
    """The index row of a conversation.

    `branch` identifies the log that it describes; see `base.log`. `at_us`: the time of the last message, or
    of the fork.
    """

    owner: str | None
    branch: bytes
    at_us: int


class ConversationIndex:
    """Reads and writes the index row of one conversation, and deletes the conversation when it expires.

    Args:
        store: the store that holds them.
        name: the conversation's name.
        keep_ms: the `keep` that writes set; None: they leave it as it is.
    """

    def __init__(self, store: Store, name: str, keep_ms: int | None = None) -> None:
        self._name = name
        self._keep_ms = keep_ms
        self.component = component(name, "conversation")
        self._store = owned_conversation(store, name, follows=True)
        self._what = f"conversation {name!r}"
        self._key = index_key(self.component)
        self.seen: IndexRow | None = None
        """The index row as it was last read, or is about to be written."""

    @property
    def keep_ms(self) -> int:
        """How long the conversation is kept after the next write, as far as is known."""
        if self._keep_ms is not None:
            return self._keep_ms
        return FOR_EVER if self.seen is None else self.seen.keep_ms

    @property
    def is_due(self) -> bool:
        """Whether the index row that was last read has run out."""
        return self.seen is not None and self.seen.is_due_in(self._store)

    def copy(self, keep_ms: int | None = None) -> ConversationIndex:
        """Return an object that has seen the same index row. Appends share `seen`, so other writes use a
        copy.
        """
        index = ConversationIndex(self._store, self._name, self._keep_ms if keep_ms is None else keep_ms)
        index.seen = self.seen
        return index

    def log(self) -> Log:
        """Return the conversation's log, whoever owns it."""
        return Log(self._store, (LOG, self.component), what=self._what, unit="message")

    async def refresh(self, timeout: Timeout) -> Row | None:
        """Read the index row into `seen`, and return its row."""
        row = await self._store.get(self._key, timeout=timeout)
        self.seen = None if row is None else decode_row(row.value, IndexRow, f"the index row of {self._what}")
        return row

    def row_of(self, head: LogHead | None) -> IndexRow | None:
        """Return `seen` if it describes the log with this head."""
        return self.seen if head and self.seen and self.seen.branch == head.branch else None

    def written(self, head: LogHead, at: datetime, *, moves: bool = True) -> Change:
        """Return the change that updates the index row for a write at the time `at`.

        The change is refused unless the stored row equals `seen`. `moves`: whether the conversation becomes
        its owner's newest.
        """
        index_row = self.row_of(head)
        owner = decode_row(head.label, Label, self._what).owner
        keep_ms = self._keep_ms
        if keep_ms is None:
            keep_ms = index_row.keep_ms if index_row else FOR_EVER
        if owner is None and keep_ms == FOR_EVER:
            return self.replace(None)
        at_us = index_row.at_us if index_row and not moves else microseconds(at)
        return self.replace(
            IndexRow(self._name, keep_ms, records.later_ms(self._store), owner, head.branch, at_us)
        )

    def replace(self, new: IndexRow | None) -> Change:
        """Return the change that replaces the index row `seen` with a new one; None: delete it."""
        old, self.seen = self.seen, new
        if old is None and new is None:
            return Change()
        subject = where(self._key)
        unchanged = subject.missing() if old is None else subject.value == encode_row(old)
        operations = [Delete(self._key) if new is None else Put(self._key, encode_row(new))]
        old_list_key = self.list_key(old)
        new_list_key = self.list_key(new)
        if old_list_key not in (None, new_list_key):
            operations.append(Delete(old_list_key))
        if new_list_key not in (None, old_list_key):
            operations.append(Put(new_list_key, self._name.encode()))
        return Change((unchanged,), tuple(operations))

    def list_key(self, index_row: IndexRow | None) -> Any:
        """Return the key that lists an index row among its owner's newest; None: it has no owner."""
        if index_row is None or index_row.owner is None:
            return None
        owner = owner_component(index_row.owner, "conversation", self._store)
        return pack((RECENT, owner, -index_row.at_us, self.component))

    def owned_key(self, owner: str) -> bytes:
        """Return the key that lists the conversation by its name."""
        return pack((OWNED, owner_component(owner, "conversation", self._store), self.component))

    async def end(self, of: Log | None, timeout: Timeout) -> None:
        """End the log (see `Log.prepare_delete`), and delete its rows except the index row.

        Call `repair` once the messages are gone. Until then, `upkeep` and `forget` find them by that row.
        """
        await commit(self._store, lambda: self._prepare_end(of, timeout), timeout=timeout)

    async def end_fork(self, of: Log, timeout: Timeout) -> None:
        """Like `end`, but delete the index row, too. The other log records which messages are left."""
        attempts = 0

        async def prepare() -> Change:
            nonlocal attempts
            attempts += 1
            change = await self._prepare_end(of, timeout)
            await self.refresh(timeout)
            if change.operations and attempts <= _ENDS_WITH_ROW_MAX:
                change += self.replace(None)
            return change

        await commit(self._store, prepare, timeout=timeout)
        if self.seen is not None:
            await self.repair(timeout)

    async def _prepare_end(self, of: Log | None, timeout: Timeout) -> Change:
        log = self.log()
        change = await log.prepare_delete(of=of, timeout=timeout)
        head = await log.head(timeout=timeout)
        if head is None or not change.operations:
            return Change()
        start, end = pending_span(self.component)
        owner = decode_row(head.label, Label, self._what).owner
        listed = [] if owner is None else [Delete(self.owned_key(owner))]
        return change + Change((), (Delete(start, range_end=end), drop_all(self.component), *listed))

    async def has_expired(self, timeout: Timeout) -> bool:
        """Return whether readers must take the conversation for deleted."""
        return await self._expiry_guard(await self.refresh(timeout), timeout) is not None

    async def _expiry_guard(self, row: Row | None, timeout: Timeout) -> Change | None:
        """Return compares that hold while the conversation stays expired; None: it has not expired.

        `row`: the result of the last `refresh`.
        """
        index_row = self.seen
        if row is None or index_row is None or not self.is_due:
            return None
        seen = await self.log().stored(timeout)
        if seen.head is None or seen.head.branch != index_row.branch or seen.revision > row.mod_revision:
            return None
        # Edits write to the rows of messages.
        spans = seen.head.spans(seen.head.length - GUARDED_KEYS_MAX + 1)
        ranges = [*map(seen.head.interval, spans)]
        edited = await unchanged_ranges(self._store, ranges, row.mod_revision, timeout)
        if edited is None:
            return None
        head_range = prefix_range((LOG, self.component))
        unchanged = where(self._key).mod_revision == row.mod_revision
        return Change((unchanged, *not_after(row.mod_revision, [head_range, *edited])))

    async def clear(self, timeout: Timeout) -> bool:
        """Delete the conversation if it has expired, and return whether it had. `seen` is then up to date."""
        row = await self.refresh(timeout)
        if not self.is_due:
            return False
        guard = await self._expiry_guard(row, timeout)
        change = Change() if guard is None else await self._prepare_end(None, timeout)
        # The index row stays for now. If this is interrupted, it makes the next call continue.
        is_ended = False
        if guard is not None and change.operations:
            is_ended = (await send(self._store, guard + change, timeout)).succeeded
        await self.repair(timeout)
        await self.refresh(timeout)
        return is_ended

    async def clear_others(self, timeout: Timeout) -> None:
        """Look at a few conversations, and delete those that have expired."""
        prefix = (INDEX_ROWS, self.component)
        await clear_few(
            self._store, prefix, lambda name: ConversationIndex(self._store, name).clear(timeout), timeout
        )

    async def repair(self, timeout: Timeout) -> None:
        """Make the index row fit the log, if it is missing, behind the log, or left over. This tries once:
        if somebody writes meanwhile, that write updates the index row.
        """
        index = ConversationIndex(self._store, self._name)
        log = self.log()
        row = await index.refresh(timeout)
        seen = await log.stored(timeout)
        index_row = index.row_of(seen.head)
        has_new_writes = row is not None and seen.revision > row.mod_revision
        if index_row and not has_new_writes:
            is_accurate = not index.is_due or await index._expiry_guard(row, timeout) is not None
            if is_accurate:
                return
        if row is not None and index_row is None:
            await log.clean(timeout=timeout)
        if seen.head is None:
            change = index.replace(None)
        else:
            try:
                last = await last_entry(log, seen.head, timeout)
            except ConflictError:
                return  # it was erased just now
            at = datetime.now(UTC) if last is None else versions_of(last)[0].at
            change = index.written(seen.head, at, moves=has_new_writes)
        if change.operations:
            await send(self._store, Change((log.unmoved(seen),)) + change, timeout)


def owned_conversation(store: Store, name: str, owner: str | None = None, *, follows: bool = False) -> Store:
    """Return the store through which a conversation is written; see `base.ownership`."""
    if store.encryption is None:
        return store
    if owner is not None:
        owner_component(owner, "conversation")
    key = head_key(component(name, "conversation"))
    return owned(store, key, owner, what=f"conversation {name!r}", named=owner_named_in, follows=follows)


def owner_named_in(row: Row) -> str | None:
    """Return the owner in the head of a conversation's log."""
    return decode_row(decode_row(row.value, LogHead, "a conversation").label, Label, "a conversation").owner


async def last_entry(log: Log, head: LogHead, timeout: Timeout) -> LogEntry | None:
    """Return the last message; None: all were a forgotten owner's. Raises ConflictError after an erase."""
    entries = await log.read_past_gaps(head, 0, head.length + 1, 1, timeout)
    return entries[0] if entries else None
