"""Finds the jobs and web sessions that have ended after the revision that is restored.

A job that has finished must not run again by itself, and a cookie that was logged out must not work again.
This looks only at keys, so it needs no master key. So it can't tell a session's renewal from a change of its
id, and counts each session whose record has changed as ended.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftstate._util.logs import hiding_logger
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.layout import BackupRecord
from raftstate.admin.backup.pending import PendingChanges
from raftstate.admin.backup.reader import Selection, read_changes_after, read_segments
from raftstate.admin.backup.saved_rows import SavedRows
from raftstate.client import AsyncClient
from raftstate.errors import DataLossError, OutOfRangeError, PermissionDeniedError
from raftstate.models.base.tuples import pack, unpack
from raftstate.models.objects.jobs import Jobs
from raftstate.models.objects.kinds import WebSessions
from raftstate.models.objects.model import ObjectId
from raftstate.models.objects.registry import Objects
from raftstate.models.queue.stored.rows import WAITING

log = hiding_logger(__name__)

JOBS = pack(Jobs.PREFIXES)
SESSIONS = pack(WebSessions.PREFIXES)
STOPPED_BY = "a restore"
GONE = "it is gone since the backup, and may have finished"


def finished_as(status: object) -> str:
    """Return the reason for stopping a job that has ended with this status."""
    return f"it has ended as {status} since the backup"


class Endings:
    """Follows the unfinished jobs and the sessions of saved rows, which are those of `revision`.

    Attributes:
        finished: the jobs that must not go on, each with the reason.
        untracked: the jobs that may have finished, if the target store doesn't have them.
        sessions: the sessions that have ended.
    """

    def __init__(self, saved: SavedRows, objects: Objects, revision: int) -> None:
        self._objects = objects
        self._revision = revision
        self._known_revision = revision
        self._open: dict[bytes, ObjectId] = {}
        """What is not known to have ended or to be deleted, by the key of its record."""
        self._unfinished: set[ObjectId] = set()
        self.finished: dict[ObjectId, str] = {}
        self.untracked: set[ObjectId] = set()
        self.sessions: set[ObjectId] = set()
        for obj in saved.objects():
            if obj.kind == Jobs.KIND and _is_under_way(saved.keys_naming(obj)):
                self._unfinished.add(obj)
            if obj in self._unfinished or obj.kind == WebSessions.KIND:
                root = objects.models[obj.kind].root(obj.path)
                if root is not None and saved.get(root) is not None:
                    self._open[root] = obj

    @property
    def has_open(self) -> bool:
        """Whether there is anything left to follow."""
        return bool(self._open)

    def is_unfinished(self, obj: ObjectId) -> bool:
        """Return whether an object is a job that waits or runs in the saved rows."""
        return obj in self._unfinished

    def read_backup(self, catalog: Catalog) -> None:
        """Follow the later revisions of a location's backups."""
        for chain in catalog.chains() if self._open else ():
            try:
                if chain.base_revision > self._known_revision:
                    segments = read_segments(catalog, Selection(chain, chain.base_revision))
                    self._read_copy(record for segment in segments for record in segment.records)
                    self._known_revision = chain.base_revision
                for last, records in read_changes_after(catalog, chain, self._known_revision):
                    self._read_changes(records)
                    self._known_revision = last
            except DataLossError as error:  # which may be why an earlier revision is restored
                log.warning("%s. So jobs and sessions that have ended there may come back", error.message)

    async def read_history(self, client: AsyncClient, *prefixes: bytes) -> None:
        """Follow the rest of the history of the rows' own store. Raises as a watch."""
        for prefix in prefixes:
            if not any(root.startswith(prefix) for root in self._open):
                continue
            last = (await client.range(prefix=prefix, limit=1, keys_only=True, skip_count=True)).revision
            if last > self._known_revision:
                async with PendingChanges(client, prefix) as pending:
                    await pending.read_after(self._known_revision)
                    while pending.revision < last:
                        await pending.settle()
                        self._read_changes(pending.take(pending.revision))

    async def read_store(self, client: AsyncClient, *, is_origin: bool) -> None:
        """Account for a store that has gone on since the backup. `is_origin`: the backup is of this store."""
        # The store has each session that has not ended.
        self.sessions.update(each for each in self._open.values() if each.kind == WebSessions.KIND)
        try:
            if is_origin:
                await self.read_history(client, JOBS)
                return
        except (OutOfRangeError, PermissionDeniedError) as error:
            log.info("the history doesn't tell which jobs have finished: %s", error.message)
        self.untracked.update(self._unfinished.intersection(self._open.values()))

    def _read_changes(self, records: Iterable[BackupRecord]) -> None:
        for record in records:
            obj = self._open.get(record.key)
            if obj is None:
                self._note_if_finished(record)
            elif obj.kind == WebSessions.KIND:
                self.sessions.add(obj)
            elif not record.version:
                del self._open[record.key]

    def _read_copy(self, records: Iterable[BackupRecord]) -> None:
        """Read a full copy that follows a gap."""
        gone = dict(self._open)
        for record in records:
            obj = gone.get(record.key)
            if obj is None:
                self._note_if_finished(record)
            elif obj.kind == Jobs.KIND or record.mod_revision <= self._revision:
                del gone[record.key]
        for obj in gone.values():
            if obj.kind == Jobs.KIND:
                self.finished.setdefault(obj, GONE)
            else:
                self.sessions.add(obj)

    def _note_if_finished(self, record: BackupRecord) -> None:
        if record.version and record.key.startswith(JOBS) and b"ended" in record.key:
            obj = self._objects.object_of(record.key)
            if obj is not None and obj in self._unfinished and unpack(record.key)[2] == "ended":
                self.finished[obj] = finished_as(unpack(record.key)[3])


def _is_under_way(keys: Iterable[bytes]) -> bool:
    """Return whether the keys of a job show that it has not ended, and is no schedule."""
    lists = (unpack(key)[2:] for key in keys)
    return not any(kind == "ended" or (kind in WAITING and rest[0] == "cron") for kind, *rest in lists)


async def with_parents(jobs: Jobs, reasons: dict[ObjectId, str]) -> dict[ObjectId, str]:
    """Return the jobs to stop, and their parents, which would take that for a failure and undo their work."""
    reasons = dict(reasons)
    waiting = list(reasons)
    while waiting:
        child = waiting.pop()
        path = await jobs.parent(child.path)
        if path is not None and ObjectId(Jobs.KIND, path) not in reasons:
            waiting.append(ObjectId(Jobs.KIND, path))
            reasons[waiting[-1]] = f"its child, {child}, is stopped"
    return reasons
