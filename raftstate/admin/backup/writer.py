"""Takes backups of a cluster into a location: a folder or a bucket.

A backup begins a chain or continues one. It writes segments, and then the chain's list that names them.
`layout` has the format. This module decides which chain gets what, and `chain_writer` writes it.

The first backup copies the base: all pairs as of one revision, read page by page from a follower. A watch
delivers the changes after it. After an interruption, the next backup continues after the last segment that a
JSON file lists. It does so only if `proof` shows that the chain is of this store's past.

A bucket may archive or expire any file. So each backup probes all segments of its chain, and copies a new
base if one can't be read.

Copying a new base can take hours. Meanwhile the old chain still gets all changes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import TypeVar

from msgspec.structs import replace

from raftstate._util.threads import to_thread
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.chain_writer import ChainWriter, Progress, Target, is_full
from raftstate.admin.backup.layout import Chain, LocationNote, Moment, is_segment
from raftstate.admin.backup.locations import BucketFullError, Files, NoRoomError, run_to_end
from raftstate.admin.backup.pending import PendingChanges
from raftstate.admin.backup.proof import LOCKS_PREFIX, count_keys, read_birth
from raftstate.admin.backup.retention import listed_points
from raftstate.admin.backup.source import choose_source
from raftstate.admin.backup.status_notes import note_success
from raftstate.admin.backup.times import latest
from raftstate.admin.backup.users import UserSaver, newest_users
from raftstate.admin.loss import check_for_loss
from raftstate.client import AsyncClient, AsyncLock
from raftstate.client.connection.engine import require_history
from raftstate.errors import (
    DataLossError,
    DeadlineError,
    FailedPreconditionError,
    InvalidArgumentError,
    OutOfRangeError,
    RaftstateError,
)

T = TypeVar("T")

CHAIN_BYTES_MIN = 64 << 20
"""A new base is copied when the changes are larger than the old base and larger than this."""
STORE_S = 300.0
"""By default, changes are stored after this time at the latest. It must be shorter than the cluster keeps its
history.
"""
PROBE_S = 3_600.0
"""Between two backups, the segments are probed this often."""
RENEWALS_S = 5.0
"""While no key changes, leases are checked for renewals at most this often."""
LOCK_TTL_S = 10.0
"""When a backup is killed, its location stays locked for this time."""
LOCK_WAIT_S = 3 * LOCK_TTL_S
TIMEOUT_S = 30.0
"""Once a cluster has answered, a backup waits at least this long for each answer. Nobody waits for a backup,
and a cluster that is overloaded needs it most.
"""
RECOUNT_S = 300.0
"""After a backup has removed data, a full bucket gets this long to notice."""
_RECOUNT_POLL_S = 3.0
_CAUGHT_UP_S = 10.0
"""A new base replaces the old chain once the missing changes can be stored in this time."""
_KEEP_LONGER = "keep history longer (in a cluster, raise history_retention_s)"


class LocationInUseError(FailedPreconditionError):
    """Another backup is writing to the location."""


@dataclass(eq=False)
class Backup:
    """Takes backups of one cluster into one location. Use `begin_backup`, which locks the location first."""

    _client: AsyncClient
    _catalog: Catalog
    _lock: AsyncLock
    """The lock on the location. It must be held."""
    _location: LocationNote
    _warn: Callable[[str], None]
    """Called with warnings for the user."""
    _progress: Callable[[Progress], None]
    """Called after each segment of a full copy."""
    _users: UserSaver

    def __post_init__(self) -> None:
        self._chains = ChainWriter(
            self._client, self._catalog, self._lock, self._location, self._warn, self._progress, self._users
        )
        self._markers = self._chains.markers
        self._keys = self._chains.keys
        self._has_taken_over = False
        self._has_checked_revisions = False
        self._freed_at = -inf

    @property
    def has_chain(self) -> bool | None:
        """Return whether the catalog lists a chain to restore from."""
        return self._catalog.has_chain

    async def take(
        self,
        *,
        full: bool = False,
        store_s: float = STORE_S,
        base_age_s_max: float = inf,
        keep: int | None = None,
        every_s: float = 0,
    ) -> Chain:
        """Store everything up to now, and add a restore point.

        Args:
            full: copy a new base, even if storing the changes would be enough.
            store_s: how long a change may wait to be stored while a new base is copied, in seconds.
            base_age_s_max: a base of this age, in seconds, has the effect of `full`.
            keep, every_s: as for `prune`. They limit the restore points that the chain lists.

        Returns:
            The chain with the new restore point. It has every write that was acknowledged before the call.

        Raises:
            StorageError: the location failed.
            WrongClusterError: another cluster has claimed the location meanwhile.
            FailedPreconditionError: the location holds later revisions than the cluster, or keys that it
                lost.
            LockLostError: the cluster was unreachable for so long that the lock expired, or it went back.
            DataLossError: the store is damaged, so that a copy would lack keys. Or a new copy can't be read.
            OutOfRangeError: the cluster's history was compacted before everything was copied.
            RaftstateError: the cluster did not answer.
        """
        self._has_checked_revisions = False
        if not self._location.birth:  # an upgrade may have given the cluster one
            self._location = replace(self._location, birth=await read_birth(self._client))
            self._chains.location = self._location
        mark = await self._markers.put()
        # Ask now: storing the changes may take minutes, in which others write.
        time_ms = (await latest(self._client)).time_ms
        target = Target(mark, time_ms, await count_keys(self._client, mark.revision))
        try:
            chain = await self._update_newest(target)
        except NoRoomError:
            if not await self._make_room() and not self._expects_room():
                raise
            chain = await self._when_there_is_room(partial(self._update_newest, target))
        await check_for_loss(self._client, for_watch=True)
        # `abs`, because a base from a clock that was ahead would otherwise never grow old.
        full = full or (chain is not None and abs(time_ms - chain.base_time_ms) >= base_age_s_max * 1_000)
        probed = chain
        try:
            if chain is None:
                base = await self._when_there_is_room(partial(self._chains.take_base, target))
                chain = await self._chains.store_up_to(base, mark)
            elif full or _needs_new_base(chain):
                chain = await self._replace(chain, target, store_s)
        except (OutOfRangeError, NoRoomError) as error:
            why = error.message
            if isinstance(error, OutOfRangeError):
                why = f"history was compacted before everything was copied: {_KEEP_LONGER}"
            if full or chain is None:
                raise type(error)(why) from error
            self._warn(f"{why}. Until a new full copy succeeds, changes are added to the old one")
            await self._make_room()
            chain = (await to_thread(self._catalog.chains))[-1]  # read again, because it has got more changes
        if chain is not probed:
            await self._probe(chain)
        return await self._when_there_is_room(partial(self._add_restore_point, chain, keep, every_s))

    async def follow(self, chain: Chain, *, for_s: float, store_s: float) -> Chain:
        """Add changes to a chain as they are made.

        Args:
            chain: the chain that `take` returned last.
            for_s: how long to do this, in seconds.
            store_s: how long a change may wait to be stored, in seconds.

        Returns the extended chain.

        Raises as `take`. `OutOfRangeError` means here that changes were compacted before they were stored.
        `DataLossError` may mean that a segment can't be read any more. Then the next `take` copies everything
        again.
        """
        loop = asyncio.get_running_loop()
        end_at = loop.time() + for_s
        overdue_at = loop.time() + STORE_S
        probe_at = loop.time() + PROBE_S
        renewals_at = loop.time() + RENEWALS_S
        async with PendingChanges(self._client) as pending:
            await pending.read_after(chain.last)
            while True:
                store_at = min(loop.time() + store_s, end_at)
                await pending.wait(until=store_at)
                while loop.time() < store_at and not is_full(pending):
                    self._lock.check()
                    await pending.wait(until=store_at)
                is_last = loop.time() >= end_at
                is_overdue = pending.revision > chain.last and loop.time() >= overdue_at
                is_due = pending.has_news(chain.last) or is_overdue or is_full(pending)
                if not is_due and loop.time() >= renewals_at:  # the watch doesn't show them
                    is_due = await self._chains.has_renewals(chain)
                    renewals_at = loop.time() + RENEWALS_S
                if is_due:
                    chain = await self._chains.store_pending(chain, await self._markers.put(), pending)
                    overdue_at = loop.time() + STORE_S
                else:
                    await self._markers.confirm()  # the watch of a store that went back is silent
                    chain = await self._chains.update_users(chain)
                if is_last:
                    return chain
                if loop.time() >= probe_at:
                    await self._probe(chain)
                    probe_at = loop.time() + PROBE_S

    async def prune(self, keep: int, every_s: float = 0) -> list[Chain]:
        """Remove old chains by `Catalog.prune`, and the files that were kept for an earlier reader."""
        self._lock.check()
        await to_thread(self._catalog.confirm, self._location)
        removed = await run_to_end(self._catalog.prune, keep, self._warn, every_s)
        if removed:
            self._freed_at = time.monotonic()
        if self._has_taken_over:  # until then, the lock's previous holder might still list these files
            begun = await to_thread(self._catalog.begun)
            await self._chains.remove(await to_thread(self._catalog.unreferenced, begun))
        return removed

    async def _update_newest(self, target: Target) -> Chain | None:
        """Replace the key file. Then add all changes up to the target to the newest chain, and return it.

        None: there is no chain that can be extended, so everything must be copied.
        """
        await to_thread(self._catalog.confirm, self._location)
        chain = await self._take_over(target.mark.revision)
        await self._keys.store()
        # Both may refuse this cluster. Then a location without a founding id must not get this cluster's.
        await run_to_end(self._catalog.renew, self._location, self._warn)
        if chain is None:
            return None
        if self._keys.are_in_segments_of(chain):
            self._warn(
                "these backups have encryption keys outside the key file, where `forget` can't reach them;"
                " everything is copied again. Remove the old backups with --keep 1"
            )
            return None
        try:
            why = await self._markers.why_unproven(chain)
            if not why:
                chain = await self._chains.store_up_to(chain, target.mark)
                keys = chain.base_keys + chain.added_keys
                if keys == target.keys:
                    await self._probe(chain)
                    return chain
                why = f"has {keys:,} keys, and the store counts {target.keys:,}"
            self._warn(f"the last backup in {self._catalog.files.name} {why}; everything is copied again")
        except OutOfRangeError:
            self._warn(
                f"the changes after revision {chain.last:,} were compacted before they were stored, so"
                " everything is copied again. Back up more often, with --every or --follow, or"
                f" {_KEEP_LONGER}"
            )
        except DataLossError as error:  # in the history, or in a segment
            self._warn(f"{error.message}; everything is copied again")
        return None

    async def _take_over(self, revision: int) -> Chain | None:
        """Take over the location from the previous holder of the lock.

        The lists of the newest chain and of an unfinished copy are saved again under this lock's token. So if
        the previous holder is paused in the middle of a write, and finishes it later, its list is ignored.
        Files that no list names are removed.

        Args:
            revision: the revision of this backup's marker.

        Returns the newest chain, or None if there is none or one of its files is missing or truncated.

        Raises `FailedPreconditionError` if the location holds later revisions than the cluster. The chain
        with the highest revision counts as the newest, so a new chain would be overlooked.
        """
        chains = await to_thread(self._catalog.chains)
        begun = await to_thread(self._catalog.begun)
        chain = chains[-1] if chains else None
        writer = self._lock.token
        # After a try that ran out of room, the chain may have later revisions from this very backup.
        limit = inf if self._has_checked_revisions else revision
        if chain is not None and (max(chain.last, chain.keys_revision) >= limit or chain.writer > writer):
            raise FailedPreconditionError(
                f"the cluster is at revision {revision:,}, but {self._catalog.files.name} already holds its"
                f" revision {max(chain.last, chain.writer):,}: the cluster went back to an old copy of its"
                " data. Give another location, or bring the newer data back with `raftstate restore`"
            )
        self._has_checked_revisions = True
        self._users.saved = newest_users(chains if begun is None else [*chains, begun])
        if chain is not None and chain.writer != writer:
            chain = replace(chain, writer=writer)
            await self._chains.save(chain)
        if begun is not None and begun.writer != writer:
            begun = replace(begun, writer=writer)
            await self._chains.save_begun(begun)
        self._has_taken_over = True
        await run_to_end(self._catalog.remove_old_pins)
        await self._chains.remove(await to_thread(self._catalog.unreferenced, begun))
        lost = await to_thread(self._catalog.incomplete_segments, chain) if chain is not None else []
        if lost:
            self._warn(
                f"{self._catalog.files.name}/{lost[0]} is missing or truncated; everything is copied again"
            )
            return None
        return chain

    async def _add_restore_point(self, chain: Chain, keep: int | None, every_s: float) -> Chain:
        """Add a restore point to the chain, and tell the cluster the time of its last backup."""
        point = Moment(chain.last, time.time_ns() // 1_000_000)
        points = listed_points((*chain.points, point), keep, every_s)
        chain = self._keys.stamp(replace(chain, birth=self._location.birth, points=points))
        chain = await self._chains.save(chain)
        await note_success(self._client, point, self._catalog.files.name, self._location.cluster_id)
        return chain

    async def _probe(self, chain: Chain) -> None:
        """Raise `DataLossError` if a segment of a chain can't be read now."""
        why = await to_thread(self._catalog.why_unreadable, chain)
        if why:
            raise DataLossError(why)

    async def _make_room(self) -> bool:
        """Remove files that no list names. Return whether there were any.

        If there is a finished chain, also remove an unfinished copy. Storing changes is more important.
        """
        begun = None if await to_thread(self._catalog.chains) else await to_thread(self._catalog.begun)
        paths = await to_thread(self._catalog.unreferenced, begun)
        await self._chains.remove(paths)
        left = await to_thread(self._catalog.files.list)  # while there are readers, all files stay
        if set(filter(is_segment, paths)).difference(left):
            self._freed_at = time.monotonic()
        return bool(paths)

    def _expects_room(self) -> bool:
        return time.monotonic() < self._freed_at + RECOUNT_S

    async def _when_there_is_room(self, step: Callable[[], Awaitable[T]]) -> T:
        """Run a step. Repeat it while a bucket is full, but may not have counted the freed space yet."""
        has_warned = False
        while True:
            try:
                return await step()
            except BucketFullError:
                if not self._expects_room():
                    raise
            if not has_warned:
                has_warned = True
                self._warn(
                    f"{self._catalog.files.name} takes no more data; waiting up to {RECOUNT_S:.0f} s for the"
                    " bucket to notice that files were removed"
                )
            await asyncio.sleep(_RECOUNT_POLL_S)

    # ---- a new base beside the old chain

    async def _replace(self, chain: Chain, target: Target, store_s: float) -> Chain:
        """Copy everything again, while the old chain still gets all changes.

        The copy stays provisional until it has caught up with the old chain. So the newest chain always has
        the last stored changes. After an interruption, the next backup continues both.
        """
        copying = self._chains.provisional()
        try:
            async with asyncio.TaskGroup() as tasks:
                extending = tasks.create_task(self._extend_until_cancelled(chain, store_s))
                new = await self._catch_up(copying, await copying.take_base(target))
                extending.cancel()
        except BaseExceptionGroup as failed:
            raise failed.exceptions[0] from None
        return await copying.store_up_to(new, await self._markers.put())

    async def _extend_until_cancelled(self, chain: Chain, store_s: float) -> None:
        """Add changes to a chain until this task is cancelled."""
        try:
            await self.follow(chain, for_s=inf, store_s=store_s)
        except (OutOfRangeError, DataLossError) as error:
            # Don't raise, which would cancel the new copy. Only that copy helps now.
            self._warn(f"{error.message}; later changes can't be restored until everything is copied")

    async def _catch_up(self, copying: ChainWriter, chain: Chain) -> Chain:
        """Add changes to a chain until it is at most some seconds behind the cluster."""
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            chain = await copying.store_up_to(chain, await self._markers.put())
            if loop.time() - began < _CAUGHT_UP_S:
                return chain


