"""The format of snapshot files: the rows of all tables, in compressed and checksummed blocks.

    head      magic "RSSN", format u32, bytes of the meta u32, checksum u64
    meta      SnapshotMeta, as MessagePack; checksum u64
    blocks    kind u8 (1), table u8, rows u32, raw bytes u32, stored bytes u32, checksum of the stored bytes
              u64, checksum u64; then the stored bytes: one zstd frame
    end       a block of kind 2, stored as it is: blocks u64, raw bytes u64, then rows of each table u64

All numbers are little-endian. A decompressed block contains:

    for each row bytes of its key u16; for each row bytes of its value u32; all keys; all values

Rows come table by table in key order, so a receiver can append them. The checksum in each head is an xxh3-64
seeded with the previous one in the file, and a block's head also has the checksum of its stored bytes. So a
block that was lost, repeated, moved or taken from another snapshot is detected. Lengths are verified before
they are used, and the end confirms everything before it. The rows also have the machine's own checksums,
which only the machine can verify.

If the format changes, this text describes the new one in full. Readers refuse formats newer than theirs.

This module has no I/O: it converts between bytes and rows.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import accumulate, pairwise
from operator import lt
from typing import NamedTuple

import msgspec
from xxhash import xxh3_64_intdigest

from raftstate._util.compression import zstd
from raftstate.errors import DataLossError, FailedPreconditionError, InvariantError
from raftstate.server.machine.rows.tables import Table
from raftstate.server.raft.types import ConfState

FORMAT = 1
"""The newest snapshot format that this code supports."""
BLOCK_BYTES = 512 << 10
"""A block ends with the row that reaches this size. It takes about 2 ms to compress, and only one is in
memory at a time.
"""
BLOCK_BYTES_MAX = 64 << 20
"""The largest possible block has a single row. Values have at most 8 MiB, and answers stored in a session 21
MiB.
"""

_META_BYTES_MAX = 1 << 20
_ROW_KEY_BYTES_MAX = 511
"""LMDB's limit."""
_MAGIC = b"RSSN"
_CHECKSUM = struct.Struct("<Q")
_HEAD = struct.Struct("<4sII")
_BLOCK = struct.Struct("<BBIIIQ")
_END = struct.Struct(f"<QQ{len(Table)}Q")
_ROWS = 1
_IS_END = 2
_LEVEL = 1
"""zstd's fastest level, because a snapshot is made next to a node that is serving."""
_ROW_LENGTHS_BYTES = 6
_TABLES = frozenset(map(int, Table))

Row = tuple[bytes, bytes]
_Head = tuple[int, int, int, int, int, int]
"""kind, table, rows, raw bytes, stored bytes, checksum of the stored bytes."""


class SnapshotMeta(msgspec.Struct, array_like=True, frozen=True):
    """Describes a snapshot. It is at the beginning of the file."""

    cluster_id: int
    index: int
    """The last log entry in the snapshot."""
    term: int
    conf_state: ConfState
    """The configuration at `index`."""
    machine_version: int
    rows: int
    """The number of rows in all tables together."""
    raw_bytes: int
    """The approximate size of the rows, for showing progress."""


class Block(NamedTuple):
    """Rows of one table, in key order."""

    table: Table
    rows: list[Row]


_decoder = msgspec.msgpack.Decoder(SnapshotMeta)


