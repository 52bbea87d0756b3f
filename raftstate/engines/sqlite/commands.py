"""The SQLite engine's state machine. It runs commands on the tables, with a node's rules and limits."""

from __future__ import annotations

import secrets
import sqlite3
import time
from collections.abc import Sequence
from contextlib import closing
from itertools import groupby
from operator import eq, gt, itemgetter, lt, methodcaller, ne

from raftstate.client.connection.errors import not_applied
from raftstate.engines.sql.changes import NEVER_ENCRYPTED, POSITION_BITS, RAISED_REVISION_MAX, end_of, signed
from raftstate.engines.sqlite.schema import PAGE_BYTES
from raftstate.engines.sqlite.snapshot import RefusedError, Row, Snapshot, row_sum, take_weighed, value_sum
from raftstate.errors import DataLossError, NoLeaderError
from raftstate.pb.v1 import common_pb2, pipeline_pb2, txn_pb2
from raftstate.protocol import wrapped_keys
from raftstate.server.machine import limits

_COMPARISONS = eq, ne, gt, lt
_LOG = "insert into log values (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_key_row = itemgetter(5, 0, 4, 7)
"""Returns the row of `keys` for a put's row of `log`."""
_kind_of = methodcaller("WhichOneof", "op")
_KEY_AND_PUT = (
    "key, coalesce((select log.id from log where log.id = keys.id and log.sum = keys.sum),"
    " (select log.id from log where log.sum = keys.sum), cast(id as integer), 0)"
)
"""For deletions, which must work on damaged rows, too. If the id is damaged, a scan finds the put by its sum.
Otherwise no sweep or erase would reach its value.
"""
_LEASE_WEIGHT = (
    f"select sum((length(key) - 1) / {limits.SHORT_KEY_BYTES_MAX} + 1) from keys"
    " where lease = ? and lease <> 0"
)
"""The `total_weight` of a lease's keys."""
_PADDING = bytes(PAGE_BYTES)
"""Pushes an encryption key into an overflow page. When SQLite moves a row between pages, a copy may stay in
unused space, even with `secure_delete`. Overflow pages never move, so a forget needs no VACUUM.
"""


def clock_ms() -> int:
    """Return the time for leases. All processes of a machine have the same."""
    return time.monotonic_ns() // 1_000_000


