"""The stored results of a workflow's steps.

    ("workflow", name, "step", step)                    a result
    ("workflow", name, "step attempt", time, random)    a failed attempt; it is deleted with its run

A result is written once, in a transaction that compares the claim, and never changes.
"""

from __future__ import annotations

from datetime import datetime
from functools import partial
from secrets import token_bytes
from typing import Any

import msgspec

from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.base import delta
from raftstate.models.base.arguments import name_component
from raftstate.models.base.chain import checksum
from raftstate.models.base.failures import Failure
from raftstate.models.base.filters import time_of
from raftstate.models.base.scan import scan
from raftstate.models.base.steps.kept import StepResult
from raftstate.models.base.store import Row, Timeout
from raftstate.models.base.tuples import pack
from raftstate.models.codec import codec
from raftstate.models.codec.codec import encode_row
from raftstate.models.codec.datetimes import is_datetime, real_datetime
from raftstate.models.workflow.checkpoints import ROW_BYTES_MAX
from raftstate.models.workflow.keys import attempt_span, attempts_from, step_span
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


class Step(msgspec.Struct, frozen=True):
    """A step with a stored result.

    `size`: the size of the encoded result in bytes. `error`: the type of the exception that was stored as its
    result, or None. `seconds`: how long it took in the run that finished it, with all retries; None if
    that was not stored.
    """

    name: str
    revision: int
    done_at: datetime
    size: int
    error: str | None = None
    seconds: float | None = None


class FailedAttempt(msgspec.Struct, frozen=True):
    """A call of a step's function that raised, or took too long.

    `number`: counts from 1 in each run. `error`: the exception's class and text.
    """

    step: str
    number: int
    revision: int
    started_at: datetime
    ended_at: datetime
    error: str
    traceback: str


class PaymentMark(msgspec.Struct, frozen=True, omit_defaults=True):
    """Says whether a step was a payment, and how it was called; see `payments.missed`.

    Attributes:
        is_keyless: it has got no idempotency key.
        outer: the steps around it.
        is_concurrent: it ran beside other steps, or outside the task or thread of the claim's block.
        missed: the payments because of which it was refused its key.
    """

    is_keyless: bool = False
    outer: tuple[str, ...] = ()
    is_concurrent: bool = False
    missed: tuple[str, ...] = ()


class _AttemptRecord(msgspec.Struct, array_like=True, frozen=True, tag=1):
    workflow: str
    step: str
    number: int
    ended_ms: int
    seconds: float
    failure: Failure
    mark: PaymentMark | None = None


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
    mark: PaymentMark | None = None


def step_key(rows: CheckpointRows, name: str) -> bytes:
    """Return the key of a step. Raises InvalidArgumentError if the name is invalid."""
    return pack((*rows.prefix, "step", name_component(name, "step", NAME_BYTES_MAX)))


async def record_of(
    workflow: str,
    done_at: datetime,
    name: str,
    result: bytes,
    error: str | None,
    seconds: float | None,
    mark: PaymentMark | None,
) -> StepRecord:
    """Return the record of a step whose result is encoded."""
    return StepRecord(
        workflow=workflow,
        name=name,
        done_at=real_datetime(done_at),
        size=len(result),
        checksum=checksum(result),
        payload=await delta.in_thread(len(result), delta.compress, result),
        error=error,
        seconds=seconds,
        mark=mark,
    )


async def encode_step(workflow: str, done_at: datetime, step: StepResult) -> bytes:
    """Encode a step that is no payment as one row. Raises InvalidArgumentError if it is too large."""
    result = codec.encode(step.value, "result")
    record = await record_of(
        workflow, done_at, step.name, result, step.error, None, PaymentMark(is_keyless=True)
    )
    return step_row(record, record.payload)


def step_row(record: StepRecord, payload: bytes) -> bytes:
    """Encode the row of a step with this payload. Raises InvalidArgumentError if it is too large."""
    row = encode_row(msgspec.structs.replace(record, payload=payload))
    if len(row) > ROW_BYTES_MAX:
        raise InvalidArgumentError(
            f"the result of step {record.name!r:.80} takes {len(payload):,} bytes compressed"
            f" ({record.size:,} before); the limit for one row is {ROW_BYTES_MAX:,}. Only a step without"
            " with_checkpoint can have a larger result",
            field="result",
        )
    return row


async def put_step(rows: CheckpointRows, record: StepRecord, timeout: Timeout) -> None:
    """Store a step, in chunks if it is too large for a row."""
    key = step_key(rows, record.name)
    if len(record.payload) <= SMALL_BYTES_MAX:
        await rows.store.put(key, step_row(record, record.payload), timeout=timeout)
        return

    async def plan() -> Planned:
        return Planned(record.payload, partial(step_row, record))

    await RowWriter(rows.chunks, key, _display_name(record), timeout).commit(plan)


async def get_step(rows: CheckpointRows, key: bytes, timeout: Timeout) -> StepRecord | None:
    """Return a step with its payload, even if that is in chunks; None: it has no result."""
    return await whole_step(rows, await rows.store.get(key, timeout=timeout), timeout)


