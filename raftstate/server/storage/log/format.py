"""The rows of the log's environment. All numbers are big-endian, and every row begins with its checksum.

    00                  meta: checksum u64, then as u64: last index, last term, boundary index, boundary term,
                        transaction id, checksum of the previous commit's LMDB meta page
    00 00               hard state: checksum u64, then as u64: term, vote, commit
    index u64           record: checksum u64, term u64, type u8, payload

A checksum is the xxh3-64 of the row's key and everything after the checksum. So a row can't be mistaken for
another one. It can be mistaken for an older version of itself; `check` says how that is detected. The two
short keys sort before every index, so entries can always be appended at the end.
"""

from __future__ import annotations

import struct

import msgspec
import xxhash

from raftstate.errors import DataLossError
from raftstate.server.raft.errors import Damaged
from raftstate.server.raft.types import Entry, EntryType, HardState
from raftstate.server.storage.pages.meta_page import MetaPage

META_KEY = b"\x00"
HARD_STATE_KEY = b"\x00\x00"
FIXED_ROWS = 2
"""The number of rows besides the records."""

_INDEX = struct.Struct(">Q")
_RECORD = struct.Struct(">QB")
_META = struct.Struct(">6Q")
_HARD_STATE = struct.Struct(">3Q")
_CHECKSUM_BYTES = 8
_PAYLOAD_AT = _CHECKSUM_BYTES + _RECORD.size
_TYPES = {int(kind): kind for kind in EntryType}


class MetaRow(msgspec.Struct, frozen=True, gc=False):
    """The log's record of itself at one transaction. The boundary is the last compacted entry."""

    last_index: int
    last_term: int
    boundary_index: int
    boundary_term: int
    transaction_id: int
    previous_page_checksum: int

    def end_term(self, index: int) -> int | None:
        """Return the term of the last entry or the boundary, which need no record; None: it is neither."""
        if index == self.last_index:
            return self.last_term
        return self.boundary_term if index == self.boundary_index else None


EMPTY = MetaRow(0, 0, 0, 0, 1, 0)
"""The meta row of a log without entries."""


def checksum(content: bytes) -> int:
    """The xxh3-64 of `content`."""
    return xxhash.xxh3_64_intdigest(content)


def page_checksum(page: MetaPage) -> int:
    """Return the checksum of a meta page, as stored in the next transaction's meta row."""
    return checksum(page.to_bytes())


def entry_key(index: int) -> bytes:
    """The key of the record of entry `index`."""
    return _INDEX.pack(index)


def encode_record(entry: Entry) -> tuple[bytes, bytes]:
    """Return the key and value that store `entry`."""
    key = _INDEX.pack(entry.index)
    head = _RECORD.pack(entry.term, entry.type)
    digest = xxhash.xxh3_64(key + head)
    digest.update(entry.data)
    return key, b"".join((digest.digest(), head, entry.data))


def decode_record(index: int, value: memoryview) -> Entry:
    """The entry stored at `index`.

    Raises:
        Damaged: no part of the record can be trusted.
    """
    term, kind = verify_record(index, value)
    return Entry(index=index, term=term, type=kind, data=bytes(value[_PAYLOAD_AT:]))


def verify_record(index: int, value: memoryview) -> tuple[int, EntryType]:
    """Verify the record at `index`, and return the entry's term and type without copying its payload.

    Raises:
        Damaged: no part of the record can be trusted.
    """
    if len(value) >= _PAYLOAD_AT:
        digest = xxhash.xxh3_64(_INDEX.pack(index))
        digest.update(value[_CHECKSUM_BYTES:])
        term, kind = _RECORD.unpack_from(value, _CHECKSUM_BYTES)
        if digest.digest() == value[:_CHECKSUM_BYTES] and kind in _TYPES:
            return term, _TYPES[kind]
    raise Damaged(
        f"log entry {index} is damaged: its record of {len(value)} bytes does not match its checksum",
        detail={"index": index},
    )


def encode_meta(row: MetaRow) -> bytes:
    """The value of the meta row."""
    return _seal(META_KEY, _META.pack(*msgspec.structs.astuple(row)))


def decode_meta(value: memoryview | None) -> MetaRow:
    """Return the meta row. Raises `DataLossError` if it is missing or damaged."""
    return MetaRow(*_META.unpack(_unseal("meta row", META_KEY, value, _META.size)))


def encode_hard_state(hard_state: HardState) -> bytes:
    """The value of the hard state's row."""
    return _seal(HARD_STATE_KEY, _HARD_STATE.pack(hard_state.term, hard_state.vote, hard_state.commit))


def decode_hard_state(value: memoryview | None) -> HardState:
    """Return the hard state. Raises `DataLossError` if its row is missing or damaged."""
    return HardState(*_HARD_STATE.unpack(_unseal("hard state", HARD_STATE_KEY, value, _HARD_STATE.size)))


def _seal(key: bytes, body: bytes) -> bytes:
    return _INDEX.pack(checksum(key + body)) + body


def _unseal(name: str, key: bytes, value: memoryview | None, body_bytes: int) -> bytes:
    if value is None:
        raise DataLossError(f"the log's {name} is missing")
    body = bytes(value[_CHECKSUM_BYTES:])
    if len(body) != body_bytes or bytes(value[:_CHECKSUM_BYTES]) != _INDEX.pack(checksum(key + body)):
        raise DataLossError(
            f"the log's {name} is damaged: its {len(value)} bytes do not match their checksum"
        )
    return body
