"""What a client knows about the difference between its machine's clock and the store's.

The models take the time from this machine. If that clock is wrong, they would delete data too early and end
waits too soon, which affects all programs. The store's clock can't replace it, because that may be the wrong
one. So the models consult both.

A node's time is noted relative to `boot_s`, which nobody can set. So a jump of this machine's time of day
shows at once, without a request.
"""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import timedelta
from functools import cache
from typing import Any, NamedTuple

from raftstate.errors import ClockOffsetError, ConfigError

OFFSET_VARIABLE = "RAFTSTATE_MAX_CLOCK_OFFSET"
APART_S = 300.0
"""Clocks that differ by more than this are *apart*: the client warns, and keeps data by both of them.
By default, it also refuses the models' writes.
"""
VALID_S = 60.0
"""After this time, a client that is in use compares the clocks again."""

sets_no_deadline: ContextVar[bool] = ContextVar("raftstate_sets_no_deadline", default=False)
"""While this is true, no write is refused; see `without_deadlines`."""

on_refusal: ContextVar[Callable[[], None] | None] = ContextVar("raftstate_on_refusal", default=None)
"""Is called before a write is refused. In a job's function it suspends the run, so that no `except` of the
job sees the error.
"""

_MISSED_MAX = 10
"""A node's time counts until it has missed this many comparisons."""
_RESOLUTION_S = 1.0
"""An etcd tells whole seconds. A smaller change of this machine's clock is no jump, either."""
_FINE_RESOLUTION_S = 0.001
_CLOCK_REALTIME_COARSE = 5
_WINDOWS_EPOCH_S = -11_644_473_600


def announce_refusal() -> None:
    """Call this before a `ClockOffsetError` is raised; see `on_refusal`."""
    if (leave := on_refusal.get()) is not None:
        leave()


@contextmanager
def without_deadlines() -> Iterator[None]:
    """Let the block's writes pass whatever the clock says. They must set no timer.

    This is for writes whose refusal would do harm: a step or a job would run again, or a user stay logged in.
    """
    before = sets_no_deadline.set(True)
    try:
        yield
    finally:
        sets_no_deadline.reset(before)


def boot_s() -> float:
    """Return seconds of a clock that keeps running while the machine sleeps, because leases do too."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    if sys.platform == "win32":
        return float(_system_library().GetTickCount64()) / 1_000  # freezegun stops `time.monotonic`
    return time.clock_gettime(time.CLOCK_MONOTONIC)


def system_time_s() -> float:
    """Return the system's time of day, even if freezegun or time-machine has changed Python's clock."""
    if sys.platform == "linux":
        return time.clock_gettime(_CLOCK_REALTIME_COARSE)
    return _time_from_library_s()


def booted_at_s() -> float:
    """Return the time of day at which `boot_s` was 0. It only changes when the system's clock is set."""
    return system_time_s() - boot_s()


def _time_from_library_s() -> float:
    import ctypes

    if sys.platform == "win32":
        ticks = ctypes.c_uint64()
        _system_library().GetSystemTimeAsFileTime(ctypes.byref(ticks))
        return _WINDOWS_EPOCH_S + ticks.value / 1e7
    timespec = (ctypes.c_long * 2)()
    _system_library().clock_gettime(time.CLOCK_REALTIME, timespec)
    return float(timespec[0] + timespec[1] / 1e9)


@cache
def _system_library() -> Any:
    import ctypes

    if sys.platform != "win32":
        return ctypes.CDLL(None)
    kernel = ctypes.WinDLL("kernel32")
    kernel.GetTickCount64.restype = ctypes.c_uint64
    return kernel


def offset_limit_s() -> float:
    """Return the value of RAFTSTATE_MAX_CLOCK_OFFSET, or its default. Raises `ConfigError`."""
    text = os.environ.get(OFFSET_VARIABLE, "").strip()
    try:
        limit_s = float(text or APART_S)
    except ValueError:
        limit_s = math.nan
    if not limit_s >= _RESOLUTION_S:
        raise ConfigError(
            f"{OFFSET_VARIABLE} must be a number of seconds from 1 up, or inf; got {text!r:.80}",
            field="environment",
        )
    return limit_s


class Sample(NamedTuple):
    """One reading of another clock: a lower and an upper bound for its time of day minus `boot_s`.

    The node may have read its clock at any moment of the request, so the bounds differ by the request's
    duration, plus the clock's resolution.
    """

    low_s: float
    high_s: float

    @classmethod
    def of(cls, wall_clock_ms: int, asked_s: float, *, is_rough: bool = False) -> Sample | None:
        """Return the sample for an answer that has just come; None: it has no usable time.

        `asked_s`: `boot_s` before the request. `is_rough`: the time comes from an etcd.
        """
        told_s = wall_clock_ms / 1_000
        python_s = time.time()
        # A node within a test's process tells the time that the test has set.
        is_faked = abs(told_s - python_s) <= _RESOLUTION_S < abs(python_s - system_time_s())
        if not wall_clock_ms or is_faked:
            return None
        resolution_s = _RESOLUTION_S if is_rough else _FINE_RESOLUTION_S
        return cls(told_s - boot_s(), told_s + resolution_s - asked_s)

    def offset_s(self, booted_s: float) -> float:
        """Return how far the other clock is certainly ahead of this machine's; negative: behind.

        `booted_s`: a result of `booted_at_s`, which says how this machine's clock was set.
        """
        return max(self.low_s - booted_s, 0.0) + min(self.high_s - booted_s, 0.0)


