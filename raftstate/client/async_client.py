"""The asyncio client. Every call is implemented once: here, or in the classes that `AsyncClient` inherits."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from datetime import timedelta
from itertools import count
from typing import TypeVar

from raftstate.client.api.kv import KvCalls
from raftstate.client.api.members import MemberCalls
from raftstate.client.api.models.models import ModelCalls
from raftstate.client.api.models.workers import WorkerCalls
from raftstate.client.api.nodes import NodeCalls
from raftstate.client.api.times import TimeCalls
from raftstate.client.api.users import UserCalls
from raftstate.client.connection.engine import engine_of, require_history
from raftstate.client.connection.methods import LEASES, RANGE
from raftstate.client.coordination.election import AsyncElection
from raftstate.client.coordination.lease import AsyncLease
from raftstate.client.coordination.lock import AsyncLock
from raftstate.client.coordination.lock_queue import TTL_S_DEFAULT
from raftstate.client.coordination.registration import AsyncRegistration
from raftstate.client.coordination.semaphore import AsyncSemaphore
from raftstate.client.runtime.borrowing import Loan
from raftstate.client.shared.rate_limit import AsyncRateLimit
from raftstate.client.together import AsyncTogether, joinable
from raftstate.client.watch.inbox import EventKind
from raftstate.client.watch.mirror import AsyncMirror
from raftstate.client.watch.watch import AsyncWatch, watch_request
from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.models.base.turns import Turn
from raftstate.pb.v1 import common_pb2, kv_pb2, lease_pb2, watch_pb2
from raftstate.protocol import limits
from raftstate.protocol.clocks import without_deadlines
from raftstate.protocol.effects import WholeCall
from raftstate.protocol.limits import BytesLike, Key
from raftstate.protocol.results import lease_status
from raftstate.protocol.sealed import NO_KEYS
from raftstate.protocol.types import ForgetResult, LeaseStatus, Timeout
from raftstate.protocol.unawaited import AwaitCheck

T = TypeVar("T")


class AsyncClient(KvCalls, TimeCalls, NodeCalls, MemberCalls, UserCalls, ModelCalls, WorkerCalls):
    """A client for asyncio. Use it in `async with`, or call `close`. After `async with`, you can enter it
    again.

    Most calls take a `timeout` in seconds, and every call can be cancelled safely. The store's errors are
    subclasses of `RaftstateError`; files also raise Python's own. `InvalidArgumentError`, `NoLeaderError`,
    `DeadlineError` and refusals by the cluster mean that the request was not applied. A call that sends
    several writes may have applied the others. `IndefiniteError` means that a write was sent and its outcome
    is unknown. `WrongClusterError` means that the addresses belong to several clusters, or only to other
    ones. After `close`, calls raise `ClosedError`.

    Each write is applied exactly once, however often the client has to send it. Concurrent writes share
    batches and may be applied in any order. If the order matters, await one before you start the next. A
    cancelled write may have been applied or not, but it is never applied after a later write of this client
    on the same event loop.

    Any event loop may use it, and so may a forked child. Each gets connections and a session of its own.
    Leases, locks, claims and watches stay with the loop and the process that began them.

    `transport` creates the transport for its messages; `raftstate._connect` chooses it by the URL.
    """

    is_one_commit = False
    """For the models: this is not the store of a function of `together`."""

    def __repr__(self) -> str:
        # Unlike the URL, the endpoints have no password.
        flags = "" if self.encryption is None else " encrypted"
        return f"<AsyncClient {','.join(self.endpoints)}{flags}>"

    @property
    def outside(self) -> AsyncClient:
        """For the models: the client behind this store, which is the client itself."""
        return self

    @property
    def _has_users(self) -> bool:
        """For the models: whether the store can allow some keys and deny others."""
        return engine_of(self.endpoints).has("addresses")

    # ---- leases

    def lease(
        self, ttl: float | timedelta | None = None, *, id: int | None = None, give_up: bool = False
    ) -> AsyncLease:
        """Return a lease. The keys attached to it are deleted when it ends, which it does if nobody renews it
        in time.

            async with store.lease(10) as lease:
                await store.put("workers/7", b"here", lease=lease)

        Nothing is sent until you enter it or call `grant`. Inside `async with`, the lease is kept alive in
        the background. Leaving the block revokes it.

        Args:
            ttl: the time to live in seconds, from 1 to 9e9 (285 years); None: use the existing lease `id`.
            id: the lease's id; None: the cluster chooses one.
            give_up: stop renewing as soon as the lease may have ended, as a lock does. False: go on through
                an outage, until `check` or `wait_ended` has told you that it may have ended.

        Returns:
            See `raftstate.AsyncLease`.

        Raises:
            InvalidArgumentError: an argument is out of its limits, or neither was given.
        """
        if ttl is None and id is None:
            raise InvalidArgumentError(
                "give a ttl in seconds for a new lease, or the id of an existing one; got neither",
                field="ttl",
            )
        number = 0 if id is None else limits.check_count(id, "id", 1, limits.LEASE_ID_MAX)
        limits.check_flag(give_up, "give_up")
        ttl_ms = None if ttl is None else limits.ttl_ms(ttl, limits.LEASE_TTL_MS_MAX)
        return AsyncLease(self, ttl_ms, number, give_up=give_up)

    def register(
        self, key: Key, value: BytesLike, *, ttl: float | timedelta = TTL_S_DEFAULT
    ) -> AsyncRegistration:
        """Return a registration, which keeps a key in the store while its block runs, and puts it back after
        a loss. Nothing is sent until you enter it.

            async with store.register("services/web/7", b"10.0.0.7:8080"):
                await serve()

        Args:
            key: 1 to 2,048 bytes. In a cluster with users, this takes the rights to read and write it.
            value: bytes-like, at most 8 MiB.
            ttl: how long the key survives a program that has died or lost its connection, in seconds, from 1
                to 86,400.

        Returns:
            See `raftstate.AsyncRegistration`.

        Raises:
            InvalidArgumentError: an argument is out of its limits.
        """
        return AsyncRegistration(self, key, value, limits.ttl_ms(ttl))

    async def leases(self, *, timeout: Timeout = None) -> list[LeaseStatus]:
        """Return all leases that your user may see, ordered by id, without their keys.

        Args:
            timeout: in seconds, for each request; None: the client's.

        Raises:
            RaftstateError: as `get`.
        """
        found: list[LeaseStatus] = []
        request = lease_pb2.LeaseListRequest()
        while True:
            reply = await self._read(LEASES, request, timeout)
            found += map(lease_status, reply.leases)
            if not reply.more or not reply.leases:
                return found
            request.above = found[-1].id

    # ---- watches, locks, elections

    def watch(
        self,
        key: Key | None = None,
        *,
        range_end: Key | None = None,
        prefix: Key | None = None,
        start_revision: int | None = None,
        prev_kv: bool = False,
        kinds: EventKind | None = None,
    ) -> AsyncWatch:
        """Return a watch on a key, an interval or a prefix. It gives each change once, in order.

            async with store.watch(prefix="jobs/") as watch:
                async for event in watch:
                    ...

        The watch of a client for threads has every change after this call, which waits until a node has
        created it. In asyncio, entering the watch does that.

        Args:
            key: the key, or the first key of an interval; None: the lowest.
            range_end: watch all keys of [key, range_end). None: watch only `key`, or every key if `key` is
                None too. One zero byte means that there is no end.
            prefix: watch all keys with this prefix ("": every key). Can't be combined with the others.
            start_revision: begin with the changes of this revision. It may lie in the future. None: begin
                with the first change after the watch is created.
            prev_kv: include the previous pair in each event.
            kinds: "put" or "delete" for only these events; None: both.

        Returns:
            See `raftstate.AsyncWatch`.

        Raises:
            InvalidArgumentError: an argument is out of its limits, or the arguments contradict each other.
        """
        return self._watch(watch_request(key, range_end, prefix, start_revision, prev_kv, kinds))

    def _watch(self, request: watch_pb2.WatchCreate) -> AsyncWatch:
        return AsyncWatch(
            lambda: self._connected().watcher,
            self._revision_to_reach,
            request,
            self.timeout_s,
            is_raw=self._is_raw,
        )

    async def _revision_to_reach(self, key: bytes) -> int:
        """Return the revision at which a watch is up to date. An etcd can't be asked for its progress, so
        there any answer counts.
        """
        latest = await self._latest_revision(key)
        return latest if engine_of(self.endpoints).has("history") else 0

    async def _latest_revision(self, key: bytes) -> int:
        """Return the store's revision. This needs only the right to read `key`, and fetches no value."""
        request = kv_pb2.RangeRequest(
            key=key or b"\0",
            keys_only=True,
            skip_count=True,
            consistency=common_pb2.CONSISTENCY_LINEARIZABLE,
        )
        return (await self._read(RANGE, request, None)).header.revision

    def mirror(
        self, prefix: Key, *, max_lag_ms: int | None = None, check_ms: int | None = None
    ) -> AsyncMirror:
        """Return an in-memory copy of all pairs under a prefix, which follows the store.

            async with store.mirror(prefix="config/") as config:
                limit = config["limit"]

        Args:
            prefix: the keys' prefix ("": every key). The copy's keys don't include it.
            max_lag_ms: the maximum age at which the copy may still be read; None: any age.
            check_ms: the time between two checks of the copy's age; None: 100. Each check is a linearizable
                read. With a longer time, changes arrive just as soon, but `staleness_ms` is higher. A fourth
                of `max_lag_ms` takes its place if that is shorter.

        Returns:
            See `raftstate.AsyncMirror`.

        Raises:
            InvalidArgumentError: an argument is out of its limits.
            UnimplementedError: the store is an etcd.
        """
        require_history(self.endpoints, "tell a mirror how old it is; watch it")
        return AsyncMirror(self, prefix, max_lag_ms, check_ms)

    def lock(
        self, name: Key, *, ttl: float | timedelta = TTL_S_DEFAULT, timeout: float | timedelta | None = None
    ) -> AsyncLock:
        """Return a lock, which has one holder at a time. Nothing is sent until you acquire or enter it.

        Args:
            name: the lock's name. Its keys are `name/<lease id>`. An election with this name shares its
                queue.
            ttl: how long the lock survives a holder that has died or lost its connection, in seconds, from 1
                to 86,400.
            timeout: how long to wait for the lock, in seconds; None: for ever; 0: take it only if it is free.

        Returns:
            See `raftstate.AsyncLock`.

        Raises:
            InvalidArgumentError: an argument is out of its limits.
        """
        return AsyncLock(self, name, limits.as_seconds(ttl), limits.wait_s(timeout))

    def semaphore(
        self,
        name: Key,
        limit: int,
        *,
        ttl: float | timedelta = TTL_S_DEFAULT,
        timeout: float | timedelta | None = None,
    ) -> AsyncSemaphore:
        """Return a semaphore, which has up to `limit` holders at a time. Nothing is sent until you acquire or
        enter it.

        Args:
            name: the semaphore's name. Its keys begin with `name/`.
            limit: the number of slots, from 1 to 10,000. All who use the name at one time must give the same
                limit; a lock or an election counts as 1. To change it under load, use a new name.
            ttl: how long a slot survives a holder that has died or lost its connection, in seconds, from 1
                to 86,400.
            timeout: how long to wait for a slot, in seconds; None: for ever; 0: take one only if it is free.

        Returns:
            See `raftstate.AsyncSemaphore`.

        Raises:
            InvalidArgumentError: an argument is out of its limits.
        """
        return AsyncSemaphore(self, name, limit, limits.as_seconds(ttl), limits.wait_s(timeout))

    def election(self, name: Key, *, ttl: float | timedelta = TTL_S_DEFAULT) -> AsyncElection:
        """Return an election, which has one leader at a time.

        Args:
            name: the election's name. It uses keys like a lock.
            ttl: how long a leader that has died or lost its connection stays leader, in seconds, from 1 to
                86,400.

        Returns:
            See `raftstate.AsyncElection`.

        Raises:
            InvalidArgumentError: an argument is out of its limits.
        """
        return AsyncElection(self, name, limits.as_seconds(ttl))

    def rate_limit(self, key: Key, limit: int, *, per: float | timedelta) -> AsyncRateLimit:
        """Return a rate limit that all programs share which name its key. Nothing is sent yet.

        Args:
            key: 1 to 2,048 bytes. It need not exist, and it expires by itself.
            limit: how many tokens there are for each period, and at once; from 1 to 1e12.
            per: the period in seconds, up to a year.

        Returns:
            See `raftstate.AsyncRateLimit`.

        Raises:
            InvalidArgumentError: an argument is out of its limits.
        """
        return AsyncRateLimit(self, key, limit, per)

    # ---- across the models

    async def together(
        self,
        function: Callable[[AsyncTogether], Awaitable[T]],
        *,
        connection: object = None,
        guard_lists: bool = True,
        timeout: Timeout = None,
    ) -> T:
        """Call a function, and commit all that it has written in one step, or nothing.

            async def save(t):
                if (await t.conversation("c").append(text, id="m1")).new:
                    await t.queue("mail").add({"to": "ann"})

            await store.together(save)

        The function uses its argument in place of this client. It reads the store as of one moment, with its
        own writes. If it writes, and something that it has read changes before the commit, it runs again. So
        it should do nothing else that can't be repeated. Revisions that it gets for its own writes are
        placeholders. If it puts a key without a `get` before, it may see the `version` and `create_revision`
        of a new key.

        Calls of one client that read and write the same key take turns, so each usually runs twice at most.
        Nobody waits for a function that takes over a second.

        With `connection`, these are the rare cases:

        - A call that times out or is cancelled leaves your transaction usable. A cancelled one may have added
          its writes. A connection to another database fails only that call.
        - The function reads through your connection, so a full pool does not block it. It sees other such
          commits even if the standby lacks them. The next plain read waits for the standby.
        - A second connection is needed to make or upgrade the schema, for an owner's first encryption key, to
          delete an expired agent or forgotten rows, and after lost commits. A client's first call needs one
          if your connection names the server differently.
        - When a lease is due, and after a restart, a call tries a second connection for up to a second.
          Without an answer it goes on, though it can't tell a restarted database from a copy.
        - After SET CONSTRAINTS ALL IMMEDIATE, other writers wait until your transaction ends, and the limit
          on lock waits applies to the rest of it.
        - PREPARE TRANSACTION fails, and so does a commit if you set READ ONLY after the call.

        Args:
            function: a coroutine function that takes a `raftstate.AsyncTogether`.
            connection: for a store in PostgreSQL: a connection of psycopg, Django or SQLAlchemy to its
                database, or a session of SQLAlchemy. The writes then commit with that connection's
                transaction, which needs READ COMMITTED. If something that the function has read changes
                before, that commit fails with a serialization failure, even if the function has written
                nothing. A READ ONLY transaction is not guarded. None: commit now.
            guard_lists: also notice the delete of a key that the function has only listed or counted. Without
                `connection`, each such key takes room in the commit. False, for lists that are too long: the
                keys that don't fit are counted just before the commit, and with `connection` not at all.
            timeout: in seconds, for the requests that begin and commit, and for the wait for a turn. None:
                the client's for the requests, and the wait lasts as long as other calls get their turns.

        Returns:
            What the function has returned. If it raises an error, nothing is written.

        Raises:
            InvalidArgumentError: it has more than about 1,000 reads and writes of keys, or 8 MiB; on an etcd,
                more than 120 keys or 1.5 MB. Listed keys count, and a model's call uses several keys. Nothing
                was written.
            DeadlineError: it did not get its turn in time. Nothing was written.
            ConflictError: the function ran 200 times, and each commit met a conflict.
            IndefiniteError: the answer to the commit was lost, and its outcome could not be found out.
            RaftstateError: otherwise as `put`.
        """
        attempts = count()
        loan = Loan(self)
        transaction = None if connection is None else joinable(self).join(connection, loan, None)
        with Turn(self, timeout) as turn:
            while True:
                attempt = AsyncTogether(self, timeout, guard_lists)
                try:
                    with nullcontext() if transaction is None else loan.in_context():
                        await attempt._begin(next(attempts), transaction)
                        with AwaitCheck("together() leaves it out of its commit") as check:
                            running = function(check.watch(attempt))
                            if not inspect.isawaitable(running):
                                raise InvalidArgumentError(
                                    "together() needs a coroutine function (async def) here; nothing was"
                                    " written",
                                    field="function",
                                )
                            result = await running
                        if await attempt._commit(turn):
                            return result
                except Exception:
                    if not attempt.is_outdated:
                        raise
                finally:
                    attempt._end()
                    if transaction is not None:
                        loan.end()
                        await transaction.wait_idle()

    async def forget(
        self,
        owner: str,
        *,
        sweep: bool = True,
        plain: bool = False,
        copies_expire: bool = False,
        timeout: Timeout = None,
    ) -> ForgetResult:
        """Destroy an owner's key, and with it all that was encrypted under it. This needs a client with keys.

        When this returns, after a second at least, no client reads anything of the owner, and nodes refuse
        writes under the old key. Then each member removes the key from its files: see `erase_progress`.
        Backups lose it with their next run. Everybody else keeps their values and their history.

        If the call fails, the owner is either forgotten or untouched; repeat it. The name can be used again,
        and gets a new key.

        `upkeep` also finishes an interrupted call. Concurrent reads of the owner's data may fail. An object
        that has touched the old data, such as a workflow, stays refused after the name is used again. So a
        worker can't write back what it has in memory. Pass `owner=pair.owner` to a put for the same
        protection.

        Until the sweep, clients hide the owner's rows. That slows their transactions and key listings, and
        counts still include the rows. A transaction deletes the hidden rows that it compares, and needs the
        right to delete them.

        A fork of a conversation loses the owner's messages and summaries, and keeps the others at their
        positions. A message and its edits belong to the conversation in which it was first written. If the
        owner's fork is the last to hold messages of somebody else's erased conversation, they stay under that
        person's key, so erase such a fork first. `plain` misses other owners' forks of conversations that are
        already deleted.

        Args:
            owner: as it was given to `put` and to the models.
            sweep: also delete the owner's rows, which nobody can open any more. This reads the whole store.
                False: leave that to the next `upkeep`. Until then, the store's clients are slower.
            plain: on a store without encryption, delete the owner's objects instead. `rows` of the result is
                their number. History and backups still have them, which a logged warning says. Your own keys
                and the data of agent frameworks have no owner there, so they stay.
            copies_expire: needed for a store in PostgreSQL, whose WAL, backups and free pages keep the key.
                True says that you expire those yourself.
            timeout: in seconds, for each request; None: the client's.

        Raises:
            FailedPreconditionError: the client has no keys, or the store still has values in clear. With
                `plain`: other owners have forks of some conversations, so those remain; everything else is
                deleted. On PostgreSQL: `copies_expire` is missing.
            ConflictError: with `plain`, a program keeps writing for the owner.
            ConfigError: with `plain`, the store is encrypted, and the client has no keys.
            UnimplementedError: the store is an encrypted etcd.
            RaftstateError: otherwise as `put`.
        """
        from raftstate.migrations.models import delete_left_copies
        from raftstate.models.objects.forget_plain import forget_plain

        limits.check_flag(plain, "plain")
        if not plain:
            raise FailedPreconditionError(
                f"only a client with keys can forget an owner; {NO_KEYS}. If the store is not encrypted,"
                " plain=True deletes the owner's objects"
            )
        with WholeCall(), without_deadlines():
            await delete_left_copies(self, timeout)
            return ForgetResult(False, 0, await forget_plain(self, owner, timeout))

    async def upkeep(self, *, timeout: Timeout = None) -> dict[str, int]:
        """Delete everything that has outlived its `keep`, in all models.

        Expired objects are already invisible, and each model deletes a few of its own as it is used. This
        call deletes the rest. Call it now and then, as `raftstate upkeep` does. It also migrates old rows,
        repairs the lists of conversations, workflows and threads, fires the timeouts of agents, and finishes
        each `forget`.

        Args:
            timeout: in seconds, for each request; None: the client's.

        Returns:
            How many objects of each kind were deleted.

        Raises:
            ConfigError: the store is encrypted, and the client has no keys.
        """
        from raftstate.migrations.models import migrate_models
        from raftstate.models.objects.upkeep import upkeep

        with WholeCall():
            await migrate_models(self, timeout)
            return await upkeep(self, timeout)
