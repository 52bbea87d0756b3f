"""The rows of a workflow's checkpoints, and how to find them.

    ("workflow", name, "checkpoint", -sequence, writer)    a checkpoint
    ("workflow", name, "tag", tag)                         which checkpoint has a tag
    ("workflow", name, "pruned")                           which checkpoints new ones must not build on
    ("workflow", name, "piece" | "note", ...)              what does not fit into a row; see `large_rows`

The negated sequence sorts the newest first, so finding it is a range of one key. `writer` is a random id of
the object that saved the checkpoint. So two writers that don't know of each other never overwrite each
other's checkpoints: `list` shows both, with the same parent, as a fork.
"""

from __future__ import annotations

import asyncio
import builtins
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass
from datetime import datetime

import msgspec

from raftstate.errors import DataLossError, NotFoundError, OutOfRangeError
from raftstate.models.base import chain
from raftstate.models.base.arguments import name_component
from raftstate.models.base.chain import Link, load
from raftstate.models.base.chunks import Chunks
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.scan import has_keys, scan
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.tuples import pack, prefix_range
from raftstate.models.codec.codec import decode_row
from raftstate.models.workflow.checkpoints import (
    Checkpoint,
    CheckpointRecord,
    Pruned,
    Tag,
    id_of_key,
    link_of,
    parse_id,
    read_row,
)
from raftstate.models.workflow.keys import prefix_of
from raftstate.models.workflow.large_rows import RowWriter, whole_payload

TAG_BYTES_MAX = 100
"""In keys, a longer tag is replaced by its hash."""
TOGETHER = 16
"""Checkpoints that are restored at once. Their states are held in memory."""
_SIBLINGS_MAX = 64
"""How many concurrent checkpoints of one sequence are compared to find the newest."""


@dataclass(frozen=True, slots=True)
class Loaded(chain.Loaded):
    """A checkpoint with its encoded state, its description, and its record."""

    checkpoint: Checkpoint
    record: CheckpointRecord


class Damaged(msgspec.Struct, frozen=True):
    """A checkpoint that can't be restored, and why."""

    id: str
    reason: str


