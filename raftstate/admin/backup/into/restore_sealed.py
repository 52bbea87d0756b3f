"""Restores encrypted objects, such as jobs and conversations, into a running store without the master keys.

Some rows don't name their object in their key: logs, the contents of files, and the groups of queues. These
"shared" rows are linked to an object only by encrypted values, which can't be read here. So an object is
restored only if the rows' keys alone show that this is safe. Otherwise it is reported as failed.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftstate.admin.backup.endings import Endings
from raftstate.admin.backup.into.row_writer import RowWriter
from raftstate.admin.backup.saved_rows import SavedRows
from raftstate.models.base.names import as_async, map_in_batches
from raftstate.models.base.tuples import Element, pack, unpack
from raftstate.models.objects.model import Names, ObjectId
from raftstate.models.objects.registry import PREFIXES, Objects
from raftstate.models.queue.stored.rows import RUNNING
from raftstate.models.queue.stored.wait_keys import StepRow

NEEDS_KEYS = "takes the master keys; set RAFTSTATE_KEYS or RAFTSTATE_KEYS_FILE"
_WITH_LOGS = ("conversation", "agent", "workflow events", "claude transcript")


class SealedRestorer:
    """Restores the wanted rows. An object has changed if one of its rows differs from the backup."""

    def __init__(self, saved: SavedRows, writer: RowWriter, endings: Endings) -> None:
        self._saved = saved
        self._writer = writer
        self._may_have_finished = {*endings.finished, *endings.untracked}
        """Stopping these jobs takes the master keys."""
        self._objects = Objects(writer.client)
        self._present: set[bytes] = set()
        """The keys of all rows of models in the store."""
        self._changed: set[ObjectId] = set()
        self._shared: dict[Names, list[bytes]] = {}
        """The keys of the backup's shared rows, by their unit; see `_unit_of`."""
        self._changed_shared: set[Names] = set()
        """The units in which a row of the store differs from the backup."""

    async def restore(self, prefix: bytes) -> None:
        """Restore the rows, and report the objects that can't be restored."""
        await self._compare_with_store()
        await self._writer.write_each(self._saved.standalone_rows())
        if prefix or self._changed or self._changed_shared or self._may_have_finished:
            keys = self._safe_keys()
            self._saved.mark_handled(keys)
            for row in self._saved.unhandled_rows():
                if row.key in self._present or self._objects.object_of(row.key) in self._changed:
                    self._writer.done.present += 1
                else:
                    self._writer.done.not_needed += 1
        else:
            keys = [row.key for row in self._saved.unhandled_rows()]
        await self._write(keys)
        for kind in {obj.kind for obj in self._saved.objects()}:
            await self._objects.models[kind].repair_shared(())

    async def _compare_with_store(self) -> None:
        for key in self._saved.shared_keys():
            self._shared.setdefault(_unit_of(key), []).append(key)
        for prefix in PREFIXES:
            async for row in self._writer.client.scan(prefix=pack((prefix,))):
                self._present.add(row.key)
                saved_row = self._saved.get(row.key)
                obj = self._objects.object_of(row.key)
                if saved_row is not None and saved_row.value == row.value:
                    continue
                if obj is not None:
                    self._changed.add(obj)
                elif not self._objects.stands_alone(row.key):
                    self._changed_shared.add(_unit_of(row.key))

    def _safe_keys(self) -> list[bytes]:
        """Return the keys of the rows that can be restored into a store that has changed."""
        to_restore: dict[ObjectId, list[bytes]] = {}
        for obj in self._saved.objects():
            keys = self._saved.keys_naming(obj)
            root = self._objects.models[obj.kind].root(obj.path)
            if root is not None and root not in keys:
                continue  # left over from a delete
            if obj not in self._changed and self._absent(keys) and root not in self._present:
                to_restore[obj] = self._absent(keys)
            elif self._writer.overwrite and self._may_differ(obj, keys):
                self._leave_out(obj)
            elif root is None or root in self._present:
                self._writer.done.things_present += 1
            else:
                self._leave_out(obj)
        shared = [*self._log_keys(to_restore), *self._content_keys(to_restore), *self._group_keys(to_restore)]
        self._writer.done.things_written += len(to_restore)
        return shared + [key for keys in to_restore.values() for key in keys]

    def _may_differ(self, obj: ObjectId, keys: list[bytes]) -> bool:
        if obj in self._changed or self._absent(keys):
            return True
        # An edit may change nothing but an entry of a log.
        return any(map(_is_head, keys)) and not self._changed_shared.isdisjoint(self._units("log"))

    def _units(self, *prefix: Element) -> list[Names]:
        """Return the backup's units of shared rows whose names begin with a prefix."""
        return [unit for unit in self._shared if unit[: len(prefix)] == prefix]

    def _log_keys(self, to_restore: dict[ObjectId, list[bytes]]) -> list[bytes]:
        """Return the keys of the missing logs' rows, if every missing log belongs to an object being
        restored.

        If that is not certain, remove all objects with logs from `to_restore`, and report them as failed.
        """
        heads = [obj for obj, keys in to_restore.items() for key in keys if _is_head(key)]
        rows = []
        count = 0
        is_safe = True
        for unit in self._units("log"):
            keys = self._shared[unit]
            readers = [key for key in keys if unpack(key)[2:3] == ("reads",)]  # one row for each log
            missing = self._absent(readers)
            if missing:
                rows += self._absent(keys)
                count += len(missing)
                # Safe only if no log of its family is in the store.
                is_safe &= missing == readers and unit not in self._changed_shared
        return self._all_or_none(to_restore, heads, rows, is_safe=is_safe and count == len(heads))

    def _content_keys(self, to_restore: dict[ObjectId, list[bytes]]) -> list[bytes]:
        """Like `_log_keys`, for files. An empty file has no content, and a note may be that of a delete."""
        files = [obj for obj in to_restore if obj.kind == "file"]
        units = [unit for unit in self._units("file") if self._absent(self._shared[unit])]
        rows = [key for unit in units for key in self._absent(self._shared[unit])]
        is_in_use = any(pack(("file", "note", *unit[1:])) in self._present for unit in self._shared)
        is_safe = len(units) <= len(files) and not is_in_use and self._changed_shared.isdisjoint(units)
        return self._all_or_none(to_restore, files, rows, is_safe=is_safe)

    def _group_keys(self, to_restore: dict[ObjectId, list[bytes]]) -> list[bytes]:
        """Like `_log_keys`, for the groups of each queue. Also leave out jobs that would wait for ever,
        or run again.
        """
        changed_queues = {
            each.path[0] for each in self._changed if each.kind == "job" and self._saved.keys_naming(each)
        }
        unfinished: dict[Element, list[ObjectId]] = {}
        stuck = []
        for job in (each for each in to_restore if each.kind == "job"):
            # Each key is ("queue", queue, kind, ...); see `models.queue.stored.rows`.
            queue = job.path[0]
            tails = [unpack(key)[2:] for key in self._saved.keys_naming(job)]
            if any(kind == "ended" for kind, *_ in tails):
                continue
            unfinished.setdefault(queue, []).append(job)
            workers = [rest[0] for kind, *rest in tails if kind in RUNNING]
            has_live_worker = any(pack(("queue", queue, "workers", id)) in self._present for id in workers)
            has_children = any(StepRow.CHILD in tail[2:] for tail in tails)
            may_lose_child = has_children and bool(changed_queues or self._may_have_finished)
            if has_live_worker or may_lose_child or job in self._may_have_finished:
                stuck.append(job)
        rows = self._all_or_none(to_restore, stuck, [], is_safe=False)
        for queue, jobs in unfinished.items():
            units = self._units("queue", queue)
            if units:
                kept = [job for job in jobs if job in to_restore]
                is_unchanged = queue not in changed_queues and self._changed_shared.isdisjoint(units)
                keys = self._absent(map(pack, units))
                rows += self._all_or_none(to_restore, kept, keys, is_safe=is_unchanged and kept == jobs)
        return rows

    def _all_or_none(
        self,
        to_restore: dict[ObjectId, list[bytes]],
        objects: list[ObjectId],
        rows: list[bytes],
        *,
        is_safe: bool,
    ) -> list[bytes]:
        """Return the shared rows if that is safe. Otherwise leave out the objects that may need them."""
        if objects and is_safe:
            return rows
        for obj in dict.fromkeys(objects):
            del to_restore[obj]
            self._leave_out(obj)
        return []

    def _leave_out(self, obj: ObjectId) -> None:
        self._saved.mark_handled(self._saved.keys_naming(obj))
        self._writer.done.failed.append(f"{obj}: the store has changed, so this {NEEDS_KEYS}")

    def _absent(self, keys: Iterable[bytes]) -> list[bytes]:
        return [key for key in keys if key not in self._present]

    async def _write(self, keys: list[bytes]) -> None:
        """Write rows in their original order. An object's root, the row that makes it visible, comes last, in
        one commit with the object's list rows.
        """
        ordered: list[tuple[int, bytes]] = []
        final_keys: dict[bytes, list[bytes]] = {}
        for row in self._saved.rows_of(keys):
            obj = self._objects.object_of(row.key)
            # The keys of logs don't show which of them hold a workflow's events.
            model = self._objects.models["workflow" if obj is None else obj.kind]
            root = None if obj is None else model.root(obj.path)
            # Readers drop a list row that lacks its record. Memories have too many for one commit.
            is_last = row.key == root or (model.is_list_row(unpack(row.key)) and model.KIND != "memory")
            if root is not None and root not in self._present and is_last:
                final_keys.setdefault(root, []).append(row.key)
            else:
                ordered.append((model.order_of(row), row.key))
        await self._writer.write_each(self._saved.rows_of(key for _, key in sorted(ordered)))

        async def finish(root: bytes) -> None:
            await self._writer.write_together([*self._saved.rows_of(final_keys[root])], root)

        async for _ in map_in_batches(as_async(final_keys), finish):
            pass


def _is_head(key: bytes) -> bool:
    """Return whether a key is that of the head of an object's log."""
    names = unpack(key)
    return names[0] in _WITH_LOGS and names[-1] == "head"


def _unit_of(key: bytes) -> Names:
    """Return the *unit* of a shared row: a name for the rows that must be restored together.

    A unit is a log with its forks, the content of a file, or a group of jobs.
    """
    names = unpack(key)
    if names[0] == "log":
        return names[:2]
    return ("file", *names[2:3]) if names[0] == "file" else names