class SnapshotEncoder:
    """Writes a snapshot: call `begin`, then `block` for all rows in order, then `end`."""

    def __init__(self) -> None:
        self._chain = 0
        self._blocks = 0
        self._raw_bytes = 0
        self._rows = dict.fromkeys(Table, 0)

    def begin(self, meta: SnapshotMeta) -> bytes:
        """Return the head and the meta."""
        encoded = msgspec.msgpack.encode(meta)
        head = _HEAD.pack(_MAGIC, FORMAT, len(encoded))
        return self._with_checksum(head) + self._with_checksum(encoded)

    def block(self, table: Table, rows: Sequence[Row]) -> bytes:
        """Return a block with `rows`, at least one, which must come after those of earlier blocks."""
        keys, values = zip(*rows, strict=True)
        count = len(keys)
        raw = b"".join(
            (
                struct.pack(f"<{count}H", *map(len, keys)),
                struct.pack(f"<{count}I", *map(len, values)),
                *keys,
                *values,
            )
        )
        stored = zstd.compress(raw, _LEVEL)
        if max(len(raw), len(stored)) > BLOCK_BYTES_MAX:
            raise InvariantError(f"a block of a snapshot has {len(raw)} bytes, limit {BLOCK_BYTES_MAX}")
        self._blocks += 1
        self._raw_bytes += len(raw)
        self._rows[table] += count
        head = _BLOCK.pack(_ROWS, table, count, len(raw), len(stored), xxh3_64_intdigest(stored))
        return self._with_checksum(head) + stored

    def end(self) -> bytes:
        """Return the end of the file."""
        counts = _END.pack(self._blocks, self._raw_bytes, *self._rows.values())
        head = _BLOCK.pack(_IS_END, 0, 0, len(counts), len(counts), xxh3_64_intdigest(counts))
        return self._with_checksum(head) + counts

    def _with_checksum(self, head: bytes) -> bytes:
        self._chain = xxh3_64_intdigest(head, self._chain)
        return head + _CHECKSUM.pack(self._chain)


class SnapshotParser:
    """Reads a snapshot: call `feed`, then `next_block` until it returns None, and repeat.

    Don't use it after an exception.
    """

    def __init__(self) -> None:
        self.meta: SnapshotMeta | None = None
        """Set by `next_block` once enough bytes have been fed."""
        self.is_complete = False
        """Whether the end was read."""
        self.rows = dict.fromkeys(Table, 0)
        """The number of rows read so far, by table."""
        self._buffer = bytearray()
        self._chain = 0
        self._meta_bytes: int | None = None
        self._head: _Head | None = None
        self._blocks = 0
        self._raw_bytes = 0
        self._last: tuple[int, bytes] = (0, b"")
        """The table and key of the last row."""

    def feed(self, data: bytes | memoryview) -> None:
        """Take the next bytes of the file."""
        self._buffer += data

    def next_block(self) -> Block | None:
        """Return the next block. None: feed more bytes, unless it `is_complete`.

        Raises:
            DataLossError: the bytes are damaged, incomplete, or followed by others.
            FailedPreconditionError: it has a newer format.
        """
        if self.meta is None and not self._read_meta():
            return None
        if self._head is None:
            self._head = self._read_head()
        return None if self._head is None else self._read_block(self._head)

    def finish(self) -> SnapshotMeta:
        """Return the meta if the snapshot was read completely. Otherwise raises `DataLossError`."""
        if self.meta is None or not self.is_complete:
            raise DataLossError(
                f"a snapshot ends before its end: {self._blocks} whole blocks were read, and "
                f"{len(self._buffer)} bytes after them"
            )
        if self.meta.rows != sum(self.rows.values()):
            raise DataLossError(
                f"a snapshot should hold {self.meta.rows} rows, and holds {sum(self.rows.values())}"
            )
        return self.meta

    def _read_meta(self) -> bool:
        if self._meta_bytes is None:
            head = self._take_verified(_HEAD.size, "head")
            if head is None:
                return False
            magic, version, meta_bytes = _HEAD.unpack(head)
            if magic != _MAGIC:
                raise DataLossError(f"not a snapshot: it begins with {magic!r}, expected {_MAGIC!r}")
            if version > FORMAT:
                raise FailedPreconditionError(
                    f"the snapshot has format {version}, and this node reads formats up to {FORMAT}: start "
                    "it with the newer software that its peers run"
                )
            if meta_bytes > _META_BYTES_MAX:
                raise DataLossError(f"a snapshot's meta has {meta_bytes} bytes, limit {_META_BYTES_MAX}")
            self._meta_bytes = meta_bytes
        encoded = self._take_verified(self._meta_bytes, "meta")
        if encoded is None:
            return False
        try:
            self.meta = _decoder.decode(encoded)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise DataLossError(f"a snapshot's meta can't be read: {error}") from error
        return True

    def _read_head(self) -> _Head | None:
        if self.is_complete:
            if self._buffer:
                raise DataLossError(f"a snapshot goes on after its end with {len(self._buffer)} bytes")
            return None
        head = self._take_verified(_BLOCK.size, f"block {self._blocks}")
        if head is None:
            return None
        kind, table, rows, raw_bytes, stored_bytes, checksum = _BLOCK.unpack(head)
        known = kind == _IS_END or (kind == _ROWS and table in _TABLES)
        if not known or max(raw_bytes, stored_bytes) > BLOCK_BYTES_MAX:
            raise DataLossError(
                f"block {self._blocks} of a snapshot is of kind {kind} and table {table}, with {raw_bytes} "
                f"bytes, stored {stored_bytes}; limit {BLOCK_BYTES_MAX}"
            )
        return kind, table, rows, raw_bytes, stored_bytes, checksum

    def _read_block(self, head: _Head) -> Block | None:
        kind, table, count, raw_bytes, stored_bytes, checksum = head
        if len(self._buffer) < stored_bytes:
            return None
        stored = bytes(memoryview(self._buffer)[:stored_bytes])
        del self._buffer[:stored_bytes]
        self._head = None
        if xxh3_64_intdigest(stored) != checksum:
            raise DataLossError(f"block {self._blocks} of a snapshot is damaged: its checksum does not match")
        if kind == _IS_END:
            self._check_end(stored)
            return None
        rows = _unpack_rows(_decompress(stored, raw_bytes), count)
        self._check_order(table, rows)
        self._blocks += 1
        self._raw_bytes += raw_bytes
        self.rows[Table(table)] += count
        return Block(Table(table), rows)

    def _check_order(self, table: int, rows: list[Row]) -> None:
        keys = [key for key, _ in rows]
        ascending = all(map(lt, keys, keys[1:])) and self._last < (table, keys[0])
        longest = max(map(len, keys))
        if not ascending or not keys[0] or longest > _ROW_KEY_BYTES_MAX:
            raise DataLossError(
                f"block {self._blocks} of a snapshot has rows out of order, or keys of 0 or over "
                f"{_ROW_KEY_BYTES_MAX} bytes"
            )
        self._last = table, keys[-1]

    def _check_end(self, counts: bytes) -> None:
        found = (self._blocks, self._raw_bytes, *self.rows.values())
        if len(counts) != _END.size or _END.unpack(counts) != found:
            raise DataLossError(
                f"a snapshot's end does not agree with what came before it: {counts.hex()}, and there were "
                f"{self._blocks} blocks, {self._raw_bytes} bytes, {sum(self.rows.values())} rows"
            )
        self.is_complete = True
        self._read_head()  # raises if anything follows

    def _take_verified(self, size: int, what: str) -> bytes | None:
        """Take `size` bytes and the checksum after them; None: they have not all arrived yet."""
        if len(self._buffer) < size + _CHECKSUM.size:
            return None
        taken = bytes(memoryview(self._buffer)[: size + _CHECKSUM.size])
        del self._buffer[: size + _CHECKSUM.size]
        content = taken[:size]
        self._chain = xxh3_64_intdigest(content, self._chain)
        if taken[size:] != _CHECKSUM.pack(self._chain):
            raise DataLossError(
                f"the {what} of a snapshot is damaged, or does not follow what stands before it: its "
                "checksum does not match"
            )
        return content