class Clocks:
    """The last comparison of a client. Its threads share this, and a job's child process gets a copy.

    `limit_s`: from this difference on, the models' writes are refused.
    """

    def __init__(self, limit_s: float = math.inf) -> None:
        self.limit_s = limit_s
        self.is_compared = False
        """Whether the store has answered, even if it has told no time."""
        self.has_warned = False
        """Whether the log says that the clocks are apart."""
        self._count = 0
        """The number of comparisons so far."""
        self._nodes: dict[int, tuple[int, Sample]] = {}
        """Each node's newest sample, with `_count` of that time. Threads read it, so it is replaced whole."""
        self._most: Sample | None = None
        """The median of the nodes' clocks. It is only off in a direction if most of them are."""
        self._half: Sample | None = None
        """The same, but a tie counts as off."""
        self._compared_s = -math.inf
        self._booted_s = -math.inf

    def note(self, node_id: int, sample: Sample, members: Collection[int] = ()) -> None:
        """Take the time that a node has told. `members`: the ids of all nodes; empty: unknown."""
        nodes = {
            id: noted
            for id, noted in self._nodes.items()
            if self._count - noted[0] <= _MISSED_MAX and (id in members or not members)
        }
        nodes = nodes | {node_id: (self._count, sample)}
        self._nodes = nodes
        lows, highs = (sorted(each) for each in zip(*(sample for _, sample in nodes.values()), strict=True))
        lower = (len(nodes) - 1) // 2
        upper = len(nodes) // 2
        self._most, self._half = Sample(lows[lower], highs[upper]), Sample(lows[upper], highs[lower])

    def note_compared(self) -> None:
        """Take note that enough nodes have answered."""
        self._compared_s, self._booted_s = boot_s(), booted_at_s()
        self.is_compared = True
        self._count = self._count + 1

    @property
    def is_known(self) -> bool:
        """Whether the store has ever told its time."""
        return self._most is not None

    @property
    def is_stale(self) -> bool:
        """Whether the comparison is old, or this machine's clock has jumped since."""
        has_jumped = abs(booted_at_s() - self._booted_s) > _RESOLUTION_S
        return has_jumped or boot_s() - self._compared_s > VALID_S

    @property
    def offset_s(self) -> float:
        """How far the store's clock is ahead of this machine's; negative: behind; 0: unknown.

        Half of the nodes are enough for that, because keeping data too long does little harm.
        """
        return 0.0 if self._half is None else self._half.offset_s(booted_at_s())

    @property
    def apart_ms(self) -> int:
        """`offset_s` in ms if the clocks are apart, and otherwise 0."""
        offset_s = self.offset_s
        return round(1_000 * offset_s) if abs(offset_s) > APART_S else 0

    @property
    def is_over_limit(self) -> bool:
        """Whether the models' writes must be refused."""
        return self.limit_s != math.inf and abs(self._offset_of_most_s(booted_at_s())) > self.limit_s

    def require_within_limit(self, booted_s: float) -> None:
        """Raise `ClockOffsetError` if this machine's clock was over the limit when a write was made.

        `booted_s`: `booted_at_s` of that moment. The write may hold a wrong time, even if the clock is right
        by now.
        """
        offset_s = self._offset_of_most_s(booted_s)
        if abs(offset_s) <= self.limit_s:
            return
        announce_refusal()
        raise ClockOffsetError(
            f"{describe(offset_s)}, and {OFFSET_VARIABLE} allows {self.limit_s:g} s; nothing was written. Set"
            " the wrong clock right",
            detail={"offset_s": offset_s},
        )

    def store_ms(self) -> int:
        """Return the time of day in ms since 1970: this machine's, moved as far as most nodes differ."""
        return time.time_ns() // 1_000_000 + round(1_000 * self._offset_of_most_s(booted_at_s()))

    def _offset_of_most_s(self, booted_s: float) -> float:
        return 0.0 if self._most is None else self._most.offset_s(booted_s)


def describe(offset_s: float) -> str:
    """Return a sentence for how far the store's clock is ahead."""
    step_s = 60 if abs(offset_s) > 2 * APART_S else 1
    amount = timedelta(seconds=step_s * round(abs(offset_s) / step_s))
    return f"this machine's clock is {amount} {'behind' if offset_s > 0 else 'ahead of'} the store's"
