"""Checkpoints and results of steps whose payload does not fit into their row.

The payload then goes into chunks among the workflow's own keys, and a reference takes its place in the row.
The note of each content stays, and `Chunks.collect_garbage` checks whether its row still exists. So it also
finds chunks whose row was deleted without them.
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.base.change import Change, commit
from raftstate.models.base.chunks import CHUNK_BYTES, ID_BYTES, Chunks, ChunkWriter, clean_up
from raftstate.models.base.store import Row, Timeout
from raftstate.protocol.operations import Put

SMALL_BYTES_MAX = 256 << 10
"""A payload of this size is never the reason that a store refuses a transaction."""
_MARK = b"pieces"
"""No compressed payload begins like this."""
_REFERENCE = struct.Struct(f">{len(_MARK)}s{ID_BYTES}sQ")


class Planned(NamedTuple):
    """A row that is to be written.

    Attributes:
        payload: the part that may be large.
        encode: returns the row with a payload, or a reference. Raises InvalidArgumentError if it is too
            large.
        extra: the rest of the transaction.
    """

    payload: bytes
    encode: Callable[[bytes], bytes]
    extra: Change = Change()


def bytes_in_chunks(payload: bytes) -> int:
    """Return the size of what a stored payload refers to; 0: it is no reference."""
    is_reference = len(payload) == _REFERENCE.size and payload.startswith(_MARK)
    return _REFERENCE.unpack(payload)[2] if is_reference else 0


async def whole_payload(
    chunks: Chunks, row: Row, payload: bytes, what: str, timeout: Timeout
) -> bytes | None:
    """Return the payload of a row, from its chunks if it has any. None: the row has changed; read it again.

    Raises DataLossError if a chunk is missing. `what`: the row's name in that error.
    """
    if not bytes_in_chunks(payload):
        return payload
    _, id, size = _REFERENCE.unpack(payload)
    whole = await chunks.read_all(id, 0, size, timeout)
    if whole is None:
        current = await chunks.store.get(row.key, timeout=timeout)
        if current is not None and current.mod_revision == row.mod_revision:
            raise DataLossError(f"{what} is stored in pieces, and one of them is missing")
    return whole


class RowWriter:
    """Writes one row. Its payload goes into chunks only if the row is too large for the store.

    Args:
        chunks: where they are stored.
        key: the row's key.
        what: its name in messages.
        timeout: seconds for each request to the store.
    """

    def __init__(self, chunks: Chunks, key: bytes, what: str, timeout: Timeout) -> None:
        self._chunks = chunks
        self._key = key
        self._what = what
        self._timeout = timeout
        self._chunk_writer: ChunkWriter | None = None
        self._chunked_payload = b""
        self.stored_bytes = 0
        """The size of the row and its chunks, after the commit."""

    async def commit(self, plan: Callable[[], Awaitable[Planned | None]]) -> int:
        """Write the row as `change.commit` does. `plan` returns None if there is nothing to do."""
        planned: Planned | None = None
        too_large: list[Planned] = []

        async def in_one_row() -> Change:
            nonlocal planned
            planned = None  # in case `plan` raises
            planned = await plan()
            return Change() if planned is None else self._change(planned, planned.payload)

        async def in_chunks() -> Change:
            planned = too_large.pop() if too_large else await plan()
            return Change() if planned is None else await self._in_chunks(planned)

        try:
            return await commit(self._chunks.store, in_one_row, timeout=self._timeout)
        except InvalidArgumentError:
            # Only the store knows its limit: that of an etcd is a setting.
            if planned is None or len(planned.payload) <= SMALL_BYTES_MAX:
                raise
            too_large.append(planned)
        try:
            return await commit(self._chunks.store, in_chunks, timeout=self._timeout)
        finally:
            if self._chunk_writer is not None:
                await self._chunk_writer.end()
                await clean_up(self._chunks.collect_garbage(self._timeout))

    def _change(self, planned: Planned, payload: bytes) -> Change:
        row = planned.encode(payload)
        self.stored_bytes = len(row) + bytes_in_chunks(payload)
        return Change((), (Put(self._key, row),)) + planned.extra

    async def _in_chunks(self, planned: Planned) -> Change:
        payload = planned.payload
        writer = self._chunk_writer
        if writer is None or payload != self._chunked_payload:
            if writer is not None:
                await writer.end()
            writer = ChunkWriter(self._chunks, self._key, self._what, self._timeout)
            self._chunk_writer = writer
            self._chunked_payload = payload
        change = self._change(planned, _REFERENCE.pack(_MARK, writer.id, len(payload)))
        while writer.size < len(payload):
            await writer.add(payload[writer.size : writer.size + CHUNK_BYTES])
        return change + await writer.commit_guard()
