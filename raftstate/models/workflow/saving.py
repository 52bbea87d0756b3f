"""Saves checkpoints, each as the child of its writer's previous one.

Most checkpoints are stored as a difference from an earlier one. The checkpoints needed to restore one are its
*delta chain*.

Other clients may delete rows. So a difference is written in a transaction that compares the rows of its
chain. If one is gone, or a prune is running, the writer reads again, and finally stores the state whole.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import datetime
from functools import partial
from typing import Any

from raftstate.errors import DataLossError, FailedPreconditionError, InvalidArgumentError, OutOfRangeError
from raftstate.models.base import delta
from raftstate.models.base.chain import Chain, WholeSize, checksum, pack, reach
from raftstate.models.base.change import Change
from raftstate.models.base.store import Timeout
from raftstate.models.codec import codec
from raftstate.models.codec.datetimes import real_datetime
from raftstate.models.workflow.checkpoints import (
    CheckpointRecord,
    Pruned,
    Tag,
    describe,
    encode_row,
    link_of,
    parse_id,
    with_state,
)
from raftstate.models.workflow.expiry import WorkflowExpiry
from raftstate.models.workflow.large_rows import Planned
from raftstate.models.workflow.migrations import schema_of
from raftstate.models.workflow.rows import CheckpointRows, Loaded
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Put

_ATTEMPTS = 2
"""The attempts to store a difference while other clients prune. Then the state is stored whole."""


class Saver:
    """Saves the checkpoints of one writer.

    Args:
        rows: the workflow's rows.
        expiry: how long the workflow is kept.
        now: the clock for `created_at`.
        writer: random bits that no other object uses.
        schema: how many migrations the states have been through. 0: the program has none.
    """

    def __init__(
        self,
        rows: CheckpointRows,
        expiry: WorkflowExpiry,
        now: Callable[[], datetime],
        writer: bytes,
        schema: int,
    ) -> None:
        self._rows = rows
        self._expiry = expiry
        self._now = now
        self._writer = writer.hex()
        self._schema = schema
        self.last: Loaded | None = None
        """The last restored or saved checkpoint, which is the parent of the next."""
        self.sequence: int | None = None
        """The highest sequence known to be taken; None: not looked up yet."""
        self._pruned = Pruned(rows.workflow, 0)
        self._pruned_revision = 0
        """The revision of the row that `_pruned` was read from."""

    def _choose_schema(self, encoded: bytes, source: Loaded | None) -> int:
        """Return how many migrations a new state has been through. Raises FailedPreconditionError."""
        schema = schema_of(source) if source else self._schema
        if not schema and self.last is not None and self.last.state == encoded:
            schema = schema_of(self.last)  # a tool without migrations may save a state unchanged
        if not schema and source is None and schema_of(self.last):
            raise FailedPreconditionError(
                f"the state of workflow {self._rows.workflow!r} has been through {schema_of(self.last)}"
                " migrations, and this program has none, so its states may be of an older form. Nothing was"
                " saved. Update the program, or open the workflow with the same migrations="
            )
        return schema

    async def save(
        self,
        encoded: bytes,
        metadata: bytes,
        tag: str | None,
        timeout: Timeout,
        source: Loaded | None = None,
        extra: Callable[[], Awaitable[Change]] | None = None,
    ) -> Loaded:
        """Save a checkpoint. Raises the errors of `AsyncWorkflow.checkpoint`.

        `source`: for a fork or a rollback, the checkpoint whose state it has. `extra`: returns further
        operations for the transaction, and is called again if that is refused.
        """
        if self.sequence is None:
            was_expired, _ = await asyncio.gather(
                self._expiry.before_write(timeout), self._find_newest(timeout)
            )
        else:
            was_expired = await self._expiry.before_write(timeout)
        if was_expired:
            self.last = None
        schema = self._choose_schema(encoded, source)
        sequence = (self.sequence or 0) + 1
        checkpoint_id = f"{sequence}-{self._writer}"
        origin = None
        if source is not None and source.record.workflow != self._rows.workflow:
            origin = source.record.workflow, source.id
        draft = CheckpointRecord(
            workflow=self._rows.workflow,
            parent=self.last.id if self.last is not None else None,
            base=None,
            created_at=real_datetime(self._now()),
            size=len(encoded),
            checksum=checksum(encoded),
            chain_bytes=0,
            metadata=metadata,
            payload=b"",
            tag=tag,
            origin=origin,
            schema=schema,
        )
        attempts = 0
        record = draft
        chain = Chain()
        whole_size = WholeSize()

        async def plan() -> Planned:
            nonlocal attempts, record, chain, whole_size
            if attempts:
                await self._reload(timeout)
            attempts += 1
            packed = await pack(encoded, self._base() if attempts <= _ATTEMPTS else None)
            record = with_state(draft, packed, self._writer)
            chain = packed.chain
            whole_size = packed.whole_size
            puts = []
            if tag is not None:
                tag_row = codec.encode_row(Tag(self._rows.workflow, tag, checkpoint_id))
                puts.append(Put(self._rows.tag_key(tag), tag_row))
            # Reserve the sequence before writing: if the answer is lost, the key may be taken.
            self.sequence = sequence
            change = Change(self._chain_compares(chain), tuple(puts))
            if extra is not None:
                change += await extra()
            return Planned(record.payload, partial(encode_row, record), change)

        writer = self._rows.writer(checkpoint_id, timeout)
        revision = await writer.commit(plan)
        checkpoint = describe(checkpoint_id, revision, record, writer.stored_bytes)
        chain = (*chain, link_of(checkpoint_id, record))
        self.last = Loaded(encoded, chain, checkpoint, record, whole_size=whole_size)
        return self.last

    def _base(self) -> Loaded | None:
        """Return the base for the next difference. None: there is none, or a prune may delete it."""
        if self.last is None:
            return None
        sequence, _ = parse_id(reach(self.last.chain)[-1].id)
        return self.last if sequence > self._pruned.sequence else None

    def _chain_compares(self, chain: Chain) -> tuple[Any, ...]:
        """Return compares that hold if the chain's rows exist, and no prune has begun since."""
        if not chain:
            return ()
        no_prune = where(self._rows.pruned_key).mod_revision == self._pruned_revision
        return no_prune, *(where(self._rows.key(link.id)).exists() for link in chain)

    async def _find_newest(self, timeout: Timeout) -> None:
        newest = await self._rows.newest(None, timeout)
        if newest is not None and self.last is None:
            self.last = await self._load(newest, timeout)
        self.sequence = parse_id(newest)[0] if newest is not None else 0

    async def _reload(self, timeout: Timeout) -> None:
        """Read the last checkpoint's chain again: a prune may have stored it whole."""
        self._pruned, self._pruned_revision = await self._rows.pruned(timeout)
        if self.last is not None:
            self.last = await self._load(self.last.id, timeout)

    async def _load(self, checkpoint_id: str, timeout: Timeout) -> Loaded | None:
        """Return a checkpoint; None: it is damaged or gone, so the next one will be stored whole."""
        try:
            return await self._rows.load(checkpoint_id, timeout)
        except (DataLossError, OutOfRangeError):
            return None


def encode_state(state: object, *, is_typed: bool) -> bytes:
    """Encode a state. Raises InvalidArgumentError. `is_typed`: see `codec.encode`."""
    encoded = codec.encode(state, is_typed=is_typed)
    if len(encoded) > delta.STATE_BYTES_MAX:
        raise InvalidArgumentError(
            f"the state takes {len(encoded):,} bytes encoded; the limit is {delta.STATE_BYTES_MAX:,}."
            " Keep large data elsewhere and its address in the state",
            field="state",
        )
    return encoded
