"""The changes that a new cluster gets on top of an earlier revision, so that what has ended stays so.

No node runs yet. So the models read the saved rows, and write to a scratch store, which seals their values.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import closing
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from raftstate._connect import connect_async
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.endings import JOBS, SESSIONS, STOPPED_BY, Endings, with_parents
from raftstate.admin.backup.into.restore_sealed import NEEDS_KEYS
from raftstate.admin.backup.layout import BackupRecord
from raftstate.admin.backup.reader import Selection, read_segments
from raftstate.admin.backup.saved_rows import SavedRows, SavedStore
from raftstate.admin.plural import counted
from raftstate.client import AsyncClient
from raftstate.errors import FailedPreconditionError
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.store import Committed, Timeout, load_keys
from raftstate.models.objects import held_jobs
from raftstate.models.objects.jobs import Jobs
from raftstate.models.objects.model import ObjectId
from raftstate.models.objects.registry import Objects
from raftstate.protocol import wrapped_keys
from raftstate.protocol.limits import prefix_interval
from raftstate.protocol.operations import Put

_TIMEOUT_S = 60


class Amendments(NamedTuple):
    """The changes, the number of jobs that they stop, and the number of sessions that they delete."""

    records: Sequence[BackupRecord] = ()
    jobs: int = 0
    sessions: int = 0


def amendments_of(catalog: Catalog, selection: Selection) -> Amendments:
    """Return the changes for a selection. Raises `FailedPreconditionError` if they take the master keys."""
    if all(chain.last <= selection.revision for chain in catalog.chains()):
        return Amendments()
    with TemporaryDirectory(prefix="raftstate-restore-") as folder:
        url = f"sqlite:///{folder}/scratch.db"
        objects = Objects(connect_async(url, keys=False))  # it is never opened
        with closing(SavedRows(objects, b"")) as saved:
            for segment in read_segments(catalog, selection):
                for record in segment.records:
                    if record.key.startswith((JOBS, SESSIONS, wrapped_keys.PREFIX)):
                        saved.apply(record)
            for record in () if selection.keys is None else selection.keys.records:
                saved.apply(record)
            endings = Endings(saved, objects, selection.revision)
            endings.read_backup(catalog)
            changes = _Changes(saved, selection.revision + 1)
            for session in endings.sessions:
                changes.delete(saved.keys_naming(session))
            jobs = asyncio.run(_stop_jobs(url, saved, endings.finished, changes)) if endings.finished else 0
            return Amendments(changes.records, jobs, len(endings.sessions))


class _Changes:
    """Applies changes to the saved rows, all at one revision, and collects them."""

    def __init__(self, saved: SavedRows, revision: int) -> None:
        self._saved = saved
        self._revision = revision
        self.records: list[BackupRecord] = []

    def put(self, key: bytes, value: bytes) -> None:
        old = self._saved.get(key)
        created = self._revision if old is None else old.create_revision
        self._add(BackupRecord(key, value, created, self._revision, 1 if created == self._revision else 2))

    def delete(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            self._add(BackupRecord(key, b"", 0, self._revision, 0))

    def _add(self, record: BackupRecord) -> None:
        self._saved.apply(record)
        self.records.append(record)


async def _stop_jobs(url: str, saved: SavedRows, finished: dict[ObjectId, str], changes: _Changes) -> int:
    """Make jobs dead, with their parents. Return how many."""
    key_rows = [
        (row.key, row.value) for row in saved.page(*prefix_interval(wrapped_keys.PREFIX), -1, keys_only=False)
    ]
    if saved.key_ids() and not key_rows:
        return 0  # without the key file, no worker can read the jobs
    async with connect_async(url, timeout=_TIMEOUT_S, keys=False) as raw:
        await raw.put_many(key_rows)
        async with connect_async(url, timeout=_TIMEOUT_S, keys=None if key_rows else False) as scratch:
            if key_rows and scratch.encryption is None:
                raise FailedPreconditionError(
                    f"nothing was restored: {counted(len(finished), 'job')} would run again, and stopping"
                    f" them {NEEDS_KEYS}"
                )
            await load_keys(scratch, None)
            jobs = Jobs(_writable(saved, scratch, raw, changes))
            count = 0
            for obj, why in (await with_parents(jobs, finished)).items():
                job = await jobs.record(obj.path)
                if job is not None and job.is_under_way:
                    await held_jobs.hold(jobs.records(obj.path), job, why, by=STOPPED_BY)
                    count += 1
            return count


def _writable(saved: SavedRows, scratch: AsyncClient, raw: AsyncClient, changes: _Changes) -> MiddlewareStore:
    """Return a store of the saved rows. It has one writer, so it needs no compares."""

    async def commit(change: Change, _otherwise: Sequence[Any], timeout: Timeout) -> Committed:
        done = await send(scratch, Change((), change.operations), timeout)
        for each in change.operations:
            if isinstance(each, Put):
                sealed = await raw.get(each.key)
                assert sealed is not None
                changes.put(each.key, sealed.value)
            elif each.range_end:
                rows = saved.page(each.key, each.range_end, -1, keys_only=True)
                changes.delete([row.key for row in rows])
            else:
                changes.delete([each.key])
        return done

    return MiddlewareStore(SavedStore(saved, scratch), commit)
