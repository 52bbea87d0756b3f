"""Restores objects, such as jobs and conversations, into a running store, each one whole; see
`models.objects`.

An object's "root" is the row that makes it exist. It is written last, with its list rows, so an interrupted
restore leaves only rows that the next one replaces. An object without a root is written in the order of its
history, and the next restore continues it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterable, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any

from raftstate._util.tasks import cancel_all
from raftstate.admin.backup.endings import GONE, STOPPED_BY, Endings, finished_as, with_parents
from raftstate.admin.backup.into.row_writer import BYTES_AT_ONCE, KEYS_AT_ONCE, RowWriter
from raftstate.admin.backup.saved_rows import SavedRows, SavedStore
from raftstate.client import where
from raftstate.errors import ConflictError, DataLossError, InvalidArgumentError, NeededKeyMissingError
from raftstate.models.base.change import Change, batches, commit
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.store import Committed, Row, Store
from raftstate.models.base.tuples import unpack
from raftstate.models.objects import held_jobs
from raftstate.models.objects.jobs import Jobs
from raftstate.models.objects.model import ObjectId, span_of
from raftstate.models.objects.registry import Objects
from raftstate.models.queue.stored.record import ENDED
from raftstate.protocol.types import Timeout

_OBJECTS_AT_ONCE = 64
_COMMIT_KEYS = 100
"""The most keys in one commit. They fit a transaction of an etcd."""
_COMMIT_BYTES = 1 << 20
"""The most bytes in one commit, for the same reason."""
_ERRORS_OF_ONE_OBJECT = ConflictError, DataLossError, InvalidArgumentError, NeededKeyMissingError
_APPEARED = "a program has created it anew during the restore"

Plan = list[list[bytes]]
"""The commits that restore one object, in order. Each is given as the keys of its rows."""


class ObjectRestorer:
    """Restores objects.

    Args:
        saved: the rows to restore.
        writer: writes them.
        store: the writer's store, with keys if it is encrypted.
        endings: says which jobs come back dead.
        is_fresh: whether it had no objects when the restore began. That saves most reads.
    """

    def __init__(
        self, saved: SavedRows, writer: RowWriter, store: Store, endings: Endings, *, is_fresh: bool
    ) -> None:
        self._saved = saved
        self._writer = writer
        self._store = store
        self._is_fresh = is_fresh
        self._endings = endings
        self._to_stop: dict[ObjectId, str] = {}
        self._done = writer.done
        self._source = SavedStore(saved, store)
        self._in_backup = Objects(self._source)
        self._in_store = Objects(store)

    async def choose(self, names: Sequence[str], owner: str | None) -> list[ObjectId]:
        """Return the named objects with their child jobs, or those of an owner, or else all."""
        chosen = []
        if not names:
            chosen = [each for each in self._saved.objects() if await self._is_in_backup(each, owner)]
        for obj in map(self._in_backup.named, names):
            if await self._is_in_backup(obj, owner):
                chosen.append(obj)
            else:
                self._done.failed.append(f"{obj}: not found at this revision")
        found = dict.fromkeys(chosen)
        parents = [each for each in found if each.kind == Jobs.KIND] if names else []
        while parents:
            for path in await Jobs(self._source).children(parents.pop().path):
                child = ObjectId(Jobs.KIND, path)
                if child not in found and await self._is_in_backup(child, None):
                    found[child] = None
                    parents.append(child)
        return [*found]

    async def _is_in_backup(self, obj: ObjectId, owner: str | None) -> bool:
        model = self._in_backup.models[obj.kind]
        try:
            return await model.exists(obj.path) and (owner is None or await model.owner(obj.path) == owner)
        except DataLossError:
            return True  # `restore` reports it

    async def restore(self, objects: Iterable[ObjectId]) -> None:
        """Restore objects, and report those that can't be restored."""
        families: dict[Hashable, list[tuple[int, ObjectId]]] = {}
        for obj in objects:
            try:
                family, position = await self._in_backup.models[obj.kind].family(obj.path)
            except DataLossError as error:
                self._fail(obj, error.message)
            else:
                families.setdefault(family or obj, []).append((position, obj))
        await self._find_jobs_to_stop([obj for members in families.values() for _, obj in members])
        waiting = iter(families.values())
        restored = []

        async def work() -> None:
            for members in waiting:
                for _, obj in sorted(members, key=lambda member: member[0]):
                    try:
                        await self._restore(obj)
                        restored.append(obj)
                    except _ERRORS_OF_ONE_OBJECT as error:
                        self._fail(obj, error.message)

        workers = [asyncio.create_task(work()) for _ in range(_OBJECTS_AT_ONCE)]
        try:
            await asyncio.gather(*workers)
        finally:
            await cancel_all(workers)
        try:  # also for those that were present: an earlier restore may have been interrupted here
            await self._in_store.repair_shared(restored)
        except DataLossError as error:
            self._done.failed.append(f"the links between objects: {error.message}")

    async def _find_jobs_to_stop(self, objects: list[ObjectId]) -> None:
        jobs = [obj for obj in objects if self._endings.is_unfinished(obj)]
        reasons = await gather_in_batches(self._why_stopped, jobs)
        finished = {obj: why for obj, why in zip(jobs, reasons, strict=True) if why}
        self._to_stop = await with_parents(Jobs(self._source), finished)

    async def _why_stopped(self, obj: ObjectId) -> str | None:
        """Return why a job will be dead after this restore, though it was unfinished in the backup."""
        current = None
        with suppress(DataLossError):  # a damaged job tells nothing, and `overwrite` replaces it
            current = None if self._is_fresh else await Jobs(self._store).record(obj.path)
        why = self._endings.finished.get(obj)
        if current is None:
            return why or (GONE if obj in self._endings.untracked else None)
        if held_jobs.is_stopped(current, by=STOPPED_BY):  # as by a restore that was interrupted
            return why or GONE
        if not self._writer.overwrite:
            return None
        return finished_as(current.status) if current.status in ENDED else why

    def _fail(self, obj: ObjectId, reason: str) -> None:
        self._saved.mark_handled(self._saved.keys_naming(obj))
        self._done.failed.append(f"{obj}: {reason}")

    async def _restore(self, obj: ObjectId) -> None:
        """Restore one object. `old` reads it from the backup, and `current` from the store."""
        old = self._in_backup.models[obj.kind]
        current = self._in_store.models[obj.kind]
        path = obj.path
        keys = [*await old.held_keys(path), *self._saved.keys_naming(obj)]
        count = self._saved.mark_handled(keys)
        root = old.root(path)
        overwrite = self._writer.overwrite
        kept: set[bytes] = set()  # rows that the store has already, and keeps
        if not (self._is_fresh or overwrite):
            await current.clear_leftover_root(path, old)
            if await current.exists(path):
                kept = set() if root else await self._written_before(obj, self._plan(obj, keys))
                if not kept:
                    self._done.present += count
                    self._done.things_present += 1
                    return
        await old.check(path)
        start, end = span_of(old.prefixes(path)[0])
        is_missing = Change((where(root).missing() if root else where(start, range_end=end).missing(),))
        first_guard = Change() if kept else is_missing
        if not self._is_fresh:
            await current.check_restorable(path, old)
            if overwrite:
                await current.delete(path)
            elif root:  # what an interrupted delete or restore has left
                await type(current)(self._guarded_store(root)).delete(path)
        if not overwrite:
            for log in await old.logs(path):  # a fork has kept these, and may have edited them
                kept.update(await log.entries_in(self._store))
        keys = [key for key in keys if key not in kept]
        if root is not None and isinstance(old, Jobs):
            await self._write_job(obj, old, root, keys)
        else:
            plan = self._plan(obj, keys)
            await self._write(plan[:1], first_guard)
            for part in (plan[1:-1], plan[1:][-1:]):  # the last commit waits for all others
                await self._write(part, is_missing if root else Change())
        self._done.written += count
        self._done.things_written += 1

    async def _write_job(self, obj: ObjectId, jobs: Jobs, root: bytes, keys: list[bytes]) -> None:
        """Copy a job's rows. Its record and lists are built anew: they depend on the queue's other jobs."""
        other_keys = [key for key in keys if key != root and not jobs.is_list_row(unpack(key))]
        await self._write(self._plan(obj, other_keys), Change((where(root).missing(),)))
        job = await jobs.record(obj.path)
        is_stopped = job.is_under_way and obj in self._to_stop
        if is_stopped:
            job = held_jobs.stopped(self._store, job, self._to_stop[obj], by=STOPPED_BY)
        await commit(self._guarded_store(root), lambda: Jobs(self._store).prepare_restore(obj.path, job))
        self._done.jobs_stopped += is_stopped
        for row in self._saved.rows_of([root]):
            self._writer.count_if_clear(row)

    def _plan(self, obj: ObjectId, keys: Iterable[bytes]) -> Plan:
        """Split an object's rows into commits: in the order of its history, and with the root last."""
        model = self._in_backup.models[obj.kind]
        root = model.root(obj.path)

        def order(row: Row) -> tuple[int, bool, bool]:
            is_listed = self._in_backup.object_of(row.key) is not None and model.is_list_row(unpack(row.key))
            return model.order_of(row), row.key == root, is_listed

        orders = {row.key: order(row) for row in self._saved.rows_of(keys)}
        plan: Plan = []
        # Commits are filled from the end, so that the root shares one with its lists.
        last_first = sorted(orders, key=orders.__getitem__)[::-1]
        for _, same_order_keys in groupby(last_first, lambda key: orders[key][0]):
            for batch in batches(
                self._saved.rows_of(same_order_keys), _COMMIT_KEYS, _COMMIT_BYTES, lambda row: len(row.value)
            ):
                plan.append([row.key for row in batch])
        return plan[::-1]

    async def _written_before(self, obj: ObjectId, plan: Plan) -> set[bytes]:
        """Return an object's keys in the store if an interrupted run of this plan wrote them; else none."""
        model = self._in_store.models[obj.kind]
        present = set(await model.keys_under(model.prefixes(obj.path)))
        written = set[bytes]()
        for keys in plan[:-1]:
            written.update(
                key for key in keys if self._in_store.object_of(key) and not model.is_list_row(unpack(key))
            )
            if written == present:
                break
        else:
            return set()
        if all([await self._writer.client.get(key) is not None for key in plan[-1]]):
            return set()
        for row in self._saved.rows_of(present):
            found = await self._writer.client.get(row.key)
            if found is None or found.value != row.value:
                return set()
        return present

    async def _write(self, plan: Plan, guard: Change) -> None:
        """Send commits in their order, many at a time."""
        changes: list[Change] = []
        size = 0
        for keys in plan:
            rows = [*self._saved.rows_of(keys)]
            changes.append(guard + Change((), tuple(map(self._writer.put_of, rows))))
            for row in rows:
                size += len(row.value)
                self._writer.count_if_clear(row)
            if keys is plan[-1] or len(changes) == KEYS_AT_ONCE or size >= BYTES_AT_ONCE:
                answers = await asyncio.gather(*(send(self._writer.client, each, None) for each in changes))
                if not all(each.succeeded for each in answers):
                    raise ConflictError(_APPEARED)
                changes = []
                size = 0

    def _guarded_store(self, root: bytes) -> Store:
        """Return a store whose writes raise ConflictError once a root exists."""

        async def guarded(change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
            done = await send(self._store, Change((where(root).missing(),)) + change, timeout, otherwise)
            if not done.succeeded and await self._store.get(root) is not None:
                raise ConflictError(_APPEARED)
            return done

        return MiddlewareStore(self._store, guarded)
