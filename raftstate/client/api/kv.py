"""The calls of `AsyncClient` that write and read pairs."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Awaitable, Iterable, Sequence
from copy import copy
from datetime import timedelta
from functools import cached_property
from itertools import accumulate
from typing import TypeVar

from raftstate.client.api.expiring import ExpiringPuts
from raftstate.client.api.values import ValueCalls
from raftstate.client.batching.ledger import Write
from raftstate.client.connection.methods import GET
from raftstate.client.many import ManyReader
from raftstate.client.scan import AsyncScan, read_whole
from raftstate.client.txn import AsyncTxn
from raftstate.errors import IndefiniteError, InvalidArgumentError, RaftstateError
from raftstate.pb.v1 import kv_pb2
from raftstate.protocol import limits, requests
from raftstate.protocol.effects import after_effects
from raftstate.protocol.limits import BytesLike, HasId, Key
from raftstate.protocol.operations import Compact, Delete, Erase, Operation, Put, Range
from raftstate.protocol.results import pair_read
from raftstate.protocol.sealed import owner_needs_keys
from raftstate.protocol.types import (
    Consistency,
    DeleteResult,
    EraseResult,
    IfStale,
    KeyValue,
    PutResult,
    RangeResult,
    SortBy,
    Timeout,
)

T = TypeVar("T")

PORTION = 2_000
"""Writes handed over in one go, about 20 ms of work. Then other tasks get a turn, such as lease renewal."""
DELETED_AT_ONCE = 1_000
"""Keys in one portion of a delete. All other requests to the cluster wait while a portion is deleted."""
_DELETED_BYTES_AT_ONCE = DELETED_AT_ONCE * limits.SHORT_KEY_BYTES_MAX
"""So a portion has fewer keys if they are long."""


class KvCalls(ValueCalls):
    """The part of a client that writes and reads pairs."""

    # ---- writes

    async def put(
        self,
        key: Key,
        value: BytesLike,
        *,
        lease: int | HasId = 0,
        ttl: float | timedelta | None = None,
        prev_kv: bool = False,
        needs: Key | None = None,
        owner: str | None = None,
        timeout: Timeout = None,
    ) -> PutResult:
        """Store a value under a key.

        Args:
            key: 1 to 2,048 bytes; a str counts in UTF-8.
            value: bytes-like, at most 8 MiB.
            lease: attach the key to this lease, given as a handle or an id. The key is deleted when the lease
                ends. A key has at most one lease; 0 detaches it.
            ttl: delete the key this many seconds after the call, from 1 to 9e9. The key may outlive that
                by a tenth of the time, or by a second. The key shares a lease with others, so you can't give
                `lease` too.
            prev_kv: also return the previous pair.
            needs: a key that must exist when the write is applied. You need the right to read that key.
            owner: encrypt the value under this owner's key, so that `forget` destroys it. This needs a client
                with keys. None: the key keeps the owner that it has, if any, so such a client needs the right
                to read the key.
            timeout: seconds for the whole call; None: the client's.

        Returns:
            The revision of the write, and the previous pair if there was one and it was asked for.

        Raises:
            InvalidArgumentError: an argument is out of its limits; nothing was sent.
            LeaseNotFoundError: the lease does not exist; the write was not applied.
            NeededKeyMissingError: the key `needs` does not exist; the write was not applied.
            NoLeaderError: no leader took the write in time; it was not applied.
            IndefiniteError: the write was sent, and its outcome is unknown.
            ResourceExhaustedError: the cluster refuses writes for now; the write was not applied.
            ClosedError: the client is closed.
        """
        put = Put(key, value, lease=lease, prev_kv=prev_kv, needs=needs, owner=owner)
        return await (self._put(put, timeout) if ttl is None else self._put_expiring(put, ttl, timeout))

    def _put_expiring(self, put: Put, ttl: float | timedelta, timeout: Timeout) -> Awaitable[PutResult]:
        if put.lease:
            raise InvalidArgumentError("give a ttl or a lease, not both: a key has one lease", field="ttl")
        if put.owner and self.encryption is None:
            raise owner_needs_keys(put.owner)

        def send(lease_id: int, timeout: Timeout) -> Awaitable[PutResult]:
            attempt = copy(put)
            attempt.lease = lease_id
            return self._put(attempt, timeout)

        return self._expiring.put(self, send, limits.ttl_ms(ttl, limits.LEASE_TTL_MS_MAX) / 1_000, timeout)

    @cached_property
    def _expiring(self) -> ExpiringPuts:
        return ExpiringPuts()

    async def put_many(
        self,
        items: Iterable[tuple[Key, BytesLike]],
        *,
        owner: str | None = None,
        timeout: Timeout = None,
    ) -> list[PutResult]:
        """Store many pairs, as fast as the cluster takes them.

        This is not a transaction: each pair is a write of its own, and they may be applied in any order. The
        call waits for all of them, even if one fails.

        Args:
            items: pairs of key and value, as `put` takes them.
            owner: as in `put`.
            timeout: how long the cluster may take to store the next pair, in seconds; None: the client's. The
                whole call may take longer.

        Returns:
            The results, in the order of the items.

        Raises:
            InvalidArgumentError: one of the items is wrong; nothing was sent.
            RaftstateError: as `put`. If several writes fail, the first error is raised, `IndefiniteError`
                before others. It is `definite` only if no write was applied.
        """
        self._timeout_s(timeout)
        if owner is not None and self.encryption is None:
            raise owner_needs_keys(owner)
        puts: list[Put] = []
        for key, value in limits.encode_items(items):
            puts.append(Put(key, value, owner=owner))
            if not len(puts) % PORTION:
                await asyncio.sleep(0)
        return await self._put_all(puts, timeout)

    async def _put_all(self, puts: Sequence[Put], timeout: Timeout) -> list[PutResult]:
        return await self._execute_all(puts, timeout)

    async def _execute_all(self, operations: Sequence[Operation[T]], timeout: Timeout) -> list[T]:
        timeout_s = self._timeout_s(timeout)
        pipeline = self._connected().pipeline
        writes: list[Write] = []
        try:
            for operation in operations:
                writes.append(pipeline.submit(operation, timeout_s, extends=True))
                if not len(writes) % PORTION:
                    await asyncio.sleep(0)
            outcomes = await asyncio.gather(*(write.future for write in writes), return_exceptions=True)
        except asyncio.CancelledError:
            for write in writes:
                pipeline.give_up(write)
            raise
        errors = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
        if not errors:
            return [outcome for outcome in outcomes if not isinstance(outcome, BaseException)]
        try:
            if len(errors) < len(outcomes):
                after_effects(errors[0])
            raise next((error for error in errors if isinstance(error, IndefiniteError)), errors[0])
        finally:
            del writes, outcomes, errors  # as in `_execute`

    async def delete(
        self,
        key: Key,
        *,
        range_end: Key | None = None,
        prefix: bool = False,
        prev_kv: bool = False,
        in_portions: bool = False,
        timeout: Timeout = None,
    ) -> DeleteResult:
        """Delete a key, an interval of keys or all keys with a prefix.

        The delete is atomic, and all other writes wait while it runs. So delete many keys with `in_portions`:
        1,000 at a time, in key order. Others can then see a part of the keys gone, and keys that are put
        meanwhile may be deleted or not. If the call is interrupted, the keys that it has not reached are
        left; call it again to delete them, too. In a cluster with users, every delete also takes the right to
        read the keys.

        Args:
            key: the key, the first key of an interval, or the prefix ("": every key).
            range_end: delete all keys of [key, range_end). Both may be any bound that `range` takes.
            prefix: delete all keys that begin with `key`.
            prev_kv: also return the deleted pairs, at most 10,000 and 9 MiB. Can't be combined with
                `in_portions`.
            in_portions: delete in several steps, however many keys there are.
            timeout: in seconds, for each request; None: the client's.

        Returns:
            The number of deleted keys, the revision after the delete, and the pairs if asked for.

        Raises:
            InvalidArgumentError: a key is out of its limits, or the arguments contradict each other.
            ResourceExhaustedError: the delete covers more than 100,000 keys, or too many pairs for `prev_kv`;
                nothing was deleted. A key counts once for each 480 bytes, rounded up.
            FailedPreconditionError: the interval holds encryption keys, and the client has no `keys`; nothing
                was deleted. An etcd doesn't check that, and deletes them.
            RaftstateError: otherwise as `put`. With `in_portions`, `detail["deleted"]` is the number of keys
                deleted before, if there are any. Then it is not `definite`.
        """
        operation = Delete(key, range_end=range_end, prefix=prefix, prev_kv=prev_kv)
        if not limits.check_flag(in_portions, "in_portions") or not operation.range_end:
            return await self._write(operation, timeout)
        if prev_kv:
            raise InvalidArgumentError(
                "prev_kv and in_portions can't be combined, because an error would lose the pairs that are"
                " already deleted",
                field="prev_kv",
            )
        return await self._delete_in_portions(operation, timeout)

    async def _delete_in_portions(self, whole: Delete, timeout: Timeout) -> DeleteResult:
        start = whole.key
        end = whole.range_end
        deleted = 0
        try:
            while True:
                page = await self.range(
                    start, end, limit=DELETED_AT_ONCE, keys_only=True, skip_count=True, timeout=timeout
                )
                if not page.kvs:
                    return DeleteResult(page.revision, deleted)
                count = bisect_right([*accumulate(len(kv.key) for kv in page.kvs)], _DELETED_BYTES_AT_ONCE)
                next_start = page.kvs[count].key if count < len(page.kvs) else page.next_start
                # Not from `start`: the node would pass all the keys again that are already deleted.
                portion = Delete(page.kvs[0].key, range_end=next_start or end)
                done = await self._write(portion, timeout)
                deleted += done.deleted
                if next_start is None:
                    return DeleteResult(done.revision, deleted)
                start = next_start
        except RaftstateError as error:
            if not deleted:
                raise
            message = f"{deleted:,} keys were deleted before this: {error.message}"
            detail = {**error.detail, "deleted": deleted}
            raise after_effects(type(error)(message, field=error.field, detail=detail)) from error

    def txn(self) -> AsyncTxn:
        """Begin a transaction. It checks compares, then runs one of two lists of operations, all in one step.

            done = await (
                store.txn()
                .when(raftstate.where("jobs/7").version == 0)
                .then(raftstate.Put("jobs/7", b"mine"))
                .otherwise(raftstate.Get("jobs/7"))
                .commit()
            )
            done.succeeded or done[0].value

        Nothing is sent before `commit`.
        """
        return AsyncTxn(self._write)

    async def compact(self, revision: int, *, timeout: Timeout = None) -> None:
        """Forget the history before a revision. Reads at that revision or later still work.

        Args:
            revision: above the last compacted revision, and not in the future.
            timeout: seconds for the whole call; None: the client's.

        Raises:
            InvalidArgumentError: the revision is not a whole number from 1 up; nothing was sent.
            OutOfRangeError: the revision is already compacted, or in the future.
            UnimplementedError: the store is an etcd.
            RaftstateError: otherwise as `put`.
        """
        number = limits.check_count(revision, "revision", 1, limits.REVISION_MAX)
        await self._execute(Compact(number), timeout)

    async def erase(
        self, key: Key, *, keep_other_history: bool = False, timeout: Timeout = None
    ) -> EraseResult:
        """Delete a key and its history for good, from every file of every member.

        When this returns, no read or watch finds the key or its past. Stored answers that contain it can't be
        fetched again, either. Then each member rewrites its files, which takes a while: see
        `erase_progress`. All other history up to this point is forgotten too, as by `compact`, unless you
        keep it. Erase does not reach copies outside the members' files: data held by clients, backups, and
        disks of removed members.

        On an etcd, this only deletes the key; the history goes when the etcd is compacted. The returned
        revision is 0. On PostgreSQL, no read finds the values, but its WAL, backups and free pages keep them.

        Args:
            key: one key. It may already be deleted.
            keep_other_history: compact nothing, and remove only this key's values. Its name stays in the
                history until that is compacted, and watches from the past still see its deletions.
            timeout: seconds for the whole call; None: the client's.

        Returns:
            The revision up to which history is forgotten, whether the key existed, and the index to pass to
            `erase_progress`.

        Raises:
            InvalidArgumentError: the key is out of its limits; nothing was sent.
            UnimplementedError: `keep_other_history` is set, and the store is an etcd, or an upgraded
                cluster whose members have not all been up yet.
            RaftstateError: otherwise as `put`.
        """
        erased = await self._write(Erase(key, keep_other_history=keep_other_history), timeout)
        # The newest index that this client knows: that of this erase, or a later one.
        return EraseResult(erased.revision, erased.deleted, self._connected().tracker.applied_index)

    # ---- reads

    async def get(
        self,
        key: Key,
        *,
        revision: int | None = None,
        consistency: Consistency = "linearizable",
        max_lag_ms: int = requests.MAX_LAG_MS_OMITTED,
        if_stale: IfStale = "forward",
        timeout: Timeout = None,
    ) -> KeyValue | None:
        """Return the pair under a key.

        Args:
            key: 1 to 2,048 bytes; a str counts in UTF-8.
            revision: read as of this revision; None: the latest.
            consistency: "linearizable" includes every write acknowledged before the call. "bounded" is at
                most `max_lag_ms` old. "local" is whatever the asked node has applied. "session" may come from
                any node, but is never older than what this client has read or written.
            max_lag_ms: the maximum age for a bounded read, in milliseconds. "local" and "session" refuse it.
            if_stale: what to do when the node can't prove that a bounded read is fresh enough. "forward" asks
                another node. "wait" waits for this node until the timeout. "fail" raises `DeadlineError`
                after `max_lag_ms`; the error says how old the node's data may be. If the nodes are too far
                apart for `max_lag_ms`, only "wait" waits, and the others raise `DeadlineError` at once.
            timeout: seconds for the whole call; None: the client's.

        Returns:
            The pair, or None if the key does not exist. `staleness_ms` of the pair is its maximum age, and
            `node_id` the node that has answered. To learn both for a missing key, use `range`.

        Raises:
            InvalidArgumentError: an argument is out of its limits; nothing was sent.
            NoLeaderError: a linearizable read found no leader in time, or no node was reached.
            DeadlineError: no node answered in time, or none was fresh enough.
            OutOfRangeError: the revision is compacted or in the future.
            DataLossError: the node's copy of the pair is damaged, so it was not returned.
            ClosedError: the client is closed.
        """
        number = requests.revision_number(revision)
        request = kv_pb2.GetRequest(key=limits.encode_key(key), revision=number)
        requests.set_freshness(request, consistency, max_lag_ms, if_stale)
        reply = await self._read(GET, self._in_session(request, consistency), timeout, if_stale)
        return await self._opened(request.key, pair_read(reply), timeout)

    async def get_many(
        self, keys: Iterable[Key], *, revision: int | None = None, timeout: Timeout = None
    ) -> list[KeyValue | None]:
        """Return the pairs under many keys, all at one revision. The read is linearizable.

        Args:
            keys: any number of keys, as `get` takes them. A key may occur more than once.
            revision: read as of this revision; None: the latest.
            timeout: seconds for the whole call; None: the client's, for each request.

        Returns:
            For each key in its order, the pair, or None if the key does not exist.

        Raises:
            InvalidArgumentError: an argument is out of its limits; nothing was sent.
            RaftstateError: otherwise as `get`. If one key can't be read, no pair is returned.
        """
        wanted = limits.encode_keys(keys)
        number = requests.revision_number(revision)
        replies = await ManyReader(self, timeout).get(wanted, number)
        pairs = {key: await self._opened(key, pair_read(reply), timeout) for key, reply in replies.items()}
        return [pairs[key] for key in wanted]

    @requests.refusing_lone_start
    async def range(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        limit: int | None = None,
        revision: int | None = None,
        sort: SortBy | None = None,
        descending: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        skip_count: bool = False,
        consistency: Consistency = "linearizable",
        max_lag_ms: int = requests.MAX_LAG_MS_OMITTED,
        if_stale: IfStale = "forward",
        timeout: Timeout = None,
    ) -> RangeResult:
        """Return the pairs of an interval or a prefix.

        Args:
            start: the first key; None: the lowest. Without `end` or `prefix`, write it as `start=`.
            end: the first key after the interval; None: read to the highest key.
            prefix: read all keys with this prefix, from `start` on if given. Can't be combined with `end`.
            limit: return one page of at most this many pairs. A page also ends at 10,000 pairs or 3 MiB; on
                an etcd, at 1,000 values. None: return all pairs, at one revision.
            revision: read as of this revision; None: the latest.
            sort: order by "key", "version", "create" revision, "mod" revision or "value". The order applies
                before the limit; None: by key. A range can be sorted in any order but ascending keys only if
                it holds at most 100,000 keys. Nodes have no such limit for descending keys.
            descending: largest first.
            keys_only: leave the values empty.
            count_only: return the count and no pairs.
            skip_count: leave the count at 0. This saves time if many keys are behind the limit.
            consistency: as in `get`.
            max_lag_ms: as in `get`.
            if_stale: as in `get`.
            timeout: seconds for the whole call; None: the client's, for each page.

        Returns:
            The pairs. With a `limit`, `more` says whether the interval has more of them, `count` how many in
            all, and `next_start` where the next page starts.

        Raises:
            InvalidArgumentError: an argument is out of its limits, `prefix` was combined with `end`, or
                `start` does not have the prefix; nothing was sent.
            ResourceExhaustedError: the range has too many keys to be sorted. Or there is no `limit`, and it
                has more than 1,000,000 pairs or 256 MiB, or more than a page if it is not sorted by key. Use
                `scan` then.
            RaftstateError: otherwise as `get`.
        """
        query = Range(
            start,
            end,
            prefix=prefix,
            limit=limit,
            revision=revision,
            sort=sort,
            descending=descending,
            keys_only=keys_only,
            count_only=count_only,
        ).query
        request = kv_pb2.RangeRequest(skip_count=limits.check_flag(skip_count, "skip_count"))
        query.fill(request)
        requests.set_freshness(request, consistency, max_lag_ms, if_stale)
        self._in_session(request, consistency)
        if limit is None and not count_only:
            return await read_whole(self, request, timeout, if_stale)
        return (await self._page(request, timeout, if_stale))[0]

    async def _range_many(
        self, spans: Sequence[tuple[bytes, bytes]], limit: int, keys_only: bool, timeout: Timeout
    ) -> list[RangeResult]:
        """For the models; see `base.store.range_many`."""
        reads = [kv_pb2.RangeRequest(skip_count=True) for _ in spans]
        for read, span in zip(reads, spans, strict=True):
            Range(*span, limit=limit, keys_only=keys_only).query.fill(read)
        return [page for page, _ in await self._pages(reads, timeout)]

    @requests.refusing_lone_start
    def scan(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        page_size: int = limits.PAGE_PAIRS_MAX,
        consistency: Consistency = "linearizable",
        max_lag_ms: int = requests.MAX_LAG_MS_OMITTED,
        timeout: Timeout = None,
    ) -> AsyncScan:
        """Return an iterator over all pairs of an interval or a prefix, however many, at one revision.

            async for pair in store.scan(prefix="jobs/"):
                ...

        Args:
            start: the first key; None: the lowest. Without `end` or `prefix`, write it as `start=`.
            end: the first key after the interval; None: read to the highest key.
            prefix: read all keys with this prefix, from `start` on if given. Can't be combined with `end`.
            revision: read as of this revision; None: the latest when the first page is read.
            keys_only: leave the values empty.
            page_size: the number of pairs fetched at once, 1 to 10,000. A page also ends at 3 MiB.
            consistency: for the first page, as in `get`. It decides the revision of all pages.
            max_lag_ms: for the first page, as in `get`.
            timeout: in seconds, for each page; None: the client's.

        Returns:
            An async iterator over the pairs in key order. Its `revision` applies to all of them. Iterating
            raises the errors of `range`, and `OutOfRangeError` if the revision is compacted during the scan.

        Raises:
            InvalidArgumentError: an argument is out of its limits, `prefix` was combined with `end`, or
                `start` does not have the prefix.
        """
        limit = limits.check_count(page_size, "page_size", 1, limits.PAGE_PAIRS_MAX)
        query = Range(start, end, prefix=prefix, limit=limit, revision=revision, keys_only=keys_only).query
        request = kv_pb2.RangeRequest(skip_count=True)
        query.fill(request)
        requests.set_freshness(request, consistency, max_lag_ms, "forward")
        if timeout is not None:
            limits.check_timeout(timeout)
        return AsyncScan(self, request, consistency, timeout)
