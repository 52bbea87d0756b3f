"""Checks that a node has answered with the rows that were asked for.

Decryption proves that a value belongs to its row's key. But a node could answer with a different row, whose
key and value match each other.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftstate.errors import DataLossError
from raftstate.protocol.limits import ALL_KEYS
from raftstate.protocol.types import KeyValue


def check_rows(rows: Iterable[KeyValue | None], start: bytes, end: bytes = b"") -> None:
    """Raise `DataLossError` unless all rows are in [start, end). An empty end means one key."""
    end = end or start + b"\x00"
    for row in rows:
        if row is not None and (row.key < start or (row.key >= end and end != ALL_KEYS)):
            raise DataLossError(
                f"a node has answered with the row {row.key!r:.200}, which was not asked for, so nothing was"
                " returned. The node is faulty, or somebody has changed it; run `raftstate doctor --url URL`"
            )
