"""The stored results of a workflow's steps.

    ("workflow", name, "step", step)    a result

A result is written once, in a transaction that compares the claim, and never changes.
"""

from __future__ import annotations

from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

import msgspec

from raftstate.errors import DataLossError, DeadlineError, InvalidArgumentError, StepFailedError
from raftstate.models.base import delta
from raftstate.models.base.arguments import name_component
from raftstate.models.base.chain import checksum
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import pack, prefix_range
from raftstate.models.codec import codec
from raftstate.models.codec.datetimes import is_datetime, real_datetime
from raftstate.models.workflow.checkpoints import ROW_BYTES_MAX
from raftstate.models.workflow.large_rows import (
    SMALL_BYTES_MAX,
    Planned,
    RowWriter,
    bytes_in_chunks,
    whole_payload,
)
from raftstate.models.workflow.rows import CheckpointRows

NAME_BYTES_MAX = 100
"""In keys, a longer name is replaced by its hash. So it fits beside the longest workflow name, even if it
consists of zeros, which take two bytes each.
"""
_PAUSE_S_MAX = 60.0
"""The longest wait between attempts."""


class Step(msgspec.Struct, frozen=True):
    """A step with a stored result.

    `size`: the size of the encoded result in bytes. `error`: the type of the exception that was stored as its
    result, or None. `seconds`: how long it took in the run that finished it, with all retries; None if an
    older release ran it.
    """

    name: str
    revision: int
    done_at: datetime
    size: int
    error: str | None = None
    seconds: float | None = None


