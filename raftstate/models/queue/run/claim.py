"""The reads and writes of a running job. Requests are retried during an outage of the store.

A worker claims a job by writing its record, and the revision of that write is the fencing `token`. The job's
writes compare it, so they are refused once the job was cancelled or taken from the worker.

Each run of the job's function has a claim of its own.

When a run may not write, `require_claim` raises. The first line that applies decides:

    cause                                                       flag              exception
    this process has not claimed the job                        token == 0        FailedPreconditionError
    stopped, because this machine's clock is wrong              has_wrong_clock   Suspended
    stopped, and the worker has lost its lease                  has_lost_lease    Suspended
    stopped, and a request met an outage since the last write   _has_met_outage   Suspended
    any other stop: cancelled, timed out, taken over, ended     is_stopped        ConflictError

A lost lease or an outage changes the exception, but only `is_stopped` makes the run count as stopped.

The ways to write, where *fenced* means that the transaction compares the token:

    way                           fenced   retried in an outage       allowed after a stop
    commit, write, write_report   yes      until the run is stopped   no; see above
    commit_once                   yes      no                         while the fence holds
    send_again                    yes      without end                while the fence holds
    write_lasting                 yes (*)  without end                until the next try begins
    directly through `rows`       no       until the run is stopped   yes

(*) If that fence fails, it compares the record's current revision instead, provided that the job is waiting
or dead and has not started again. Otherwise the rows are dropped, without an error.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cached_property, partial
from itertools import count
from typing import NamedTuple, cast

import msgspec

from raftstate.errors import (
    ClockOffsetError,
    ConflictError,
    FailedPreconditionError,
    InvalidArgumentError,
    RaftstateError,
)
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.outages import OutageProofStore, through_outages
from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import scan
from raftstate.models.base.steps.stored import Shortcut, StoredRows
from raftstate.models.base.store import Row, clocks_of
from raftstate.models.base.tuples import Element, unpack
from raftstate.models.codec.codec import decode_row, encode
from raftstate.models.codec.note_bytes import attach
from raftstate.models.queue.run.kept_rows import Kept
from raftstate.models.queue.stored.labels import (
    LABELS_ROW,
    Labels,
    checked_labels,
    decode_labels,
    index_keys,
    label_hashes,
    labels_change,
)
from raftstate.models.queue.stored.record import JobRecord, Rules
from raftstate.models.queue.stored.rows import JobRows, log
from raftstate.models.queue.stored.wait_keys import NAME_LENGTH_MAX, JobKeys, StepRow, below
from raftstate.models.queue.stored.wait_record import RunningRecord
from raftstate.models.queue.timeline.call_order import CallOrder
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.protocol.clocks import without_deadlines
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.operations import Delete, Put

_LOG_KEYS_AT_ONCE = 1_000


class Suspended(BaseException):
    """Unwinds the function of a job that continues later. `except Exception` does not catch it."""

    outcome = "suspended"
    """The outcome that telemetry reports on the function's span."""


class Stepped(NamedTuple):
    """The arguments of `JobClaim.note_step`."""

    name: str
    is_open: bool
    around: tuple[str, ...]


class Paid(NamedTuple):
    """The argument of `JobClaim.note_payment`."""

    name: str


class Called(NamedTuple):
    """The function makes its first call."""


