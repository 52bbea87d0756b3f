"""Brings things back into a running store, each one whole; see `models.things`.

A thing's root is written last, with its lists, so an interrupted restore leaves only rows that the next one
replaces. A thing without a root is written in the order of its history, and the next restore goes on with it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterable, Sequence
from itertools import groupby
from typing import Any

from raftstate.admin.backup.row_writer import BYTES_AT_ONCE, KEYS_AT_ONCE, RowWriter, batches
from raftstate.admin.backup.saved_rows import SavedRows, SavedStore
from raftstate.client import where
from raftstate.errors import ConflictError, DataLossError, InvalidArgumentError, NeededKeyMissingError
from raftstate.models.base.change import Change, commit
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.store import Committed, Row, Store
from raftstate.models.base.tuples import unpack
from raftstate.models.things.jobs import Jobs
from raftstate.models.things.model import Thing, span_of
from raftstate.models.things.things import Things

_THINGS_AT_ONCE = 64
_COMMIT_KEYS, _COMMIT_BYTES = 100, 1 << 20
"""So much fits into a transaction of an etcd."""
_APPEARED = "a program has created it anew during the restore"

Plan = list[list[bytes]]
"""The keys of each commit."""


class ThingRestorer:
    """Restores things.

    Args:
        saved: the rows to restore.
        writer: writes them.
        store: the writer's store, with keys if it is encrypted.
        is_fresh: whether it had no things when the restore began. That saves most reads.
    """

    def __init__(self, saved: SavedRows, writer: RowWriter, store: Store, *, is_fresh: bool) -> None:
        self._saved, self._writer, self._store, self._is_fresh = saved, writer, store, is_fresh
        self._done = writer.done
        self._source = SavedStore(saved, store)
        self._then, self._now = Things(self._source), Things(store)

    async def choose(self, names: Sequence[str], owner: str | None) -> list[Thing]:
        """Return the named things with their child jobs, or those of an owner, or else all."""
        chosen = (
            [] if names else [each for each in self._saved.things() if await self._was_there(each, owner)]
        )
        for thing in map(self._then.named, names):
            if await self._was_there(thing, owner):
                chosen.append(thing)
            else:
                self._done.failed.append(f"{thing}: not found at this revision")
        found = dict.fromkeys(chosen)
        parents = [each for each in found if each.kind == Jobs.KIND] if names else []
        while parents:
            for path in await Jobs(self._source).children(parents.pop().path):
                child = Thing(Jobs.KIND, path)
                if child not in found and await self._was_there(child, None):
                    found[child] = None
                    parents.append(child)
        return [*found]

    async def _was_there(self, thing: Thing, owner: str | None) -> bool:
        model = self._then.models[thing.kind]
        try:
            return await model.exists(thing.path) and (
                owner is None or await model.owner(thing.path) == owner
            )
        except DataLossError:
            return True  # `restore` reports it

    async def restore(self, things: Iterable[Thing]) -> None:
        """Restore things, and note those that can't be."""
        families: dict[Hashable, list[tuple[int, Thing]]] = {}
        for thing in things:
            try:
                family, place = await self._then.models[thing.kind].family(thing.path)
            except DataLossError as error:
                self._fail(thing, error.message)
            else:
                families.setdefault(family or thing, []).append((place, thing))
        waiting, there = iter(families.values()), []

        async def work() -> None:
            for members in waiting:
                for _, thing in sorted(members, key=lambda member: member[0]):
                    try:
                        await self._restore(thing)
                        there.append(thing)
                    except (
                        ConflictError,
                        DataLossError,
                        InvalidArgumentError,
                        NeededKeyMissingError,
                    ) as error:
                        self._fail(thing, error.message)

        workers = [asyncio.create_task(work()) for _ in range(_THINGS_AT_ONCE)]
        try:
            await asyncio.gather(*workers)
        finally:
            for worker in workers:
                worker.cancel()
            await asyncio.wait(workers)
        try:  # also for those that were present: an earlier restore may have been interrupted here
            await self._now.repair_shared(there)
        except DataLossError as error:
            self._done.failed.append(f"the links between things: {error.message}")

    def _fail(self, thing: Thing, reason: str) -> None:
        self._saved.count(self._saved.keys_naming(thing))
        self._done.failed.append(f"{thing}: {reason}")

    async def _restore(self, thing: Thing) -> None:
        then, now, path = self._then.models[thing.kind], self._now.models[thing.kind], thing.path
        keys = [*await then.held_keys(path), *self._saved.keys_naming(thing)]
        count, root, overwrite = self._saved.count(keys), then.root(path), self._writer.overwrite
        kept: set[bytes] = set()
        if not (self._is_fresh or overwrite):
            await now.clear_leftover_root(path, then)
        if not (self._is_fresh or overwrite) and await now.exists(path):
            kept = set() if root else await self._written_before(thing, self._plan(thing, keys))
            if not kept:
                self._done.present += count
                self._done.things_present += 1
                return
        await then.check(path)
        start, end = span_of(then.prefixes(path)[0])
        is_missing = Change((where(root).missing() if root else where(start, range_end=end).missing(),))
        first_guard = Change() if kept else is_missing
        if not self._is_fresh:
            await now.check_restorable(path, then)
            if overwrite:
                await now.delete(path)
            elif root:  # what an interrupted delete or restore has left
                await type(now)(self._while_missing(root)).delete(path)
        if not overwrite:
            for log in await then.logs(path):  # a fork has kept these, and may have edited them
                kept.update(await log.entries_in(self._store))
        keys = [key for key in keys if key not in kept]
        if root is not None and isinstance(then, Jobs):
            # Its record and its lists depend on the other jobs of its queue.
            own = [key for key in keys if key != root and not then.is_list_row(unpack(key))]
            await self._write(self._plan(thing, own), is_missing)
            job = await then.record(path)
            await commit(self._while_missing(root), lambda: Jobs(self._store).prepare_restore(path, job))
            for row in self._saved.rows_of([root]):
                self._writer.count_if_clear(row)
        else:
            plan = self._plan(thing, keys)
            await self._write(plan[:1], first_guard)
            for part in (plan[1:-1], plan[1:][-1:]):  # the last commit waits for all others
                await self._write(part, is_missing if root else Change())
        self._done.written += count
        self._done.things_written += 1

    def _plan(self, thing: Thing, keys: Iterable[bytes]) -> Plan:
        model = self._then.models[thing.kind]
        root = model.root(thing.path)

        def order(row: Row) -> tuple[int, bool, bool]:
            is_listed = self._then.thing_of(row.key) is not None and model.is_list_row(unpack(row.key))
            return model.order_of(row), row.key == root, is_listed

        orders = {row.key: order(row) for row in self._saved.rows_of(keys)}
        plan: Plan = []
        # Commits are filled from the end, so that the root shares one with its lists.
        for _, of_turn in groupby(sorted(orders, key=orders.__getitem__)[::-1], lambda key: orders[key][0]):
            for batch in batches(self._saved.rows_of(of_turn), _COMMIT_KEYS, _COMMIT_BYTES):
                plan.append([row.key for row in batch])
        return plan[::-1]

    async def _written_before(self, thing: Thing, plan: Plan) -> set[bytes]:
        """Return the keys of a thing if it is exactly as the first commits of a plan leave it; else none."""
        model = self._now.models[thing.kind]
        present, written = set(await model.keys_under(model.prefixes(thing.path))), set[bytes]()
        for keys in plan[:-1]:
            written.update(
                key for key in keys if self._now.thing_of(key) and not model.is_list_row(unpack(key))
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
                changes, size = [], 0

    def _while_missing(self, root: bytes) -> Store:
        """Return a store whose writes raise ConflictError once a root exists."""

        async def guarded(change: Change, otherwise: Sequence[Any], timeout: float | None) -> Committed:
            done = await send(self._store, Change((where(root).missing(),)) + change, timeout, otherwise)
            if not done.succeeded and await self._store.get(root) is not None:
                raise ConflictError(_APPEARED)
            return done

        return MiddlewareStore(self._store, guarded)
