"""The base classes by which each model describes its rows to the tools that work on all models.

An object, such as a job, a conversation or a file, has rows of its own, and list rows, which are index rows
that can be rebuilt from its own. Most objects have a root, a row without which no reader sees them. An object
is *whole* if none of its own rows is missing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, ClassVar, NamedTuple, Self

from typing_extensions import override

from raftstate.errors import DataLossError
from raftstate.models.base.change import Change, commit, commit_all, unmoved
from raftstate.models.base.records import Records, id_component
from raftstate.models.base.scan import delete_in_batches, scan
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.tuples import Element, pack, unpack
from raftstate.models.objects.logs import LogRows
from raftstate.protocol.operations import Delete, Put

Names = tuple[Element, ...]
"""The elements of a key."""
Clear = Callable[[Store, Timeout], Awaitable[int]]
"""Deletes the expired objects of one kind, and returns their number. The second argument is the timeout."""


class ObjectId(NamedTuple):
    """Identifies an object. `path`: its name as it appears in keys, where a long or secret name is a hash."""

    kind: str
    path: Names

    def __str__(self) -> str:
        *within, name = (each.hex() if isinstance(each, bytes) else str(each) for each in self.path)
        if self.kind == "job":
            return f"job {name} of queue {within[0]}"
        return f"{self.kind} {'/'.join([*within, name])}"


class Model:
    """Describes the objects of one kind in a store. Methods that read raise DataLossError for a bad row."""

    KIND: ClassVar[str]
    PREFIXES: ClassVar[tuple[str, ...]]
    """The first elements of its keys."""
    EXPIRING: ClassVar[Mapping[str, Clear]] = {}
    """What `upkeep` calls, by the name under which it reports the result."""
    NAMES_OWNERS: ClassVar[bool] = False
    """Whether its objects have owners in a store without encryption, too. Then it implements `forget`."""
    FORGETS_EXPIRED: ClassVar[bool] = False
    """Whether `forget` also deletes the owner's expired objects. If not, `EXPIRING` has to."""

    def __init__(self, store: Store) -> None:
        self.store = store

    # ---- keys

    def path_of(self, names: Names) -> Names | None:
        """Return the path of the object that a key belongs to, or lists.

        Empty: the key does not name it, or several objects share the row. None: the row belongs to no object.
        """
        return names[1:2]

    def path_named(self, name: str) -> Names:
        """Return the path of the object that a user names. Raises InvalidArgumentError."""
        return (id_component(name, self.KIND, "name"),)

    def is_list_row(self, names: Names) -> bool:
        """Return whether a row of an object is one that `lists` rebuilds."""
        return False

    def root(self, path: Names) -> bytes | None:
        """Return the key of the root; None: the object exists while it has any row."""
        return None

    def prefixes(self, path: Names) -> list[Names]:
        """Return how the keys of the object's own rows begin."""
        return [(prefix, *path) for prefix in self.PREFIXES]

    def order_of(self, row: Row) -> int:
        """Return a row's position in the order in which its object's rows must be written; 0: any order
        will do.
        """
        return 0

    # ---- reading

    async def logs(self, path: Names) -> list[LogRows]:
        """Return the logs that the object may have."""
        return []

    async def held(self, path: Names) -> list[Names]:
        """Return the prefixes of the object's rows that are keyed by a random id, such as a log's entries."""
        return [prefix for log in await self.logs(path) for prefix in await log.prefixes()]

    async def held_keys(self, path: Names) -> list[bytes]:
        """Return the keys of rows that the object needs, but that lack its name. Forks share some of them."""
        return [key for log in await self.logs(path) for key in await log.keys()]

    async def keys_under(self, prefixes: Sequence[Names], limit: int | None = None) -> list[bytes]:
        """Return the keys with these prefixes, up to `limit` for each."""
        scans = (scan(self.store, *span_of(each), limit=limit, keys_only=True) for each in prefixes)
        return [row.key for rows in scans async for row in rows]

    async def root_row(self, path: Names) -> Row | None:
        """Return the root, if there is one."""
        key = self.root(path)
        return None if key is None else await self.store.get(key)

    async def exists(self, path: Names) -> bool:
        """Return whether the store has the object, whole or not."""
        if self.root(path) is None:
            return bool(await self.keys_under(self.prefixes(path), 1))
        return await self.root_row(path) is not None

    async def clear_leftover_root(self, path: Names, backup: Model) -> None:
        """Delete a root that was left over by a deletion, if `backup` has the object to restore."""

    async def owner(self, path: Names) -> str | None:
        """Return the object's owner, if it has one."""
        async for row in scan(self.store, *span_of(self.prefixes(path)[0]), limit=1):
            return row.owner
        return None

    async def check(self, path: Names) -> None:
        """Raise DataLossError if an existing object lacks a row that its other rows refer to."""
        for log in await self.logs(path):
            await log.check()

    async def lists(self, path: Names) -> list[Put]:
        """Return the rows that should list the object."""
        return []

    async def family(self, path: Names) -> tuple[Names, int]:
        """Return the name of the group of objects that must be restored in order, and this object's position
        in it.

        An empty name means that it is in no such group.
        """
        for log in await self.logs(path):
            head = await log.head()
            if head is not None:
                return ("log", head.family), len(head.past)
        return (), 0

    async def check_restorable(self, path: Names, earlier: Self) -> None:
        """Raise ConflictError if it would harm other objects to bring this one back from an earlier store."""
        for log in await earlier.logs(path):
            await log.check_fits(self.store)

    # ---- writing

    async def accept_loss(self, path: Names) -> None:
        """Let readers use the rest of an object that is not whole, if that gives no wrong result."""

    async def forget(self, owner: str, timeout: Timeout) -> int:
        """Delete an owner's objects from a store without encryption, and return their number."""
        raise NotImplementedError

    async def delete(self, path: Names) -> None:
        """Delete all rows of the object, even if it is not whole."""

        async def prepare() -> Change:
            root = await self.root_row(path)
            if root is None:
                return Change()
            change = Change((unmoved(root.key, root),))
            keys = {root.key}
            with suppress(DataLossError):  # then `repair_lists` finds the rows
                keys.update(each.key for each in await self.lists(path))
            for log in logs:
                change += await log.prepare_delete()
            keys.difference_update(each.key for each in change.operations)
            return change + Change((), tuple(map(Delete, keys)))

        logs = await self.logs(path)
        await commit(self.store, prepare)
        for log in logs:
            await log.delete()
        for prefix in self.prefixes(path):
            await delete_in_batches(self.store, *span_of(prefix))

    async def repair_lists(self, path: Names, listed: Collection[bytes]) -> None:
        """Make the lists agree with the object. `listed`: the keys that list it now."""
        root = await self.root_row(path)
        wanted = await self.lists(path)
        missing = [each for each in wanted if each.key not in listed]
        stale = map(Delete, set(listed) - {each.key for each in wanted})
        owner = None if root is None else root.owner
        await commit_all(self.store, [Change((), (each,)).owned_by(owner) for each in (*missing, *stale)])
        for log in await self.logs(path):
            await log.repair()

    async def repair_shared(self, paths: Collection[Names]) -> None:
        """Repair the links and indexes that these objects share with others, after a restore or a delete."""


