"""`keep=` for workflows; see `base.ttl`. A workflow does not expire while it is claimed."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from functools import cached_property
from typing import Any

import msgspec

from raftstate._util.loop_lock import LoopLock
from raftstate.errors import PermissionDeniedError
from raftstate.models.base.arguments import name_component
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.names import names
from raftstate.models.base.ownership import owned
from raftstate.models.base.store import Committed, Store
from raftstate.models.base.ttl import Expiry, Interval, Stamp, clear_all, clear_few
from raftstate.models.base.tuples import pack, prefix_range
from raftstate.models.workflow.deletion import delete_workflow
from raftstate.models.workflow.events import AsyncEvents
from raftstate.models.workflow.owner import WorkflowOwner, owner_named_in
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.protocol.compare import where


class WorkflowExpiry(Expiry):
    """How long a workflow is kept.

    Args:
        store: the store that holds it, without a claim.
        name: the workflow's name.
        keep_ms: what writes set; None: they leave it as it is.
        owner: refuse the workflow of anybody else. Each call asks first whether it has expired, so that is
            where the owner is checked.
    """

    def __init__(self, store: Store, name: str, keep_ms: int | None = None, owner: str | None = None) -> None:
        super().__init__(store, ("workflow", name_component(name)), name)
        self.owner = WorkflowOwner(store, name, owner)
        self._keep_ms = keep_ms
        self._tidies = keep_ms is not None
        """Whether a first write is still to delete some workflows that have expired."""
        self._has_looked = False
        self._looking = LoopLock()

    @cached_property
    def _unstamped(self) -> Any:
        return where(self._key).missing()

    @property
    def _owner_key(self) -> bytes:
        return pack((*self._prefix, "owner"))

    @property
    def keep_ms(self) -> int | None:
        """How long the workflow is kept after the next write, as far as is known; None: nobody has said."""
        return self._known_ms() if self._keep_ms is None else self._keep_ms

    def leave_as_stored(self) -> None:
        """Set no `keep` from now on, so that writes don't undo what another program has said."""
        self._keep_ms, self._tidies = None, False

    async def has_expired(self, timeout: float | None) -> bool:
        """See `Expiry.has_expired`. Raises InvalidArgumentError for another owner's workflow."""
        if not (has_expired := await super().has_expired(timeout)):
            await self.owner.check(timeout)
        return has_expired

    async def clear(self, timeout: float | None) -> bool:
        """See `Expiry.clear`. Raises InvalidArgumentError for another owner's workflow."""
        was_expired = await super().clear(timeout)
        await self.owner.check(timeout)
        return was_expired

    async def before_write(self, timeout: float | None, *, looks: bool = False) -> bool:
        """Delete the workflow if it has expired, so that a write begins a new one, and return whether it had.
        Unless `looks`, this reads only the first time, and when the stamp that it knows is due.
        """
        async with self._looking.here():
            if self._has_looked and not looks and not (self.seen is not None and self.seen.is_due):
                return False
            was_expired = await self.clear(timeout)
            self._has_looked = True
        if self._tidies and self.seen is None:
            self._tidies = False
            await clear_few(
                self._store, self._prefix, lambda name: _clear(self._store, name, timeout), timeout
            )
        return was_expired

    def stamping(self, store: Store) -> Store:
        """Return a store that puts the stamp with each write, if the workflow has a `keep`."""
        store = self.owner.naming(store, self.takes_stamp)

        async def commit(change: Change, otherwise: Sequence[Any], timeout: float | None) -> Committed:
            if not self.takes_stamp(change):
                return await send(store, change, timeout, otherwise)
            while True:
                known, keep_ms = self._known_ms(), self.keep_ms
                stamps = () if keep_ms is None else (self.stamp(keep_ms),)
                done = await send(store, change + Change(self._same(known), stamps), timeout, otherwise)
                if done.succeeded:
                    for stamp in stamps:
                        self.seen = msgspec.msgpack.decode(stamp.value, type=Stamp)
                    return done
                if await self.clear(timeout):
                    if change.compares:  # it is based on what was just deleted
                        return done
                elif self._known_ms() == known:  # the stamp was not the reason
                    return done

        return MiddlewareStore(store, commit)

    def _known_ms(self) -> int | None:
        return None if self.seen is None else self.seen.keep_ms

    def _same(self, keep_ms: int | None) -> tuple[Any, ...]:
        """Return compares that hold while the stamp has this `keep`; None: while there is no stamp.

        They look only at the bytes before the stamp's time, so that writers don't refuse each other.
        """
        if keep_ms is None:
            return (self._unstamped,)
        begin = msgspec.msgpack.encode(Stamp(self._name, keep_ms, 0))[:-1]
        return where(self._key).value > begin, where(self._key).value < begin + b"\xff"

    async def _intervals(self, timeout: float | None) -> list[Interval] | None:
        if await self._store.get(self._owner_key, timeout=timeout) is not None:
            return None
        events = _events(self._store, self._name)
        if not await events.exist(timeout):
            return [prefix_range(self._prefix)]
        start, end = events.interval
        try:
            await self._store.range(start, end, limit=1, keys_only=True, skip_count=True, timeout=timeout)
        except PermissionDeniedError:
            return None  # a role without events can neither tell whether new ones came, nor delete them
        return [prefix_range(self._prefix), events.interval]

    def _unused(self) -> tuple[Any, ...]:
        return (where(self._owner_key).missing(),)

    async def _delete(self, store: Store, timeout: float | None) -> None:
        await delete_workflow(CheckpointRows(store, self._name), _events(store, self._name), timeout)


def owned_workflow(store: Store, name: str, owner: str | None) -> Store:
    """Return the store through which a workflow is written; see `base.ownership`."""
    span = prefix_range(("workflow", name_component(name)))
    return owned(store, span, owner, what=f"workflow {name!r}", named=owner_named_in, keeps_owner=True)


async def clear_workflows(store: Store, timeout: float | None) -> int:
    """Delete all workflows that have expired, and return how many there were."""
    return await clear_all(
        names(store, "workflow", timeout=timeout), lambda name: _clear(store, name, timeout)
    )


async def _clear(store: Store, name: str, timeout: float | None) -> bool:
    return await WorkflowExpiry(store, name).clear(timeout)


def _events(store: Store, name: str) -> AsyncEvents:
    return AsyncEvents(CheckpointRows(store, name), lambda: datetime.now(UTC), WorkflowExpiry(store, name))
