"""Several changes in one commit: see `AsyncClient.together`.

The function gets a store that buffers its writes, and reads at one revision. So every model runs in it
unchanged, and sees the writes of the others. We can't just merge the models' own transactions: two of them
may write the same row, as two messages to one conversation do.

Each commit also writes a random token to a small row, its marker:

    ("together", day, random)

If the answer is lost, the client overwrites the marker, unless the commit has changed it. This shows whether
the commit was applied, and stops a late copy of it. A client reuses its markers until the day ends. A new
marker deletes the markers of past days.

With `connection=`, the commit is a part of the application's own transaction. That needs no marker: the
application learns the outcome as for its other writes. Reads then use its connection, too.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
from collections import ChainMap
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from secrets import token_bytes
from typing import Any, NamedTuple, NoReturn, Protocol, runtime_checkable
from weakref import WeakKeyDictionary

import raftstate
from raftstate._util.logs import get_logger
from raftstate._util.sync_wrapper import blocking
from raftstate.client.api.models.models import ModelCalls, SyncModelCalls
from raftstate.client.listed import Listed, Span
from raftstate.client.runtime.borrowing import Blocking, Loan
from raftstate.client.txn import AsyncTxn, Txn, TxnCommand, TxnOperation
from raftstate.errors import (
    ConflictError,
    FailedPreconditionError,
    IndefiniteError,
    InvalidArgumentError,
    NeededKeyMissingError,
    OutOfRangeError,
    RaftstateError,
    ResourceExhaustedError,
)
from raftstate.models.base.scan import delete_in_batches
from raftstate.models.base.turns import Turn
from raftstate.pb.v1 import txn_pb2
from raftstate.protocol import limits, wrapped_keys
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.limits import BytesLike, HasId, Key
from raftstate.protocol.operations import Delete, Get, Put, Range
from raftstate.protocol.requests import refusing_lone_start
from raftstate.protocol.sealed import MODELS_PREFIX, OwnedKeyValue, Owner
from raftstate.protocol.types import (
    DeleteResult,
    KeyValue,
    PutResult,
    RangeResult,
    Response,
    Timeout,
    TxnResult,
)
from raftstate.protocol.waiting import limiting_requests

log = get_logger("raftstate.client")

ATTEMPTS_MAX = 200
"""How often a function runs. Each conflict has one winner, so this many clients can change the same key."""
_PAUSE_S_MAX = 0.1
_OUTCOME_TRIES_MAX = 5
"""How often to ask for the outcome of a commit. Each try takes up to the timeout."""
_UNCOMMITTED = 1 << 62
"""Writes get revisions above this until the commit. No store has these, so nothing compares equal later."""
_next_step = itertools.count(1).__next__
"""Numbers the placeholders. So those of a call are above those of earlier calls in the same transaction."""
_GUARDS_AT_ONCE = 500
"""How many compares go into one command, if it only guards an application's commit."""
_MARKERS = b"\x07together\x00"
_DAY_MS = 86_400_000
_DAYS_KEPT = 3


class OutdatedError(Exception):
    """The revision at which an attempt reads was compacted. This is no `OutOfRangeError`, because models
    would read again, for ever.
    """


Written = dict[bytes, KeyValue | None]
"""Rows by their keys; None: deleted."""


class Transaction(Protocol):
    """An application's transaction in the database that holds the store."""

    async def begin(self, client: raftstate.AsyncClient, timeout_s: float) -> tuple[int, Written]:
        """Lend its connection for reads. Return the revision to read at, and what earlier calls of `together`
        have written in it, which the caller must not change. Raises if it can't be joined.
        """

    async def add(self, command: TxnCommand, written: Written) -> None:
        """Run a command during its commit, which fails unless all compares hold. `written`: for `begin`."""

    async def can_guard(self) -> bool:
        """Return whether it is still open, and is not READ ONLY."""

    async def wait_idle(self) -> None:
        """Wait until no read uses a connection for asyncio any more."""


@runtime_checkable
class Joinable(Protocol):
    """A transport factory whose store can commit with an application's transaction."""

    def join(self, connection: object, loan: Loan, blocking: Blocking | None) -> Transaction:
        """Return the transaction of a connection. `blocking`: None if that is one for asyncio."""


