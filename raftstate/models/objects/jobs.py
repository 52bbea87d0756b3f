"""Describes jobs to the tools that work on all models; see `model`.

`queue.stored.rows` has their layout. Unlike most objects, a job is tied to others by its group and its
parent.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from functools import partial
from typing import Self, cast

from msgspec.structs import replace

from raftstate.errors import ConflictError, DataLossError, InvalidArgumentError
from raftstate.models.base.change import Change, commit, commit_all, unmoved
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.records import Records, id_component
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Timeout
from raftstate.models.base.tuples import Element, unpack
from raftstate.models.objects.model import Names, RecordModel
from raftstate.models.queue.all_queues import clear_queues, queues
from raftstate.models.queue.stored.labels import label_index_rows
from raftstate.models.queue.stored.parents import children_by_end, link_in, notify_parent
from raftstate.models.queue.stored.record import JobRecord, group_component, owner_hash
from raftstate.models.queue.stored.rows import BY_KEY, RUNNING, WAITING, JobRows
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.models.queue.stored.wait_record import JobLink, Parent
from raftstate.protocol.operations import Delete, Put

_OTHER_LISTS = "waiting turn", "ended", *BY_KEY, "slot", "warned"
_LISTS_BY_AGE = "owner", "parked", "parked on", "label", "added", "newest"
_NO_WORKER = -1
"""No lease has this id, so workers treat the job as that of a dead worker."""


class Jobs(RecordModel):
    """Jobs and schedules. A path is the queue and the id."""

    KIND = "job"
    PREFIXES = ("queue",)
    LISTS = (*WAITING, *RUNNING, *_OTHER_LISTS, *_LISTS_BY_AGE)
    EXPIRING = {"jobs": clear_queues}
    NAMES_OWNERS = True

    def records(self, path: Names) -> JobRows:
        return JobRows(self.store, path[0])

    def path_of(self, names: Names) -> Names | None:
        match names:
            case (_, queue, "record" | "of", id, *_):
                return queue, id
            case (_, _, "group", _):  # the jobs of a group share this row
                return ()
            case (_, queue, kind, *_, id) if kind in self.LISTS:
                return queue, id
        return None

    def path_named(self, name: str) -> Names:
        queue, *id = re.split(r"(?<!\\):", name, maxsplit=1)
        if not queue or not any(id):
            raise InvalidArgumentError(f"name a job as job:QUEUE:ID, not job:{name}")
        return _path(queue.replace("\\:", ":"), id[0])

    def is_list_row(self, names: Names) -> bool:
        return names[2] in self.LISTS

    def prefixes(self, path: Names) -> list[Names]:
        return [("queue", path[0], kind, path[1]) for kind in ("record", "of")]

    def order_of(self, row: Row) -> int:
        return row.create_revision

    async def check(self, path: Names) -> None:
        if await self.records(path).data_of(await self.record(path)) is None:
            raise DataLossError("its data are missing")

    async def lists(self, path: Names) -> list[Put]:
        job = await self.record(path)
        if job is None:
            return []
        rows = self.records(path)
        puts = Records.change(rows, None, job).operations  # as it is stored, not as it would be written
        return [
            *(each for each in puts if self.is_list_row(unpack(each.key))),
            *await label_index_rows(rows, job),
        ]

    async def family(self, path: Names) -> tuple[Names, int]:
        job = await self.record(path)
        is_in_group = job.group is not None and job.is_under_way
        return (("group", path[0], job.group), job.turn) if is_in_group else ((), 0)

    async def check_restorable(self, path: Names, earlier: Self) -> None:
        try:
            await self.records(path).prepare(None, await earlier.record(path))
        except InvalidArgumentError as error:
            raise ConflictError(
                "its group now has jobs of another owner; try again when they have ended"
            ) from error

    async def children(self, path: Names) -> list[Names]:
        """Return the jobs that a job has started."""
        job = await self.record(path)
        if job is None:
            return []
        links = [link_in(row) async for row in scan(self.store, *self.records(path).keys_of(job).children)]
        return [_path(link.queue, link.id) for link in links]

    async def parent(self, path: Names) -> Names | None:
        """Return the job that has started a job, if there is one."""
        job = await self.record(path)
        return None if job is None or job.parent is None else _path(job.parent.queue, job.parent.id)

    async def prepare_restore(self, path: Names, job: JobRecord) -> Change:
        """Return the change that puts an earlier record of a missing job back, at the end of its group.

        Raises InvalidArgumentError if the group now has another owner.
        """
        rows = self.records(path)
        if job.status == "running":  # its worker may be alive, but no longer runs it
            job = replace(job, worker=_NO_WORKER)
            if job.group is not None:
                key = rows.key("group", group_component(job.group))
                group = await self.store.get(key)
                if group is not None:  # another job has the group's turn by now, so this one must wait
                    job = replace(job.with_outcome("lost"), status="waiting", worker=0)
                return Change((unmoved(key, group),)) + await _prepare_add(rows, job)
        return await _prepare_add(rows, job)

    async def forget(self, owner: str, timeout: Timeout) -> int:
        count = 0
        async for name in queues(self.store, timeout):
            rows = JobRows(self.store, name)
            span = rows.span("owner", owner_hash(self.store, owner))
            async for listed in rows.listed(*span, timeout=timeout):
                while (job := await rows.stored(listed.id, timeout=timeout)) and job.owner == owner:
                    if await rows.move(job, None, rows.taken_from_worker(job), timeout):
                        count += not job.is_expired(self.store)
        return count

    async def delete(self, path: Names) -> None:
        """Delete a job, and let its group move on.

        This doesn't notify its parent, because the job may be restored next. Otherwise `repair_shared` does.
        """
        rows = self.records(path)
        while (job := await self.record(path)) is not None:
            await rows.move(replace(job, parent=None), None, rows.taken_from_worker(job))
        await super().delete(path)

    async def repair_lists(self, path: Names, listed: Collection[bytes]) -> None:
        await super().repair_lists(path, listed)
        # A list row with a value holds a copy of the record, and must have the record's revision. The repair
        # also migrates the job.
        await self.records(path).repair([each.key for each in await self.lists(path) if each.value])

    async def repair_shared(self, paths: Collection[Names]) -> None:
        """Deliver the outcomes of children that have ended or are gone, or their parents would wait for ever.

        The parents among these jobs collect their outcomes first, in the order in which the children ended.
        Then the children among them report to their own parents, unless those have the outcome by now.
        """
        links = await gather_in_batches(self._collect_outcomes, list(paths))
        prepares = [partial(self._prepare_outcome, *each) for each in links if each is not None]
        await gather_in_batches(partial(commit, self.store), prepares)

    async def _collect_outcomes(self, path: Names) -> tuple[Parent, JobLink] | None:
        """Give a job the outcomes of its children. Return its own parent, and that one's link to it."""
        job = await self.record(path)
        rows = self.records(path)
        if job is None:
            return None
        if job.status != "done":
            for link in await children_by_end(rows, job):
                parent = Parent(cast(str, path[0]), job.id, job.generation, link.name)
                await commit(self.store, partial(self._prepare_outcome, parent, link))
        if job.parent is None:
            return None
        return job.parent, JobLink(cast(str, path[0]), job.id, job.parent.name)

    async def _prepare_outcome(self, parent: Parent, link: JobLink) -> Change:
        """Return the change that gives a parent its child's outcome; empty if it has it, or must still wait.

        The child may be gone. An empty `JobRecord` with its id then stands in for it.
        """
        rows = JobRows(self.store, link.queue)
        child = await rows.stored(link.id)
        child_unchanged = Change((rows.unmoved(child or JobRecord(link.id)),))
        if child is not None and child.parent != parent:
            child = None  # the child is gone, and another job has its id
        key = rows.of_queue(parent.queue).keys_of(parent).named(StepRow.CHILD_OUTCOME, link.name)
        if (child is not None and child.is_under_way) or await self.store.get(key) is not None:
            return Change()
        notification = await notify_parent(rows, JobRecord(link.id, parent=parent), child, None)
        return child_unchanged + Change((unmoved(key, None),)) + notification

    async def repair_groups(self, queue: Element) -> None:
        """Repair each group of a queue: fix its row, and unblock its first job. No worker may be running."""
        rows = JobRows(self.store, queue)
        groups: dict[Element, list[JobRecord]] = {}
        async for row in scan(self.store, *rows.span("record")):
            job = rows.decode(row.value, row.mod_revision)
            if job.group is not None and job.is_under_way:
                groups.setdefault(group_component(job.group), []).append(job)
        stored = {unpack(row.key)[-1]: row async for row in scan(self.store, *rows.span("group"))}
        changes = [Change((), (Delete(row.key),)) for name, row in stored.items() if name not in groups]
        for name, jobs in groups.items():
            first = min(jobs, key=lambda job: job.turn)
            last_turn = max(job.turn for job in jobs)
            if first.turn:
                changes.append(rows.change(first, replace(first, turn=0)))
            # A group's row holds the next turn, and then the hash of the group's owner.
            if name not in stored or int(stored[name].value.split()[0]) <= last_turn:
                value = f"{last_turn + 1} {first.owner_hash.hex()}".strip().encode()
                changes.append(Change((), (Put(rows.key("group", name), value, owner=first.sealed_for),)))
        await commit_all(self.store, changes, at_once=1)


async def _prepare_add(rows: JobRows, job: JobRecord) -> Change:
    labels = Change((), tuple(await label_index_rows(rows, job)))
    return await rows.prepare(None, job) + labels + rows.taken_from_worker(job)


def _path(queue: str, id: str) -> Names:
    return queue, id_component(id, "job")
