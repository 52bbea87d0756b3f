"""How the SQL engines represent changes, key ranges and lease ids in their tables."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from raftstate.pb.v1 import common_pb2
from raftstate.protocol import backup_note, wrapped_keys
from raftstate.protocol.limits import ALL_KEYS, KEY_BYTES_MAX

POSITION_BITS = 24
"""The id of a change is its revision, shifted by this, plus its position in the revision."""
REVISION_MAX = (1 << 39) - 2
"""No store gets this far, and the ids after higher revisions would not fit."""
RAISED_REVISION_MAX = 1 << 38
"""This leaves half of the revisions."""

_AFTER_ALL_KEYS = b"\xff" * (KEY_BYTES_MAX + 1)
NEVER_ENCRYPTED = (wrapped_keys.PREFIX[:-1], backup_note.PREFIX)


class Change(NamedTuple):
    """A row of the log. `pair`: None if it is erased. `prev`: the id of the put that it replaced, or 0."""

    pair: common_pb2.KeyValue | None
    prev: int


Pairs = dict[int, Change]
"""Changes by their ids."""


def signed(number: int) -> int:
    """Return the int8 that stands for an unsigned number of 64 bits."""
    return number - (1 << 64) if number >> 63 else number


def unsigned(number: int) -> int:
    """Undo `signed`."""
    return number % (1 << 64)


def end_of(key: bytes, range_end: bytes) -> bytes:
    """Return the first key after a range."""
    if not range_end:
        return key + b"\x00"
    return _AFTER_ALL_KEYS if range_end == ALL_KEYS else range_end


@lru_cache(maxsize=8)
def header_of(store: int, revision: int) -> common_pb2.ResponseHeader:
    """Return a header to copy into a response. All reads at one revision share it, so don't change it."""
    return common_pb2.ResponseHeader(
        cluster_id=store, node_id=1, term=1, revision=revision, applied_index=revision, staleness_bound_us=0
    )
