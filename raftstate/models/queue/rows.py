"""The rows of a queue, and the steps by which a job moves through them.

All keys begin with ("queue", name). A job is a record (see `records`), and stands in exactly one list. So
that row is queue, claim and list at once:

    ("waiting", "cron", due, id)              a schedule, which adds a job each time that it is due
    ("waiting", "later", due, id)             it may run from that time on
    ("waiting", "now", -priority, time, id)   it may run, whatever any clock says
    ("waiting turn", group, turn, id)         it waits for earlier jobs of its group
    ("with", worker, id)                      it runs
    ("ended", status, -deadline, id)          it is done, dead or cancelled; the newest come first

The other rows:

    ("workers", worker)                       a worker is alive; the row ends with its lease
    ("workers", "look")                       is written to tell the workers that a job was taken from one
    ("group", group)                          the turn of the next job; it is there while the group has jobs
    ("of", id, ...)                           what belongs to a job: large data, steps, its log, its progress

No clock decides who owns a job: it belongs to a worker until that worker's row is gone. With times as claims,
jobs ran twice or not at all when clocks differed.
"""

from __future__ import annotations

import asyncio
import time
from datetime import UTC, datetime
from typing import Literal

from msgspec.structs import replace

from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.records import ListRow, Record, Records, id_component, now_ms
from raftstate.models.base.scan import PART_KEYS
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import Element
from raftstate.models.queue import cron
from raftstate.models.queue.failures import Failure
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.operations import Delete, Put

Status = Literal["scheduled", "waiting", "running", "done", "dead", "cancelled"]
ENDED: tuple[Status, ...] = ("done", "dead", "cancelled")

INLINE_BYTES_MAX = 1_000
"""Larger data have a row of their own, because a record is written again at each step."""
_CLEARED_AT_ONCE = 30
"""Jobs that are deleted in one transaction. Each takes three operations, and an etcd allows 120."""


class JobRecord(Record, frozen=True, omit_defaults=True):
    """A job. Times are since 1970."""

    status: Status = "waiting"
    data: bytes | None = None
    """None: they have a row of their own."""
    created_ms: int = 0
    queued_us: int = 0
    """Orders the jobs of one priority."""
    due_ms: int = 0
    """0: at once."""
    priority: int = 0
    group: str | None = None
    turn: int = 0
    """Orders the jobs of a group; 0: it is this job's turn."""
    cron: str | None = None
    zone: str = "UTC"
    tries: int = 0
    worker: int = 0
    """The id of its lease, while the job runs."""
    started_ms: int = 0
    ended_ms: int = 0
    result: bytes = b""
    failure: Failure | None = None
    """That of the last try that has failed."""

    @property
    def is_under_way(self) -> bool:
        """Whether it waits or runs. Only then is it a part of its group."""
        return self.status in ("waiting", "running")

    def ended(self, status: Status, keep_s: float) -> JobRecord:
        """Return the job as it ends now."""
        now = now_ms()
        return replace(self, status=status, worker=0, turn=0, ended_ms=now, until_ms=now + int(keep_s * 1e3))


def _lists(job: JobRecord) -> tuple[ListRow]:
    if job.status == "running":
        return (("with", job.worker),)
    if job.status == "scheduled":
        return (("waiting", "cron", job.due_ms),)
    if job.status != "waiting":
        return (("ended", job.status, -job.until_ms),)
    if job.turn and job.group is not None:
        return (("waiting turn", _group(job.group), job.turn),)
    if job.due_ms:
        return (("waiting", "later", job.due_ms),)
    return (("waiting", "now", -job.priority, job.queued_us),)


def _group(group: str) -> Element:
    return id_component(group, "job", "group")


_last_us = 0


