"""The key layout of a queue, and the transactions that move a job from one state to the next.

All keys begin with ("queue", name). A job has a record (see `base.records`), and a row in one of the lists
below. That row serves as queue entry, claim and index at once:

    ("waiting", "cron", due, id)              a schedule, which adds a job each time that it is due
    ("waiting", "later", due, id)             it may run from that time on
    ("waiting", "now", -priority, time, id)   it may run, whatever any clock says
    ("waiting turn", group, turn, id)         it waits for earlier jobs of its group
    ("with", worker, id)                      it runs
    ("ended", status, -deadline, id)          it is done, dead or cancelled; the newest come first

A job can be in further lists:

    ("by key", key, -priority, time, id)      it may run, and keys take turns; see `by_key`
    ("slot", key, number, id)                 it runs under a limit; see `limits`
    ("owner", owner, time, id)                it has an owner
    ("parked", kind, time, id)                its function waits; it is a delayed job, too
    ("parked on", topic, time, id)            it waits for a message of this topic
    ("warned", -deadline, id)                 some of its steps, or of an earlier round's, may not have been
                                              undone. Such a row may be stale, so readers check the record

The `time` in the lists of owners, waits and labels is `created_ms`. A job that may have been added later has
its true time in one row for the whole queue, and in one for its owner; see `by_age`.

    ("added", owner, time, true time, id)     it may be a child or a scheduled run

The other rows:

    ("workers", worker)                       a worker is alive; the row ends with its lease
    ("workers", "look")                       is written to tell the workers that a job was taken from one.
                                              Only the write counts, so it may be deleted at any time
    ("workers", "limits")                     the limits, if the queue has had any
    ("keep", worker)                          how long a worker keeps ended jobs; see `retention`
    ("starts", key)                           the recent starts under a rate
    ("group", group)                          the turn of the next job, and the owner of the group's jobs
    ("of", id, ...)                           a job's large data, log and progress; see `wait_keys`, `stream`
    ("label", ...)                            see `labels`
    ("newest", ...)                           see `newest`

All rows of a job and of its group are encrypted under its owner's key, so `forget` removes them together.

No clock decides who owns a job: it belongs to a worker until that worker's row is gone. With times as claims,
jobs ran twice or not at all when clocks differed.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, lru_cache, partial
from typing import Literal, Protocol
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace
from typing_extensions import override

from raftstate._util.logs import hiding_logger
from raftstate.errors import DataLossError, InvalidArgumentError, NeededKeyMissingError, OutOfRangeError
from raftstate.models.base.change import Change, batches, unmoved
from raftstate.models.base.merging import Commit
from raftstate.models.base.middleware import send
from raftstate.models.base.records import ListRow, Records, earlier_ms, id_component, now_ms
from raftstate.models.base.scan import DELETED_KEYS_MAX, get_with_revision, has_keys, read_keys, scan
from raftstate.models.base.store import Row, Store, Timeout, compare_clocks
from raftstate.models.base.tuples import Element, pack
from raftstate.models.codec.codec import decode_row
from raftstate.models.codec.note_bytes import apart, attach
from raftstate.models.queue.stored import former_lists
from raftstate.models.queue.stored.labels import unlist
from raftstate.models.queue.stored.limits import NO_LIMITS, QueueLimits, StoredLimits, starts_in, takes_turns
from raftstate.models.queue.stored.parents import hand_over, notify_parent, withdraw_outcome
from raftstate.models.queue.stored.record import (
    ENDED,
    JobRecord,
    Status,
    group_component,
    lists_of,
    owner_hashes,
)
from raftstate.models.queue.stored.wait_keys import MESSAGE_COUNT, JobKeys
from raftstate.models.queue.stored.wait_record import HELD, NEVER_MS
from raftstate.protocol.compare import Compare, where, written_at
from raftstate.protocol.operations import Delete, Put
from raftstate.protocol.types import RangeResult
from raftstate.protocol.waiting import limiting_requests

log = hiding_logger("raftstate.queue")

Listed = Literal[Status, "delayed"]
"""What jobs can be listed by. "waiting" includes "delayed"."""
WAITING = ("waiting", *former_lists.FAMILIES)
RUNNING = ("with", *former_lists.RUNNING)
BY_KEY = ("by key", *former_lists.BY_KEY)
"""All names that these lists can have in a store that is not migrated yet. Workers read only the first."""

JOBS_AT_ONCE = 25
"""About so many jobs can be changed in one transaction. etcd allows 126 operations."""
_CLEARED_AT_ONCE = 10 * JOBS_AT_ONCE
"""How many expired jobs are deleted at once, in concurrent transactions. With one transaction at a time, busy
workers would end jobs faster than expired ones are deleted.
"""
_REWRITTEN_AT_ONCE = 8 * JOBS_AT_ONCE
_BYTES_PER_OPERATION = 10_000
"""Larger values count as several operations, so that a transaction stays below etcd's 1.5 MB."""
COPIED = (*WAITING, *former_lists.BY_KEY)
"""The lists whose rows hold a copy of the job's record."""
_QUEUES_KEPT = 256
_packed = lru_cache(maxsize=256)(pack)


