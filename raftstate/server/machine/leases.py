"""Leases: keys that are deleted when their owner stops renewing them.

All leases are in memory, and each has a row. The keys attached to a lease are only in the table, with a row
for each, and in the changes of those keys. Only a log entry ends a lease. This module lists the expired
leases that a leader may propose to end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from struct import Struct
from typing import NamedTuple

from raftstate.server.machine.limits import (
    LEASE_KEYS_MAX,
    LEASES_MAX,
    SHORT_KEY_BYTES_MAX,
    WEIGHT_NOTE,
    key_weight,
)
from raftstate.server.machine.rows.hot_rows import (
    LEASES_END,
    LEASES_START,
    attachment_key,
    attachment_row,
    attachments,
    lease_key,
    lease_row,
    read_attachment,
    read_lease,
    read_lease_key,
    write_rows,
)
from raftstate.server.machine.rows.layout import checksum
from raftstate.server.machine.rows.tables import ReadTables, Table, WriteTables
from raftstate.server.machine.types import Code, Fault, exhausted, failed_precondition
from raftstate.server.machine.users import Keys, Rights

DUE_AT_ONCE_MAX = 1_000
"""The maximum number of leases that a leader proposes to end before it asks for more."""

_EXAMINED_AT_ONCE_MAX = 2_000
"""The maximum number of entries that `Leases.due` examines in one call, about 3 ms. If many leases were
renewed, it may take several calls to find the expired ones.
"""

_ID_MASK = (1 << 63) - 1
"""Generated ids fit into a signed 64-bit integer, which other clients use."""
_SEED = Struct("<QQIQQ")
_FACT = Struct("<BQQQ")
_GRANTED = 1
_RENEWED = 2
_ENDED = 3
_TAKEN_OVER = 6


@dataclass(slots=True, eq=False)
class Lease:
    """One lease."""

    id: int
    renewed_ms: int
    """The lease clock when it was granted or last renewed."""
    ttl_ms: int
    """The time to live, counted from the last renewal."""
    key_count: int
    owner: str = ""
    """The user that it belongs to; empty: it was granted while there were no users."""
    extra_weight: int = 0
    """How much more than `key_count` its keys count in limits, because some are long."""

    @property
    def weight(self) -> int:
        """The sum of its keys' `key_weight`."""
        return self.key_count + self.extra_weight

    @property
    def due_ms(self) -> int:
        """The lease clock at which it expires."""
        return self.renewed_ms + self.ttl_ms


class Caller(NamedTuple):
    """The user whose commands are being run, with the user's current rights."""

    rights: Rights
    may_write_keys: Callable[[int], bool]
    """Returns whether the user may write all keys of the lease with this id."""


