"""Keeps the memory of a node's process near the amount that its budgets count.

Three things escape these budgets, so this module measures the process:

- glibc keeps freed blocks, and small allocations split them. That doubles the memory of large values. It is
  much faster than mapping new blocks, so they are returned only near the limit.
- The traceback of a cancelled call may hold its answer in a cycle. Python collects cycles by the number of
  objects, not by their size.
- gRPC receives a whole request before it tells its size. The port asks how much room is left for those.

All limits here are about the *excess*: the anonymous memory of the process, less `client_memory_bytes`.
Without Linux's /proc, this module does nothing.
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

from typing_extensions import override

from raftstate._util.threads import OwnThread
from raftstate.server.node.consensus.component import Component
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
"""A garbage collection may block the event loop for 0.1 s, so the next one waits for this much growth."""
TRIM_GAP_S = 0.05
"""The shortest time between two trims. A trim returns freed blocks to the system."""
WATCH_S = 0.02
"""The time between two samples of the watching thread."""


class Port(Protocol):
    """The gRPC port. Any call whose message it has asked for may receive megabytes at any time."""

    def may_receive_much(self) -> bool:
        """Return whether it has enough such calls to take the process beyond its bound."""

    def end_receiving(self) -> None:
        """End them at once. Any thread may call this."""


class Heap(Component):
    """Measures the process at each tick, and frees memory if it has grown too much.

    While the port may receive much, a thread measures more often. Ticks are not enough then: gRPC's threads
    go on receiving during a long turn of the event loop, and they make its turns longer.

    Args:
        clients: the memory budget of the clients.
        port: told to end its calls during a surge.
    """

    def __init__(self, clients: ClientMemory, port: Port) -> None:
        self._clients = clients
        self._port = port
        self._trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        """None: the C library is not glibc."""
        self._trimmed_s = 0.0
        self._least_bytes = 0
        """The lowest excess since the last garbage collection."""
        self._counted_bytes = 0.0
        """The memory that the clients' budget explains. It rises with the budget's use, but falls slowly."""
        self._calm_bytes = math.inf
        """What the uncounted memory would have been at the last sample, without a surge."""
        self._calm_s = 0.0
        """The time of that sample."""
        self._statm: int | None = None
        # The file stays open, because descriptors may be short later. A sandbox may forbid opening it.
        with suppress(FileNotFoundError, PermissionError):
            self._statm = os.open("/proc/self/statm", os.O_RDONLY)
        self._should_watch = threading.Event()
        self._is_stopped = False
        self._thread = OwnThread("raftstate-heap", self._watch)
        self._thread.start()

    def room(self) -> tuple[float, bool]:
        """Return how many bytes arriving requests may take, and whether memory is short already.

        There is no limit unless the process surges or is full, because most slow requests are not large.
        """
        excess_bytes = self._trim_and_measure()
        if excess_bytes <= FULL_BYTES and not self._detect_surge(excess_bytes):
            return math.inf, False
        self._should_watch.set()  # the next tick may be late
        return FULL_BYTES - excess_bytes, excess_bytes > SHORT_BYTES

    @override
    def ticked(self) -> None:
        excess_bytes = self._trim_and_measure()
        self._detect_surge(excess_bytes)  # only to take the sample
        if self._port.may_receive_much():
            self._should_watch.set()
        else:
            self._should_watch.clear()

        self._least_bytes = min(self._least_bytes, excess_bytes)
        has_grown = excess_bytes > self._least_bytes + COLLECT_GROWTH_BYTES
        if has_grown and excess_bytes > FULL_BYTES:
            gc.collect()
            self._trimmed_s = 0.0  # so that a trim is due at once
            self._least_bytes = self._trim_and_measure()

    def _watch(self) -> None:
        """Run the watching thread."""
        while self._should_watch.wait() and not self._is_stopped:
            self._end_surge()
            time.sleep(WATCH_S)

    def _end_surge(self) -> None:
        """End the receiving calls if the process surges and memory is short. Otherwise trim if it is full."""
        excess_bytes = self._measure()  # a trim would wait for the threads that receive
        is_surging = self._detect_surge(excess_bytes)
        if is_surging and excess_bytes > SHORT_BYTES:
            self._port.end_receiving()
            self._calm_bytes = excess_bytes - self._counted_bytes  # only further growth is a new surge
        elif excess_bytes > FULL_BYTES:
            self._trim_and_measure()

    def _detect_surge(self, excess_bytes: int) -> bool:
        """Record a sample, and return whether it shows a surge."""
        now_s = time.monotonic()
        calm_growth_bytes = (now_s - self._calm_s) * CALM_BYTES_A_SECOND
        self._calm_s = now_s
        # Memory stays in use for a while after its reservation has ended. That must not look like growth.
        self._counted_bytes = max(self._clients.used_bytes, self._counted_bytes - calm_growth_bytes / 2)
        uncounted_bytes = excess_bytes - self._counted_bytes
        calm_bytes = self._calm_bytes + calm_growth_bytes
        self._calm_bytes = min(uncounted_bytes, calm_bytes)
        return uncounted_bytes > calm_bytes + SURGE_BYTES

    def _trim_and_measure(self) -> int:
        """Trim if memory is short and a trim is due. Return the excess after that, in bytes."""
        excess_bytes = self._measure()
        if excess_bytes <= SHORT_BYTES or self._trim is None:
            return excess_bytes
        if time.monotonic() < self._trimmed_s + TRIM_GAP_S:
            return excess_bytes
        self._trim(0)
        self._trimmed_s = time.monotonic()
        return self._measure()

    def _measure(self) -> int:
        """Return the excess in bytes. It is negative while the process is smaller than the clients' limit."""
        if self._statm is None:
            return 0
        _, resident_pages, shared_pages, *_ = os.pread(self._statm, 256, 0).split()
        anonymous_bytes = (int(resident_pages) - int(shared_pages)) * mmap.PAGESIZE
        return anonymous_bytes - self._clients.limit_bytes

    @override
    def stopped(self, _reason: str) -> None:
        self._is_stopped = True
        self._should_watch.set()
        self._thread.join()
        if self._statm is not None:
            os.close(self._statm)
            self._statm = None