class _JobGeneration(Protocol):
    @property
    def id(self) -> str: ...
    @property
    def generation(self) -> int: ...


class JobRows(Records[JobRecord]):
    """The rows of one queue. `key`: its name as it appears in keys."""

    def __init__(self, store: Store, key: Element) -> None:
        super().__init__(store, ("queue", key), JobRecord, lists_of, what="job", copied=COPIED)
        self.store = store
        self.name = key
        self.limits_key = self.key("workers", "limits")
        self.limits = NO_LIMITS
        self.stored_limits = StoredLimits()
        """The limits as last read. Adds and claims compare `same_limits`, so they notice a change."""
        self.limits_revision = 0
        self.same_limits = Change((written_at(self.limits_key, 0),))
        self._limits_read_at = 0
        self.may_unlist = True
        """Whether `repair` takes a job that it can't read out of the lists. Otherwise it raises."""

    @cached_property
    def _of_prefix(self) -> bytes:
        return self.key("of")

    @cached_property
    def look_key(self) -> bytes:
        """The key that tells the workers that a job was taken from one."""
        return self.key("workers", "look")

    @cached_property
    def group_locks(self) -> WeakValueDictionary[object, asyncio.Lock]:
        """Held while a job is added to a group. Otherwise all but one of several would have to try again."""
        return WeakValueDictionary()

    @cached_property
    def _recent_queues(self) -> Callable[[Element], JobRows]:
        return recent_queues(self.store)

    @override
    def key(self, *elements: Element) -> bytes:
        """Every job passes through the same few lists, so their prefixes are cached."""
        return self._prefix + _packed(elements[:2]) + pack(elements[2:])

    def key_in(self, id: str, *elements: Element) -> bytes:
        """Return the key of a row that belongs to a job."""
        return self._of_prefix + pack((id_component(id, "job"), *elements))

    def name_of(self, id: str) -> str:
        """Return a job's name in messages."""
        return f"job {id!r:.80} of queue {self.name!r:.80}"

    @property
    def live_workers(self) -> tuple[bytes, bytes]:
        """The interval with the rows of the live workers. Their ids sort after the other "workers" rows."""
        return self.key("workers", 0), self.span("workers")[1]

    @property
    def held(self) -> tuple[bytes, bytes]:
        """The interval that lists the jobs that are on hold."""
        return self.span("parked on", HELD)

    @property
    def warned(self) -> tuple[bytes, bytes]:
        """The interval that lists the jobs with a warning, except expired ones."""
        return self.span("warned")[0], self.key("warned", -earlier_ms(self.store))

    def keys_of(self, job: _JobGeneration) -> JobKeys:
        """Return the keys of a job's steps, waits and messages."""
        return JobKeys(self.key_in(job.id), job.generation)

    def on(self, store: Store) -> JobRows:
        """Return the same queue in a store that wraps this one."""
        rows = JobRows(store, self.name)
        rows.limits = self.limits
        rows.limits_revision = self.limits_revision
        rows.same_limits = self.same_limits
        return rows

    def of_queue(self, name: Element) -> JobRows:
        """Return the rows of a queue in the same store."""
        return self if name == self.name else self._recent_queues(name)

    def spans_of(self, status: Listed) -> list[tuple[bytes, bytes]]:
        """Return the intervals that list the jobs of a status."""
        if status == "waiting":
            lists = [self.span(name, when) for when in ("now", "later") for name in WAITING]
            return [*lists, self.span("waiting turn")]
        if status == "delayed":
            return [(self.key(name, "later", now_ms() + 1), self.span(name, "later")[1]) for name in WAITING]
        if status == "scheduled":
            return [self.span(name, "cron") for name in WAITING]
        return [self.span(name) for name in RUNNING] if status == "running" else [self.kept(status)]

    def former_span(self, family: str) -> tuple[bytes, bytes]:
        """Return the interval with all lists of a family; see `former_lists`."""
        return self.key(family), self.span(f"{family} with")[1]

    def unmoved(self, job: JobRecord) -> Compare:
        """Return a compare that holds while a job is as it was read."""
        return written_at(self.key_of(job.id), job.revision)

    def has_no_message(self, job: JobRecord) -> Compare:
        """Return a compare that holds until a job's first message.

        Every job needs one when it ends, so the key is built from a cached prefix.
        """
        return written_at(self._of_prefix + pack((id_component(job.id, "job"),)) + MESSAGE_COUNT, 0)

    def change(self, old: JobRecord | None, new: JobRecord | None) -> Change:
        """Return the change from one record to another. It stores `new` as `to_store` returns it."""
        change = super().change(old, None if new is None else self.to_store(new))
        return change.owned_by(new.sealed_for) if new is not None and new.owner_key_id else change

    def to_store(self, job: JobRecord) -> JobRecord:
        """Return a job as it is written: in today's form, and listed by its key if the limits need that."""
        if job.is_restricted or job.is_guarded:
            job = former_lists.without_family(job)
        if takes_turns(self.limits) and job.status == "waiting" and not job.is_listed_by_key:
            job = replace(job, is_listed_by_key=True)
        return job

    async def commit(self, change: Change, timeout: Timeout = None) -> int:
        """Apply a change, and return its revision; 0: it was refused, or its job's owner is forgotten."""
        try:
            done = await send(self.store, change, timeout)
        except NeededKeyMissingError as error:
            if error.field != "owner":
                raise
            return 0
        return done.revision if done.succeeded else 0

    # ---- limits

    async def read_limits(self, timeout: Timeout = None) -> QueueLimits:
        """Read the limits, and return them."""
        key = self.limits_key
        known_at = self._limits_read_at
        row, revision = await get_with_revision(self.store, key, timeout)
        # Answers to concurrent reads can overtake each other. But `together` has no real revisions.
        # And revisions go back when a PostgreSQL loses commits.
        is_overtaken = self._limits_read_at != known_at and revision < self._limits_read_at
        if not is_overtaken or self.store.outside is not self.store:
            self.stored_limits = self.limits_in(row)
            self.limits = self.stored_limits.in_force
            self.limits_revision = row.mod_revision if row else 0
            self._limits_read_at = revision
            self.same_limits = Change((written_at(key, self.limits_revision),))
        return self.limits

    def limits_in(self, row: Row | None) -> StoredLimits:
        """Return the limits in their row."""
        try:
            return StoredLimits() if row is None else decode_row(row.value, StoredLimits, "a queue's limits")
        except DataLossError as error:
            log.error("queue %r counts as paused; resume it, and set its limits again: %s", self.name, error)
            return StoredLimits(paused=True)

    async def read_stored_limits(self, timeout: Timeout = None) -> StoredLimits:
        """Read the limits, and return them with those of the code."""
        await self.read_limits(timeout)
        return self.stored_limits

    async def change_limits(self, changed: Callable[[StoredLimits], StoredLimits], timeout: Timeout) -> None:
        """Replace the stored limits with `changed(limits)`."""
        while (new := changed(await self.read_stored_limits(timeout))) != self.stored_limits:
            put = Put(self.limits_key, msgspec.msgpack.encode(new))
            await self.commit(self.same_limits + Change((), (put,)), timeout)

    # ---- list rows that don't match their jobs' records

    @override
    async def of(
        self, rows: Sequence[Row], *, timeout: Timeout = None, read_at: int = 0, strict: bool = False
    ) -> list[JobRecord]:
        """Jobs that can't be read are logged and left out; with `strict`, they raise."""
        try:
            return await super().of(rows, timeout=timeout, read_at=read_at)
        except DataLossError as error:
            if strict:
                raise
            if len(rows) > 1:
                return [job for row in rows for job in await self.of([row], timeout=timeout, read_at=read_at)]
            log.error(
                "queue %r: job %.200r is left out: %s", self.name, self.elements(rows[0].key)[-1], error
            )
            return []

    @override
    def is_in(self, record: JobRecord, row: ListRow) -> bool:
        """A record doesn't know its labels, so the caller must check those.

        A stale row of "newest" counts, because it may be the only one of its job.
        """
        if row[0] == "newest":
            return True
        return row[-1] == record.created_ms if row[0] == "label" else super().is_in(record, row)

    async def page(self, start: bytes, end: bytes, limit: int) -> RangeResult:
        """Read the first rows of a list. Rows that can't be decrypted are repaired first."""
        while True:
            try:
                return await self.store.range(start, end, limit=limit, skip_count=True)
            except DataLossError:
                keys = await read_keys(self.store, start, end, limit)
                if not await self.repair(row.key for row in keys.kvs):
                    raise

    async def repair(self, keys: Iterable[bytes]) -> bool:
        """Delete or rewrite list rows that don't match their jobs' records. Return whether any was repaired.

        A claim assumes that the copy in a list row has the record's revision, but a restore writes each row
        separately. And a program that doesn't know a list leaves its rows behind.
        """
        return any(await asyncio.gather(*map(self._repair, keys)))

    async def _repair(self, key: bytes) -> bool:
        found = (await read_keys(self.store, key, key + b"\x00", 1)).kvs
        if not found:
            return False
        path = self.elements(key)
        row_unchanged = unmoved(key, found[0])
        record_key = self.key("record", path[-1])
        try:
            job = await self._read(record_key, None)
        except DataLossError as error:
            if not self.may_unlist:
                raise
            log.error("queue %r: job %.200r can't run, and is unlisted: %s", self.name, path[-1], error)
            return bool(await self.commit(Change((row_unchanged,), (Delete(key),))))
        if job is None or path[:-1] not in lists_of(job):
            record_unchanged = where(record_key).mod_revision == (0 if job is None else job.revision)
            return bool(await self.commit(Change((row_unchanged, record_unchanged), (Delete(key),))))
        is_outdated = found[0].mod_revision != job.revision or self.to_store(job) != job
        return path[0] in COPIED and is_outdated and bool(await self.commit(self.change(job, job)))

    async def rewrite(self, listed: Sequence[Row]) -> int:
        """Write the jobs of some rows with copies again, if `to_store` changes them. Return their number."""
        jobs = await self.of(listed)
        changes = [self.change(job, job) for job in jobs if self.to_store(job) != job]
        revisions = await asyncio.gather(*map(self.commit, in_batches(changes)))
        if len(jobs) < len(listed) or not all(revisions):  # one job that has moved fails its whole batch
            await self.repair(row.key for row in listed)
        return len(changes)

    async def rewrite_list(self, start: bytes, end: bytes, rows_max: float = math.inf) -> int:
        """Like `rewrite`, for an interval, or for about its first `rows_max` rows."""
        count = 0
        while rows_max > 0:
            page = await self.page(start, end, _REWRITTEN_AT_ONCE)
            count += await self.rewrite(page.kvs)
            if not page.more:
                break
            start = page.kvs[-1].key + b"\x00"
            rows_max -= len(page.kvs)
        return count

    # ---- a job's changes of state

    async def prepare(self, old: JobRecord | None, new: JobRecord | None, timeout: Timeout = None) -> Change:
        """Return the change that replaces a job's record; None: no record.

        It also advances the job's group, and notifies its parent if the job ends.
        """
        change = Change()
        if old is not None and old.is_under_way:
            goes_on = new is not None and new.is_under_way
            if not goes_on and old.group is not None and not old.turn:
                change = await self._next_turn(old.group, timeout)
            if old.parent is not None and not (goes_on and new and new.parent):  # it ends, or is replaced
                change += await notify_parent(self, old, new, timeout)
        elif new is not None and new.is_under_way:  # it is added, or retried
            if new.warning and not new.round_warned_ms:
                new = replace(new, warning="")
            if new.group is not None:
                new, change = await self._join_group(new, new.group, timeout)
            if old is not None and new.parent is not None:
                change += await withdraw_outcome(self, new, timeout)
        if old is not None and new is None:
            start, end = self.span("of", id_component(old.id, "job"))
            if old.parent is not None:
                change += await hand_over(self, old, timeout)
            change += await unlist(self, old, Change(), timeout)
            await self.delete_bulk_rows(old, timeout)
            change += Change((), (Delete(start, range_end=end),))
        return self.change(old, new) + change

    async def _join_group(self, job: JobRecord, group: str, timeout: Timeout) -> tuple[JobRecord, Change]:
        """Return the job with the next turn of its group, and the change that takes that turn."""
        key = self.key("group", group_component(group))
        owner = job.owner_hash.hex().encode()
        row = await self.store.get(key, timeout=timeout)
        turn, _, group_owner = (b"0", b"", owner) if row is None else row.value.partition(b" ")
        if group_owner != owner and job.owner is not None:
            hashes = await owner_hashes(self.store, job.owner, timeout)
            group_owner = owner if group_owner in [each.hex().encode() for each in hashes] else group_owner
        if group_owner != owner:  # forgetting the running job's owner would block the other jobs for ever
            raise InvalidArgumentError(
                f"group {group!r:.80} has jobs of another owner, or of none; the jobs of a group share their"
                " owner, so choose another group",
                field="group",
            )
        put = Put(key, (b"%d %b" % (int(turn) + 1, owner)).strip(), owner=job.sealed_for)
        return replace(job, turn=int(turn)), Change((unmoved(key, row),), (put,))

    async def delete_bulk_rows(self, job: JobRecord, timeout: Timeout) -> None:
        """Delete a long log and many steps in batches. The store refuses a transaction with too many."""
        start = self.key_in(job.id, "log")  # the data row sorts before this, and is deleted last
        end = self.span("of", id_component(job.id, "job"))[1]
        while True:
            page = await read_keys(self.store, start, end, DELETED_KEYS_MAX, timeout)
            if not page.more:
                return
            part = Delete(start, range_end=page.kvs[-1].key + b"\x00")
            if not await self.commit(Change((self.unmoved(job),), (part,)), timeout):
                return

    async def _next_turn(self, group: str, timeout: Timeout) -> Change:
        """Return the change that lets the next job of a group run, or ends the group."""
        key = self.key("group", group_component(group))
        span = self.span("waiting turn", group_component(group))
        while True:
            # Read the group's row first: a job that is added later rewrites it, which fails the compare.
            row = await self.store.get(key, timeout=timeout)
            next_in_line = await self.store.range(*span, limit=1, skip_count=True, timeout=timeout)
            if not next_in_line.kvs:
                return Change((unmoved(key, row),), (Delete(key),))
            for job in await self.of(next_in_line.kvs, timeout=timeout):
                return self.change(job, replace(job, turn=0))
            with limiting_requests(timeout):
                await self.repair([next_in_line.kvs[0].key])

    async def move(
        self,
        old: JobRecord,
        new: JobRecord | None,
        extra: Change | None = None,
        timeout: Timeout = None,
        commit: Commit | None = None,
    ) -> bool:
        """Commit the change of `prepare`. Return False if the job has moved since it was read.

        `extra`: further operations, and compares that fail only if the job has moved. `commit`: replaces this
        object's `commit`.
        """
        commit = commit or partial(self.commit, timeout=timeout)
        while not await commit(await self.prepare(old, new, timeout) + (extra or Change())):
            current = await self.stored(old.id, timeout=timeout)
            if current is None or current.revision != old.revision:
                return False
        return True

    def taken_from_worker(self, job: JobRecord) -> Change:
        """Return the change that tells a job's worker to stop it, if it has one."""
        return Change((), (Put(self.look_key, b""),) if job.worker else ())

    async def data_of(self, job: JobRecord, timeout: Timeout = None) -> bytes | None:
        """Return a job's data; None: it has been deleted."""
        if job.data is not None:
            return attach(job.data, job.data_notes)
        row = await self.store.get(self.key_in(job.id, "data"), timeout=timeout)
        return None if row is None else attach(row.value, job.data_notes)

    async def data_of_each(self, jobs: Sequence[JobRecord], timeout: Timeout) -> list[bytes | None]:
        """Read the data of several jobs at once."""
        large = [job.id for job in jobs if job.data is None]
        found = await self.store.get_many([self.key_in(id, "data") for id in large], timeout=timeout)
        stored = {id: row.value for id, row in zip(large, found, strict=True) if row is not None}
        raws = [stored.get(job.id, job.data) for job in jobs]
        return [
            None if raw is None else attach(raw, job.data_notes) for job, raw in zip(jobs, raws, strict=True)
        ]

    async def stream_length(self, id: str, timeout: Timeout = None) -> int:
        """Return the number of the last event in a job's own stream; see `stream.rows`."""
        row = await self.store.get(self.key_in(id, "stream"), timeout=timeout)
        return 0 if row is None else decode_row(row.value, int, "the length of a job's stream")

    def put_data(self, job: JobRecord, data: bytes) -> Change:
        """Return the change that stores a job's data, if they are not in its record."""
        if job.data is not None:
            return Change()
        return Change((), (Put(self.key_in(job.id, "data"), apart(data)[0], owner=job.sealed_for),))

    # ---- ended jobs

    def kept(self, status: Status) -> tuple[bytes, bytes]:
        """Return the interval that lists the ended jobs of a status, except expired ones."""
        return self.span("ended", status)[0], self.key("ended", status, -earlier_ms(self.store))

    async def clear(self, timeout: Timeout = None) -> int:
        """Delete the expired jobs, and return how many. Back off if another process is deleting them."""
        await compare_clocks(self.store, timeout)
        cleared = 0
        for status in ENDED:
            start = self.kept(status)[1]
            end = self.span("ended", status)[1]
            more = True
            while more:
                page = await read_keys(self.store, start, end, _CLEARED_AT_ONCE, timeout)
                parts = (page.kvs[at : at + JOBS_AT_ONCE] for at in range(0, len(page.kvs), JOBS_AT_ONCE))
                counts = await asyncio.gather(*(self._delete_listed(part, timeout) for part in parts))
                cleared = cleared + sum(counts)
                more = page.more and all(counts)
        await self._clear_limits(timeout)
        return cleared

    async def _delete_listed(self, rows: Sequence[Row], timeout: Timeout) -> int:
        """Delete the jobs of some list rows, mostly in one transaction. Return how many were deleted."""
        jobs = await self.of(rows, timeout=timeout)
        if len(jobs) < len(rows):
            await self.repair(row.key for row in rows)
        changes = await asyncio.gather(*(self.prepare(job, None, timeout) for job in jobs))
        if all([await self.commit(batch, timeout) for batch in in_batches(changes)]):
            return len(jobs)
        # Deletes within one job tree can conflict, because each hands its children over to an ancestor.
        return sum([await self.move(job, None, None, timeout) for job in jobs if job.parent is not None])

    async def _clear_limits(self, timeout: Timeout) -> None:
        """Delete slots and starts that no longer count, and the row of the limits if nothing needs it."""
        limits = await self.read_limits(timeout)
        same_limits = self.same_limits
        if not self.limits_revision:
            return
        slots = [row async for row in scan(self.store, *self.span("slot"), keys_only=True, timeout=timeout)]
        if len(await self.of(slots, timeout=timeout)) < len(slots):  # else they would be taken for ever
            await self.repair(row.key for row in slots)
        has_starts = False
        async for row in scan(self.store, *self.span("starts"), timeout=timeout):
            delete = Change((unmoved(row.key, row),), (Delete(row.key),))
            has_starts |= bool(starts_in(row)) or not await self.commit(delete, timeout)
        start, end = self.span("record")
        has_jobs = await has_keys(self.store, start, end, timeout)
        if limits == NO_LIMITS and not has_starts and not has_jobs:
            # While the queue has a worker, the row must still say that an operator has removed its limits.
            if self.stored_limits.in_code is not None and await has_keys(
                self.store, *self.live_workers, timeout
            ):
                return
            unused = Change((where(start, range_end=end).missing(),), (Delete(self.limits_key),))
            await self.commit(same_limits + unused, timeout)

    @property
    def busy_spans(self) -> list[tuple[bytes, bytes]]:
        """The intervals of the jobs that wait or run, without schedules and waits that have no timeout.

        A job that waits for its turn counts only through the first of its group, which may wait for ever.
        """
        timed = self.key("waiting", "later"), self.key("waiting", "later", NEVER_MS)
        unmigrated = map(self.former_span, former_lists.FAMILIES)
        return [self.span("waiting", "now"), self.span("with"), timed, *unmigrated]


