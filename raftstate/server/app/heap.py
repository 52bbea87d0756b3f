"""Keeps the memory of a node's process near the amount that its budgets count.

Three things escape these budgets, so this module measures the process:

- glibc keeps freed blocks, and small allocations split them. That doubles the memory of large values. It is
  much faster than mapping new blocks, so they are returned only near the limit.
- The traceback of a cancelled call may hold its answer in a cycle. Python collects cycles by the number of
  objects, not by their size.
- gRPC receives a whole request before it tells its size.

Without Linux, it does nothing.
"""

from __future__ import annotations

import ctypes
import gc
import mmap
import os
import time
from collections.abc import Callable
from contextlib import suppress

from raftstate.server.node.consensus.driver_part import DriverPart

TRIM_BYTES, SHORT_BYTES, COLLECT_BYTES, EXCESS_BYTES = 96 << 20, 128 << 20, 160 << 20, 256 << 20
"""This far beyond `client_memory_bytes`: freed blocks are returned; memory is short; cycles are collected;
`on_excess` is called.
"""
GROWTH_BYTES = 64 << 20
"""A collection may hold the event loop for a tenth of a second. So the next waits for this much growth."""
TRIM_GAP_S = 0.05


class Heap(DriverPart):
    """Looks at the process at each tick. `on_excess`: frees the memory that nobody counts, at any price."""

    def __init__(self, client_memory_bytes: int, on_excess: Callable[[], None]) -> None:
        self._client_bytes, self._on_excess = client_memory_bytes, on_excess
        self._trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        self._trimmed_s = 0.0
        self._least_bytes = 0
        """The least `_beyond_bytes` since the last collection."""
        self._statm: int | None = None
        with suppress(FileNotFoundError):  # it stays open, because descriptors may be short later
            self._statm = os.open("/proc/self/statm", os.O_RDONLY)

    def is_short(self) -> bool:
        """Return whether the process is near its bound."""
        return self._trimmed_bytes() > SHORT_BYTES

    def ticked(self) -> None:
        """See `DriverPart.ticked`."""
        beyond_bytes = self._trimmed_bytes()
        self._least_bytes = min(self._least_bytes, beyond_bytes)
        if beyond_bytes > max(COLLECT_BYTES, self._least_bytes + GROWTH_BYTES):
            gc.collect()
            self._trimmed_s = 0.0
            self._least_bytes = self._trimmed_bytes()
            if self._least_bytes > EXCESS_BYTES:
                self._on_excess()

    def _trimmed_bytes(self) -> int:
        """Return `_beyond_bytes`, after returning freed blocks if that is due."""
        beyond_bytes = self._beyond_bytes()
        if (
            beyond_bytes <= TRIM_BYTES
            or self._trim is None
            or time.monotonic() < self._trimmed_s + TRIM_GAP_S
        ):
            return beyond_bytes
        self._trim(0)
        self._trimmed_s = time.monotonic()
        return self._beyond_bytes()

    def _beyond_bytes(self) -> int:
        """Return the anonymous memory of the process, less `client_memory_bytes`."""
        if self._statm is None:
            return 0
        _, resident, shared, *_ = os.pread(self._statm, 256, 0).split()
        return (int(resident) - int(shared)) * mmap.PAGESIZE - self._client_bytes

    def stopped(self, _reason: str) -> None:
        """See `DriverPart.stopped`."""
        if self._statm is not None:
            os.close(self._statm)
            self._statm = None
