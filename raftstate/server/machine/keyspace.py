"""Gathers the writes of one call of apply, so that each table is written once, in key order.

A write needs the key's index row (from the gathered writes, or else from the table) and makes a change. Index
rows are packed only when they are flushed, once for each key. This module also assigns the revisions.

A put that is a command of its own is handled here. All other commands are a `commands.step.Step`.

Two rules concern encrypted stores. A put can need another key, and is refused unless that key exists. And
wrapped keys, the stored encryption keys (`protocol.wrapped_keys`), are guarded against range deletes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import MutableSequence, Sequence
from itertools import repeat
from operator import itemgetter

import msgspec

from raftstate.protocol.wrapped_keys import PREFIX, REQUIRED
from raftstate.server.machine.commands.budget import Budget
from raftstate.server.machine.digest import BUCKET_MASK, BUCKETS, SUM_MASK
from raftstate.server.machine.history import FIRST_REVISION, key_value
from raftstate.server.machine.leases import Leases
from raftstate.server.machine.rows.hot_rows import SWEEP_KEY, SweepProgress, sweep_row
from raftstate.server.machine.rows.layout import (
    CHANGE_HEADER,
    CHECKSUM,
    DELETION_HEADER,
    INDEX_BODY,
    MILESTONE_BODY,
    MILESTONE_VERSIONS,
    REVISION,
    SUB,
    ChangeKind,
    IndexRow,
    KeyChange,
    change_key,
    change_row,
    checksum,
    milestone_key,
    milestone_row,
    name_key,
    read_change,
    read_index,
    read_index_links,
    read_indexes,
    read_live_change,
    seal_many,
)
from raftstate.server.machine.rows.long_keys import ROW_KEY_BYTES_MAX, LongKeys
from raftstate.server.machine.rows.tables import Table, WriteTables
from raftstate.server.machine.types import KEYS_SINCE, Code, Fault, KeyValue, covers, failed_precondition

# Looking up a member of an enum costs as much as packing a row.
_INDEX = Table.INDEX
_PUT = ChangeKind.PUT
_DELETE = int(ChangeKind.DELETE)

NEVER: IndexRow = (0, 0, 0, 0, 0, 0)
"""The index row of a missing key: no previous change, version 0, nothing to subtract from the sums."""
IN_USE = failed_precondition(
    "only a store that has never had a key can raise its revision; nothing was done", "revision"
)
_NEVER_ENCRYPTED = (b"\x07keys", b"raftstate/backup/")
"""The prefixes of wrapped keys, of notes about them, and of the notes of backups, which run without keys."""
NEW_CHANGES_BYTES_MAX = 1 << 20
"""A call of apply hands out its changes only if they take no more memory than this."""
_DELETED_AT_ONCE = 2_000
"""A range is deleted in chunks of this many keys, because their new rows hold each key three times."""
_ROW_OVERHEAD_BYTES = 150
"""Memory for a row's objects, and for its key."""


class NewChanges(msgspec.Struct, frozen=True):
    """All rows that one call of apply has added to the history, in order, and where it has left the state."""

    rows: Sequence[tuple[bytes, bytes]]
    size_bytes: int
    first_revision: int
    revision: int
    compacted_revision: int
    applied_index: int