def recent_queues(store: Store) -> Callable[[Element], JobRows]:
    """Return a function that opens a queue's rows. It keeps the recent ones, which know their limits."""

    @lru_cache(maxsize=_QUEUES_KEPT)
    def rows_of(name: Element) -> JobRows:
        rows = JobRows(store, name)
        rows._recent_queues = rows_of
        return rows

    return rows_of


def in_batches(changes: list[Change]) -> list[Change]:
    """Combine changes into transactions that are small enough for etcd."""
    return [sum(batch, Change()) for batch in batches(changes, len(changes), 4 * JOBS_AT_ONCE, weight_of)]


def weight_of(change: Change) -> int:
    """Return how much of a transaction a change takes. A job with waits or labels has more operations."""
    has_key = False  # an etcd counts an owner's key against both lists
    size_bytes = 0
    for each in change.operations:
        if isinstance(each, Put):
            size_bytes += len(each.value)
            has_key = has_key or bool(each.owner)
    count = max(len(change.operations), len(change.compares)) + has_key
    return max(count, math.ceil(size_bytes / _BYTES_PER_OPERATION))


async def are_empty(queues: Sequence[JobRows]) -> bool:
    """Return whether no job of these queues waits or runs; see `JobRows.busy_spans`."""
    store = queues[0].store
    revision = None
    for span in (span for rows in queues for span in rows.busy_spans):
        try:  # at the same revision, because a job can move from one interval to another
            page = await store.range(*span, limit=1, revision=revision, keys_only=True, skip_count=True)
        except OutOfRangeError:
            return False  # compacted; the caller asks again
        if page.kvs:
            return False
        revision = revision or page.revision
    return True
