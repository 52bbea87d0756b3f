"""`JobRecord`, the row that holds a job's state, and the lists that index it; `rows` has the key layout."""

from __future__ import annotations

import hashlib
import time
from datetime import datetime
from typing import Literal, NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from raftstate.models.base.arguments import owner_component
from raftstate.models.base.failures import Failure
from raftstate.models.base.filters import time_of
from raftstate.models.base.records import ListRow, Record, earlier_ms, id_component, later_ms, now_ms
from raftstate.models.base.store import Store, Timeout, is_moving, load_keys
from raftstate.models.base.tuples import Element, pack
from raftstate.models.codec.note_bytes import apart, attach
from raftstate.models.codec.shapes import PLAIN, Shape
from raftstate.models.queue.stored import former_lists
from raftstate.models.queue.stored.identity import may_be_backdated
from raftstate.models.queue.stored.wait_record import HELD, NEVER_MS, Parent, WaitRecord
from raftstate.protocol.sealed import Owner

Status = Literal["scheduled", "waiting", "running", "done", "dead", "cancelled"]
INLINE_BYTES_MAX = 1_000
"""Larger job data get their own row, because the record is rewritten at each change of state."""
ENDED: tuple[Status, ...] = ("done", "dead", "cancelled")
Outcome = Literal["running", "done", "failed", "lost", "cancelled"]
Overlap = Literal["allow", "skip", "queue"]
"""What a schedule does at a time while its last run has not ended."""

CancelScope = Literal["call", "job"]
"""Where a tidy cancel lands; see `raftstate.job`."""

WHOLE_QUEUE = b""
"""Takes the place of a key's or an owner's hash in the rows that count for the whole queue."""
_ATTEMPTS_KEPT = 20
"""The most tries in a job's history. It is part of the record, which is rewritten at each change of state."""
_ATTEMPT_ERROR_MAX = 300
"""The most characters of a try's error in that history."""
PROCESS_EXITED = "its process exited"
"""How the error of a try begins if its child process has exited. Stored tries are told apart by it."""
PROCESS_KILLED = "its process was killed"
"""The same if the process was killed."""
TIMED_OUT = "it took longer than"
"""The same if the job's timeout has ended it."""
PAID_KEEP_S = 30 * 86_400
"""How long a job with a payment keeps its chosen id taken, while a provider may repeat its webhook."""
ROUND_WARNING_MS = 7 * 86_400_000
"""How long a job that loops keeps the warning of an earlier round."""
_WARNING_MAX = 4_000
"""The record must stay small enough to be stored. The timeline has the whole text."""


class Types(Protocol):
    """The part of a `Definition` that says how data and results are decoded."""

    @property
    def _data_shape(self) -> Shape: ...
    @property
    def _result_shape(self) -> Shape: ...


class Rules(NamedTuple):
    """How a queue treats its jobs; see `AsyncClient.queue`."""

    name: str
    retries: int
    wait_s: float
    timeout_s: float | None
    keep_s: float
    keep_dead_s: float
    is_strict: bool = False
    shows_arguments: bool = False
    types: Types | None = None
    keep_rounds: int | None = None
    keep_ids_s: float | None = None
    cancel_scope: CancelScope = "job"
    has_keep: bool = False
    """Whether `keep` was given."""

    @property
    def data_shape(self) -> Shape:
        """How the data of a job are stored and come back."""
        return PLAIN if self.types is None else self.types._data_shape

    @property
    def result_shape(self) -> Shape:
        """The same for its result."""
        return PLAIN if self.types is None else self.types._result_shape

    def of_queue(self, name: str) -> Rules:
        """Return these rules for a job of another queue, whose types are unknown."""
        return self._replace(name=name, types=None)


class Attempt(msgspec.Struct, frozen=True):
    """A try of a job.

    `number`: counts from 1, and begins again after a wait or a retry by hand. `worker`: its process and
    machine. `outcome`: "running", "done", "failed", "cancelled", or "lost" if its worker died. `error`: the
    first 300 characters of the reason.
    """

    number: int
    worker: str
    started_at: datetime
    ended_at: datetime | None
    outcome: Outcome
    error: str | None


def is_lost(attempt: Attempt) -> bool:
    """Return whether a try has ended with the death of its worker, or of that worker's child process."""
    return attempt.outcome == "lost" or (attempt.error or "").startswith((PROCESS_EXITED, PROCESS_KILLED))