class CheckpointRows:
    """Access to the stored checkpoints of one workflow."""

    def __init__(self, store: Store, name: str) -> None:
        self.store = store
        self.workflow = name
        self.prefix = prefix_of(name)
        self.span = prefix_range((*self.prefix, "checkpoint"))
        self._key_prefix = pack((*self.prefix, "checkpoint"))
        self.pruned_key = pack((*self.prefix, "pruned"))
        self.chunks = Chunks(store, self.prefix)

    def key(self, checkpoint_id: str) -> bytes:
        """Return the key of a checkpoint. Raises InvalidArgumentError if the id is malformed."""
        sequence, writer = parse_id(checkpoint_id)
        return self._key_prefix + pack((-sequence, writer))

    def writer(self, checkpoint_id: str, timeout: Timeout) -> RowWriter:
        """Return a writer for the row of a checkpoint."""
        return RowWriter(self.chunks, self.key(checkpoint_id), self._display_name(checkpoint_id), timeout)

    def _display_name(self, checkpoint_id: str) -> str:
        return f"checkpoint {checkpoint_id} of {self.workflow!r}"

    def tag_key(self, tag: str) -> bytes:
        """Return the key of a tag."""
        return pack((*self.prefix, "tag", name_component(tag, "tag", TAG_BYTES_MAX)))

    async def exists(self, timeout: Timeout) -> bool:
        """Return whether the workflow has any rows."""
        return await has_keys(self.store, *prefix_range(self.prefix), timeout)

    async def newest(self, revision: int | None, timeout: Timeout) -> str | None:
        """Return the id of the newest checkpoint (as of `revision`), or None."""
        best: Row | None = None
        limit = _SIBLINGS_MAX if revision is None else None
        rows = scan(self.store, *self.span, limit=limit, keys_only=True, timeout=timeout)
        async with aclosing(rows):
            async for row in rows:
                if revision is not None and row.create_revision > revision:
                    continue
                if best is not None and _sequence(row) < _sequence(best):
                    break
                if best is None or row.create_revision > best.create_revision:
                    best = row
        return None if best is None else id_of_key(best.key)

    async def ids(self, timeout: Timeout) -> list[str]:
        """Return the ids of all checkpoints, newest first."""
        rows = [row async for row in scan(self.store, *self.span, keys_only=True, timeout=timeout)]
        rows.sort(key=lambda row: (_sequence(row), row.create_revision), reverse=True)
        return [id_of_key(row.key) for row in rows]

    async def list(self, limit: int, timeout: Timeout) -> list[Checkpoint]:
        """Return up to `limit` checkpoints, newest first."""
        rows = scan(self.store, *self.span, limit=limit, timeout=timeout)
        found = await self.with_current_tags([self.read(row)[0] async for row in rows], timeout)
        return sorted(found, key=lambda each: (parse_id(each.id)[0], each.revision), reverse=True)

    async def with_current_tags(
        self, checkpoints: builtins.list[Checkpoint], timeout: Timeout
    ) -> builtins.list[Checkpoint]:
        """Return the checkpoints, without the tags that later ones have taken over."""
        tags = await self.tags(timeout) if any(each.tag is not None for each in checkpoints) else {}
        return [_with_tag(each, tags.get(each.tag or "")) for each in checkpoints]

    async def tags(self, timeout: Timeout) -> dict[str, str]:
        """Return the tagged checkpoints: tag -> id."""
        span = prefix_range((*self.prefix, "tag"))
        found = [self.read_tag(row) async for row in scan(self.store, *span, timeout=timeout)]
        return {tag.name: tag.id for tag in found}

    def read_tag(self, row: Row) -> Tag:
        """Decode the row of a tag. Raises DataLossError."""
        return decode_row(row.value, Tag, f"a tag of workflow {self.workflow!r}")

    async def tagged(self, tag: str, timeout: Timeout) -> str | None:
        """Return the id of the checkpoint with this tag; None: no such tag."""
        row = await self.store.get(self.tag_key(tag), timeout=timeout)
        return None if row is None else self.read_tag(row).id

    async def index_at(self, ids: Sequence[str], moment: datetime, timeout: Timeout) -> int:
        """Return how many of these checkpoints (newest first) were saved after a moment.

        This is a binary search, so it assumes that clocks never went back. A damaged or just deleted
        checkpoint counts as the next older one.
        """
        low = 0
        high = len(ids)
        while low < high:
            middle = (low + high) // 2
            saved_at = None
            next_index = middle
            while saved_at is None and next_index < high:
                saved_at = await self._saved_at(ids[next_index], timeout)
                next_index += 1
            if saved_at is not None and saved_at > moment:
                low = next_index
            else:
                high = middle
        return low

    async def _saved_at(self, checkpoint_id: str, timeout: Timeout) -> datetime | None:
        try:
            return (await self.fetch(checkpoint_id, timeout))[0].created_at
        except (DataLossError, OutOfRangeError):
            return None

    async def pruned(self, timeout: Timeout) -> tuple[Pruned, int]:
        """Return the row of the last prune and its revision; 0: never pruned."""
        row = await self.store.get(self.pruned_key, timeout=timeout)
        if row is None:
            return Pruned(self.workflow, 0), 0
        what = f"the last prune of workflow {self.workflow!r}"
        return decode_row(row.value, Pruned, what), row.mod_revision

    async def fetch(self, checkpoint_id: str, timeout: Timeout) -> tuple[Checkpoint, CheckpointRecord]:
        """Return a checkpoint. Raises NotFoundError if the id does not exist, and DataLossError."""
        row = await self.store.get(self.key(checkpoint_id), timeout=timeout)
        if row is None:
            raise self.missing(checkpoint_id)
        return self.read(row)

    async def load(self, checkpoint_id: str, timeout: Timeout, last: Loaded | None = None) -> Loaded:
        """Return a checkpoint with its state, verified.

        Args:
            checkpoint_id: the checkpoint's id.
            timeout: seconds for each request.
            last: a checkpoint that was loaded before; the links of its chain need not be read again.

        Raises:
            NotFoundError: the id does not exist.
            DataLossError: the checkpoint is damaged, or one that it depends on was deleted.
        """
        found: dict[str, tuple[Checkpoint, CheckpointRecord]] = {}

        async def read(ids: tuple[str, ...]) -> dict[str, Link]:
            fetched = await asyncio.gather(*(self._fetch_with_payload(id, timeout) for id in set(ids)))
            links = {}
            for checkpoint, record in filter(None, fetched):
                found[checkpoint.id] = checkpoint, record
                links[checkpoint.id] = link_of(checkpoint.id, record)
            return links

        known = {} if last is None else {link.id: link for link in last.chain if link.id != checkpoint_id}
        loaded = await load(checkpoint_id, read, known, last)
        if loaded is None:
            raise self.missing(checkpoint_id)
        checkpoint, record = found[checkpoint_id]
        if checkpoint.tag is not None:
            checkpoint = _with_tag(checkpoint, await self.tagged(checkpoint.tag, timeout))
        return Loaded(loaded.state, loaded.chain, checkpoint, record, whole_size=(last or loaded).whole_size)

    async def _fetch_with_payload(
        self, id: str, timeout: Timeout
    ) -> tuple[Checkpoint, CheckpointRecord] | None:
        """Return a checkpoint with its payload, even if that is in chunks; None: it does not exist."""
        while (row := await self.store.get(self.key(id), timeout=timeout)) is not None:
            checkpoint, record = self.read(row)
            payload = await whole_payload(self.chunks, row, record.payload, self._display_name(id), timeout)
            if payload is not None:
                return checkpoint, msgspec.structs.replace(record, payload=payload)
        return None

    async def damaged(self, timeout: Timeout) -> builtins.list[Damaged]:
        """Return the checkpoints that can't be restored, newest first."""
        last: Loaded | None = None

        async def verify(checkpoint_id: str) -> Damaged | None:
            nonlocal last
            try:
                last = await self.load(checkpoint_id, timeout, last)
            except DataLossError as error:
                return Damaged(checkpoint_id, error.message)
            except OutOfRangeError:
                pass  # it was deleted meanwhile
            return None

        found = await gather_in_batches(verify, await self.ids(timeout), TOGETHER)
        return [each for each in found if each is not None]

    def missing(self, checkpoint_id: str) -> NotFoundError:
        """Return the error for a checkpoint that does not exist."""
        return NotFoundError(f"workflow {self.workflow!r} has no checkpoint {checkpoint_id!r}", field="id")

    def read(self, row: Row) -> tuple[Checkpoint, CheckpointRecord]:
        """Decode a row. Raises DataLossError."""
        checkpoint, record = read_row(row.key, row.value, row.create_revision)
        if record.workflow != self.workflow:
            raise DataLossError(
                f"checkpoint {checkpoint.id} is of workflow {record.workflow!r}, not {self.workflow!r}"
            )
        return checkpoint, record


def _sequence(row: Row) -> int:
    return parse_id(id_of_key(row.key))[0]


def _with_tag(checkpoint: Checkpoint, holder: str | None) -> Checkpoint:
    """Return the checkpoint, without its tag if another one has taken that over."""
    return checkpoint if holder == checkpoint.id else msgspec.structs.replace(checkpoint, tag=None)