class Machine(Snapshot):
    """Changes the state, within a transaction that the caller has just begun under the writers' lock."""

    def __init__(self, db: sqlite3.Connection) -> None:
        super().__init__(db)
        self.time_ms = time.time_ns() // 1_000_000
        self.changed: list[bytes] = []
        """The keys that this transaction may have changed."""
        self._changes_before = db.total_changes
        self._position = 0
        """The number of changes in the revision that is being made."""
        self._row_cache: dict[bytes, Row | None] = {}
        """Saves a second query for a key that is compared and then written."""
        self._pairs = 0
        self._pair_bytes = 0
        self._scanned = 0
        self._range_deleted = 0
        self._key_count_before = 0
        self._deleted_wrapped_keys: list[bytes] = []

    def run(self, command: pipeline_pb2.Command, answer: pipeline_pb2.Answer) -> None:
        """Run a checked command, or refuse it whole. Fill in its answer."""
        self._pairs = 0
        self._pair_bytes = 0
        self._scanned = 0
        self._range_deleted = 0
        self._deleted_wrapped_keys.clear()
        self._key_count_before = self.key_count
        has_savepoint = self.db.total_changes != self._changes_before  # a lone command needs none
        if has_savepoint:
            self.db.execute("savepoint command")
        try:
            self._run(command, answer)
        except RefusedError as refused:
            self._undo(answer, refused.error, has_savepoint)
        except DataLossError as error:
            self._undo(answer, not_applied(common_pb2.ERROR_CODE_DATA_LOSS, error.message), has_savepoint)
        else:
            self._end_revision()
            answer.revision = self.revision
            for key in self._deleted_wrapped_keys:
                self._erase_history(key)
        if has_savepoint:
            self.db.execute("release command")
        answer.serial = command.serial

    def end_lease(self, lease: int) -> int:
        """End the lease with this signed id, and delete its keys in one revision. Return their number."""
        query = f"select {_KEY_AND_PUT} from keys where lease = ? and lease <> 0 order by key"
        to_delete = self.db.execute(query, (lease,)).fetchall()
        for key, id in to_delete:
            self._remove(key, id)
        self.db.execute("delete from leases where id = ?", (lease,))
        self._end_revision()
        return len(to_delete)

    def add_empty_revision(self) -> None:
        """Add a revision that changes nothing."""
        self.db.execute(_LOG, self._next_change(b"", b"", 0, 0, 0, 0))
        self._end_revision()

    def load(self, key: bytes, value: bytes, created: int, revision: int, version: int, lease: int) -> None:
        """Add a pair of another store to a new one. Pairs must come in the order of their revisions."""
        if revision != self.revision + 1:
            self.revision = revision - 1
            self._position = 0
        self.key_count += version != 1
        change = self._next_change(key, value, 0, created, version, signed(lease))
        self.db.execute(_LOG, change)
        self.db.execute("insert into keys values (?, ?, ?, ?)", _key_row(change))
        if lease:
            self._attach(signed(lease), key)

    def end_load(self, revision: int) -> None:
        """Let the history begin at a revision above those of the loaded pairs."""
        self.revision = revision - 1
        self._position = 0
        self.add_empty_revision()
        self.index_history()
        self.compacted = revision
        self.swept = revision
        self.db.execute("update meta set compacted = ?, swept = ?", (revision, revision))

    def compact(self, revision: int) -> None:
        """Make the revisions below this one unreadable. A sweep deletes them later."""
        self.compacted = revision
        self.db.execute("update meta set compacted = ?", (revision,))

    def index_history(self) -> None:
        """Bring the table `replaced` up to date."""
        self.db.execute(
            "insert into replaced select key, id, prev from log"
            " where id >= (select unindexed from meta) and prev <> 0"
        )
        self.db.execute("update meta set unindexed = ?", ((self.revision + 1) << POSITION_BITS,))

    def _undo(self, answer: pipeline_pb2.Answer, error: common_pb2.Error, has_savepoint: bool) -> None:
        for statement in ("rollback to command",) if has_savepoint else ("rollback", "begin immediate"):
            self.db.execute(statement)
        if not has_savepoint and Snapshot(self.db).revision != self.revision:
            raise NoLeaderError("another process writes without the lock; don't delete the -lock file")
        self._position = 0
        self.key_count = self._key_count_before
        self._row_cache.clear()
        answer.Clear()
        answer.error.CopyFrom(error)

    def _run(self, command: pipeline_pb2.Command, answer: pipeline_pb2.Answer) -> None:
        match command.WhichOneof("op"):
            case "txn":
                self._txn(command.txn, answer.txn)
            case "put":
                self._check_needs([command.put])
                self._check_leases([command.put])
                [previous] = self._put_all([command.put])
                if previous is not None:
                    previous.fill(answer.prev_kvs.add())
            case "delete":
                self._delete(command.delete, answer)
            case "lease_grant":
                self._grant(command.lease_grant, answer.lease)
            case "lease_renew":
                id = command.lease_renew.id
                answer.lease.ttl_ms = self._ttl_ms(id)
                answer.lease.id = id
                renewal = "update leases set due_ms = ? + ttl_ms, has_grace = 0 where id = ?"
                self.db.execute(renewal, (clock_ms(), signed(id)))
            case "lease_revoke":
                id = command.lease_revoke.id  # not verified, so a damaged lease can be revoked
                if not self.one("select 1 from leases where id = ?", signed(id)):
                    raise RefusedError("no lease", id)
                answer.deleted = self.end_lease(signed(id))
            case "compact":
                revision = command.compact.revision
                if not self.compacted < revision <= self.revision:
                    raise RefusedError("no compaction", revision, self.compacted, self.revision)
                self.compact(revision)
            case "erase":
                answer.deleted = self._erase(command.erase)
            case "raise_revision":
                self._raise_revision(command.raise_revision.revision)

    def _raise_revision(self, revision: int) -> None:
        if self.revision != 1:
            raise RefusedError("in use")
        if revision > RAISED_REVISION_MAX:
            raise RefusedError("revision too high", revision)
        self.db.execute("delete from log")  # no sweep would reach the row of revision 1
        self.end_load(revision)

    # ---- transactions

    def _txn(self, txn: txn_pb2.TxnCommand, result: txn_pb2.TxnResult) -> None:
        success = txn.success[:]
        failure = txn.failure[:]
        success_puts = [each.put for each in success if each.HasField("put")]
        failure_puts = [each.put for each in failure if each.HasField("put")]
        self._check_needs(failure_puts + success_puts)
        compares = txn.compares[:]
        self._read_ahead([each.key for each in compares if not each.range_end])
        succeeded = all(map(self._holds, compares))
        result.succeeded = succeeded
        self._check_leases(success_puts if succeeded else failure_puts)  # before ranges' revisions, like etcd
        add_response = result.responses.add
        for kind, operations in groupby(success if succeeded else failure, _kind_of):
            if kind == "put":
                for previous in self._put_all([each.put for each in operations]):
                    response = add_response().put
                    response.SetInParent()
                    if previous is not None:
                        previous.fill(response.prev_kv)
            elif kind == "delete":
                for each in operations:
                    self._delete(each.delete, add_response().delete)
            else:
                for each in operations:
                    self.select(each.range, add_response().range, self._count_pair)

    def _holds(self, compare: txn_pb2.Compare) -> bool:
        """Evaluate a compare. A range without keys counts as one key that does not exist."""
        target = compare.WhichOneof("target") or ""
        holds = _COMPARISONS[compare.result]
        wanted = getattr(compare, target)
        is_value = target == "value"
        row = None
        if compare.range_end:
            with self.between(compare.key, compare.range_end, is_value) as rows:
                for row in rows:
                    self._scanned += limits.key_weight(row.key)
                    if self._scanned > limits.TXN_READ_KEYS_MAX:
                        raise RefusedError("too many to read")
                    if not holds(getattr(row, target), wanted):
                        break
        else:
            row = self._current(compare.key, is_value)
        if not row:  # a missing key has no value, and all its numbers are 0
            return not is_value and bool(holds(0, wanted))
        return bool(holds(getattr(row, target), wanted))

    def _count_pair(self, row: Row) -> bool:
        """Count a pair for the answer. Refuse the command if there are too many."""
        self._pairs += 1
        self._pair_bytes += row.size_bytes
        if self._pairs > limits.COMMAND_PAIRS_MAX or self._pair_bytes > limits.ANSWERS_BYTES_MAX:
            raise RefusedError("too many pairs")
        return True

    # ---- keys

    def _current(self, key: bytes, with_value: bool = False) -> Row | None:
        if with_value or key not in self._row_cache:
            self._row_cache[key] = self.find(key, with_value)
        return self._row_cache[key]

    def _read_ahead(self, keys: Sequence[bytes]) -> None:
        """Let `_current` answer for these keys. One query for many costs a fraction of one for each."""
        unread = [key for key in keys if key not in self._row_cache]
        if unread:
            found = {row.key: row for row in self.find_all(unread)}
            self._row_cache |= dict.fromkeys(unread) | found

    def _check_needs(self, puts: Sequence[txn_pb2.PutCommand]) -> None:
        is_clear = False
        for put in puts:
            if not put.needs:
                is_clear = is_clear or not put.key.startswith(NEVER_ENCRYPTED)
            elif self._current(put.needs) is None:
                raise RefusedError("needed key missing")
        if is_clear and self._current(wrapped_keys.REQUIRED) is not None:
            raise RefusedError("encrypted")

    def _put_all(self, puts: Sequence[txn_pb2.PutCommand]) -> list[Row | None]:
        """Put different keys. Return the previous row of each put that asks for it."""
        keys = [put.key for put in puts]
        self._read_ahead(keys)
        changes = []
        attached = []
        previous = []
        for key, put in zip(keys, puts, strict=True):
            lease = put.lease and signed(put.lease)
            old = self._current(key, put.prev_kv)
            if old is None:
                change = self._next_change(key, put.value, 0, self.revision + 1, 1, lease)
            else:
                change = self._next_change(
                    key, put.value, old.id, old.create_revision, old.version + 1, lease
                )
            changes.append(change)
            if lease and (old is None or old.signed_lease != lease):
                attached.append((lease, key))
            previous.append(old if old and put.prev_kv and self._count_pair(old) else None)
        self.db.executemany(_LOG, changes)
        self.db.executemany("replace into keys values (?, ?, ?, ?)", map(_key_row, changes))
        for lease, key in attached:
            self._attach(lease, key)
        return previous

    def _delete(
        self, delete: txn_pb2.DeleteCommand, result: pipeline_pb2.Answer | txn_pb2.DeleteResult
    ) -> None:
        to_delete, weight = self._puts_between(delete.key, delete.range_end)
        wrapped = [key for key, _ in to_delete if key.startswith(wrapped_keys.PREFIX)]
        if delete.range_end:
            if wrapped:
                raise RefusedError("wrapped keys")
            self._range_deleted += weight
            if self._range_deleted > limits.RANGE_DELETE_KEYS_MAX:
                raise RefusedError("too many to delete")
        self._deleted_wrapped_keys += wrapped
        for key, id in to_delete:
            previous = self.find(key, with_value=True) if delete.prev_kv else None
            if previous and self._count_pair(previous):
                previous.fill(result.prev_kvs.add())
            self._remove(key, id)
        result.deleted = len(to_delete)

    def _puts_between(self, key: bytes, range_end: bytes) -> tuple[list[tuple[bytes, int]], int]:
        """Return keys with the ids of their puts, and their weight; see `take_weighed`.

        They are not verified, so a damaged key can be deleted.
        """
        query = f"select {_KEY_AND_PUT} from keys where key >= ? and key < ? order by key"
        with closing(self.db.execute(query, (key, end_of(key, range_end)))) as rows:
            return take_weighed(rows, itemgetter(0), limits.RANGE_DELETE_KEYS_MAX)

    def _remove(self, key: bytes, put_id: int) -> None:
        self.db.execute(_LOG, self._next_change(key, b"", put_id, 0, 0, 0))
        self.db.execute("delete from keys where key = ?", (key,))

    def _next_change(
        self, key: bytes, value: bytes, prev: int, created: int, version: int, lease: int
    ) -> tuple[object, ...]:
        """Count a change, and return its row. The caller must add that to the log."""
        id = (self.revision + 1) << POSITION_BITS | self._position
        checksum = row_sum(key, id, prev, created, version, lease, self.time_ms)
        self.key_count += (version == 1) - (version == 0 and key != b"")
        padding = _PADDING if version and key.startswith(wrapped_keys.PREFIX) else None
        self._position += 1
        self._row_cache.pop(key, None)
        self.changed.append(key)
        head = id, prev, created, version, lease, key, self.time_ms, checksum, self.key_count
        return *head, value_sum(value, id), padding, value

    def _end_revision(self) -> None:
        if self._position:
            self.revision = self.revision + 1
            self._position = 0

    def _erase(self, erase: pipeline_pb2.EraseCommand) -> int:
        to_delete, _ = self._puts_between(erase.key, b"")
        for key, id in to_delete:
            self._remove(key, id)
        self._end_revision()
        self._erase_history(erase.key)
        if not erase.keep_other_history:
            self.compact(self.revision)
        swept = 0 if erase.keep_other_history else self.revision
        self.db.execute("update meta set rewrite_at = max(rewrite_at, ?)", (swept,))
        return len(to_delete)

    def _erase_history(self, key: bytes) -> None:
        """Clear all old values of a deleted key. The table `replaced` lists them all."""
        self.index_history()
        self.db.execute(
            "update log set value_sum = 0, padding = null, value = null"
            " where key = :key and id in (select prev from replaced where key = :key)",
            {"key": key},
        )
        self.add_empty_revision()
        self.erased = self.revision
        self.db.execute("update meta set erased = ?", (self.erased,))

    # ---- leases

    def _grant(self, grant: pipeline_pb2.LeaseGrantCommand, result: pipeline_pb2.LeaseResult) -> None:
        result.id = grant.id or secrets.randbits(63) | 1
        result.ttl_ms = grant.ttl_ms
        added = self.db.execute(
            "insert or ignore into leases (id, ttl_ms, due_ms) values (?, ?, ?)",
            (signed(result.id), grant.ttl_ms, clock_ms() + grant.ttl_ms),
        )
        if not added.rowcount:
            raise RefusedError("lease exists", result.id)

    def _ttl_ms(self, lease: int) -> int:
        found = self.leases("id = ?", signed(lease))
        if not found:
            raise RefusedError("no lease", lease)
        _, ttl_ms, _ = found[0]
        return ttl_ms

    def _check_leases(self, puts: Sequence[txn_pb2.PutCommand]) -> None:
        for lease in {put.lease for put in puts if put.lease}:
            self._ttl_ms(lease)

    def _attach(self, lease: int, key: bytes) -> None:
        """Count a new key of a lease. Only near the limit does this count all its keys."""
        counting = "update leases set attached = attached + ? where id = ? and attached <= ?"
        weight = limits.key_weight(key)
        if not self.db.execute(counting, (weight, lease, limits.LEASE_KEYS_MAX - weight)).rowcount:
            count = self.one(_LEASE_WEIGHT, lease)
            if count > limits.LEASE_KEYS_MAX:
                raise RefusedError("lease is full")
            self.db.execute("update leases set attached = ? where id = ?", (count, lease))