async def whole_step(rows: CheckpointRows, row: Row | None, timeout: Timeout) -> StepRecord | None:
    """Return the step in a row that was read; see `get_step`."""
    while row is not None:
        record = _decode(row.value)
        payload = await whole_payload(rows.chunks, row, record.payload, _display_name(record), timeout)
        if payload is not None:
            return msgspec.structs.replace(record, payload=payload)
        row = await rows.store.get(row.key, timeout=timeout)
    return None


def decode_step(value: bytes) -> StepResult:
    """Decode a row that `encode_step` has made, and verify it. Raises DataLossError."""
    return result_in(_decode(value))


def result_in(record: StepRecord) -> StepResult:
    """Return the result in a record, verified. Raises DataLossError."""
    encoded = delta.decompress(record.payload, record.size)
    if checksum(encoded) != record.checksum:
        raise DataLossError(f"{_display_name(record)} is damaged: its checksum differs")
    return StepResult(record.name, codec.decode(encoded), record.error)


def _display_name(record: StepRecord) -> str:
    return f"step {record.name!r} of {record.workflow!r}"


async def list_steps(rows: CheckpointRows, timeout: Timeout) -> list[Step]:
    """Return a workflow's steps with a stored result, in the order of completion."""
    return [step for step, _ in await steps_with_rows(rows, timeout)]


async def steps_with_rows(rows: CheckpointRows, timeout: Timeout) -> list[tuple[Step, Row]]:
    """Return the steps of `list_steps`, each with its row for `whole_step`."""
    stored = scan(rows.store, *step_span(rows.prefix), timeout=timeout)
    return sorted([(step_of(row), row) async for row in stored], key=lambda each: each[0].revision)


def step_of(row: Row) -> Step:
    """Return the step in a row. Raises DataLossError."""
    record = _decode(row.value)
    return Step(record.name, row.create_revision, record.done_at, record.size, record.error, record.seconds)


def mark_of_step(row: Row) -> tuple[str, PaymentMark | None]:
    """Return the name and the mark in a step's row. Raises DataLossError."""
    record = _decode(row.value)
    return record.name, record.mark


def mark_of_attempt(row: Row) -> tuple[str, PaymentMark | None]:
    """Return the step's name and the mark in an attempt's row. Raises DataLossError."""
    record = _decode_attempt(row)
    return record.step, record.mark


async def put_attempt(
    rows: CheckpointRows,
    step: str,
    number: int,
    ended_at: datetime,
    seconds: float,
    failure: Failure,
    mark: PaymentMark | None,
) -> None:
    """Store a failed attempt of a step."""
    ended_ms = int(ended_at.timestamp() * 1_000)
    record = _AttemptRecord(rows.workflow, step, number, ended_ms, seconds, failure, mark)
    key = attempts_from(rows.prefix, record.ended_ms) + pack((token_bytes(8),))
    await rows.store.put(key, encode_row(record))


async def list_attempts(rows: CheckpointRows, timeout: Timeout) -> list[FailedAttempt]:
    """Return the failed attempts of a workflow's steps, the oldest first."""
    stored = scan(rows.store, *attempt_span(rows.prefix), timeout=timeout)
    return sorted([attempt_of(row) async for row in stored], key=lambda each: (each.ended_at, each.revision))


def _decode_attempt(row: Row) -> _AttemptRecord:
    return codec.decode_row(row.value, _AttemptRecord, "a failed attempt of a step")


def attempt_of(row: Row) -> FailedAttempt:
    """Return the failed attempt in a row. Raises DataLossError."""
    record = _decode_attempt(row)
    times = time_of(record.ended_ms - int(record.seconds * 1_000)), time_of(record.ended_ms)
    details = record.failure.text, record.failure.traceback
    return FailedAttempt(record.step, record.number, row.create_revision, *times, *details)


async def last_done_at(rows: CheckpointRows) -> datetime | None:
    """Return when the workflow's last step was done; None: none has a result."""
    keys = [row async for row in scan(rows.store, *step_span(rows.prefix), keys_only=True)]
    row = await rows.store.get(max(keys, key=lambda each: each.create_revision).key) if keys else None
    return None if row is None else _decode(row.value).done_at


async def copy_steps(source: CheckpointRows, target: CheckpointRows, revision: int, timeout: Timeout) -> None:
    """Copy the results of all steps done up to this revision of the store to another workflow."""
    async for row in scan(source.store, *step_span(source.prefix), timeout=timeout):
        if row.create_revision > revision:
            continue
        stored = _decode(row.value)
        record = await get_step(source, row.key, timeout) if bytes_in_chunks(stored.payload) else stored
        if record is not None:
            await put_step(target, msgspec.structs.replace(record, workflow=target.workflow), timeout)


def _decode(value: bytes) -> StepRecord:
    record = codec.decode_row(value, StepRecord, "the result of a step")
    if not is_datetime(record.done_at):
        raise DataLossError(f"the result of step {record.name!r} is not readable: it has no time")
    return record
