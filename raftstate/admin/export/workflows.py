"""Exports and imports workflows. `lines` has the format.

A workflow's line is followed by its parts: checkpoints, steps, failed attempts, events and runs. They keep
the order in which they were stored, because a fork takes the steps and events from before its checkpoint.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from datetime import datetime, timedelta
from functools import partial
from typing import Annotated, Any, NamedTuple

import msgspec
from typing_extensions import override

from raftstate.admin.export.checks import require_new, require_size
from raftstate.admin.export.lines import Count, Found, Line, Name, ObjectLine, Part, Wanted, named
from raftstate.admin.export.staging import BATCH_BYTES, Stamped, apply, sealed_for, stamp_fields
from raftstate.admin.export.times import Moment, Seconds
from raftstate.admin.export.values import NULL, Data, data_of, same_fields
from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.models.base import chain
from raftstate.models.base.arguments import plain_owner
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.delta import STATE_BYTES_MAX
from raftstate.models.base.failures import Failure
from raftstate.models.base.log.log import APPEND_MAX, ENTRY_BYTES_MAX
from raftstate.models.base.names import names
from raftstate.models.base.scan import scan
from raftstate.models.base.steps.caught import Caught
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import prefix_range
from raftstate.models.codec import codec
from raftstate.models.interface.workflow_events import append_new_events, encode_event, events_with_revisions
from raftstate.models.workflow import lists, runs, steps
from raftstate.models.workflow.checkpoints import (
    CheckpointRecord,
    Pruned,
    Tag,
    encode_row,
    id_of_key,
    link_of,
    parse_id,
    with_state,
)
from raftstate.models.workflow.events import AsyncEvents, NewEvent
from raftstate.models.workflow.expiry import WorkflowExpiry, owned_workflow
from raftstate.models.workflow.keys import attempt_span, claim_key, ended_key, prefix_of, step_span
from raftstate.models.workflow.large_rows import SMALL_BYTES_MAX, Planned
from raftstate.models.workflow.owner import WorkflowOwner
from raftstate.models.workflow.payments import lives
from raftstate.models.workflow.payments.followed import FollowedError, followed_errors, put_error
from raftstate.models.workflow.rows import CheckpointRows, Loaded
from raftstate.models.workflow.workflow import AsyncWorkflow
from raftstate.protocol.operations import Put

CheckpointId = Annotated[str, msgspec.Meta(pattern=r"\A[1-9][0-9]{0,17}-([0-9a-f]{2}){1,32}\Z")]
Duration = Annotated[float, msgspec.Meta(ge=0, le=1e9)]

_RUN_FIELDS = "worker", "started_at", "ended_at", "outcome", "error", "traceback"
_EVENT_FIELDS = "id", "causation_id", "correlation_id"
_ATTEMPT_FIELDS = "step", "number", "started_at", "ended_at", "error", "traceback"
_HALF_MS = timedelta(microseconds=500)
"""Times of attempts are stored in ms, rounded down from a float."""

_encode = msgspec.msgpack.encode


class CheckpointLine(Part, frozen=True, kw_only=True, tag="checkpoint"):
    """A checkpoint with its whole state."""

    id: CheckpointId
    parent: CheckpointId | None = None
    at: Moment
    tag: Name | None = None
    state: Data
    metadata: Data = NULL
    origin: tuple[str, str] | None = None
    schema: Count = 0


class StepLine(Part, frozen=True, kw_only=True, tag="step"):
    """A step that is done. If `error` names a class, `result` is the message."""

    name: Name
    at: Moment
    result: Data = NULL
    error: str | None = None
    seconds: Duration | None = None
    mark: steps.PaymentMark | None = None


class ErrorLine(Part, frozen=True, kw_only=True, tag="followed error"):
    """The error that the first `calls` of a step get in each run, because a payment has followed it."""

    step: Name
    calls: Count
    error: Caught


class AttemptLine(Part, frozen=True, kw_only=True, tag="attempt"):
    """A failed attempt of a step."""

    step: str
    number: Count
    started_at: Moment
    ended_at: Moment
    error: str
    traceback: str = ""
    mark: steps.PaymentMark | None = None


class EventLine(Part, frozen=True, kw_only=True, tag="event"):
    """An event. `event` is its type."""

    id: Name | None = None
    at: Moment
    event: str
    data: Data = NULL
    causation_id: str | None = None
    correlation_id: str | None = None


class RunLine(Part, frozen=True, kw_only=True, tag="run"):
    """A run. One that has no outcome comes back as abandoned."""

    number: Annotated[int, msgspec.Meta(ge=1, le=1 << 62)]
    worker: str
    started_at: Moment
    ended_at: Moment | None = None
    outcome: runs.Outcome | None = None
    error: str | None = None
    traceback: str | None = None


WorkflowPart = CheckpointLine | StepLine | ErrorLine | AttemptLine | EventLine | RunLine


class WorkflowLine(ObjectLine, frozen=True, kw_only=True, tag="workflow"):
    """A workflow. `life`: enters its idempotency keys, if its name was used before."""

    PARTS = CheckpointLine, StepLine, ErrorLine, AttemptLine, EventLine, RunLine

    name: Name
    owner: Name | None = None
    keep: Seconds | None = None
    expires_at: Moment | None = None
    life: Count | None = None

    @classmethod
    @override
    async def export(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        listed = names(store, "workflow")
        if wanted.owner is not None:  # the index may repair itself, which a snapshot can't
            listed = lists.workflows(store.outside, lists.Wanted(owner=wanted.owner), None, None, False)
        async for name in named(wanted, listed):
            expiry = WorkflowExpiry(store, name)
            found = await _find_workflow(store, expiry, name)
            if found is None:
                left = await _left_by_expired(store, expiry, name)
                if left is not None and wanted.owner in (None, left.owner):
                    yield DeletedWorkflowLine(name=name, owner=left.owner, life=left.number)
            if found is None or wanted.owner not in (None, found.owner):
                continue
            life, _ = await lives.life_of(store, prefix_of(name))
            stamp = stamp_fields(expiry.seen, store)
            line: Line | None = cls(name=name, owner=found.owner, life=life.number if life else None, **stamp)
            async for part in _export_parts(CheckpointRows(store, name), expiry):
                if line is not None:  # a workflow may have only a claim
                    yield line
                    line = None
                yield part

    @override
    def check(self, parts: Iterable[WorkflowPart], store: Store) -> None:
        seen: set[object] = set()
        for part in parts:
            texts = (each for each in msgspec.structs.astuple(part) if isinstance(each, str))
            text_bytes = len("".join(texts).encode())
            require_size(text_bytes, ENTRY_BYTES_MAX, f"this {part.kind()}")
            match part:
                case CheckpointLine():
                    require_new(seen, ("checkpoint", part.id), f"checkpoint {part.id}")
                    require_new(seen, ("tag", part.tag or object()), f"the tag {part.tag!r:.80}")
                    require_size(len(part.state.raw), STATE_BYTES_MAX, "the state")
                    require_size(len(part.metadata.raw), ENTRY_BYTES_MAX, "the metadata")
                case StepLine():
                    require_new(seen, ("step", part.name), f"step {part.name!r:.80}")
                case ErrorLine():
                    require_new(seen, ("error", part.step), f"the error of step {part.step!r:.80}")
                case EventLine():
                    require_new(seen, ("event", part.id or object()), f"the event id {part.id!r:.80}")
                    require_size(len(part.data.raw), ENTRY_BYTES_MAX, "this event")
                case RunLine():
                    require_new(seen, ("run", part.number), f"run {part.number}")
                case AttemptLine():
                    seen.add("attempt")
        if not seen:
            raise InvalidArgumentError("it has no checkpoint, step or event; add one, or remove this line")

    @override
    async def find(self, store: Store) -> Found | None:
        return await _find_workflow(store, WorkflowExpiry(store, self.name), self.name)

    @override
    async def write(self, parts: Iterable[WorkflowPart], store: Store, *, replaces: bool) -> bool:
        prefix = CheckpointRows(store, self.name).prefix
        expiry = WorkflowExpiry(store, self.name)
        if replaces:
            claim = await store.get(claim_key(prefix_of(self.name)))
            if claim is not None:
                raise FailedPreconditionError(
                    f"{claim.value.decode(errors='replace')} runs it; stop that first"
                )
            await AsyncWorkflow(owned_workflow(store, self.name, None), self.name).delete()
        await expiry.clear(None)
        owner_store = owned_workflow(store, self.name, self.owner)
        staged = Stamped(
            WorkflowOwner(owner_store, self.name, self.owner).enforcing(owner_store, lambda _: True),
            prefix,
            self.name,
        )
        writer = _Writer(CheckpointRows(staged.store, self.name), expiry)
        # A program may have a checkpoint of the same id in memory. This row makes it read that again before
        # it saves a difference to it.
        puts = [Put(writer.rows.pruned_key, _encode(Pruned(self.name, 0)))]
        if self.life is not None:
            puts.append(lives.put_own(prefix, lives.Life(self.name, self.life)))
        await staged.begin(expiry, *puts)
        for part in parts:
            await writer.write(part)
        await writer.flush()
        await staged.finish(expiry, self)
        return True


class DeletedWorkflowLine(ObjectLine, frozen=True, kw_only=True, tag="deleted workflow"):
    """What a deleted workflow has left: the `life` of the next workflow with its name."""

    MERGES = True

    name: Name
    owner: Name | None = None
    life: Count

    @classmethod
    @override
    async def export(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        if wanted.name is not None:  # a user may have the rights to this one alone
            key = lives.next_key(prefix_of(wanted.name))
            span = key, key + b"\x00"
        else:
            span = prefix_range((lives.PREFIX,))
        async for row in scan(store, *span):
            life = lives.life_in(row)
            is_wanted = wanted.owner in (None, life.owner)
            # The line of a workflow that has begun anew has the number.
            if is_wanted and life.workflow and not await CheckpointRows(store, life.workflow).exists(None):
                yield cls(name=life.workflow, owner=life.owner, life=life.number)

    @override
    def check(self, parts: Iterable[Any], store: Store) -> None:
        """The line has nothing that could be wrong."""

    @override
    async def find(self, store: Store) -> Found | None:
        """The name's last owner doesn't matter."""
        life = await lives.read_life(store, lives.next_key(prefix_of(self.name)))
        return None if life is None else Found(self.owner)

    @override
    async def write(self, parts: Iterable[Any], store: Store, *, replaces: bool) -> bool:
        """A later number stays, because a life may have used this one."""
        key = lives.next_key(prefix_of(self.name))
        row = await store.get(key)
        if row is not None and lives.life_in(row).number >= self.life:
            return False
        put = Put(key, _encode(lives.Life(self.name, self.life, self.owner)))
        change = Change((unmoved(key, row),), (put,))
        await apply(store, change.owned_by(await sealed_for(store, self.owner)))
        return True


async def _left_by_expired(store: Store, expiry: WorkflowExpiry, name: str) -> lives.Life | None:
    """Return what a workflow that has expired will leave when it is deleted."""
    owner = plain_owner(await expiry.owner.stored(None))
    return (await lives.prepare_end(store, prefix_of(name), name, owner, None))[0]


async def _find_workflow(store: Store, expiry: WorkflowExpiry, name: str) -> Found | None:
    if await expiry.has_expired(None) or not await CheckpointRows(store, name).exists(None):
        return None
    return Found(plain_owner(await expiry.owner.stored(None)))


class _StoredPart(NamedTuple):
    """A part to export. `source`: its line, or the id of a checkpoint or the key of a step to read."""

    order: tuple[int, int]
    """Its revision, and its position within one transaction."""
    source: Any


async def _export_parts(rows: CheckpointRows, expiry: WorkflowExpiry) -> AsyncIterator[Part]:
    store = rows.store
    name = rows.workflow
    if await store.get(ended_key(rows.prefix)) is not None:
        return  # it is being deleted
    stored = [
        _StoredPart((revision, 0), ErrorLine(of=name, **same_fields(each, "step", "calls", "error")))
        async for revision, each in followed_errors(rows)
    ]
    async for row in scan(store, *attempt_span(rows.prefix)):
        attempt = same_fields(steps.attempt_of(row), *_ATTEMPT_FIELDS)
        line = AttemptLine(of=name, mark=steps.mark_of_attempt(row)[1], **attempt)
        stored.append(_StoredPart((row.create_revision, 0), line))
    async for row in scan(store, *runs.run_span(rows)):
        run = same_fields(runs.decode_run(row.value), *_RUN_FIELDS)
        stored.append(_StoredPart((row.mod_revision, 2), RunLine(of=name, number=runs.number_of(row), **run)))
    step_rows = scan(store, *step_span(rows.prefix), keys_only=True)
    stored += [_StoredPart((row.create_revision, 0), row.key) async for row in step_rows]
    checkpoints = scan(store, *rows.span, keys_only=True)
    stored += [_StoredPart((row.create_revision, 1), id_of_key(row.key)) async for row in checkpoints]
    stored.sort(key=lambda each: each.order, reverse=True)
    last: Loaded | None = None

    async def read(source: Any) -> Part:
        nonlocal last
        if isinstance(source, str):
            last = await rows.load(source, None, last)
            return _checkpoint_line(last)
        return source if isinstance(source, Part) else await _step_line(rows, source)

    async for event, revision in events_with_revisions(AsyncEvents(rows, datetime.now, expiry)):
        while stored and stored[-1].order <= (revision, 0):
            yield await read(stored.pop().source)
        data = data_of(codec.encode(event.data))
        yield EventLine(
            of=name, at=event.at, event=event.type, data=data, **same_fields(event, *_EVENT_FIELDS)
        )
    while stored:
        yield await read(stored.pop().source)


def _checkpoint_line(loaded: Loaded) -> CheckpointLine:
    return CheckpointLine(
        of=loaded.record.workflow,
        at=loaded.record.created_at,
        state=data_of(loaded.state),
        metadata=data_of(loaded.record.metadata),
        schema=loaded.record.schema,
        **same_fields(loaded.checkpoint, "id", "parent", "tag", "origin"),
    )


async def _step_line(rows: CheckpointRows, key: bytes) -> StepLine:
    record = await steps.get_step(rows, key, None)
    assert record is not None  # a snapshot does not change
    result = data_of(codec.encode(steps.result_in(record).value))
    fields = same_fields(record, "name", "error", "seconds", "mark")
    return StepLine(of=rows.workflow, at=record.done_at, result=result, **fields)


class _Writer:
    """Stores the parts of a workflow. Their order must survive the next export. So a transaction holds at
    most a step, then events, then a checkpoint: `_export_parts` yields those in the same order.
    """

    def __init__(self, rows: CheckpointRows, expiry: WorkflowExpiry) -> None:
        self.rows = rows
        self._expiry = expiry
        self._last: chain.Loaded | None = None
        self._events = AsyncEvents(rows, datetime.now, expiry)
        self._waiting = Change()
        self._waiting_events: list[tuple[str | None, bytes]] = []
        self._waiting_bytes = 0

    async def flush(self) -> None:
        """Store the buffered parts."""
        change = self._waiting
        items = self._waiting_events
        self._waiting = Change()
        self._waiting_events = []
        self._waiting_bytes = 0
        if items:
            await append_new_events(self._events, items, lambda own: apply(self.rows.store, change + own))
        elif change.operations:
            await apply(self.rows.store, change)

    async def write(self, part: WorkflowPart) -> None:
        """Store a part, or buffer it so that it shares a transaction with the next ones."""
        rows = self.rows
        if not isinstance(part, CheckpointLine | EventLine):
            await self.flush()
        match part:
            case CheckpointLine():
                await self._checkpoint(part)
            case StepLine():
                step = await steps.record_of(
                    part.of, part.at, part.name, part.result.raw, part.error, part.seconds, part.mark
                )
                if len(step.payload) > SMALL_BYTES_MAX:
                    await steps.put_step(rows, step, None)
                else:
                    put = Put(steps.step_key(rows, part.name), steps.step_row(step, step.payload))
                    self._waiting = Change((), (put,))
            case ErrorLine():
                error = FollowedError(part.of, part.step, part.calls, part.error)
                self._waiting = Change((), (put_error(rows, error),))
            case AttemptLine():
                seconds = (part.ended_at - part.started_at + _HALF_MS).total_seconds()
                failure = Failure(part.error, part.traceback)
                await steps.put_attempt(
                    rows, part.step, part.number, part.ended_at + _HALF_MS, seconds, failure, part.mark
                )
            case EventLine():
                await self._event(part)
            case RunLine():
                record = runs.RunRecord(part.of, **same_fields(part, *_RUN_FIELDS))
                await rows.store.put(runs.run_key(rows, part.number), _encode(record))

    async def _event(self, line: EventLine) -> None:
        event: NewEvent = {"type": line.event, "data": codec.decode(line.data.raw)}
        event.update(same_fields(line, *_EVENT_FIELDS))  # type: ignore[typeddict-item]
        id, raw = encode_event(AsyncEvents(self.rows, lambda: line.at, self._expiry), event)
        if len(self._waiting_events) == APPEND_MAX or self._waiting_bytes + len(raw) > BATCH_BYTES:
            await self.flush()
        self._waiting_events.append((id, raw))
        self._waiting_bytes += len(raw)

    async def _checkpoint(self, line: CheckpointLine) -> None:
        state = line.state.raw
        last = self._last
        # A prune expects that a checkpoint is stored only on older ones.
        is_child = last is not None and last.id == line.parent and parse_id(last.id) < (parse_id(line.id)[0],)
        packed = await chain.pack(state, last if is_child else None)
        draft = CheckpointRecord(
            workflow=line.of,
            base=None,
            created_at=line.at,
            size=len(state),
            checksum=chain.checksum(state),
            chain_bytes=0,
            metadata=line.metadata.raw,
            payload=b"",
            **same_fields(line, "parent", "tag", "origin", "schema"),
        )
        record = with_state(draft, packed, line.id.partition("-")[2])
        put_tag = Change()
        if line.tag is not None:
            tag = _encode(Tag(line.of, line.tag, line.id))
            put_tag = Change((), (Put(self.rows.tag_key(line.tag), tag),))

        async def plan() -> Planned:
            return Planned(record.payload, partial(encode_row, record), put_tag)

        if self._waiting_bytes + len(record.payload) + len(record.metadata) <= SMALL_BYTES_MAX:
            put = Put(self.rows.key(line.id), encode_row(record, record.payload))
            self._waiting += Change((), (put,)) + put_tag
            await self.flush()
        else:
            await self.flush()
            await self.rows.writer(line.id, None).commit(plan)
        links = (*packed.chain, link_of(line.id, record))
        self._last = chain.Loaded(state, links, whole_size=packed.whole_size)