class StepRecord(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of a step's row.

    `done_at`: a datetime, see `checkpoints.CheckpointRecord`. `error`: see `Step`; the payload is then the
    message.
    """

    workflow: str
    name: str
    done_at: Any
    size: int
    checksum: bytes
    payload: bytes
    error: str | None = None
    seconds: float | None = None


class Kept(NamedTuple):
    """The stored result of a step, or the message of its error."""

    name: str
    value: Any
    error: str | None

    def result(self) -> Any:
        """Return the result. Raises StepFailedError if it is an error."""
        if self.error is not None:
            raise self.failure()
        return self.value

    def failure(self) -> StepFailedError:
        """Return the exception for a step whose stored result is an error."""
        return StepFailedError(f"step {self.name!r} has failed for good: {self.error}: {self.value}")


class Options(NamedTuple):
    """The options for steps; see `AsyncWorkflowRun.with_options`."""

    retries: int = 0
    wait_s: float = 1.0
    timeout_s: float | None = None
    keep_errors: type[Exception] | tuple[type[Exception], ...] = ()
    with_checkpoint: bool = False

    def pause_s(self, attempt: int, error: Exception) -> float | None:
        """Return the wait before the next attempt; None: no more attempts."""
        if attempt > self.retries or isinstance(error, self.keep_errors):
            return None
        return min(self.wait_s * 2.0 ** (attempt - 1), _PAUSE_S_MAX)

    def overdue(self, name: str) -> DeadlineError:
        """Return the error for a step that took too long."""
        return DeadlineError(f"step {name!r} took longer than {self.timeout_s:g} s")


def step_key(rows: CheckpointRows, name: str) -> bytes:
    """Return the key of a step. Raises InvalidArgumentError if the name is invalid."""
    return pack((*rows.prefix, "step", name_component(name, "step", NAME_BYTES_MAX)))


async def step_record(
    workflow: str, done_at: datetime, kept: Kept, seconds: float | None = None
) -> StepRecord:
    """Return the record of a step."""
    result = codec.encode(kept.value, "result")
    return StepRecord(
        workflow=workflow,
        name=kept.name,
        done_at=real_datetime(done_at),
        size=len(result),
        checksum=checksum(result),
        payload=await delta.in_thread(len(result), delta.compress, result),
        error=kept.error,
        seconds=seconds,
    )


async def encode_step(workflow: str, done_at: datetime, kept: Kept) -> bytes:
    """Encode a step as one row. Raises InvalidArgumentError if it is too large."""
    record = await step_record(workflow, done_at, kept)
    return step_row(record, record.payload)


def step_row(record: StepRecord, payload: bytes) -> bytes:
    """Encode the row of a step with this payload. Raises InvalidArgumentError if it is too large."""
    row = msgspec.msgpack.encode(msgspec.structs.replace(record, payload=payload))
    if len(row) > ROW_BYTES_MAX:
        raise InvalidArgumentError(
            f"the result of step {record.name!r:.80} takes {len(payload):,} bytes compressed"
            f" ({record.size:,} before); the limit for one row is {ROW_BYTES_MAX:,}. Only a step without"
            " with_checkpoint can have a larger result",
            field="result",
        )
    return row


async def put_step(rows: CheckpointRows, record: StepRecord, timeout: float | None) -> None:
    """Store a step, in chunks if it is too large for a row."""
    key = step_key(rows, record.name)
    if len(record.payload) <= SMALL_BYTES_MAX:
        await rows.store.put(key, step_row(record, record.payload), timeout=timeout)
        return

    async def plan() -> Planned:
        return Planned(record.payload, partial(step_row, record))

    await RowWriter(rows.chunks, key, _named(record), timeout).commit(plan)


async def get_step(rows: CheckpointRows, key: bytes, timeout: float | None) -> StepRecord | None:
    """Return a step with its payload, even if that is in chunks; None: it has no result."""
    while (row := await rows.store.get(key, timeout=timeout)) is not None:
        record = _decode(row.value)
        payload = await whole_payload(rows.chunks, row, record.payload, _named(record), timeout)
        if payload is not None:
            return msgspec.structs.replace(record, payload=payload)
    return None


def decode_step(value: bytes) -> Kept:
    """Decode a row that `encode_step` has made, and verify it. Raises DataLossError."""
    return kept_in(_decode(value))


def kept_in(record: StepRecord) -> Kept:
    """Return the result in a record, verified. Raises DataLossError."""
    encoded = delta.decompress(record.payload, record.size)
    if checksum(encoded) != record.checksum:
        raise DataLossError(f"{_named(record)} is damaged: its checksum differs")
    return Kept(record.name, codec.decode(encoded), record.error)


def _named(record: StepRecord) -> str:
    return f"step {record.name!r} of {record.workflow!r}"


async def list_steps(rows: CheckpointRows, timeout: float | None) -> list[Step]:
    """Return a workflow's steps with a stored result, in the order of completion."""
    stored = scan(rows.store, *prefix_range((*rows.prefix, "step")), timeout=timeout)
    return sorted([step_of(row) async for row in stored], key=lambda step: step.revision)


def step_of(row: Row) -> Step:
    """Return the step in a row. Raises DataLossError."""
    record = _decode(row.value)
    return Step(record.name, row.create_revision, record.done_at, record.size, record.error, record.seconds)


async def last_done_at(rows: CheckpointRows) -> datetime | None:
    """Return when the workflow's last step was done; None: none has a result."""
    keys = [row async for row in scan(rows.store, *prefix_range((*rows.prefix, "step")), keys_only=True)]
    row = await rows.store.get(max(keys, key=lambda each: each.create_revision).key) if keys else None
    return None if row is None else _decode(row.value).done_at


async def copy_steps(
    source: CheckpointRows, target: CheckpointRows, revision: int, timeout: float | None
) -> None:
    """Copy the results of all steps done up to this revision of the store to another workflow."""
    async for row in scan(source.store, *prefix_range((*source.prefix, "step")), timeout=timeout):
        if row.create_revision <= revision:
            record: StepRecord | None = _decode(row.value)
            if record is not None and bytes_in_chunks(record.payload):
                record = await get_step(source, row.key, timeout)
            if record is not None:
                await put_step(target, msgspec.structs.replace(record, workflow=target.workflow), timeout)


def _decode(value: bytes) -> StepRecord:
    record = codec.decode_row(value, StepRecord, "the result of a step")
    if not is_datetime(record.done_at):
        raise DataLossError(f"the result of step {record.name!r} is not readable: it has no time")
    return record