def queued_us() -> int:
    """Return the time in us, later than at the last call: jobs of one process keep their order."""
    global _last_us
    _last_us = max(_last_us + 1, time.time_ns() // 1_000)
    return _last_us


class JobRows(Records[JobRecord]):
    """The rows of one queue. `key`: its name as it appears in keys."""

    def __init__(self, store: Store, key: Element) -> None:
        super().__init__(store, ("queue", key), JobRecord, _lists, what="job", copied=("waiting",))
        self.store = store

    def key_in(self, id: str, *elements: Element) -> bytes:
        """Return the key of a row that belongs to a job."""
        return self.key("of", id_component(id, "job"), *elements)

    def spans_of(self, status: Status) -> list[tuple[bytes, bytes]]:
        """Return the intervals that list the jobs of a status."""
        if status == "waiting":
            return [self.span("waiting", "now"), self.span("waiting", "later"), self.span("waiting turn")]
        if status == "scheduled":
            return [self.span("waiting", "cron")]
        return [self.span("with") if status == "running" else self.kept(status)]

    def unmoved(self, job: JobRecord) -> Compare:
        """Return a compare that holds while a job is as it was read."""
        return where(self.key_of(job.id)).mod_revision == job.revision

    async def commit(self, change: Change, timeout: float | None = None) -> int:
        """Apply a change, and return its revision; 0: it was refused."""
        done = await self.store.txn().when(*change.compares).then(*change.operations).commit(timeout=timeout)
        return done.revision if done.succeeded else 0

    # ---- the steps of a job

    async def prepare(
        self, old: JobRecord | None, new: JobRecord | None, timeout: float | None = None
    ) -> Change:
        """Return the change that makes one state of a job into another, and moves its group on."""
        was, will = (job is not None and job.is_under_way for job in (old, new))
        change = Change()
        if will and not was and new is not None and new.group is not None:
            key = self.key("group", _group(new.group))
            row = await self.store.get(key, timeout=timeout)
            new = replace(new, turn=0 if row is None else int(row.value))
            change = Change((unmoved(key, row),), (Put(key, b"%d" % (new.turn + 1)),))
        elif was and not will and old is not None and old.group is not None and not old.turn:
            change = await self._next_turn(old.group, timeout)
        if old is not None and new is None:
            start, end = self.span("of", id_component(old.id, "job"))
            await self._thin_out(old, end, timeout)
            change += Change((), (Delete(start, range_end=end),))
        return self.change(old, new) + change

    async def _thin_out(self, job: JobRecord, end: bytes, timeout: float | None) -> None:
        """Delete a long log and many steps in batches. The store refuses a transaction with too many."""
        start = self.key_in(job.id, "log")  # the data come before it, and stay to the last
        while True:
            page = await self.store.range(
                start, end, limit=PART_KEYS, keys_only=True, skip_count=True, timeout=timeout
            )
            if not page.more:
                return
            part = Delete(start, range_end=page.kvs[-1].key + b"\x00")
            if not await self.commit(Change((self.unmoved(job),), (part,)), timeout):
                return

    async def _next_turn(self, group: str, timeout: float | None) -> Change:
        """Return the change that lets the next job of a group run, or ends the group."""
        key, span = self.key("group", _group(group)), self.span("waiting turn", _group(group))
        while True:
            # Read the group first: a job that is added after that moves its row.
            row = await self.store.get(key, timeout=timeout)
            behind = await self.store.range(*span, limit=1, skip_count=True, timeout=timeout)
            if not behind.kvs:
                return Change((unmoved(key, row),), (Delete(key),))
            for job in await self.of(behind.kvs, timeout=timeout):
                return self.change(job, replace(job, turn=0))

    async def move(
        self,
        old: JobRecord,
        new: JobRecord | None,
        beside: Change | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Make one state of a job into another. Return False if the job has moved since it was read.

        `beside`: further operations, and compares that fail only if the job has moved.
        """
        while not await self.commit(await self.prepare(old, new, timeout) + (beside or Change()), timeout):
            now = await self.stored(old.id, timeout=timeout)
            if now is None or now.revision != old.revision:
                return False
        return True

    def taken_from_worker(self, job: JobRecord) -> Change:
        """Return the change that tells a job's worker to stop it, if it has one."""
        return Change((), (Put(self.key("workers", "look"), b""),) if job.worker else ())

    async def data_of(self, job: JobRecord, timeout: float | None = None) -> bytes | None:
        """Return a job's data; None: it has been deleted."""
        if job.data is not None:
            return job.data
        row = await self.store.get(self.key_in(job.id, "data"), timeout=timeout)
        return None if row is None else row.value

    async def fire(self, schedule: JobRecord) -> None:
        """Add the job of a schedule that is due, and move the schedule on. Others may do the same at once."""
        assert schedule.cron is not None
        # After both times, so that no clock can repeat a time, and a long break is made up for only once.
        due_ms = cron.next_ms(schedule.cron, schedule.zone, max(schedule.due_ms, now_ms()))
        change = self.change(schedule, replace(schedule, due_ms=due_ms))
        id = f"{schedule.id}@{datetime.fromtimestamp(schedule.due_ms // 1_000, UTC):%Y-%m-%dT%H:%M:%SZ}"
        data = await self.data_of(schedule)
        if data is not None and await self.stored(id) is None:
            job = JobRecord(
                id,
                data=schedule.data,
                created_ms=now_ms(),
                queued_us=queued_us(),
                priority=schedule.priority,
                group=schedule.group,
            )
            change += await self.prepare(None, job) + self.put_data(job, data)
        await self.commit(change)

    def put_data(self, job: JobRecord, data: bytes) -> Change:
        """Return the change that stores a job's data, if they are not in its record."""
        return Change((), () if job.data is not None else (Put(self.key_in(job.id, "data"), data),))

    # ---- ended jobs

    def kept(self, status: Status) -> tuple[bytes, bytes]:
        """Return the interval that lists the ended jobs of a status, except expired ones."""
        return self.span("ended", status)[0], self.key("ended", status, -now_ms())

    async def clear(self, timeout: float | None = None) -> int:
        """Delete the jobs that have expired, and return how many. Leave them to another process that does the
        same.
        """
        cleared = 0
        for status in ENDED:
            start, end, more = self.kept(status)[1], self.span("ended", status)[1], True
            while more:
                page = await self.store.range(
                    start, end, limit=_CLEARED_AT_ONCE, skip_count=True, timeout=timeout
                )
                jobs = await self.of(page.kvs, timeout=timeout)
                change = sum(
                    await asyncio.gather(*(self.prepare(job, None, timeout) for job in jobs)), Change()
                )
                if not jobs or not await self.commit(change, timeout):
                    break
                cleared, more = cleared + len(jobs), page.more
        return cleared

    async def is_empty(self) -> bool:
        """Return whether no job waits or runs. Schedules don't count."""
        # The names of these lists sort so that one read sees all of them at one moment.
        start, end = self.key("waiting", "later"), self.key("workers")
        return not (await self.store.range(start, end, limit=1, keys_only=True, skip_count=True)).kvs