class Leases:
    """All leases, in memory, and the row changes gathered during one call of apply."""

    def __init__(self, tables: ReadTables) -> None:
        """Load all leases. Raises `DataLossError` if a row is damaged."""
        self._by_id: dict[int, Lease] = {}
        self._touched: set[int] = set()
        """Leases whose rows are out of date, including ended ones."""
        self._attached: dict[bytes, bool] = {}
        """Attachment rows to write; False: to delete."""
        self._facts: list[bytes] = []
        self.caller: Caller | None = None
        """The user whose commands are being run; None: somebody who may use every lease."""
        for row_key, row in tables.scan(Table.HOT, LEASES_START, LEASES_END):
            id = read_lease_key(row_key)
            self._by_id[id] = Lease(id, *read_lease(row_key, row))
        self._due = self._new_heap()
        """A heap. No lease expires before the time in its entry, because a renewal does not update the
        entry.
        """

    def _new_heap(self) -> list[tuple[int, int]]:
        heap = [(lease.due_ms, lease.id) for lease in self._by_id.values()]
        heapify(heap)
        return heap

    def __len__(self) -> int:
        return len(self._by_id)

    def get(self, id: int) -> Lease | None:
        """Return a lease, whatever its owner; None: there is none."""
        return self._by_id.get(id)

    def find(self, id: int) -> Lease | Fault:
        """Return a lease that the current user may use, or the LEASE_NOT_FOUND fault."""
        lease = self._by_id.get(id)
        if lease is not None and (self.caller is None or self._may_use(lease, self.caller)):
            return lease
        return Fault(
            Code.LEASE_NOT_FOUND,
            f"there is no lease {id}: it was never granted, was revoked, or has expired; not run",
            "lease",
        )

    def _may_use(self, lease: Lease, caller: Caller) -> bool:
        """Return whether a user may use a lease.

        A lease that was granted before the cluster had users has no owner. It becomes the user's if the user
        may write all its keys. Its id is no proof, because everybody who may read its keys knows it.
        """
        if caller.rights.has_all_keys:
            return True
        if not lease.owner and caller.may_write_keys(lease.id):
            lease.owner = caller.rights.user
            self._note(_TAKEN_OVER, lease)
        return lease.owner == caller.rights.user

    def find_to_renew_or_end(self, id: int) -> Lease | Fault:
        """Return a lease that the current user may renew and end, or a fault. Both decide how long its keys
        live, so they require the right to write all of them.
        """
        lease = self.find(id)
        if isinstance(lease, Fault) or self.caller is None or self.caller.may_write_keys(id):
            return lease
        return Fault(
            Code.PERMISSION_DENIED,
            f"lease {id} has keys that user {self.caller.rights.user} may not write (any more); not run; it "
            "ends with its keys when its time is over",
            "lease",
        )

    def due(self, clock_ms: int, count_max: int = DUE_AT_ONCE_MAX) -> list[int]:
        """Return leases that have expired at `clock_ms`, oldest first, at most `count_max`.

        It examines at most 2,000 entries, including those of renewed leases. So there may be more expired
        leases even if it returns few; the next call continues. Nothing may be applied meanwhile.
        """
        found: dict[int, int] = {}
        for _ in range(_EXAMINED_AT_ONCE_MAX):
            if not self._due or self._due[0][0] > clock_ms or len(found) == count_max:
                break
            due_ms, id = heappop(self._due)
            lease = self._by_id.get(id)
            if lease is None:
                continue
            if lease.due_ms == due_ms:
                found[id] = due_ms  # a lease that ended and was granted again has two entries
            else:
                heappush(self._due, (lease.due_ms, id))
        for id, due_ms in found.items():
            heappush(self._due, (due_ms, id))
        return list(found)

    # -- leases

    def choose_id(self, cluster_id: int, index: int, item: int, serial: int) -> int:
        """Return an unused lease id, from 1 to 2^63 - 1, the same on all nodes.

        Args:
            cluster_id: the cluster's id. The digest would not do: if it differs on some nodes, they should
                not drift further apart.
            index: the entry's index.
            item: the number of the batch in it.
            serial: the command's.
        """
        attempt = 0
        while True:
            id = checksum(_SEED.pack(cluster_id, index, item, serial, attempt)) & _ID_MASK
            if id and id not in self._by_id:
                return id
            attempt += 1

    def grant(self, id: int, clock_ms: int, ttl_ms: int) -> Lease | Fault:
        """Add a lease. Returns a fault if the id is in use or there are too many leases."""
        if id in self._by_id:
            return failed_precondition(
                f"lease {id} is in use; not granted; give another id, or none and the cluster chooses one",
                "id",
            )
        if len(self._by_id) >= LEASES_MAX:
            return exhausted(
                f"the cluster holds {len(self._by_id)} leases, limit {LEASES_MAX}; revoke some or wait until "
                "unused ones expire",
            )
        owner = "" if self.caller is None else self.caller.rights.user
        lease = Lease(id, clock_ms, ttl_ms, 0, owner)
        self._by_id[id] = lease
        heappush(self._due, (lease.due_ms, id))
        if len(self._due) > 2 * len(self._by_id) + DUE_AT_ONCE_MAX:
            # A follower never calls `due`, so it would keep an entry for each lease that has ever ended.
            self._due = self._new_heap()
        self._note(_GRANTED, lease)
        return lease

    def renew(self, lease: Lease, clock_ms: int) -> None:
        """Restart a lease's time to live at `clock_ms`."""
        lease.renewed_ms = clock_ms
        self._note(_RENEWED, lease)

    def end(self, lease: Lease) -> None:
        """Forget a lease. Its keys must have been deleted before."""
        del self._by_id[lease.id]
        self._note(_ENDED, lease)

    # -- their keys

    def has_room(self, id: int, keys: int) -> bool:
        """Return whether the current user may attach this many more short keys to a lease."""
        lease = self.find(id)
        return isinstance(lease, Lease) and lease.key_count + lease.extra_weight + keys <= LEASE_KEYS_MAX

    def check_room(self, id: int, key: bytes) -> Fault | None:
        """Return why a lease can't take this further key, or None."""
        lease = self.find(id)
        if isinstance(lease, Fault):
            return lease
        extra_weight = lease.extra_weight + (key_weight(key) - 1 if len(key) > SHORT_KEY_BYTES_MAX else 0)
        if lease.key_count + extra_weight < LEASE_KEYS_MAX:
            return None
        return exhausted(
            f"lease {id} holds {lease.key_count} keys, limit {LEASE_KEYS_MAX}; use another one for more keys"
            + (WEIGHT_NOTE if extra_weight else ""),
            "lease",
        )

    def move(self, key: bytes, old: int, new: int) -> None:
        """Move a key from lease `old` to lease `new`; 0: none. Both must exist and differ."""
        extra_weight = key_weight(key) - 1 if len(key) > SHORT_KEY_BYTES_MAX else 0
        if old:
            lease = self._by_id[old]
            lease.key_count -= 1
            # A restored state of machine version 6 may have long keys that their leases don't weigh.
            lease.extra_weight = max(0, lease.extra_weight - extra_weight)
            self._attached[attachment_key(old, key)] = False
            self._touched.add(old)
        if new:
            lease = self._by_id[new]
            lease.key_count += 1
            lease.extra_weight += extra_weight
            self._attached[attachment_key(new, key)] = True
            self._touched.add(new)

    def keys(self, tables: WriteTables, id: int) -> Iterator[bytes]:
        """Yield the keys attached to a lease, in order. Its gathered writes are flushed first."""
        if id in self._touched:
            self.flush(tables)
        for row_key, row in tables.scan(Table.HOT, *attachments(id)):
            yield read_attachment(row_key, row)

    def are_keys_within(
        self, tables: WriteTables, id: int, keys: Keys, spend: Callable[[int], object]
    ) -> bool:
        """Return whether all keys attached to a lease belong to a set.

        This looks up one key for each gap in the set, however many are attached, and calls `spend` for each.
        """
        if self._attached:
            self.flush(tables)
        _, end = attachments(id)
        start = keys.first_outside(b"")
        while start is not None:
            spend(1)
            row = next(tables.scan(Table.HOT, attachment_key(id, start), end), None)
            if row is None:
                return True
            key = read_attachment(*row)
            start = keys.first_outside(key)
            if start == key:
                return False
        return True

    # -- gathered changes

    def take_facts(self) -> bytes:
        """Return the data for the digest about everything done since the last call.

        Attachments are not included, because the digest covers the changes that made them.
        """
        taken, self._facts = self._facts, []
        return b"".join(taken)

    def flush(self, tables: WriteTables) -> None:
        """Write the gathered rows."""
        if not self._attached and not self._touched:
            return
        rows = {
            key: attachment_row(key) if is_attached else None for key, is_attached in self._attached.items()
        }
        for id in self._touched:
            row_key = lease_key(id)
            lease = self._by_id.get(id)
            if lease is None:
                rows[row_key] = None
            else:
                rows[row_key] = lease_row(
                    row_key, lease.renewed_ms, lease.ttl_ms, lease.key_count, lease.owner, lease.extra_weight
                )
        write_rows(tables, rows)
        self._attached.clear()
        self._touched.clear()

    def _note(self, kind: int, lease: Lease) -> None:
        self._touched.add(lease.id)
        self._facts.append(_FACT.pack(kind, lease.id, lease.renewed_ms, lease.ttl_ms) + lease.owner.encode())
