"""Runs `raftstate export` and `raftstate import`.

`lines` has the file format. An import checks the whole file first, and then writes objects concurrently. Only
objects with the same `ObjectLine.lane` are written in the order of the file.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from copy import copy
from pathlib import Path
from typing import Any, Literal, NamedTuple

from typing_extensions import override

from raftstate.admin.expiring_keys import NewLeases, RunningLeases
from raftstate.admin.export.checks import require_size
from raftstate.admin.export.damage import WithoutDamage, refuse_writes
from raftstate.admin.export.file import ExportedObject, bad_line, entries_of
from raftstate.admin.export.keys import KeyLine, LeasedKey, RowObject
from raftstate.admin.export.lines import FORMAT, End, Line, ObjectLine, Start, Wanted
from raftstate.admin.export.sharing import SharingStore
from raftstate.admin.export.staging import BATCH_BYTES
from raftstate.admin.export.times import at_ms, ms_of
from raftstate.client import AsyncClient
from raftstate.errors import (
    ConflictError,
    InvalidArgumentError,
    LeaseNotFoundError,
    PermissionDeniedError,
    RaftstateError,
)
from raftstate.models.base import records
from raftstate.models.base.arguments import owner_component
from raftstate.models.base.change import Change, batches
from raftstate.models.base.log.log import ENTRY_BYTES_MAX
from raftstate.models.base.merging import ITEMS_MAX
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.store import (
    Committed,
    Row,
    Store,
    Timeout,
    compare_clocks,
    load_keys,
    refuse_missing_keys,
)
from raftstate.models.maintenance.langgraph_lists import force_checks
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Put
from raftstate.protocol.types import RangeResult

Outcome = Literal["imported", "replaced", "present", "expired"]
Batches = list[list[ExportedObject]]

_AT_ONCE = 2 * ITEMS_MAX
"""The most objects in a batch. They share requests to the store."""
_AT_ONCE_BYTES = 2 << 20
"""The most bytes in the lines of a batch."""
_KEPT_BYTES = 8 << 20
"""Up to this size, a file stays in memory after its check. That saves parsing it again."""
_ATTEMPTS = 5


class _Snapshot(MiddlewareStore):
    """A store as of its first read. So a job that ends during an export is neither missed nor doubled."""

    def __init__(self, store: Store) -> None:
        super().__init__(store, refuse_writes)
        self._revision = 0

    async def _pin_revision(self, key: bytes) -> int:
        if not self._revision:  # ask with a key that the user may read
            page = await self.inner.range(key, key + b"\x00", limit=1, keys_only=True, skip_count=True)
            self._revision = self._revision or page.revision
        return self._revision

    @override
    async def get(self, key: bytes, /, **named: Any) -> Row | None:
        return await self.inner.get(key, **named | {"revision": await self._pin_revision(key)})

    @override
    async def get_many(self, keys: Sequence[bytes], /, **named: Any) -> list[Row | None]:
        if not keys:
            return []
        named["revision"] = await self._pin_revision(keys[0])
        return await self.inner.get_many(keys, **named)

    @override
    async def range(self, start: bytes, end: bytes, /, **named: Any) -> RangeResult:
        named["revision"] = await self._pin_revision(start)
        return await self.inner.range(start, end, **named)


async def export(
    store: AsyncClient, kinds: Sequence[type[ObjectLine]], wanted: Wanted, skipped: list[str] | None = None
) -> AsyncIterator[Line]:
    """Yield all lines of an export, as of one moment.

    `skipped`: gets the names of the damaged objects, which are left out. None: damage raises DataLossError.
    """
    if wanted.owner is not None:
        owner_component(wanted.owner, "export")
    await compare_clocks(store, None)
    await refuse_missing_keys(store, None)
    await load_keys(store, None)
    snapshot: MiddlewareStore = _Snapshot(store)
    if skipped is not None:
        snapshot = WithoutDamage(snapshot)
        whole = snapshot
        skipped += await whole.find_damage()
    yield Start(format=FORMAT, at=at_ms(records.now_ms()))
    leases = RunningLeases(store)
    for kind in kinds:
        async for line in kind.export(snapshot, wanted):
            finished = await line.finished(leases) if isinstance(line, LeasedKey) else line
            if finished is not None:
                yield finished
    yield End()


class Import(NamedTuple):
    """The import of a file.

    Attributes:
        store: where the objects go.
        path: the file. A large one is read twice.
        kinds: the types of objects.
        replaces: whether objects that exist are replaced. Otherwise they stay as they are.
        renews: whether objects that have expired since the export get their `keep` again.
    """

    store: Store
    path: Path
    kinds: Sequence[type[ObjectLine]]
    replaces: bool
    renews: bool

    async def check(self, progress: Callable[[ExportedObject], None]) -> Batches | None:
        """Check the whole file, and write nothing. Raises InvalidArgumentError for the first bad line.

        Return the objects for `write`; None: they are too large to keep.
        """
        await compare_clocks(self.store, None)
        await refuse_missing_keys(self.store, None)
        await load_keys(self.store, None)
        seen: dict[bytes, int] = {}  # by hash, because names can be long
        kept: Batches | None = [] if self.path.stat().st_size <= _KEPT_BYTES else None
        with closing(self._batches()) as found:
            for batch in found:
                for entry in batch:
                    obj = entry.obj
                    name = repr((obj.kind(), obj.identity)).encode()
                    first = seen.setdefault(hashlib.blake2b(name, digest_size=16).digest(), entry.number)
                    if first != entry.number:
                        raise bad_line(entry.number, f"{obj.label} is in line {first}, too; remove one")
                    with _errors_with_line(entry):
                        require_size(len(name) + len(obj.owner_name or ""), ENTRY_BYTES_MAX, "its name")
                        if obj.owner_name is not None:
                            owner_component(obj.owner_name, obj.kind())
                        obj.check(entry, self.store)
                    progress(entry)
                if self.replaces:
                    await _gather_all([self._find(entry) for entry in batch])
                if kept is not None and all(entry.is_in_memory for entry in batch):
                    kept.append([*map(copy, batch)])
                else:
                    kept = None
        return kept

    async def write(
        self, report: Callable[[ExportedObject, Outcome], None], kept: Batches | None = None
    ) -> None:
        """Store the objects of a file that was checked, and report each."""
        sharing = self._replace(store=SharingStore(self.store))
        leases = NewLeases(self.store)

        async def write_lane(entries: list[ExportedObject]) -> None:
            for entry in entries:
                if _has_ttl(entry.obj):
                    report(entry, await self._write_expiring(entry, leases))
                else:
                    report(entry, await sharing.write_object(entry))

        async def write_rows(rows: list[tuple[ExportedObject, RowObject]]) -> None:
            if await self._create([obj for _, obj in rows]):
                for entry, _ in rows:
                    report(entry, "imported")
            else:
                await _gather_all([write_lane([entry]) for entry, _ in rows])

        with closing(self._batches()) as found:
            for batch in found if kept is None else kept:
                lanes: dict[object, list[ExportedObject]] = {}
                rows: list[tuple[ExportedObject, RowObject]] = []
                for entry in batch:
                    obj = entry.obj
                    if isinstance(obj, RowObject) and not (_has_ttl(obj) or obj.is_expired(self.store)):
                        rows.append((entry, obj))
                    else:
                        lanes.setdefault(obj.lane, []).append(entry)
                groups = batches(rows, ITEMS_MAX, BATCH_BYTES, lambda row: row[0].size_bytes)
                await _gather_all([write_rows(group) for group in groups])
                await _gather_all([write_lane(each) for each in lanes.values()])
        await force_checks(self.store)

    async def _create(self, objects: list[RowObject]) -> bool:
        """Store rows in one transaction if none of them exists. False: each must be written alone."""
        try:
            puts = [await obj.put(self.store) for obj in objects]
            change = Change(tuple(where(put.key).missing() for put in puts), tuple(puts))
            return (await send(self.store, change, None)).succeeded
        except (InvalidArgumentError, PermissionDeniedError):
            return False  # if one row is the cause, its own write names its line

    def _batches(self) -> Generator[list[ExportedObject]]:
        with closing(entries_of(self.path, self.kinds, self.store, renews=self.renews)) as entries:
            batch: list[ExportedObject] = []
            size_bytes = 0
            try:
                for entry in entries:
                    batch.append(entry)
                    size_bytes += entry.size_bytes
                    if len(batch) == _AT_ONCE or size_bytes >= _AT_ONCE_BYTES:
                        yield batch
                        size_bytes = 0
                        while batch:
                            batch.pop().close()
                yield batch
            finally:
                for entry in batch:
                    entry.close()

    async def _find(self, entry: ExportedObject) -> bool:
        """Return whether the store has the object. One person's export must not replace another's objects."""
        obj = entry.obj
        with _errors_with_line(entry):
            found = await obj.find(self.store)
            if self.replaces and found is not None and found.owner not in (None, obj.owner_name):
                raise InvalidArgumentError(
                    f"in the store, it belongs to {found.owner!r:.80}. To give it to another owner, or to"
                    " nobody, delete it first"
                )
        return found is not None

    async def _write_expiring(self, entry: ExportedObject, leases: NewLeases) -> Outcome:
        """Write a key with a lease that ends at its `expires_at`."""
        assert isinstance(entry.obj, KeyLine)
        end_ms = ms_of(entry.obj.expires_at)

        async def with_lease(change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
            lease = await leases.ending_at(end_ms)
            puts = [Put(each.key, each.value, lease=lease, owner=each.owner) for each in change.operations]
            return await send(self.store, Change(change.compares, tuple(puts)), timeout, otherwise)

        leasing = self._replace(store=MiddlewareStore(self.store, with_lease))
        try:
            return await leasing.write_object(entry)
        except LeaseNotFoundError:
            return "expired"

    async def write_object(self, entry: ExportedObject) -> Outcome:
        """Store one object, and return its outcome."""
        obj = entry.obj
        attempts = 0
        is_replacement = False
        if obj.is_expired(self.store):
            return "expired"
        while True:
            exists = (self.replaces or not obj.MERGES) and await self._find(entry)
            if exists and not self.replaces:
                return "present"
            replaces = exists and self.replaces
            is_replacement |= replaces
            with _errors_with_line(entry):
                try:
                    is_written = await obj.write(entry, self.store, replaces=replaces)
                except ConflictError:
                    attempts += 1
                    if attempts == _ATTEMPTS:
                        raise
                    entry.current = entry.number
                    continue
            if is_replacement:
                return "replaced"
            return "imported" if is_written else "present"


def _has_ttl(obj: ObjectLine) -> bool:
    return isinstance(obj, KeyLine) and obj.expires_at is not None


async def _gather_all(work: Sequence[Awaitable[object]]) -> None:
    """Await everything, and then raise the first error. So one object's fault interrupts no other."""
    for result in await asyncio.gather(*work, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


@contextmanager
def _errors_with_line(entry: ExportedObject) -> Iterator[None]:
    """Put the line and the object before the message of an error."""
    try:
        yield
    except RaftstateError as error:
        error.message = f"line {entry.current}: {entry.obj.label}: {error.message}"
        error.args = (error.message,)
        raise