def _decompress(stored: bytes, raw_bytes: int) -> bytes:
    try:
        # Check the size first, so that a damaged frame can't request all memory.
        found = zstd.get_frame_info(stored).decompressed_size
        if found != raw_bytes:
            raise DataLossError(f"a block of a snapshot holds {found} bytes, expected {raw_bytes}")
        raw = zstd.decompress(stored)
    except zstd.ZstdError as error:
        raise DataLossError(f"a block of a snapshot can't be decompressed: {error}") from error
    if len(raw) != raw_bytes:
        raise DataLossError(f"a block of a snapshot has {len(raw)} bytes, expected {raw_bytes}")
    return raw


def _unpack_rows(raw: bytes, count: int) -> list[Row]:
    keys_at = count * _ROW_LENGTHS_BYTES
    if not count or keys_at > len(raw):
        raise DataLossError(f"a block of a snapshot with {len(raw)} bytes can't have {count} rows")
    lengths = struct.unpack_from(f"<{count}H{count}I", raw)
    cuts = list(accumulate(lengths, initial=keys_at))
    if cuts[-1] != len(raw):
        raise DataLossError(f"the rows of a snapshot's block have {cuts[-1]} bytes, the block {len(raw)}")
    pieces = [raw[start:end] for start, end in pairwise(cuts)]
    return list(zip(pieces[:count], pieces[count:], strict=True))