class JobRecord(Record, frozen=True, omit_defaults=True):
    """A job's stored state. Times count from the Unix epoch."""

    status: Status = "waiting"
    data: bytes | None = None
    """None: the data are large, and have a row of their own."""
    created_ms: int = 0
    """A part of its idempotency keys, and of its list rows; see `identity`. People get `added_ms`."""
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
    """The id of the worker's lease, while the job runs."""
    started_ms: int = 0
    ended_ms: int = 0
    result: bytes = b""
    failure: Failure | None = None
    """The failure of the last try that has failed."""
    was_due_ms: int = 0
    """The former `due_ms` of a delayed job that has become ready to run."""
    worker_name: str = ""
    attempts: tuple[Attempt, ...] = ()
    """The latest tries, without a running or successful one, which `history` adds."""
    is_shared: bool = False
    """Whether other jobs may run beside this try."""
    excused: int = 0
    """How many tries were lost with a worker that ran other jobs, too. They use up no retries."""
    is_listed_by_key: bool = False
    """Whether it is in the list by key whenever it may run; see `by_key`."""
    owner: str | None = None
    owner_hash: bytes = b""
    owner_key_id: bytes = b""
    """The owner's encryption key; empty: the job is stored in clear."""
    key: str | None = None
    slot: int = 0
    """Its place within the queue's `limit` while it runs, from 1."""
    key_slot: int = 0
    """The same within `limit_per_key`."""
    waits: tuple[WaitRecord, ...] = ()
    """What it waits for while it is parked."""
    parent: Parent | None = None
    generation: int = 0
    """How often it has begun again; see `rounds`."""
    trace: str = ""
    """The context of the span that has added it; see `telemetry.current_context`."""
    resumes_after: tuple[str, ...] | None = None
    """The calls that were open when its last run was left. None: that run has failed, or there was none."""
    timed_wait: str | None = None
    """The wait that `wake` ends, while a message on another topic replays the job."""
    keep_s: float | None = None
    """The `keep` of its last worker; see `retention`."""
    data_notes: bytes = b""
    result_notes: bytes = b""
    """The notes that have no place within the data and the result; see `codec.note_bytes`."""
    has_mailbox: bool = False
    """Whether it is known to get messages of `send_or_add`. That spares other jobs some reads."""
    overlap: Overlap = "allow"
    last_times: tuple[tuple[int, bool], ...] = ()
    """The last times at which a schedule was due, and whether it has skipped them. Other jobs keep their
    `added_ms` here.
    """
    warning: str = ""
    """The steps that may not have been undone."""
    round_warned_ms: int = 0
    """If the warning is from an earlier round: when that has ended."""
    is_keyless: bool = False
    """Whether it is known to have no payment so far; see `timeline.payments`."""
    is_idle: bool = False
    """Whether its last run was left in a wait at which the function has no handler for a cancel."""
    has_lookalike_id: bool = False
    """Whether its caller has chosen an id that has the form of a random one."""
    keeps_id: bool = False
    """Whether a payment makes it stay for `PAID_KEEP_S`; see `retention`."""
    is_restricted: bool = False
    is_guarded: bool = False
    """These two are only read; see `former_lists`."""

    def with_warning(self, text: str) -> JobRecord:
        """Return the job with the warning of its present round, if there is one."""
        return replace(self, warning=text[:_WARNING_MAX], round_warned_ms=0) if text else self

    def is_last_try(self, rules: Rules) -> bool:
        """Return whether it has no retry left."""
        return self.tries - self.excused > rules.retries

    @property
    def has_lost_try(self) -> bool:
        """Whether a try of this round was lost."""
        return any(map(is_lost, self.attempts))

    @property
    def follows_lost_try(self) -> bool:
        """Whether it runs, and the try before was lost."""
        return self.tries > 1 and any(map(is_lost, self.attempts[-1:]))

    @property
    def added_ms(self) -> int:
        """When it was added."""
        return self.last_times[0][0] if self.last_times and self.cron is None else self.created_ms

    @property
    def listed_ms(self) -> int:
        """The time that listings sort it by. A slow clock must not put it before its keys' `created_ms`."""
        return max(self.added_ms, self.created_ms)

    def with_times(self, created_ms: int, added_ms: int) -> JobRecord:
        """Return a job that is no schedule with these times."""
        last_times = () if added_ms == created_ms else ((added_ms, False),)
        return replace(self, created_ms=created_ms, last_times=last_times)

    @property
    def group_of_runs(self) -> str | None:
        """The group of the jobs that a schedule adds; see `schedules`."""
        return self.group if self.overlap == "allow" else f"schedule {self.id}"

    @property
    def noted_result(self) -> bytes:
        """The result with its notes."""
        return attach(self.result, self.result_notes)

    def with_result(self, encoded: bytes) -> JobRecord:
        """Return the job with this result."""
        result, notes = apart(encoded)
        return replace(self, result=result, result_notes=notes)

    def with_data(self, encoded: bytes) -> JobRecord:
        """Return the job with these data. Large ones need `JobRows.put_data`, too."""
        data, notes = apart(encoded)
        return replace(self, data=data if len(data) <= INLINE_BYTES_MAX else None, data_notes=notes)

    @property
    def is_under_way(self) -> bool:
        """Whether it waits or runs. Only then is it a part of its group."""
        return self.status in ("waiting", "running")

    @property
    def hold(self) -> WaitRecord | None:
        """The question with which it is on hold; None: it is not."""
        return next((each for each in self.waits if each.topic == HELD), None)

    @property
    def sealed_for(self) -> Owner | None:
        """The owner of its rows. It names the encryption key, so a forgotten owner gets no new one."""
        return Owner(self.owner, self.owner_key_id) if self.owner and self.owner_key_id else None

    @property
    def key_hash(self) -> bytes:
        """The hash that per-key limits and fairness group it by; empty: it has neither a key nor an owner."""
        return self.owner_hash if self.key is None else _hashed("key", id_component(self.key, "job", "key"))

    @property
    def order(self) -> tuple[bool, int, int]:
        """Sorts schedules first, and then jobs by their urgency."""
        return self.cron is None, -self.priority, self.queued_us

    @property
    def history(self) -> tuple[Attempt, ...]:
        """Its last tries, the oldest first."""
        if self.status == "running":
            return self._with_attempt("running", None, None)
        return self._with_attempt("done", self.ended_ms, None) if self.status == "done" else self.attempts

    def _with_attempt(self, outcome: Outcome, ended_ms: int | None, error: str | None) -> tuple[Attempt, ...]:
        ended_at = None if ended_ms is None else time_of(ended_ms)
        last = Attempt(self.tries, self.worker_name, time_of(self.started_ms), ended_at, outcome, error)
        return (*self.attempts, last)[-_ATTEMPTS_KEPT:]

    def with_outcome(self, outcome: Outcome, failure: Failure | None = None) -> JobRecord:
        """Return the job with its present try in the history."""
        error = failure.text[:_ATTEMPT_ERROR_MAX] if failure else None
        attempts = self._with_attempt(outcome, now_ms(), error)
        return replace(
            self, attempts=attempts, failure=failure or self.failure, resumes_after=None, timed_wait=None
        )

    def ended(self, store: Store, status: Status, keep_s: float) -> JobRecord:
        """Return a copy that has ended now with this status, and expires after `keep_s`."""
        if self.keeps_id and not self.is_keyless and status != "dead":
            keep_s = max(keep_s, PAID_KEEP_S)
        keep_ms = int(keep_s * 1e3)
        until_ms = later_ms(store) + keep_ms if keep_ms else earlier_ms(store)
        return replace(
            self,
            status=status,
            worker=0,
            turn=0,
            waits=(),
            ended_ms=now_ms(),
            until_ms=until_ms,
            resumes_after=None,
            timed_wait=None,
        )

    def suspended(self) -> JobRecord:
        """Return the job after a wait or `again`: waiting, with all its retries."""
        job = replace(self, status="waiting", worker=0, slot=0, key_slot=0, tries=0, excused=0, failure=None)
        return replace(
            job, due_ms=0, was_due_ms=0, queued_us=queued_us(), resumes_after=None, timed_wait=None
        )

    def without_waits(self) -> JobRecord:
        """Return the job without its waits, as its function is to run again."""
        if not self.waits:
            return self
        first = min(self.waits, key=lambda each: each.until_ms)
        timed = first.name if self.due_ms < first.until_ms < NEVER_MS else None
        return replace(
            self, waits=(), resumes_after=tuple(each.name for each in self.waits), timed_wait=timed
        )

    def follows(self, running: JobRecord) -> bool:
        """Return whether this is the same job as `running`, after that try has failed or was lost, and before
        the next.
        """
        same = self.created_ms, self.generation, self.started_ms
        is_same = same == (running.created_ms, running.generation, running.started_ms)
        return is_same and self.status in ("waiting", "dead")

    def as_ready(self) -> JobRecord:
        """Return a copy of a delayed job that is ready to run. A retry keeps its position in the queue."""
        due_ms = min(self.due_ms, now_ms())
        queued = self.queued_us if self.tries else due_ms * 1_000
        return replace(self.without_waits(), due_ms=0, was_due_ms=due_ms, queued_us=queued)


