"""Keeps the batches that a node has checked on arrival, so that it need not check them again to apply them.

The checks depend only on a batch's bytes. So the machine gets the same result as any other node, which
checks the bytes in the log itself.
"""

from __future__ import annotations

from collections import deque

from xxhash import xxh3_64_intdigest

from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.commands.checks import BatchCheck

ANSWERED_MAX = 16
"""A follower applies a batch a moment after its answer. It keeps this many small ones for that."""


class CheckedBatches:
    """The faultless batches whose clients wait at this node. The machine may take one on another thread."""

    def __init__(self) -> None:
        # Python's own hash of a large batch would take longer than its check.
        self._by_hash: dict[int, tuple[bytes, CommandBatch, BatchCheck]] = {}
        self._answered: deque[int] = deque()

    def add(self, raw: bytes, batch: CommandBatch, check: BatchCheck) -> int:
        """Keep a batch, which nobody may change from now on. Return the key for `discard`."""
        key = xxh3_64_intdigest(raw)
        self._by_hash[key] = raw, batch, check
        return key

    def discard(self, key: int) -> None:
        """Drop a batch, because its client has got its answer."""
        self._by_hash.pop(key, None)

    def discard_later(self, key: int) -> None:
        """Do the same as `discard` for a small batch, after `ANSWERED_MAX` others."""
        self._answered.append(key)
        if len(self._answered) > ANSWERED_MAX:
            self.discard(self._answered.popleft())

    def take(self, raw: bytes) -> tuple[CommandBatch, BatchCheck] | None:
        """Remove and return the batch with exactly these bytes, and its check; None: there is none."""
        found = self._by_hash.pop(xxh3_64_intdigest(raw), None) if self._by_hash else None
        if found is None:
            return None
        kept_raw, batch, check = found
        return (batch, check) if kept_raw == raw else None