class Keyspace:
    """The keys as one call of apply sees and changes them.

    Args:
        tables: the caller's transaction.
        sums: the bucket sums, changed in place.
        leases: all leases.
        revision: the latest one.
        compacted_revision: the last compaction's.
        budget: the limits for reading.
    """

    def __init__(
        self,
        tables: WriteTables,
        sums: MutableSequence[int],
        leases: Leases,
        *,
        revision: int,
        compacted_revision: int = 0,
        budget: Budget | None = None,
    ) -> None:
        self.tables = tables
        self.leases = leases
        self.revision = revision
        self.compacted_revision = compacted_revision
        self.budget = budget or Budget()
        self.sums = sums
        # Unflushed writes, in the order of writing.
        self.live: dict[bytes, IndexRow | None] = {}
        """Index rows; None: the key was deleted."""
        self.changes: dict[bytes, bytes] = {}
        self.milestones: list[tuple[bytes, bytes]] = []
        self._first_revision = revision + 1
        self._new_rows: list[tuple[bytes, bytes]] | None = []
        """The flushed changes. None: they are too large to keep, or an erase has altered the history."""
        self._new_bytes = 0
        self.erased: list[bytes] = []
        """Erased keys that stored answers must not contain, until `take_erased`."""
        self.to_erase: list[bytes] = []
        """Wrapped keys that the current command has deleted, even if it was undone later."""
        self.sum_changes: list[tuple[bytes, int]] | None = None
        """If not None: each changed key, with the difference that it made to its bucket's sum."""
        self.checksums: list[int] = []
        """The checksums of changes that the digest does not cover yet."""
        self.renewals = 0
        """How many leases the current entry has renewed."""
        self.txns = 0
        """How many transactions have run. Like the next two, this is only for `contention`."""
        self.failed_keys: list[bytes] = []
        """`failed_compare` of each transaction whose compares have failed."""
        self.failed_compare = b""
        """The key of the last compare that did not hold."""
        self._guards_wrapped_keys = False
        self.requires_needs = False
        """Whether the store was encrypted when the batch began, so that each put must need a key."""
        self._stored: dict[bytes, IndexRow | None] = {}
        """The results of `find` in the index since the last flush. A transaction mostly puts the keys that it
        has compared, and many puts need the same key.
        """

    def take_long_keys(self) -> None:
        """Let `tables` hold long keys from now on. Call this if the state has pieces, and before a command
        that names a long key.
        """
        if not isinstance(self.tables, LongKeys):
            self.tables = LongKeys(self.tables)

    def begin_batch(self, machine_version: int) -> None:
        """Choose the rules about encryption keys for the next batch."""
        self._guards_wrapped_keys = machine_version >= KEYS_SINCE
        self.requires_needs = self._guards_wrapped_keys and self.find(REQUIRED) is not None

    def put(
        self, key: bytes, value: bytes, want_previous: bool, lease: int, sub: int = 0
    ) -> KeyValue | Fault | None:
        """Write one key. Return the previous pair if it is wanted and there was one.

        Args:
            key: the key. The whole command is already checked.
            value: its new value.
            want_previous: whether the pair is wanted.
            lease: the lease to attach the key to. It replaces the key's previous lease; 0: no lease.
            sub: the number of the change in its revision. With the first one, 0, the next revision begins.

        Returns a fault, with nothing done, if the lease does not exist or can't take another key.
        """
        # Most transactions come through here, so it inlines code instead of sharing it.
        if key in self.live:
            live = self.live[key] or NEVER
        elif key in self._stored:
            live = self._stored[key] or NEVER
        else:
            row = self.tables.get(_INDEX, key)
            live = NEVER if row is None else read_index(key, row)
        previous_revision, previous_sub, create, version, old_lease, previous_checksum = live
        if lease and lease != old_lease:
            fault = self.leases.check_room(lease, key)
            if fault is not None:
                return fault
        previous = self.pair(key, live) if want_previous and version else None
        if not sub:
            self.revision += 1
        revision = self.revision
        version += 1
        create = create or revision
        row_key = change_key(revision, sub)
        head = CHANGE_HEADER.pack(_PUT, len(key), create, version, lease, previous_revision, previous_sub)
        body = head + key + value
        row_checksum = checksum(body, checksum(row_key))
        self.changes[row_key] = CHECKSUM.pack(row_checksum) + body
        self.live[key] = (revision, sub, create, version, lease, row_checksum)
        self.checksums.append(row_checksum)
        bucket = checksum(key) & BUCKET_MASK
        self.sums[bucket] = (self.sums[bucket] + row_checksum - previous_checksum) & SUM_MASK
        if self.sum_changes is not None:
            self.sum_changes.append((key, row_checksum - previous_checksum))
        if not version % MILESTONE_VERSIONS:
            row_key = milestone_key(key, revision)
            self.milestones.append((row_key, milestone_row(row_key, sub, _PUT, version)))
        if lease != old_lease:
            self.leases.move(key, old_lease, lease)
        return previous

    def put_all(self, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Do the same as `put` for each pair, without a lease. Most of a busy node's time goes here."""
        written = self.live
        changes = self.changes
        sums = self.sums
        checksums = self.checksums
        unknown = sorted({key for key, _ in pairs if key not in written})
        written.update(read_indexes(unknown, self.tables.get_many(_INDEX, unknown)))
        pack_head = CHANGE_HEADER.pack
        pack_checksum = CHECKSUM.pack
        revision = self.revision
        for key, value in pairs:
            previous_revision, previous_sub, create, version, lease, previous_checksum = written[key] or NEVER
            revision += 1
            version += 1
            create = create or revision
            row_key = change_key(revision, 0)
            body = (
                pack_head(_PUT, len(key), create, version, 0, previous_revision, previous_sub) + key + value
            )
            row_checksum = checksum(body, checksum(row_key))
            changes[row_key] = pack_checksum(row_checksum) + body
            written[key] = (revision, 0, create, version, 0, row_checksum)
            checksums.append(row_checksum)
            bucket = checksum(key) & BUCKET_MASK
            sums[bucket] = (sums[bucket] + row_checksum - previous_checksum) & SUM_MASK
            if self.sum_changes is not None:
                self.sum_changes.append((key, row_checksum - previous_checksum))
            if not version % MILESTONE_VERSIONS:
                row_key = milestone_key(key, revision)
                self.milestones.append((row_key, milestone_row(row_key, 0, _PUT, version)))
            if lease:
                self.leases.move(key, lease, 0)
        self.revision = revision

    def delete_keys(self, found: Sequence[tuple[bytes, IndexRow]], first_sub: int) -> None:
        """Delete keys, given with their current index rows.

        `first_sub`: the number of the first of these changes in its revision, as in `put`.
        """
        if not found:
            return
        if not first_sub:
            self.revision += 1
        # A range may have 100,000 keys while everything else waits, so every saved call counts.
        revision = self.revision
        sums = self.sums
        leases = self.leases
        sum_changes = self.sum_changes
        changes = self.changes
        milestones = self.milestones
        checksums = self.checksums
        for sub, (key, live) in enumerate(found, first_sub):
            previous_revision, previous_sub, _, _, lease, previous_checksum = live
            row_key = change_key(revision, sub)
            body = CHANGE_HEADER.pack(_DELETE, len(key), 0, 0, 0, previous_revision, previous_sub) + key
            row_checksum = checksum(body, checksum(row_key))
            changes[row_key] = CHECKSUM.pack(row_checksum) + body
            checksums.append(row_checksum)
            bucket = checksum(key) & BUCKET_MASK
            sums[bucket] = (sums[bucket] - previous_checksum) & SUM_MASK
            if sum_changes is not None:
                sum_changes.append((key, -previous_checksum))
            # The index no longer leads to a deleted key, so a read of the past needs this milestone to find
            # it.
            row_key = milestone_key(key, revision)
            body = MILESTONE_BODY.pack(sub, _DELETE, 0)
            milestones.append((row_key, CHECKSUM.pack(checksum(body, checksum(row_key))) + body))
            if lease:
                leases.move(key, lease, 0)
            self.live[key] = None

    def delete_range(self, key: bytes, range_end: bytes) -> int | Fault:
        """Delete all keys of a range, as a separate command that wants no pairs. Return their number.

        It writes the same rows as `delete_keys`, but faster, because all other writers wait. It can't be
        undone, because the rows go straight to the tables.

        Returns a RESOURCE_EXHAUSTED fault, with nothing deleted, if the batch has covered too many keys, and
        the fault of `check_range_delete`.

        Raises `LongApply`.
        """
        self.flush()
        self.budget.begin_command()
        rows = self.tables.scan(_INDEX, *covers(key, range_end))
        found, weight = self.budget.take(rows, self.budget.deletes_end)
        del rows  # a scan must end before a write
        fault = self.budget.count_deletes(weight) or self.check_range_delete(found)
        if fault is not None or not found:
            return fault or 0
        self.revision += 1
        for first in range(0, len(found), _DELETED_AT_ONCE):
            self._delete_rows(found[first : first + _DELETED_AT_ONCE], first)
        return len(found)

    def _delete_rows(self, found: list[tuple[bytes, bytes]], first_sub: int) -> None:
        """Delete a part of a range, given with its rows of the index."""
        removed = [0] * BUCKETS
        sum_changes = self.sum_changes
        keys = []
        bodies = []
        for found_key, row in found:
            key_checksum = checksum(found_key)
            previous, lease, live_checksum = read_index_links(found_key, row, key_checksum)
            keys.append(found_key)
            bodies.append(DELETION_HEADER.pack(_DELETE, len(found_key), 0, 0, 0, previous) + found_key)
            removed[key_checksum & BUCKET_MASK] += live_checksum
            if sum_changes is not None:
                sum_changes.append((found_key, -live_checksum))
            if lease:
                self.leases.move(found_key, lease, 0)
        for bucket, total in enumerate(removed):
            self.sums[bucket] = (self.sums[bucket] - total) & SUM_MASK
        subs = range(first_sub, first_sub + len(keys))
        changes, checksums = seal_many(list(map(change_key, repeat(self.revision), subs)), bodies)
        self.checksums += checksums
        milestones, _ = seal_many(
            list(map(milestone_key, keys, repeat(self.revision))),
            list(map(MILESTONE_BODY.pack, subs, repeat(_DELETE), repeat(0))),
        )
        self.tables.delete_many(_INDEX, keys)  # `flush` has cleared `_stored`
        self._append_changes(changes)
        self._put_milestones(milestones)

    def check_range_delete(self, found: Sequence[tuple[bytes, object]]) -> Fault | None:
        """Refuse to delete these keys, given in order, if a wrapped key is among them.

        Otherwise one careless delete would destroy all encrypted values, and after the next backup all their
        copies, too.
        """
        at = bisect_left(found, (PREFIX,))
        if not self._guards_wrapped_keys or at == len(found) or not found[at][0].startswith(PREFIX):
            return None
        return failed_precondition(
            f"this range holds encryption keys, under {PREFIX!r}, and without them no encrypted"
            " value or backup can be read; nothing was deleted; delete the ranges before and after them",
            "range_end",
        )

    def note_delete(self, key: bytes) -> None:
        """Note that a command deletes a single key that exists, because a wrapped key is then erased, too."""
        if self._guards_wrapped_keys and key.startswith(PREFIX):
            self.to_erase.append(key)

    def erase(self, key: bytes) -> bool:
        """Delete a key, if it exists, and add a revision that changes nothing. Return whether it existed.

        The caller removes the key's history.
        """
        live = self.find(key)
        if live is not None:
            self.delete_keys([(key, live)], 0)
        # A compaction keeps the changes at its own revision. That must not be the deletion, which names the
        # key. Without a compaction, this change tells readers that the history before it was altered.
        self._add_empty_revision(self.revision + 1)
        self.erased.append(key)
        return live is not None

    def raise_revision(self, revision: int) -> Fault | None:
        """Go on at a higher revision, and compact there. Return a fault if the store has ever had a key."""
        if self.revision >= FIRST_REVISION:
            return IN_USE
        self._add_empty_revision(revision)
        self.compacted_revision = revision
        # The sweep would take the gap for lost changes.
        self.tables.put(Table.HOT, SWEEP_KEY, sweep_row(SweepProgress(revision + 1, 0, revision)))
        return None

    def _add_empty_revision(self, revision: int) -> None:
        self.revision = revision
        row_key = change_key(revision, 0)
        row, row_checksum = change_row(row_key, ChangeKind.NOTHING, b"", b"", (0, 0, 0), (0, 0))
        self.changes[row_key] = row
        self.checksums.append(row_checksum)
        self._new_rows = None

    def take_erased(self) -> set[bytes]:
        """Return the keys that were erased since this was last called."""
        taken = set(self.erased)
        self.erased = []
        return taken

    def take_checksums(self) -> list[int]:
        """Return the checksums of all changes made since this was last called, in order."""
        taken, self.checksums = self.checksums, []
        return taken

    def flush(self) -> None:
        """Write the gathered rows to the tables."""
        written = self.live
        keys = sorted(self.live)
        pack = INDEX_BODY.pack
        pack_checksum = CHECKSUM.pack
        rows = [
            (key, pack_checksum(checksum(body := pack(*live), checksum(key))) + body)
            for key in keys
            if (live := written[key]) is not None
        ]
        deleted = [key for key in keys if written[key] is None] if len(rows) < len(keys) else []
        if deleted:
            self.tables.delete_many(Table.INDEX, deleted)
        if rows:
            self.tables.put_many(Table.INDEX, rows)
        if self.changes:
            self._append_changes(list(self.changes.items()))
        if self.milestones:
            self._put_milestones(sorted(self.milestones))
        self.live.clear()
        self.changes.clear()
        self.milestones.clear()
        self._stored.clear()

    def _put_milestones(self, rows: list[tuple[bytes, bytes]]) -> None:
        # A long key may fit the index, and need its first pieces when a range or a lease deletes it.
        if max(map(len, map(itemgetter(0), rows))) > ROW_KEY_BYTES_MAX:
            self.take_long_keys()
        self.tables.put_many(Table.MILESTONES, rows)

    def _append_changes(self, rows: list[tuple[bytes, bytes]]) -> None:
        self.tables.put_many(Table.CHANGES, rows, append=True)
        if self._new_rows is not None:
            self._new_rows += rows
            self._new_bytes += sum(map(len, map(itemgetter(1), rows))) + len(rows) * _ROW_OVERHEAD_BYTES
            if self._new_bytes > NEW_CHANGES_BYTES_MAX:
                self._new_rows = None

    def new_changes(self, applied_index: int) -> NewChanges | None:
        """Return all changes, after the last `flush`. None: only the tables have them."""
        if self._new_rows is None:
            return None
        return NewChanges(
            self._new_rows,
            self._new_bytes,
            self._first_revision,
            self.revision,
            self.compacted_revision,
            applied_index,
        )

    # -- reading

    def find(self, key: bytes) -> IndexRow | None:
        """Return the current index row of a key; None: the key does not exist."""
        if key in self.live:
            return self.live[key]
        if key not in self._stored:
            row = self.tables.get(_INDEX, key)
            self._stored[key] = None if row is None else read_index(key, row)
        return self._stored[key]

    def has_keys(self, key: bytes, range_end: bytes) -> bool:
        """Return whether a range has any key."""
        self.flush()
        return next(self.tables.scan(_INDEX, *covers(key, range_end)), None) is not None

    def check_needs(self, key: bytes, needs: bytes) -> Fault | None:
        """Return the refusal of a put if the key that it needs does not exist, or if it must need one."""
        if needs:
            if self.find(needs) is not None:
                return None
            message = f"a put needs {name_key(needs)}, which does not exist; nothing was written"
            return Fault(Code.NEEDED_KEY_MISSING, message, "needs")
        if not self.requires_needs or key.startswith(_NEVER_ENCRYPTED):
            return None
        return failed_precondition(
            "this store is encrypted, and the client has no keys; nothing was written; set RAFTSTATE_KEYS or"
            " RAFTSTATE_KEYS_FILE, or pass keys= to connect",
            "value",
        )

    def change(self, key: bytes, live: IndexRow) -> KeyChange:
        """Return the change that an index row of `key` names."""
        row_key = change_key(live[REVISION], live[SUB])
        row = self.changes.get(row_key)
        return read_live_change(self.tables, key, live) if row is None else read_change(row_key, row)

    def pair(self, key: bytes, live: IndexRow) -> KeyValue:
        """Return the previous pair of a key for an answer, and count it."""
        pair = key_value(self.change(key, live), live[REVISION])
        self.budget.add_previous(pair)
        return pair