def lists_of(job: JobRecord) -> tuple[ListRow, ...]:
    """Return the rows of all lists that a job is in."""
    rows: tuple[ListRow, ...]
    if job.status == "running":
        rows = (("with", job.worker),)
        rows += (("slot", WHOLE_QUEUE, job.slot),) if job.slot else ()
        rows += (("slot", job.key_hash, job.key_slot),) if job.key_slot else ()
    elif job.status == "scheduled":
        rows = (("waiting", "cron", job.due_ms),)
    elif job.status != "waiting":
        rows = (("ended", job.status, -job.until_ms),)
        rows += (("warned", -job.until_ms),) if job.warning else ()
    elif job.turn and job.group is not None:
        rows = (("waiting turn", group_component(job.group), job.turn),)
    elif job.due_ms:
        rows = (("waiting", "later", job.due_ms), *_lists_of_waits(job))
    else:
        rows = (("waiting", "now", -job.priority, job.queued_us),)
        rows += (("by key", job.key_hash, -job.priority, job.queued_us),) if job.is_listed_by_key else ()
    if job.is_restricted or job.is_guarded:
        rows = former_lists.renamed(job, rows)
    if job.round_warned_ms and job.is_under_way:
        rows += (("warned", -job.round_warned_ms - ROUND_WARNING_MS),)
    if may_be_backdated(id_component(job.id, "job")):
        rows += (("added", WHOLE_QUEUE, job.created_ms, job.listed_ms),)
        rows += (("added", job.owner_hash, job.created_ms, job.listed_ms),) if job.owner_hash else ()
    newest_ms = -job.added_ms
    if job.owner_hash:
        rows += (("newest", "owner", job.owner_hash, newest_ms), ("owner", job.owner_hash, job.created_ms))
    return (*rows, ("newest", "record", newest_ms))