class JobClaim:
    """A job's access to its own rows. Without a `token`, this process has no claim, and must not write."""

    token = 0
    is_typed = False
    """Whether its function has the context of a typed job."""
    is_stopped = False
    """Whether this run has ended, was told to stop, or has lost its claim."""
    knows_of_stop = False
    """Whether the function may have ended early, because it has seen `is_stopped`."""
    has_lost_lease = False
    """Whether the worker could not renew its lease in time."""
    has_wrong_clock = False
    """Whether the run was stopped by `stop_for_clock`."""
    kept_rows: Shortcut | None = None
    """Returns the step rows, if this worker has kept them from an earlier run."""
    _has_met_outage = False
    """Whether a request has met an outage since the last write."""
    _log_number = 0
    """The number under which this run writes its log lines; 0: not known yet."""
    _dropped_children: Counter[str] | None = None

    def __init__(self, rows: JobRows, rules: Rules, record: JobRecord) -> None:
        self.rules = rules
        self._plain_rows = rows
        self._clocks = clocks_of(rows.store)
        self.record = record
        self.numbers = count(1)
        """Sequence numbers for this run's log lines and timeline entries."""
        self.label_hashes: Callable[[Labels], Awaitable[list[bytes]]] = partial(label_hashes, rows.store)
        """A child process has no keys, so it replaces this by a request to its parent."""
        self.open_steps: dict[str, RunningRecord] = {}
        """The steps whose attempts run, or ran when the run was stopped."""
        self.payments: set[str] = set()
        """The calls that this run knows to be payments; see `timeline.payments`."""
        self.tell_parent: Callable[[Called | Stepped | Paid], None] | None = None
        """In a child process, this tells the worker."""

    @property
    def queue_name(self) -> str:
        """The name of the job's queue."""
        return str(self._plain_rows.name)

    @property
    def what(self) -> str:
        """The job's name in messages."""
        return self._plain_rows.name_of(self.record.id)

    @cached_property
    def rows(self) -> JobRows:
        """The queue's rows. Requests are retried during an outage, until the run is stopped."""
        return self._plain_rows.on(OutageProofStore(self._plain_rows.store, self.leave_if_stopped))

    @cached_property
    def lasting_rows(self) -> JobRows:
        """Like `rows`, but requests are retried even after the run is stopped."""
        return self._plain_rows.on(OutageProofStore(self._plain_rows.store, self._note_outage))

    @cached_property
    def keys(self) -> JobKeys:
        """The keys of the job's rows."""
        return self._plain_rows.keys_of(self.record)

    @cached_property
    def call_order(self) -> CallOrder:
        """When this run's calls began and ended. Each entry of the timeline carries notes of that."""
        return CallOrder(self.numbers)

    @cached_property
    def _stored(self) -> StoredRows:
        return StoredRows(self.keys.steps, is_only_writer=True, shortcut=self.kept_rows)

    @cached_property
    def _numbering_log(self) -> asyncio.Lock:
        return asyncio.Lock()

    def note_step(self, name: str, is_open: bool, around: tuple[str, ...] = ()) -> None:
        """Take note that an attempt of a step begins, or has ended. Threads may call this."""
        if self.tell_parent is not None:
            self.tell_parent(Stepped(name, is_open, around))
        elif is_open:
            self.open_steps[name] = RunningRecord(name[:NAME_LENGTH_MAX], now_ms(), around)
        elif not self.is_stopped:
            self.open_steps.pop(name, None)

    def note_payment(self, name: str) -> None:
        """Take note that a call is a payment. Threads may call this."""
        self.payments.add(name)
        if self.tell_parent is not None:
            self.tell_parent(Paid(name))

    # ---- writing

    def require_claim(self) -> None:
        """Raise unless this run may still write; see the module's table. This does not ask the store."""
        if not self.token:
            raise FailedPreconditionError(f"only the worker that runs {self.what} can write to it")
        if self._clocks.is_over_limit:
            self.stop_for_clock()
        if self.is_stopped:
            self.knows_of_stop = True
            # The job's `except` must not see these, or it undoes work that is sound.
            if self._has_met_outage or self.has_lost_lease or self.has_wrong_clock:
                raise Suspended
            raise ConflictError(f"{self.what} is no longer with this worker; nothing was written")

    async def confirm_claim(self) -> None:
        """Ask the store whether the claim still holds, and raise as `require_claim` does if not."""
        if not self.is_stopped:
            row = await self.rows.store.get(self.rows.key_of(self.record.id))
            self.is_stopped |= row is None or row.mod_revision != self.token
        self.require_claim()

    def stop_for_clock(self) -> None:
        """Stop the run, because this machine's clock is over the limit."""
        self.is_stopped = True
        self.knows_of_stop = True
        self.has_wrong_clock = True

    def leave_for_clock(self) -> None:
        """Stop the run for a wrong clock, and raise `Suspended`."""
        self.stop_for_clock()
        raise Suspended

    def _note_outage(self, error: RaftstateError) -> None:
        if not self._has_met_outage:
            log.warning("%s waits for the store: %s", self.what, error)
        self._has_met_outage = True

    def leave_if_stopped(self, error: RaftstateError) -> None:
        """Call this after each error of an outage or a wrong clock. It raises once the run is stopped."""
        if isinstance(error, ClockOffsetError):
            self.leave_for_clock()
        self._note_outage(error)
        self.require_claim()

    def _fenced(self, change: Change) -> Change:
        held = where(self._plain_rows.key_of(self.record.id)).mod_revision == self.token
        return Change((held,)) + change.owned_by(self.record.sealed_for)

    async def commit(self, change: Change) -> bool:
        """Apply a change under the claim. Return False if one of its own compares has failed.

        False doesn't prove that nothing was written: after a lost reply, the retry can fail its compares
        because the first request was applied. A lost claim raises; see `require_claim`.
        """
        self.require_claim()
        if await self.rows.commit(self._fenced(change)):
            self._has_met_outage = False
            return True
        # Find out whether the fence failed. If the change has no compares of its own, it must have.
        self.is_stopped |= not change.compares
        await self.confirm_claim()
        return False

    async def commit_once(self, change: Change) -> bool:
        """Apply a change under the claim, and return whether that worked. An outage raises its error."""
        return bool(await self._plain_rows.commit(self._fenced(change)))

    async def write(self, *puts: Put | Delete) -> None:
        """Store rows under the claim."""
        await self.commit(Change((), puts))

    async def write_report(self, row: Put) -> None:
        """Store the progress, a line of the log, or a change of labels."""
        if row.key.startswith(self._plain_rows.key_in(self.record.id, LABELS_ROW)):
            await self._change_labels(msgspec.msgpack.decode(row.value))
            return
        if row.key.startswith(self._log_key()):
            run_number = await self._find_log_number()
            line_number = unpack(row.key)[-1]
            row = Put(self._log_key(run_number, line_number), row.value)
        await self.write(row)

    def _log_key(self, *numbers: Element) -> bytes:
        """Return a log line's key for the numbers of its run and its line. Fewer numbers give a prefix."""
        return self._plain_rows.key_in(self.record.id, "log", *numbers)

    async def _find_log_number(self) -> int:
        """Return the number that sorts this run's log lines after those of earlier runs.

        That is the token, unless the log already has a number as high: tokens start anew in another store.
        Then it is the log's highest number plus one. Once it is known, the store is not asked again.
        """
        async with self._numbering_log:  # it also keeps concurrent lines in their order
            number = self.token
            read = partial(self.rows.store.range, keys_only=True, skip_count=True, limit=_LOG_KEYS_AT_ONCE)
            while not self._log_number:
                later = (await read(self._log_key(number), self._log_key() + b"\xff")).kvs
                if later:
                    number = cast(int, unpack(later[-1].key)[-2]) + 1
                else:
                    self._log_number = number
        return self._log_number

    async def _change_labels(self, changes: dict[str, str | None]) -> None:
        rows = self.rows
        job = self.record
        key = rows.key_in(job.id, LABELS_ROW)
        while True:
            row = await rows.store.get(key)
            old = decode_labels(row)
            new = checked_labels(
                {name: value for name, value in (old | changes).items() if value is not None}
            )
            if new == old:
                return
            added = dict(new.items() - old.items())
            removed = dict(old.items() - new.items())
            stale = index_keys(rows, job, await self._hashes_of(removed))
            change = Change((unmoved(key, row),), tuple(map(Delete, stale if new else [*stale, key])))
            if await self.commit(change + labels_change(rows, job, new, await self._hashes_of(added))):
                return

    async def _hashes_of(self, labels: Labels) -> list[bytes]:
        return await through_outages(partial(self.label_hashes, labels), self.leave_if_stopped)

    async def write_lasting(self, *puts: Put | Delete, hoping: tuple[Compare, ...] = ()) -> bool:
        """Store rows such as a step's result, however long an outage lasts. Return whether `hoping` held.

        This works even after the try has ended, until the next try begins, so that the step is not repeated.
        A wrong clock doesn't refuse it either, so the rows must hold no deadline.
        """
        if not self.token:
            self.require_claim()
        with without_deadlines():
            return await self._write_lasting(puts, hoping)

    async def _write_lasting(self, puts: tuple[Put | Delete, ...], hoping: tuple[Compare, ...]) -> bool:
        claimed = self.record
        commit = self.lasting_rows.commit
        is_stored_as_hoped = bool(await commit(self._fenced(Change(hoping, puts))))
        is_stored_anyway = False
        if hoping and not is_stored_as_hoped:  # the fence may still hold, so try without `hoping`
            is_stored_anyway = bool(await commit(self._fenced(Change((), puts))))
        if is_stored_as_hoped or is_stored_anyway:
            if not self.is_stopped:  # a stopped run keeps the flag, so `require_claim` raises `Suspended`
                self._has_met_outage = False
        else:  # refused with the fence as its only compare, so the claim counts as lost
            self.is_stopped = True
            await self._write_after_lost_claim(claimed, puts)
        return is_stored_as_hoped

    async def _write_after_lost_claim(self, claimed: JobRecord, puts: tuple[Put | Delete, ...]) -> None:
        """Store rows if the job has not started again. The record's current revision is the fence."""
        rows = self.lasting_rows
        tried_revision = 0
        while True:
            current = await rows.stored(claimed.id)
            if current is None or current.revision == tried_revision or not current.follows(claimed):
                return
            tried_revision = current.revision
            change = Change((rows.unmoved(current),), puts)
            if await rows.commit(change.owned_by(claimed.sealed_for)):
                return

    async def send_again(self, commits: list[Change]) -> None:
        """Finish the commits of a child process that was killed in an outage, such as a step's result."""
        held = self._fenced(Change()).compares[0]
        for change in commits:
            if held in change.compares:  # a commit without the fence may not be safe to repeat
                with suppress(InvalidArgumentError, ClockOffsetError):  # the child has been refused, too
                    await self.lasting_rows.commit(change)

    @property
    def attempt_marker(self) -> Put:
        """The put that goes with the entry of a failed attempt."""
        return Put(self.keys.of_run(StepRow.ATTEMPTED), encode(True))

    def entry(self, entry: TimelineRow) -> Put:
        """Return the put that adds an entry to the timeline."""
        entry = self.call_order.with_notes(entry)
        key = self.keys.of_run("timeline", now_ms(), self.token, next(self.numbers))
        return Put(key, msgspec.msgpack.encode(entry))

    # ---- what earlier runs have stored

    def stored(self, key: bytes) -> Awaitable[Row | None]:
        """Return a step's row, or None. It may be cached, so use this only for rows with no other writer."""
        return self._stored.get(self.rows.store, key)

    async def stored_result(self, name: str) -> bytes | None:
        """Return the encoded result of a step with its notes; None: it has none."""
        row = await self.stored(self.keys.named(StepRow.RESULT, name))
        notes = None if row is None else await self.stored(self.keys.named(StepRow.NOTES, name))
        return None if row is None else attach(row.value, notes.value if notes else b"")

    async def dropped_children(self) -> Counter[str]:
        """Return how often `retry(from_step=)` has dropped a child of each name, by the timeline."""
        if self._dropped_children is None:
            names = Counter[str]()
            if await self.stored(self.keys.of_run(StepRow.LAST_RETRY)) is not None:
                async for row in scan(self.rows.store, *below(self.keys.of_run("timeline"))):
                    entry = decode_row(row.value, TimelineRow, "an entry of a job's timeline")
                    if entry.child is not None and entry.dropped_by:
                        names[entry.name] += 1
            self._dropped_children = names
        return self._dropped_children

    @property
    def cached(self) -> dict[bytes, Row]:
        """What `read_ahead` would return, if that has been read and is complete. Otherwise nothing."""
        return self._stored.complete

    async def read_ahead(self) -> dict[bytes, Row]:
        """Return the cached step rows that `stored` has not taken yet. The cache may be incomplete."""
        return await self._stored.ahead(self.rows.store)

    def rows_to_keep(self, parked: JobRecord) -> Kept:
        """Return what this run has read ahead, for the next one. `parked`: the record that it has left."""
        return Kept(parked, self.token, self._stored.as_read)
