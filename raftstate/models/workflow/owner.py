"""Stores and checks the owner of a workflow.

    ("workflow", name, "about")    names the owner, while the store writes in clear

This row sorts before all others of the workflow. In an encrypted store, each row's encryption key identifies
the owner. So the owner can always be read from a workflow's first row.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from raftstate.models.base.arguments import name_component, owner_component, plain_owner
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.ownership import check_owner, is_anothers, refuse_another
from raftstate.models.base.store import Committed, Row, Store, Timeout
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.workflow.keys import claim_key
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put

ABOUT = "about"


class _About(msgspec.Struct, array_like=True, frozen=True, tag=1):
    workflow: str
    owner: str


def owner_named_in(row: Row) -> str | None:
    """Return the owner that the first row of a workflow names."""
    if unpack(row.key)[2:] != (ABOUT,):
        return None
    return decode_row(row.value, _About, "the owner of a workflow").owner


class WorkflowOwner:
    """Restricts a program to the workflow of one owner. `given`: that owner; None: any."""

    def __init__(self, store: Store, name: str, given: str | None) -> None:
        if given is not None:
            owner_component(given, "workflow")
        self.given = plain_owner(given)
        self._store = store
        self._name = name
        self._prefix = "workflow", name_component(name)
        self._exists = False
        self._stored_owner: str | None = None
        self._first_row: tuple[bytes, int] | None = None
        """The key and the create revision of the row that has shown `_stored_owner`; None: it had no row."""

    async def stored(self, timeout: Timeout) -> str | None:
        """Return the owner; None: the workflow has none, or does not exist."""
        page = await self._store.range(*prefix_range(self._prefix), limit=1, skip_count=True, timeout=timeout)
        # A claim comes before the first write.
        self._exists = page.more or any(row.key != claim_key(self._prefix) for row in page.kvs)
        self._stored_owner = next((row.owner or owner_named_in(row) for row in page.kvs), None)
        self._first_row = (page.kvs[0].key, page.kvs[0].create_revision) if self._exists else None
        return self._stored_owner

    @property
    def found_none(self) -> bool:
        """Whether `check` has just looked for the workflow, and found none."""
        return self.given is not None and not self._exists

    async def is_anothers(self, timeout: Timeout) -> bool:
        """Return whether the workflow is somebody else's."""
        return self.given is not None and is_anothers(await self.stored(timeout), self.given)

    async def named(self, timeout: Timeout) -> str | None:
        """Return the owner as far as a store in clear knows it. Unlike `stored`, this reads no large row."""
        if self.given is not None:
            return self.given
        row = await self._store.get(pack((*self._prefix, ABOUT)), timeout=timeout)
        return None if row is None else owner_named_in(row)

    async def check(self, timeout: Timeout) -> None:
        """Raise InvalidArgumentError if the workflow is somebody else's, or nobody's."""
        if self.given is None:
            return
        owner = await self.stored(timeout)
        if owner is not None or self._exists:
            check_owner(f"workflow {self._name!r}", owner, self.given)

    def enforcing(self, store: Store, is_write: Callable[[Change], bool]) -> Store:
        """Return a store that names the owner with the first write, and compares it with each later one."""
        if self.given is None:
            return store
        start, end = prefix_range(self._prefix)
        key = pack((*self._prefix, ABOUT))
        value = encode_row(_About(self._name, self.given))
        others = (start, claim_key(self._prefix)), (claim_key(self._prefix) + b"\x00", end)
        on_create = Change(tuple(where(a, range_end=b).missing() for a, b in others), (Put(key, value),))
        on_update = Change((where(key).value == value,))

        async def delete(change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
            """Compare the first row, because another owner may take the name between two commits."""
            if is_anothers(self._stored_owner, self.given):
                await self.check(timeout)
            while True:
                first = self._first_row
                same = on_create.compares if first is None else (where(first[0]).create_revision == first[1],)
                done = await send(store, change + Change(same), timeout, otherwise)
                if done.succeeded:
                    return done
                refuse_another(f"workflow {self._name!r}", await self.stored(timeout), self.given)
                if self._first_row == first:  # the owner was not the reason
                    return done

        async def commit(change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
            if not is_write(change) and Delete in map(type, change.operations):
                return await delete(change, otherwise, timeout)
            encryption = store.encryption
            if not is_write(change) or (encryption and await encryption.phase(timeout) != "announced"):
                return await send(store, change, timeout, otherwise)
            while True:
                existed = self._exists
                done = await send(store, change + (on_update if existed else on_create), timeout, otherwise)
                if done.succeeded:
                    self._exists = True
                    return done
                await self.check(timeout)
                if self._exists == existed:  # the owner was not the reason
                    return done

        return MiddlewareStore(store, commit)