def _lists_of_waits(job: JobRecord) -> list[ListRow]:
    rows: list[ListRow] = []
    for each in job.waits:
        rows.append(("parked", each.kind, job.created_ms))
        if each.question:
            rows.append(("parked", "question", job.created_ms))
        if each.topic is not None:
            rows.append(("parked on", id_component(each.topic, "message", "topic"), job.created_ms))
    return list(dict.fromkeys(rows))


def group_component(group: str) -> Element:
    """Return a group as it appears in keys. Raises InvalidArgumentError."""
    return id_component(group, "job", "group")


def owner_hash(store: Store | None, owner: str) -> bytes:
    """Return the hash of an owner in the keys of a queue; see `owner_component`."""
    return _hashed("owner", owner_component(owner, "job", store))


async def owner_hashes(store: Store, owner: str, timeout: Timeout) -> list[bytes]:
    """Return all hashes that an owner may have.

    During a migration to encryption there are two, because older jobs were stored under a different hash.
    """
    await load_keys(store, timeout)
    older = [owner_hash(None, owner)] if await is_moving(store, timeout) else []
    return [*older, owner_hash(store, owner)]


def _hashed(*elements: Element) -> bytes:
    return hashlib.blake2b(pack(elements), digest_size=16).digest()


async def with_owner(store: Store, job: JobRecord, owner: str, timeout: Timeout) -> JobRecord:
    """Return a copy of a job with this owner. In an encrypted store, the owner gets a key."""
    owner_component(owner, "job")
    key_id = b""
    encryption = store.encryption
    if encryption is not None and await encryption.phase(timeout) != "announced":
        bound = await encryption.owner(owner, timeout)
        assert isinstance(bound, Owner)
        key_id = bound.key_id
    return replace(job, owner=str(owner), owner_hash=owner_hash(store, owner), owner_key_id=key_id)


_last_us = 0


def queued_us() -> int:
    """Return the time in microseconds, strictly increasing, so that one process's jobs keep their order."""
    global _last_us
    _last_us = max(_last_us + 1, time.time_ns() // 1_000)
    return _last_us
