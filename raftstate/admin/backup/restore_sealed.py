"""Restores encrypted things without master keys, as far as the keys of their rows show that to be safe.

Only its sealed rows tell which log, content or group a thing has. So a thing stays out if that matters.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftstate.admin.backup.row_writer import RowWriter
from raftstate.admin.backup.saved_rows import SavedRows
from raftstate.models.base.names import as_async, map_in_batches
from raftstate.models.base.tuples import pack, unpack
from raftstate.models.queue.stored.rows import RUNNING
from raftstate.models.things.model import Names, Thing
from raftstate.models.things.things import PLACES, Things

NEEDS_KEYS = "takes the master keys; set RAFTSTATE_KEYS or RAFTSTATE_KEYS_FILE"
_WITH_LOGS = ("conversation", "agent", "workflow events", "claude transcript")


class SealedRestorer:
    """Restores the wanted rows. A thing has *changed* if the store has a row of it that was not saved so."""

    def __init__(self, saved: SavedRows, writer: RowWriter) -> None:
        self._saved, self._writer, self._things = saved, writer, Things(writer.client)
        self._present: set[bytes] = set()
        self._changed: set[Thing] = set()
        self._changed_shared: set[Names] = set()
        self._shared: dict[Names, list[bytes]] = {}
        """The saved rows that name no thing, by `_unit_of`."""

    async def restore(self, prefix: bytes) -> None:
        """Restore, and note the things that can't be."""
        await self._compare()
        await self._writer.write_each(self._saved.standing_alone())
        if prefix or self._changed or self._changed_shared:
            keys = self._safe_keys()
            self._saved.count(keys)
            for row in self._saved.uncounted():
                if row.key in self._present or self._things.thing_of(row.key) in self._changed:
                    self._writer.done.present += 1
                else:
                    self._writer.done.not_needed += 1
        else:
            keys = [row.key for row in self._saved.uncounted()]
        await self._write(keys)
        for kind in {thing.kind for thing in self._saved.things()}:
            await self._things.models[kind].repair_shared(())

    async def _compare(self) -> None:
        for key in self._saved.shared_keys():
            self._shared.setdefault(_unit_of(key), []).append(key)
        for place in PLACES:
            async for row in self._writer.client.scan(prefix=pack((place,))):
                self._present.add(row.key)
                earlier, thing = self._saved.get(row.key), self._things.thing_of(row.key)
                if earlier is not None and earlier.value == row.value:
                    continue
                if thing is not None:
                    self._changed.add(thing)
                elif not self._things.stands_alone(row.key):
                    self._changed_shared.add(_unit_of(row.key))

    def _safe_keys(self) -> list[bytes]:
        returning: dict[Thing, list[bytes]] = {}
        for thing in self._saved.things():
            keys, root = self._saved.keys_naming(thing), self._things.models[thing.kind].root(thing.path)
            if root is not None and root not in keys:
                continue  # left over from a delete
            if thing not in self._changed and self._missing(keys) and root not in self._present:
                returning[thing] = self._missing(keys)
            elif self._writer.overwrite and self._may_differ(thing, keys):
                self._leave_out(thing)
            elif root is None or root in self._present:
                self._writer.done.things_present += 1
            else:
                self._leave_out(thing)
        shared = [*self._logs(returning), *self._contents(returning), *self._groups(returning)]
        self._writer.done.things_written += len(returning)
        return shared + [key for keys in returning.values() for key in keys]

    def _may_differ(self, thing: Thing, keys: list[bytes]) -> bool:
        if thing in self._changed or self._missing(keys):
            return True
        # An edit may change nothing but an entry of a log.
        edited = (unit[0] == "log" and unit in self._shared for unit in self._changed_shared)
        return any(map(_is_head, keys)) and any(edited)

    def _logs(self, returning: dict[Thing, list[bytes]]) -> list[bytes]:
        """Return the rows of the missing logs if all of them come back. Else leave out things with logs."""
        heads = [thing for thing, keys in returning.items() for key in keys if _is_head(key)]
        rows, count, is_safe = [], 0, True
        for unit, keys in self._shared.items():
            readers = [key for key in keys if unit[0] == "log" and unpack(key)[2:3] == ("reads",)]
            missing = self._missing(readers)
            if missing:
                rows += self._missing(keys)
                count += len(missing)
                is_safe &= missing == readers and unit not in self._changed_shared  # no relative lives
        return self._all_or_none(returning, heads, rows, is_safe=is_safe and count == len(heads))

    def _contents(self, returning: dict[Thing, list[bytes]]) -> list[bytes]:
        """Like `_logs`, for files. An empty file has no content, and a note may be that of a delete."""
        files = [thing for thing in returning if thing.kind == "file"]
        units = [unit for unit, keys in self._shared.items() if unit[0] == "file" and self._missing(keys)]
        rows = [key for unit in units for key in self._missing(self._shared[unit])]
        is_in_use = any(pack(("file", "note", *unit[1:])) in self._present for unit in self._shared)
        is_safe = len(units) <= len(files) and not is_in_use and self._changed_shared.isdisjoint(units)
        return self._all_or_none(returning, files, rows, is_safe=is_safe)

    def _groups(self, returning: dict[Thing, list[bytes]]) -> list[bytes]:
        """Like `_logs`, for the groups of each queue. Also leave out jobs that would wait in vain."""
        moved_queues = {
            each.path[0] for each in self._changed if each.kind == "job" and self._saved.keys_naming(each)
        }
        under_way: dict[object, list[Thing]] = {}
        stuck = []
        for job in (each for each in returning if each.kind == "job"):
            names = [unpack(key) for key in self._saved.keys_naming(job)]
            if any(each[2] == "ended" for each in names):
                continue
            under_way.setdefault(job.path[0], []).append(job)
            workers = {pack((*each[:2], "workers", each[3])) for each in names if each[2] in RUNNING}
            if workers & self._present or (moved_queues and any("step child" in each[4:] for each in names)):
                stuck.append(job)
        rows = self._all_or_none(returning, stuck, [], is_safe=False)
        for queue, jobs in under_way.items():
            units = [unit for unit in self._shared if unit[:2] == ("queue", queue)]
            if units:
                left = [job for job in jobs if job in returning]
                is_safe = (
                    left == jobs and queue not in moved_queues and self._changed_shared.isdisjoint(units)
                )
                rows += self._all_or_none(returning, left, self._missing(map(pack, units)), is_safe=is_safe)
        return rows

    def _all_or_none(
        self, returning: dict[Thing, list[bytes]], things: list[Thing], rows: list[bytes], *, is_safe: bool
    ) -> list[bytes]:
        if things and is_safe:
            return rows
        for thing in dict.fromkeys(things):
            del returning[thing]
            self._leave_out(thing)
        return []

    def _leave_out(self, thing: Thing) -> None:
        self._saved.count(self._saved.keys_naming(thing))
        self._writer.done.failed.append(f"{thing}: the store has changed, so this {NEEDS_KEYS}")

    def _missing(self, keys: Iterable[bytes]) -> list[bytes]:
        return [key for key in keys if key not in self._present]

    async def _write(self, keys: list[bytes]) -> None:
        """Write rows in the order of their history, and then each root in one commit with its lists."""
        turns: list[tuple[int, bytes]] = []
        last: dict[bytes, list[bytes]] = {}
        for row in self._saved.rows_of(keys):
            thing = self._things.thing_of(row.key)
            # The keys of logs don't tell which of them hold a workflow's events.
            model = self._things.models["workflow" if thing is None else thing.kind]
            root = None if thing is None else model.root(thing.path)
            # Readers drop a list row that lacks its record. Memories have too many for one commit.
            is_last = row.key == root or (model.is_list_row(unpack(row.key)) and model.KIND != "memory")
            if root is not None and root not in self._present and is_last:
                last.setdefault(root, []).append(row.key)
            else:
                turns.append((model.order_of(row), row.key))
        await self._writer.write_each(self._saved.rows_of(key for _, key in sorted(turns)))

        async def finish(root: bytes) -> None:
            await self._writer.write_together([*self._saved.rows_of(last[root])], root)

        async for _ in map_in_batches(as_async(last), finish):
            pass


def _is_head(key: bytes) -> bool:
    names = unpack(key)
    return names[0] in _WITH_LOGS and names[-1] == "head"


def _unit_of(key: bytes) -> Names:
    """Return a name for the shared rows that go together: a family of logs, a content, or a group."""
    names = unpack(key)
    return names[:2] if names[0] == "log" else ("file", *names[2:3]) if names[0] == "file" else names
