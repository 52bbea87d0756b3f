"""Keeps the memory of a node's process near the amount that its budgets count.

Three things escape these budgets, so this module measures the process:

- glibc keeps freed blocks, and small allocations split them. That doubles the memory of large values. It is
  much faster than mapping new blocks, so they are returned only near the limit.
- The traceback of a cancelled call may hold its answer in a cycle. Python collects cycles by the number of
  objects, not by their size.
- gRPC receives a whole request before it tells its size. The port asks how much room is left for those.

Without Linux's /proc, it does nothing.
"""

from __future__ import annotations

import ctypes
import gc
import math
import mmap
import os
import threading
import time
from contextlib import suppress
from typing import Protocol

from raftstate._util.threads import OwnThread
from raftstate.server.node.consensus.driver_part import DriverPart
from raftstate.server.rpc.budgets.memory import ClientMemory

SHORT_BYTES = 96 << 20
"""Memory is *short* at this much excess. Freed blocks are then returned, and a surge ends calls."""
FULL_BYTES = 160 << 20
"""At this much excess, requests have no room left. The rest of the node's memory bound is for the bytes that
arrive before it reacts.
"""
SURGE_BYTES = 48 << 20
"""The process *surges* if it grows this much more than the calm rate and the clients' budget explain."""
CALM_BYTES_A_SECOND = 64 << 20
"""The calm rate: growth up to this speed is normal."""
COLLECT_GROWTH_BYTES = 64 << 20
"""A collection may hold the event loop for a tenth of a second. So the next waits for this much growth."""
TRIM_GAP_S = 0.05
WATCH_S = 0.02


class Port(Protocol):
    """The gRPC port. Any call whose message it has asked for may receive megabytes at any time."""

    def may_receive_much(self) -> bool:
        """Return whether it has enough such calls to take the process beyond its bound."""

    def end_receiving(self) -> None:
        """End them at once. Any thread may call this."""


class Heap(DriverPart):
    """Looks at the process at each tick. `clients`: their budget.

    While the port may receive much, a thread looks more often. gRPC's threads go on receiving during a long
    turn of the event loop, and they make its turns longer.
    """

    def __init__(self, clients: ClientMemory, port: Port) -> None:
        self._clients = clients
        self._port = port
        self._trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        self._trimmed_s = 0.0
        self._least_bytes = 0
        """The least `_beyond_bytes` since the last collection."""
        self._counted_bytes = 0.0
        self._calm_bytes = math.inf
        """What the uncounted memory would have been at the last sample, without a surge."""
        self._calm_s = 0.0
        """The time of that sample."""
        self._statm: int | None = None
        # It stays open, because descriptors may be short later. A sandbox may forbid it.
        with suppress(FileNotFoundError, PermissionError):
            self._statm = os.open("/proc/self/statm", os.O_RDONLY)
        self._wanted = threading.Event()
        self._is_stopped = False
        self._thread = OwnThread("raftstate-heap", self._watch)
        self._thread.start()

    def room(self) -> tuple[float, bool]:
        """Return how many bytes arriving requests may take, and whether memory is short already.

        There is no limit unless the process surges or is full, because most slow requests are not large.
        """
        beyond_bytes = self._trimmed_bytes()
        if beyond_bytes <= FULL_BYTES and not self._surges(beyond_bytes):
            return math.inf, False
        self._wanted.set()  # the next tick may be late
        return FULL_BYTES - beyond_bytes, beyond_bytes > SHORT_BYTES

    def ticked(self) -> None:
        """See `DriverPart.ticked`."""
        beyond_bytes = self._trimmed_bytes()
        self._surges(beyond_bytes)
        if self._port.may_receive_much():
            self._wanted.set()
        else:
            self._wanted.clear()
        self._least_bytes = min(self._least_bytes, beyond_bytes)
        if beyond_bytes > max(FULL_BYTES, self._least_bytes + COLLECT_GROWTH_BYTES):
            gc.collect()
            self._trimmed_s = 0.0
            self._least_bytes = self._trimmed_bytes()

    def _watch(self) -> None:
        while self._wanted.wait() and not self._is_stopped:
            self._end_surge()
            time.sleep(WATCH_S)

    def _end_surge(self) -> None:
        beyond_bytes = self._beyond_bytes()  # trimming would wait for the threads that receive
        if self._surges(beyond_bytes) and beyond_bytes > SHORT_BYTES:
            self._port.end_receiving()
            self._calm_bytes = beyond_bytes - self._counted_bytes
        elif beyond_bytes > FULL_BYTES:
            self._trimmed_bytes()

    def _surges(self, beyond_bytes: int) -> bool:
        """Take a sample, and return whether it shows a surge."""
        now_s = time.monotonic()
        allowed_bytes = (now_s - self._calm_s) * CALM_BYTES_A_SECOND
        self._calm_s = now_s
        # Memory stays for a while after its reservation has ended. That is no growth.
        self._counted_bytes = max(self._clients.used_bytes, self._counted_bytes - allowed_bytes / 2)
        uncounted_bytes = beyond_bytes - self._counted_bytes
        calm_bytes = self._calm_bytes + allowed_bytes
        self._calm_bytes = min(uncounted_bytes, calm_bytes)
        return uncounted_bytes > calm_bytes + SURGE_BYTES

    def _trimmed_bytes(self) -> int:
        """Return `_beyond_bytes`, after returning freed blocks if that is due."""
        beyond_bytes = self._beyond_bytes()
        if (
            beyond_bytes <= SHORT_BYTES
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
        return (int(resident) - int(shared)) * mmap.PAGESIZE - self._clients.limit_bytes

    def stopped(self, _reason: str) -> None:
        """See `DriverPart.stopped`."""
        self._is_stopped = True
        self._wanted.set()
        self._thread.join()
        if self._statm is not None:
            os.close(self._statm)
            self._statm = None