class RecordModel(Model):
    """Objects that are records in one prefix; see `base.records`."""

    LISTS: ClassVar[tuple[str, ...]]
    OWNER_LIST: ClassVar[str | None] = None
    """The list whose keys go on with the owner's name. The move to encryption replaces that by a hash."""

    def records(self, path: Names) -> Records[Any]:
        """Return the records among which the object is."""
        raise NotImplementedError

    @override
    def path_of(self, names: Names) -> Names | None:
        if self.is_list_row(names):
            return names[-1:]
        return names[2:3] if names[:3] in self.prefixes(names[2:3]) else None

    @override
    def is_list_row(self, names: Names) -> bool:
        return names[1] in self.LISTS

    @override
    def root(self, path: Names) -> bytes:
        return pack(self.prefixes(path)[0])

    @override
    def prefixes(self, path: Names) -> list[Names]:
        return [(self.PREFIXES[0], "record", *path)]

    async def record(self, path: Names) -> Any:
        """Return the object's record, or None."""
        row = await self.root_row(path)
        return None if row is None else self.records(path).of_row(row)

    @override
    async def owner(self, path: Names) -> str | None:
        return getattr(await self.record(path), "owner", None) or await super().owner(path)

    @override
    async def lists(self, path: Names) -> list[Put]:
        record = await self.record(path)
        puts = () if record is None else self.records(path).change(None, record).operations
        return [each for each in puts if self.is_list_row(unpack(each.key))]


def span_of(prefix: Names) -> tuple[bytes, bytes]:
    """Return [start, end) for a key and all that continue it."""
    start = pack(prefix)
    return start, start + b"\xff"