def joinable(client: raftstate.AsyncClient) -> Joinable:
    """Return a client's transport factory. Raises `InvalidArgumentError` if it can't join transactions."""
    if not isinstance(client._transport, Joinable):
        raise InvalidArgumentError(
            "only a store in PostgreSQL can commit with your transaction; leave out connection=",
            field="connection",
        )
    return client._transport


class _Marker(NamedTuple):
    key: bytes
    revision: int
    origin: tuple[int, int]
    """The process and the day. A forked process must not use its parent's markers."""


_free_markers: WeakKeyDictionary[raftstate.AsyncClient, list[_Marker]] = WeakKeyDictionary()


class AsyncTogether(ModelCalls):
    """The store as a function of `AsyncClient.together` sees it, during one attempt.

    It opens the same models as the client, and has its main calls for keys, with fewer arguments. After the
    commit, these calls go to the client, but `put` still refuses a `ttl`. So the objects that the function
    returns stay usable.
    """

    def __init__(self, client: raftstate.AsyncClient, timeout: Timeout, guard_lists: bool = True) -> None:
        self._client = client
        self._guard_lists = limits.check_flag(guard_lists, "guard_lists")
        self._transaction: Transaction | None = None
        self.encryption = client.encryption
        self.timeout_s = client.timeout_s
        self._timeout = timeout
        self._attempt = 0
        self._revision = 0
        self._steps = 0
        """The number of the latest transaction in this attempt. Each gets its own placeholder revision."""
        self._reads: dict[bytes, KeyValue | None] = {}
        """The rows that the function has read. The commit compares them, and the ranges that it has read."""
        self._ranges: set[Span] = set()
        self._listed = Listed(client, timeout)
        self._written: ChainMap[bytes, KeyValue | None] = ChainMap()
        """This attempt's writes. Below them lies what earlier calls have added to the same transaction."""
        self._is_joined = False
        self._is_open = True
        self._is_committed = False
        self.is_outdated = False
        """Whether a read has raised `OutdatedError`. The function may have caught or wrapped that."""
        self._txn_lock = asyncio.Lock()

    @property
    def is_one_commit(self) -> bool:
        """Whether writes still become a part of the one commit."""
        return self._is_open

    @property
    def outside(self) -> raftstate.AsyncClient:
        """The client. What is read through it is no part of the attempt."""
        return self._client

    # ---- for the function

    async def get(self, key: Key, *, revision: int | None = None, timeout: Timeout = None) -> KeyValue | None:
        """Return the pair under a key, or None; see `AsyncClient.get`."""
        if self._delegates(revision):
            return await self._client.get(key, revision=_real_revision(revision), timeout=timeout)
        key = limits.encode_key(key)
        if key not in self._written and key not in self._reads:
            with self._reading():
                self._reads[key] = await self._client.get(key, revision=self._revision, timeout=timeout)
        return self._written[key] if key in self._written else self._reads[key]

    async def get_many(
        self, keys: Iterable[Key], *, revision: int | None = None, timeout: Timeout = None
    ) -> list[KeyValue | None]:
        """Return the pairs under many keys; see `AsyncClient.get_many`."""
        if self._delegates(revision):
            return await self._client.get_many(keys, revision=_real_revision(revision), timeout=timeout)
        wanted = limits.encode_keys(keys)
        unread = [key for key in wanted if key not in self._written and key not in self._reads]
        with self._reading():
            rows = await self._client.get_many(unread, revision=self._revision, timeout=timeout)
        self._reads.update(zip(unread, rows, strict=True))
        return [self._written[key] if key in self._written else self._reads[key] for key in wanted]

    @refusing_lone_start
    async def range(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        limit: int | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        skip_count: bool = False,
        timeout: Timeout = None,
    ) -> RangeResult:
        """Return the pairs of an interval or a prefix; see `AsyncClient.range`.

        The function runs again if somebody puts or deletes a key among these meanwhile; see
        `AsyncClient.together`. Without `skip_count`, the keys behind `limit` count as read, too.
        """
        query = Range(start, end, prefix=prefix, limit=limit).query
        first = query.key
        last = None if query.range_end == limits.ALL_KEYS else query.range_end
        options: dict[str, Any] = {"keys_only": keys_only, "skip_count": skip_count, "timeout": timeout}
        if self._delegates(revision):
            past = _real_revision(revision)
            return await self._client.range(first, last, limit=limit, revision=past, **options)
        written = (each for layer in reversed(self._written.maps) for each in layer.items())
        buffered = {key: row for key, row in written if first <= key and (not last or key < last)}
        with self._reading():
            # Buffered deletes may hide some rows, so read that many more.
            fetch = limit + len(buffered) if limit else limit
            page = await self._client.range(first, last, limit=fetch, revision=self._revision, **options)
            count = 0 if skip_count else page.count + await self._count_added(buffered, timeout)
        rows: dict[bytes, KeyValue | None] = {row.key: row for row in page.kvs}
        rows |= {key: row for key, row in buffered.items() if not page.more or key <= page.kvs[-1].key}
        found = [row for _, row in sorted(rows.items()) if row is not None]
        kvs = tuple(found[:limit])
        more = page.more or len(found) > len(found[:limit])
        if more and not kvs:  # this function has deleted all that fit into a reply
            return await self.range(page.kvs[-1].key + b"\x00", last, limit=limit, **options)
        if not last or first < last:
            self._ranges.add((first, kvs[-1].key + b"\x00" if more and skip_count else query.range_end))
        self._listed.keys |= {row.key for row in kvs if not row.key.startswith(_MARKERS)} - buffered.keys()
        if more and not skip_count:
            self._listed.counted.update(_without_markers(first, query.range_end))
        if keys_only:
            kvs = tuple(
                KeyValue(row.key, b"", row.create_revision, row.mod_revision, row.version, row.lease)
                for row in kvs
            )
        return RangeResult(kvs, more, count, _UNCOMMITTED + self._steps)

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Return the block around reads at the attempt's revision."""
        try:
            yield
        except OutOfRangeError as error:
            self.is_outdated = True
            raise OutdatedError from error

    async def _count_added(self, buffered: Written, timeout: Timeout) -> int:
        """Return how many more keys there are because of these writes."""
        before = await self._client.get_many(buffered, revision=self._revision, timeout=timeout)
        return sum(row is not None for row in buffered.values()) - sum(row is not None for row in before)

    async def put(
        self,
        key: Key,
        value: BytesLike,
        *,
        lease: int | HasId = 0,
        ttl: float | timedelta | None = None,
        needs: Key | None = None,
        owner: str | None = None,
        timeout: Timeout = None,
    ) -> PutResult:
        """Store a value under a key; see `AsyncClient.put`. A `ttl` is refused, because it needs a lease."""
        if ttl is not None:
            _refuse("put a key with a ttl")
        put = Put(key, value, lease=lease, needs=needs, owner=owner)
        done = await self.txn().then(put).commit(timeout=timeout)
        return PutResult(done.revision)

    async def delete(
        self, key: Key, *, range_end: Key | None = None, prefix: bool = False, timeout: Timeout = None
    ) -> DeleteResult:
        """Delete a key, an interval of keys or all keys with a prefix; see `AsyncClient.delete`."""
        done = await self.txn().then(Delete(key, range_end=range_end, prefix=prefix)).commit(timeout=timeout)
        [deleted] = done.responses
        assert isinstance(deleted, DeleteResult)
        return deleted

    def txn(self) -> AsyncTxn:
        """Begin a transaction that becomes a part of the one commit; see `AsyncClient.txn`."""
        return AsyncTxn(self._apply)

    def watch(self, key: Key | None = None, **arguments: Any) -> Any:
        """Raise `FailedPreconditionError`: nothing changes within an attempt."""
        return self._client.watch(key, **arguments) if self._delegates(None) else _refuse("wait for changes")

    def lease(self, ttl: float | timedelta, *, give_up: bool = False) -> Any:
        """Raise `FailedPreconditionError`: a lease is no part of a commit."""
        if not self._delegates(None):
            _refuse("claim or work on anything")
        return self._client.lease(ttl, give_up=give_up)

    async def erase(self, key: bytes, *, timeout: Timeout = None) -> object:
        """Raise `FailedPreconditionError`: an erase is no part of a commit."""
        return await self._client.erase(key, timeout=timeout) if self._delegates(None) else _refuse("erase")

    def _delegates(self, revision: int | None) -> bool:
        """Return whether a call is for the client: it comes after the commit, or reads the past."""
        if not self._is_open and not self._is_committed:
            raise FailedPreconditionError(
                "this object belongs to an attempt of together() that was not committed; use what together()"
                " returns"
            )
        return self._is_committed or _real_revision(revision) is not None

    # ---- for the models; see `base.store.OneCommit`

    async def _peek(self, key: bytes, timeout: Timeout) -> KeyValue | None:
        if self._is_joined and key not in self._written:
            return await self._client.get(key, timeout=timeout)
        return await self.get(key, timeout=timeout)

    def _may_be_pending(self, key: bytes, revision: int) -> bool:
        row = self._written.get(key) if self._is_joined and not _real_revision(revision) else None
        return row is not None and row.create_revision >= _UNCOMMITTED

    # ---- transactions within the attempt

    async def _apply(self, command: TxnCommand, timeout: Timeout) -> TxnResult:
        if self._delegates(None):
            return await self._client._write(command, timeout)
        with limiting_requests(timeout):
            return await self._run_txn(command)

    async def _run_txn(self, command: TxnCommand) -> TxnResult:
        async with self._txn_lock:
            await self._check_needs(command)
            holds = all(await asyncio.gather(*map(self._holds, command.compares)))
            self._steps = _next_step()
            before = self._written.copy()
            try:
                branch = command.success if holds else command.failure
                responses = [await self._run_operation(each) for each in branch]
            except BaseException:
                self._written = before
                raise
            return TxnResult(_UNCOMMITTED + self._steps, holds, tuple(responses))

    async def _check_needs(self, command: TxnCommand) -> None:
        """Read the keys that puts need. So the commit fails if one of them is deleted meanwhile."""
        for each in (*command.success, *command.failure):
            if isinstance(each, Put) and each.needs and await self.get(each.needs) is None:
                raise NeededKeyMissingError(
                    f"a put needs {each.needs!r}, which does not exist", field="needs"
                )

    async def _holds(self, compare: Compare) -> bool:
        rows = await self._read_covered(compare.key, compare.range_end)
        return all(map(compare._holds_for, rows)) if rows else compare._holds_for(None)

    async def _read_covered(self, key: bytes, range_end: bytes) -> list[KeyValue]:
        """Return the pairs of a key or an interval. The commit compares each of them."""
        if not range_end:
            row = await self.get(key)
            return [] if row is None else [row]
        end = None if range_end == limits.ALL_KEYS else range_end
        rows = list(await self.range(key, end, skip_count=True))
        self._reads |= {row.key: row for row in rows if row.key not in self._written}
        return rows

    async def _run_operation(self, operation: TxnOperation) -> Response:
        revision = _UNCOMMITTED + self._steps
        if isinstance(operation, Put):
            # Without a read, it is unknown whether the key exists. Then nothing depends on that, either.
            key = operation.key
            old = await self.get(key) if operation.prev_kv else self._written.get(key, self._reads.get(key))
            created, version = (revision, 1) if old is None else (old.create_revision, old.version + 1)
            fields = key, operation.value, created, revision, version, operation.lease
            owner = operation.owner
            if owner is None and self.encryption is not None and not key.startswith(MODELS_PREFIX):
                # The commit has no delete before this put, so it must say that the key has no owner.
                is_deleted = key in self._written and old is None
                owner = Owner("") if is_deleted else _sealed_for(old)
            self._written[key] = KeyValue(*fields) if owner is None else OwnedKeyValue(*fields, owner)
            return PutResult(revision, old if operation.prev_kv else None)
        if isinstance(operation, Delete):
            deleted_rows = await self._read_covered(operation.key, operation.range_end)
            # The commit deletes them one by one, so the store's own guard would not see a range.
            if operation.range_end and any(row.key.startswith(wrapped_keys.PREFIX) for row in deleted_rows):
                raise FailedPreconditionError(wrapped_keys.RANGE_REFUSAL, field="range_end")
            self._written |= dict.fromkeys(row.key for row in deleted_rows)
            return DeleteResult(revision, len(deleted_rows), tuple(deleted_rows) if operation.prev_kv else ())
        if isinstance(operation, Get):
            return await self.get(operation.key, revision=operation.revision or None)
        query = operation.query
        if not query.by_key or query.count_only:
            _refuse("sort a range, or ask only for its count")
        end = None if query.range_end == limits.ALL_KEYS else query.range_end
        limit = query.limit or None
        past = query.revision or None
        return await self.range(query.key, end, limit=limit, revision=past, keys_only=query.keys_only)

    # ---- for the client

    async def _begin(self, attempt: int, transaction: Transaction | None = None) -> None:
        """Choose the revision to read at. Raises `ConflictError` if there were too many attempts before."""
        if attempt >= ATTEMPTS_MAX:
            raise ConflictError(
                f"the function ran {attempt} times, and each time something that it had read changed before"
                " the commit; nothing was written. Does it also write to the store without its argument?"
            )
        if attempt:
            log.debug("together runs again", attempt=attempt + 1)
        self._attempt = attempt
        client = self._client
        self._transaction = transaction
        if transaction is None:
            await client._compare_clocks_once(self._timeout)
            page = await client.range(_MARKERS, _MARKERS + b"\x00", skip_count=True, timeout=self._timeout)
            self._revision = page.revision
            return
        client._connected()  # raises if it is closed
        self._revision, earlier = await transaction.begin(client, client._timeout_s(self._timeout))
        self._continue_after(earlier)
        if self.encryption is not None:
            await self.encryption.phase(self._timeout)  # loads the keys, as the range above does

    def _continue_after(self, earlier: Written) -> None:
        """Let the function see what earlier calls have added to the application's transaction."""
        self._written = ChainMap({}, earlier)
        self._steps = _next_step()
        self._is_joined = True

    async def _as_command(self) -> tuple[TxnCommand, Written] | None:
        """End the function's part. Return the arguments for `Transaction.add`; None: it has written nothing.

        Raises `OutdatedError` if it has to run again.
        """
        self._is_open = False
        if self.is_outdated:
            raise OutdatedError
        self._is_committed = True
        written = dict(self._written.maps[0])
        if not written:
            return None
        return await self._as_sent(self._compares(), *self._writes()), written

    def _end(self) -> None:
        """End the attempt."""
        self._is_open = False
        self._transaction = None

    async def _commit(self, turn: Turn) -> bool:
        """Write everything in one step, or add it to the application's transaction. Return False if something
        that was read has changed, or another call of this client was about to change it.
        """
        self._is_open = False
        if self._transaction is not None:
            await self._add_to(self._transaction)
        elif not self.is_outdated and not await turn.is_outrun(self._compares(), self._writes()):
            self._is_committed = not self._written or await self._guard_and_commit()
            if not self._is_committed:
                await asyncio.sleep(random.uniform(0, min(_PAUSE_S_MAX, 0.002 * 2**self._attempt)))
        return self._is_committed

    async def _add_to(self, transaction: Transaction) -> None:
        guards: list[Compare] = []
        if self._guard_lists:
            _, earlier = self._written.maps
            with self._reading():
                guards = await self._listed.guards(self._revision, {*self._reads, *earlier}) or []
        addition = await self._as_command()
        if addition is None:
            guards += self._compares()
        # Guards go first, and in commands of their own. So they take no room from the writes.
        if guards and (addition is not None or await transaction.can_guard()):
            for at in range(0, len(guards), _GUARDS_AT_ONCE):
                await transaction.add(await self._as_sent(guards[at : at + _GUARDS_AT_ONCE]), {})
        if addition is not None:
            await transaction.add(*addition)

    async def _as_sent(self, compares: list[Compare], *writes: Put | Delete) -> TxnCommand:
        return await self._client._as_sent(TxnCommand(tuple(compares), writes, ()), self._timeout)

    async def _guard_and_commit(self) -> bool:
        """Commit with a compare for each listed key. If these don't fit, raise `InvalidArgumentError`.

        Without `guard_lists`, count the keys just before the commit instead.
        """
        with self._reading():
            guards = await self._listed.guards(self._revision, self._reads, limits.TXN_OPERATIONS_MAX)
        if guards == []:
            return await self._commit_with()
        reason = f"a commit has at most {limits.TXN_OPERATIONS_MAX:,} compares and operations"
        if guards is not None:
            # Only trying shows what fits: an etcd's limits are its own settings, and encryption adds bytes.
            try:
                return await self._commit_with(*guards)
            except InvalidArgumentError as error:
                reason = error.message
        if self._guard_lists:
            raise InvalidArgumentError(
                f"nothing was written: {reason}. Each key that the function has listed or counted takes a"
                " compare. Read fewer keys, as with limit= and skip_count=True. Or pass guard_lists=False, if"
                " the commit may miss the delete of such a key",
                field="guard_lists",
            )
        with self._reading():
            has_shrunk = await self._listed.has_shrunk(self._spans(), self._revision)
        return not has_shrunk and await self._commit_with()

    async def _commit_with(self, *guards: Compare) -> bool:
        from raftstate.models.base import records  # it loads the codec, which keys don't need

        # Deleting a marker that is in use could make its commit run twice, so both clocks must agree to that.
        today, oldest = (ms(self._client) // _DAY_MS for ms in (records.later_ms, records.earlier_ms))
        free = _free_markers.setdefault(self._client, [])
        origin = (os.getpid(), today)
        free[:] = [marker for marker in free if marker.origin == origin]
        marker = free.pop() if free else _Marker(_day_prefix(today) + token_bytes(12), 0, origin)
        token = token_bytes(8)
        unchanged = where(marker.key).mod_revision == marker.revision
        txn = self._client.txn().when(unchanged, *self._compares()).when(*guards)
        txn.then(Put(marker.key, token), *self._writes())
        past_days = _MARKERS, _day_prefix(oldest - _DAYS_KEPT)
        if not marker.revision:
            txn.then(Delete(past_days[0], range_end=past_days[1]))
        try:
            done = await txn.otherwise(Get(marker.key)).commit(timeout=self._timeout)
            is_committed = done.succeeded
        except InvalidArgumentError:
            free.append(marker)  # or each commit whose guards don't fit would leave a row behind
            raise
        except ResourceExhaustedError:
            # Each short program leaves a marker, and a day's markers may be too many for one commit.
            if not marker.revision and await delete_in_batches(self._client, *past_days, self._timeout):
                return await self._commit_with(*guards)
            raise
        except IndefiniteError as error:
            done = await self._find_outcome(marker.key, unchanged, error)
            is_committed = any(isinstance(row, KeyValue) and row.value == token for row in done.responses)
        row = done.responses[0]
        revision = done.revision if done.succeeded else 0
        if isinstance(row, KeyValue):
            revision = row.mod_revision
        free.append(marker._replace(revision=revision))
        return is_committed

    def _compares(self) -> list[Compare]:
        seen = [
            where(key).mod_revision == (row.mod_revision if row else 0) for key, row in self._reads.items()
        ]
        parts = self._spans()
        newer = self._revision + 1
        return seen + [Compare(*part, "mod_revision", txn_pb2.Compare.RESULT_LESS, newer) for part in parts]

    def _spans(self) -> list[Span]:
        # Markers change with every commit, so no range may cover them.
        return [part for span in self._ranges for part in _without_markers(*span)]

    def _writes(self) -> list[Put | Delete]:
        rows = self._written.maps[0].items()
        return [
            Delete(key) if row is None else Put(key, row.value, lease=row.lease, owner=_sealed_for(row))
            for key, row in rows
        ]

    async def _find_outcome(self, key: bytes, unchanged: Compare, lost: IndefiniteError) -> TxnResult:
        """Overwrite the marker if it is unchanged; otherwise read it. Raises `lost` if no node answers."""
        txn = self._client.txn().when(unchanged).then(Put(key, b"")).otherwise(Get(key))
        for _ in range(_OUTCOME_TRIES_MAX):
            try:
                return await txn.commit(timeout=self._timeout)
            except IndefiniteError:
                continue
            except RaftstateError as error:
                raise lost from error
        raise lost


class Together(SyncModelCalls[AsyncTogether]):
    """The store as a function of `Client.together` sees it; see `AsyncTogether`."""

    get = blocking(AsyncTogether.get)
    get_many = blocking(AsyncTogether.get_many)
    range = blocking(AsyncTogether.range)
    put = blocking(AsyncTogether.put)
    delete = blocking(AsyncTogether.delete)

    def txn(self) -> Txn:
        """Begin a transaction that becomes a part of the one commit; see `AsyncClient.txn`."""
        return Txn(self._async._apply, self._run)


def _sealed_for(row: KeyValue | None) -> str | None:
    return row.sealed_for if isinstance(row, OwnedKeyValue) else None


def _real_revision(revision: int | None) -> int | None:
    return None if revision is None or revision >= _UNCOMMITTED else revision


def _day_prefix(day: int) -> bytes:
    return _MARKERS + b"%08d" % day


def _without_markers(start: bytes, end: bytes) -> list[Span]:
    """Return the parts of an interval before and after the markers."""
    after = _MARKERS + b"\xff"
    is_open = end == limits.ALL_KEYS
    parts = [(start, _MARKERS if is_open else min(end, _MARKERS))] if start < _MARKERS else []
    return parts + ([(max(start, after), end)] if is_open or end > after else [])


def _refuse(what: str) -> NoReturn:
    raise FailedPreconditionError(f"a function of together() can't {what}; do that before or after it")