@asynccontextmanager
async def begin_backup(
    client: AsyncClient,
    files: Files,
    *,
    warn: Callable[[str], None] = lambda what: None,
    progress: Callable[[Progress], None] = lambda done: None,
    with_users: bool = True,
) -> AsyncIterator[Backup]:
    """Lock a location, and yield an object that takes backups of a cluster into it.

    Args:
        client: a client of the cluster, for this backup alone: its timeout and its node for reads change.
        files: the files of the location.
        warn: called with warnings for the user.
        progress: called after each segment of a full copy.
        with_users: whether to save users and roles; see `UserSaver`.

    Raises:
        WrongClusterError: the location holds backups of another cluster, even if that has the same id.
        LocationInUseError: another backup is writing to the location.
        FailedPreconditionError: the location holds other files.
        StorageError: the location failed.
        RaftstateError: the cluster did not answer.
    """
    require_history(client.endpoints, "support these backups; use `etcdctl snapshot save`")
    nodes = [node for node in await client.status() if not node.error]
    client.timeout_s = max(client.timeout_s, TIMEOUT_S)
    source = choose_source(nodes)
    if source is not None:
        with suppress(InvalidArgumentError):  # the node has just been removed; then any other node will do
            client.read_from(source.endpoint)
    catalog = Catalog(files, warn)
    location = await run_to_end(catalog.claim, nodes[0].cluster_id, await read_birth(client))
    lock = client.lock(LOCKS_PREFIX + location.id.encode(), ttl=LOCK_TTL_S)
    try:
        await lock.acquire(LOCK_WAIT_S)
    except DeadlineError as error:
        raise LocationInUseError(
            f"another backup into {files.name} is running, or the cluster does not answer"
        ) from error
    try:
        yield Backup(client, catalog, lock, location, warn, progress, UserSaver(client, with_users, warn))
    except BaseException:
        with suppress(RaftstateError):  # the first error matters more, and the lock expires by itself
            await lock.release()
        raise
    await lock.release()


def _needs_new_base(chain: Chain) -> bool:
    """Return whether the changes have grown so large that a new base would make a restore faster."""
    base, changes = (
        sum(segment.content_bytes for segment in segments) for segments in (chain.base, chain.changes)
    )
    return changes > max(base, CHAIN_BYTES_MIN)
