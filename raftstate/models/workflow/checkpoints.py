"""The stored form of a checkpoint: one self-describing row.

The layout of `CheckpointRecord` is a disk format: new fields are added at the end, with a default.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any, Literal, cast

import msgspec

from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.base.chain import Link, Packed
from raftstate.models.base.tuples import unpack
from raftstate.models.codec import codec
from raftstate.models.codec.datetimes import is_datetime
from raftstate.models.workflow.large_rows import bytes_in_chunks

Kind = Literal["base", "delta"]

ROW_BYTES_MAX = 8 << 20
"""The store's limit for a value."""


class Checkpoint(msgspec.Struct, frozen=True):
    """A saved state.

    Attributes:
        id: unique within the workflow, "<sequence>-<writer>".
        revision: the store's revision at which it was saved.
        parent: id of the checkpoint that its writer had last restored or saved, or None. Two checkpoints with
            the same parent are a fork.
        created_at: the time on the writer's clock.
        checksum: xxh3-128 of the encoded state, in hexadecimal.
        size: bytes of the encoded state.
        stored_bytes: bytes of the row, and of its chunks if it is large.
        kind: "base" holds the whole state, "delta" the difference to an earlier one.
        metadata: the metadata saved with it.
        tag: its tag, unless a later checkpoint has taken that over.
        origin: for the first checkpoint of a fork: the workflow and checkpoint that it was forked from.
    """

    id: str
    revision: int
    parent: str | None
    created_at: datetime
    checksum: str
    size: int
    stored_bytes: int
    kind: Kind
    metadata: Any
    tag: str | None = None
    origin: tuple[str, str] | None = None


class CheckpointRecord(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of a checkpoint's row.

    Attributes:
        workflow: the full name.
        parent: see `Checkpoint`.
        base: id of the checkpoint that `payload` is a difference to; None: the payload is the whole state.
        created_at: a datetime. This must be the class itself: msgspec would look up its name when it reads
            the first row, and a test may have replaced it by then.
        size: bytes of the encoded state.
        checksum: the checksum of the encoded state.
        chain_bytes: unused, but the fields are stored by position.
        metadata: encoded.
        payload: see `delta`, and `large_rows`.
        position: see `chain`.
        bases: the checkpoints that a restore may need: ids, or sequence numbers of checkpoints by the same
            writer.
        tag: the tag that it was saved with.
        origin: see `Checkpoint`.
        schema: how many migrations the state has already been through.
    """

    workflow: str
    parent: str | None
    base: str | None
    created_at: Any
    size: int
    checksum: bytes
    chain_bytes: int
    metadata: bytes
    payload: bytes
    position: int = 0
    bases: tuple[int | str, ...] = ()
    tag: str | None = None
    origin: tuple[str, str] | None = None
    schema: int = 0


class Tag(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of a tag's row: the tagged checkpoint."""

    workflow: str
    name: str
    id: str


class Pruned(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of the row that each prune writes first. New checkpoints must not be differences to
    checkpoints up to `sequence`.
    """

    workflow: str
    sequence: int


def read_row(key: bytes, value: bytes, revision: int) -> tuple[Checkpoint, CheckpointRecord]:
    """Return a row's checkpoint, as a description and as stored. Raises DataLossError."""
    checkpoint_id = id_of_key(key)
    record = decode_record(f"checkpoint {checkpoint_id}", value)
    stored = len(value) + bytes_in_chunks(record.payload)
    try:
        return describe(checkpoint_id, revision, record, stored), record
    except DataLossError as error:
        raise DataLossError(f"checkpoint {checkpoint_id} has unreadable metadata: {error.message}") from error


def decode_record(what: str, value: bytes) -> CheckpointRecord:
    """Decode a row. `what`: its name for errors. Raises DataLossError."""
    record = codec.decode_row(value, CheckpointRecord, what)
    if not is_datetime(record.created_at):
        raise DataLossError(f"{what} is not readable: it has no time")
    return record


def encode_row(record: CheckpointRecord, payload: bytes) -> bytes:
    """Encode a row with this payload. Raises InvalidArgumentError if it is too large.

    A large payload then goes into chunks. So users get this error only for their metadata.
    """
    row = codec.encode_row(msgspec.structs.replace(record, payload=payload))
    if len(row) > ROW_BYTES_MAX:
        raise InvalidArgumentError(
            f"the metadata takes {len(record.metadata):,} bytes; the limit of a checkpoint's row is"
            f" {ROW_BYTES_MAX:,}. Keep metadata small: it is not compressed, and list returns it",
            field="metadata",
        )
    return row


def parse_id(checkpoint_id: str) -> tuple[int, bytes]:
    """Return (sequence, writer). Raises InvalidArgumentError."""
    sequence, dash, writer = checkpoint_id.partition("-")
    try:
        if dash and sequence.isascii() and 0 < int(sequence) < 1 << 63:
            return int(sequence), bytes.fromhex(writer)
    except ValueError:
        pass
    raise InvalidArgumentError(
        f"{checkpoint_id!r} is not the id of a checkpoint; if it is a tag, hand it over as `tag`", field="id"
    )


def is_checkpoint_id(text: str) -> bool:
    """Return whether a text looks like a checkpoint id."""
    try:
        parse_id(text)
    except InvalidArgumentError:
        return False
    return True


def id_of_key(key: bytes) -> str:
    """Return the id of the checkpoint whose row has this key."""
    *_, negated, writer = unpack(key)
    return f"{-cast(int, negated)}-{cast(bytes, writer).hex()}"


def describe(checkpoint_id: str, revision: int, record: CheckpointRecord, stored_bytes: int) -> Checkpoint:
    """Return the description of a record."""
    return Checkpoint(
        id=checkpoint_id,
        revision=revision,
        parent=record.parent,
        created_at=record.created_at,
        checksum=record.checksum.hex(),
        size=record.size,
        stored_bytes=stored_bytes,
        kind="base" if record.base is None else "delta",
        metadata=codec.decode(record.metadata),
        tag=record.tag,
        origin=record.origin,
    )


def link_of(checkpoint_id: str, record: CheckpointRecord) -> Link:
    """Return a stored checkpoint as a part of a chain."""
    writer = checkpoint_id.partition("-")[2]
    return Link(
        checkpoint_id,
        record.workflow,
        record.parent,
        record.base,
        record.position,
        record.size,
        record.checksum,
        record.payload,
        tuple(f"{base}-{writer}" if isinstance(base, int) else base for base in record.bases),
    )


def with_state(record: CheckpointRecord, packed: Packed, writer: str) -> CheckpointRecord:
    """Return a record that contains a packed state. `writer`: of the checkpoint."""
    bases: list[int | str] = []
    for link in packed.chain:
        sequence, base_writer = link.id.split("-")
        bases.append(int(sequence) if base_writer == writer else link.id)
    return msgspec.structs.replace(
        record,
        payload=packed.payload,
        base=packed.base,
        chain_bytes=0,
        position=packed.position,
        bases=tuple(bases),
    )
