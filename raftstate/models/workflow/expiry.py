"""Adds bookkeeping to each write of a workflow: its TTL and its index entry.

The TTL is the argument `keep`, and is stored in a row called the stamp; see `base.ttl`. A workflow does not
expire while it is claimed. For the index, see `base.index`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cached_property
from typing import Any, TypeVar

import msgspec
from typing_extensions import override

from raftstate._util.loop_lock import LoopLock
from raftstate.errors import DataLossError, PermissionDeniedError
from raftstate.models.base.arguments import plain_owner
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.filters import microseconds
from raftstate.models.base.index.indexed import Indexed
from raftstate.models.base.index.lists import Index
from raftstate.models.base.index.rows import IndexEntry
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.ownership import owned, owner_of
from raftstate.models.base.scan import has_keys, has_many
from raftstate.models.base.store import Committed, Store, Timeout, clocks_of
from raftstate.models.base.ttl import Interval, Stamp, clear_few, not_after
from raftstate.models.base.tuples import pack, prefix_range
from raftstate.models.codec.codec import encode_row
from raftstate.models.workflow.deletion import delete_workflow
from raftstate.models.workflow.events import AsyncEvents
from raftstate.models.workflow.keys import claim_key, prefix_of
from raftstate.models.workflow.owner import WorkflowOwner, owner_named_in
from raftstate.models.workflow.payments.lives import clear_lives
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.runs import Run, decode_run, read_runs
from raftstate.models.workflow.steps import last_done_at
from raftstate.protocol.clocks import sets_no_deadline
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Put
from raftstate.protocol.waiting import limiting_requests

T = TypeVar("T")

INDEX = "workflow index"


class WorkflowExpiry(Indexed):
    """Maintains the TTL and the index entry of one workflow, and deletes the workflow when it expires.

    Args:
        store: the store that holds it, without a claim.
        name: the workflow's name.
        keep_ms: the TTL that writes set; None: they leave the stored one.
        owner: refuse the workflow if it has another owner. This is checked in `has_expired`, which every
            call asks first.
    """

    PREFIX = INDEX

    def __init__(self, store: Store, name: str, keep_ms: int | None = None, owner: str | None = None) -> None:
        super().__init__(store, prefix_of(name), name)
        self.owner = WorkflowOwner(store, name, owner)
        self._keep_ms = keep_ms
        self._should_clear_others = keep_ms is not None
        """Whether the first write must still delete a few other workflows that have expired."""
        self._is_prepared = False
        self._preparing = LoopLock()
        self._write_store = store
        self._stored_owner: str | None = None
        """The owner that the workflow's rows name."""
        self._active_at: datetime | None = None
        self.revision = 0
        """The revision of the last write through this object."""

    @cached_property
    def _has_no_stamp(self) -> Any:
        return where(self._key).missing()

    @property
    def keep_ms(self) -> int | None:
        """How long the workflow is kept after the next write, as far as is known; None: it has no TTL."""
        return self._stored_keep_ms() if self._keep_ms is None else self._keep_ms

    def leave_as_stored(self) -> None:
        """Set no `keep` from now on, so that writes don't undo what another program has set."""
        self._keep_ms = None
        self._should_clear_others = False

    @override
    async def has_expired(self, timeout: Timeout) -> bool:
        """Raises InvalidArgumentError for another owner's workflow."""
        if await super().has_expired(timeout):
            return True
        await self.owner.check(timeout)
        return self.owner.found_none  # further reads could find one that another owner has just begun

    @override
    async def clear(self, timeout: Timeout) -> bool:
        """Raises InvalidArgumentError for another owner's workflow."""
        was_expired = await super().clear(timeout)
        await self.owner.check(timeout)
        return was_expired

    async def before_write(self, timeout: Timeout, *, always_read: bool = False) -> bool:
        """Delete the workflow if it has expired, so that a write begins a new one, and return whether it had.
        Without `always_read`, this reads only the first time, and when the cached stamp is due.
        """
        async with self._preparing.here():
            if self._is_prepared and not always_read and not self.is_due:
                return False
            was_expired, owner = await asyncio.gather(self.prepare_write(timeout), self.owner.named(timeout))
            self._stored_owner = None if was_expired else owner
            self._is_prepared = True
        if self._should_clear_others and self.seen is None:
            self._should_clear_others = False
            await clear_few(
                self._store, self._prefix, lambda name: _clear(self._store, name, timeout), timeout
            )
        return was_expired

    def with_stamp(self, store: Store) -> Store:
        """Wrap a store so that each write also updates the index entry, and the stamp if there is a
        `keep`.
        """
        store = self.with_index(store)

        async def commit(change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
            if not self.takes_stamp(change):
                return await send(store, change, timeout, otherwise)
            while True:
                stored_ms = self._stored_keep_ms()
                keep_ms = self.keep_ms
                stamps = () if keep_ms is None else (self.stamp(keep_ms),)
                done = await send(
                    store, change + Change(self._same_keep(stored_ms), stamps), timeout, otherwise
                )
                if done.succeeded:
                    self.revision = done.revision
                    for stamp in stamps:
                        self.seen = msgspec.msgpack.decode(stamp.value, type=Stamp)
                    return done
                if await self.clear(timeout):
                    if change.compares:  # it is based on what was just deleted
                        return done
                elif self._stored_keep_ms() == stored_ms:  # the stamp was not the reason
                    return done

        return MiddlewareStore(store, commit)

    async def same_stamp(self) -> Change | None:
        """Return the change that lets a write keep the current deadline.

        None: the workflow has no deadline, or its rows are too many to compare or can't all be read.
        """
        if self.keep_ms is None or (row := await self.refresh(None)) is None:
            return None
        intervals = await self._all_rows(None)
        if intervals is None or await has_many(self._store, *intervals[0], None):
            return None
        compares = unmoved(self._key, row), *not_after(row.mod_revision, intervals)
        return Change(compares, (Put(self._key, row.value),))

    def recording_clock(self, now: Callable[[], datetime]) -> Callable[[], datetime]:
        """Return a clock for checkpoints, steps and events. The next write enters its time in the index."""

        def clock() -> datetime:
            self._active_at = now()
            clocks = clocks_of(self._store)
            if sets_no_deadline.get() and clocks.is_over_limit:
                # This write passes the limit. With an old time, `prune` would delete it and all before it.
                self._active_at += timedelta(seconds=max(clocks.offset_s, 0))
            return self._active_at

        return clock

    def with_index(self, store: Store) -> Store:
        """Return a store that writes the owner and the index entry with each write, but not the stamp."""
        store = self.owner.enforcing(store, self.takes_stamp)

        async def commit(change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
            if self.takes_stamp(change):
                owner = await owner_of(self._write_store, timeout) or self.owner.given or self._stored_owner
                if (entry := self._entry_after(change, owner)) is not None:
                    return await self.commit(store, change, entry, otherwise, timeout)
            elif self.ends(change):
                self._stored_owner = None
                self._active_at = None
                return await self.commit(store, change, None, otherwise, timeout)
            return await send(store, change, timeout, otherwise)

        return MiddlewareStore(store, commit)

    def _entry_after(self, change: Change, owner: str | None) -> IndexEntry | None:
        """Return the index entry for a change; None: the change writes no checkpoint, step, event or run."""
        old = self.entry or IndexEntry(self._name)
        at_us = old.at_us
        is_claimed = old.is_claimed
        outcome = old.outcome
        run_puts = [
            each for each in change.operations if type(each) is Put and each.key.startswith(self._runs_key)
        ]
        if run_puts:
            run = decode_run(run_puts[0].value)
            is_claimed = run.ended_at is None
            outcome = run.outcome
            if run.ended_at is not None and (outcome != "done" or not at_us):
                at_us = max(at_us, microseconds(run.ended_at))
        elif self._active_at is None:
            return None
        else:
            at_us = max(at_us, microseconds(self._active_at))
        return IndexEntry(self._name, at_us, owner, self.due_after(change), is_claimed, outcome)

    @cached_property
    def _runs_key(self) -> bytes:
        return pack((*self._prefix, "run"))

    @override
    async def describe(self, timeout: Timeout) -> IndexEntry:
        """A damaged checkpoint, step or run does not keep a workflow out of lists."""
        rows = CheckpointRows(self._store, self._name)
        runs, owner, claim, _ = await asyncio.gather(
            _unless_damaged(read_runs(rows, 1, timeout)),
            self.owner.stored(timeout),
            self._store.get(claim_key(self._prefix), timeout=timeout),
            self.refresh(timeout),
        )
        run = None if runs is None else runs.last
        with limiting_requests(timeout):
            at = await active_at(rows, run)
        owner = plain_owner(owner)
        self._stored_owner = owner
        at_us = 0 if at is None else microseconds(at)
        outcome = None if run is None else run.outcome
        return IndexEntry(self._name, at_us, owner, self.due_after(Change()), claim is not None, outcome)

    async def _source_intervals(self, timeout: Timeout) -> list[Interval]:
        return await self._all_rows(timeout) or [prefix_range(self._prefix)]

    @override
    async def update_entry(self, timeout: Timeout) -> None:
        self._stored_owner = None  # the workflow may be gone; if not, `describe` reads it again
        await super().update_entry(timeout)

    def _stored_keep_ms(self) -> int | None:
        return None if self.seen is None else self.seen.keep_ms

    def _same_keep(self, keep_ms: int | None) -> tuple[Any, ...]:
        """Return compares that hold while the stamp has this `keep`; None: while there is no stamp.

        They look only at the bytes before the stamp's time, so that writers don't refuse each other.
        """
        if keep_ms is None:
            return (self._has_no_stamp,)
        prefix = encode_row(Stamp(self._name, keep_ms, 0))[:-1]
        return where(self._key).value > prefix, where(self._key).value < prefix + b"\xff"

    async def _intervals(self, timeout: Timeout) -> list[Interval] | None:
        if await self._store.get(claim_key(self._prefix), timeout=timeout) is not None:
            return None
        return await self._all_rows(timeout)

    async def _all_rows(self, timeout: Timeout) -> list[Interval] | None:
        """Return where the workflow's rows are; None: this client may not read all of them."""
        events = _events(self._store, self._name)
        if not await events._exist(timeout):
            return [prefix_range(self._prefix)]
        try:
            await has_keys(self._store, *events.interval, timeout)
        except PermissionDeniedError:
            return None  # a role without rights to the events can neither see new ones nor delete them
        return [prefix_range(self._prefix), events.interval]

    def _unused(self) -> tuple[Any, ...]:
        return (where(claim_key(self._prefix)).missing(),)

    async def _delete(self, store: Store, timeout: Timeout) -> None:
        await delete_workflow(CheckpointRows(store, self._name), _events(store, self._name), timeout)


def owned_workflow(store: Store, name: str, owner: str | None) -> Store:
    """Return the store through which a workflow is written; see `base.ownership`."""
    span = prefix_range(prefix_of(name))
    return owned(store, span, owner, what=f"workflow {name!r}", named=owner_named_in, keeps_owner=True)


def workflow_index(store: Store) -> Index:
    """Return the index of a store's workflows."""
    return Index(store, INDEX, ("workflow", "workflow events"), WorkflowExpiry)


async def clear_workflows(store: Store, timeout: Timeout) -> int:
    """Delete all workflows that have expired, and return how many there were."""
    count = await workflow_index(store).clear(timeout)
    await clear_lives(store, timeout)
    return count


async def active_at(rows: CheckpointRows, run: Run | None) -> datetime | None:
    """Return the time of a workflow's newest checkpoint, step or event, or of its last `run` if that went
    wrong later. None: it has only a claim.
    """

    async def saved_at() -> datetime | None:
        newest = await rows.newest(None, None)
        row = None if newest is None else await rows.store.get(rows.key(newest))
        return None if row is None else rows.read(row)[0].created_at

    reads = saved_at(), last_done_at(rows), _events(rows.store, rows.workflow)._last_at()
    times = [at for at in await asyncio.gather(*map(_unless_damaged, reads)) if at is not None]
    if run is not None and run.outcome is not None and (run.outcome != "done" or not times):
        times.append(run.at)
    return max(times, default=None)


async def _unless_damaged(read: Awaitable[T]) -> T | None:
    with suppress(DataLossError):
        return await read
    return None


async def _clear(store: Store, name: str, timeout: Timeout) -> bool:
    return await WorkflowExpiry(store, name).clear(timeout)


def _events(store: Store, name: str) -> AsyncEvents:
    return AsyncEvents(CheckpointRows(store, name), lambda: datetime.now(UTC), WorkflowExpiry(store, name))
