"""Lets unary calls that arrive together share one piece of work, such as a batch or a read transaction.

A group starts in the next turn of the loop, so a call to a quiet node waits for nothing. A round costs as
much as a dozen calls, so a group waits while further calls are likely to join it:

- while many calls are under way;
- on a busy node, for the callers of the last group. They often call again at once, and would just miss it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Generic, TypeVar

from raftstate.errors import ClosedError, IndefiniteError
from raftstate.server.machine.limits import BATCH_COMMANDS_MAX
from raftstate.server.node.eager import Eager, Waiter
from raftstate.server.rpc.loop_budget import BUSY_CPU_FRACTION
from raftstate.server.rpc.refusals import RefusedError, refusal_of_error

GROUP_BYTES_MAX = 64 << 10
DEADLINE_FRACTION = 0.9
"""A call keeps at least this fraction of its time if it shares a group with an earlier deadline."""
MANY_CALLS_MIN = 8
"""This many calls are worth a wait on any node, whatever their keys."""
BUSY_CALLS_MIN = 3
"""On a busy node, this many calls with the group's own key are worth a wait."""
RETURNING_FRACTION = 0.75
"""A group waits for this fraction of the last group's callers, and no longer than their round took."""
LINGER_S_MAX = 0.05
"""The longest wait. On nodes that are short of CPU time, a round of writes takes about as long."""

Key = TypeVar("Key", bound=Hashable)
Request = TypeVar("Request")
Result = TypeVar("Result")


class _Group(Generic[Key, Request, Result]):
    def __init__(self, key: Key, deadline_s: float, may_linger: bool) -> None:
        self.key = key
        self.may_linger = may_linger
        self.earliest_s = deadline_s
        """The earliest of the calls' deadlines, on the loop's clock."""
        self.latest_s = deadline_s
        """The latest of them."""
        self.size_bytes = 0
        self.calls: dict[Waiter[Result], Request] = {}
        self.began_s = 0.0
        self.began_cpu_ns = 0
        self.running: Eager | None = None

    def take(self, size_bytes: int, now_s: float, deadline_s: float) -> bool:
        """Make room for a call, if it fits. Return whether it does."""
        earliest_s = deadline_s if deadline_s < self.earliest_s else self.earliest_s
        latest_s = deadline_s if deadline_s > self.latest_s else self.latest_s
        has_room = self.size_bytes + size_bytes <= GROUP_BYTES_MAX and len(self.calls) < BATCH_COMMANDS_MAX
        if not has_room or earliest_s - now_s < (latest_s - now_s) * DEADLINE_FRACTION:
            return False
        self.earliest_s = earliest_s
        self.latest_s = latest_s
        return True

    def leave(self, call: Waiter[Result]) -> None:
        """Remove a call that was cancelled."""
        self.calls.pop(call, None)
        if not self.calls and self.running is not None:
            self.running.cancel()  # so the node drops the work if it still waits for its turn


@dataclass(slots=True)
class _Expected:
    """The next calls of callers that have just been answered."""

    key: Hashable
    calls: int
    timer: asyncio.TimerHandle


class CallGroups(Generic[Key, Request, Result]):
    """Groups the calls that have the same key, and about the same deadline.

    Args:
        serve: takes a group's key, its requests and its timeout in seconds. It returns a result or an error
            for each request. If it raises, every call is refused.
        write: whether the calls may change something.
        cpu_ns: returns the CPU time of the loop's thread.
    """

    def __init__(
        self,
        serve: Callable[[Key, list[Request], float], Coroutine[None, None, Sequence[Result | Exception]]],
        *,
        write: bool,
        cpu_ns: Callable[[], int],
    ) -> None:
        self._serve = serve
        self._write = write
        self._cpu_ns = cpu_ns
        self._is_busy = False
        self._open: dict[Key, list[_Group[Key, Request, Result]]] = {}
        self._lingering: dict[_Group[Key, Request, Result], asyncio.TimerHandle] = {}
        """The groups that wait, each with the timer for its longest wait."""
        self._under_way: dict[Key, int] = {}
        """The number of calls in the groups that have started."""
        self._expected: _Expected | None = None

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()  # each call of this is a system call in Python 3.11

    def call(
        self, key: Key, request: Request, size_bytes: int, timeout_s: float, *, may_linger: bool = True
    ) -> Awaitable[Result]:
        """Add a request to a group that has not started yet, and wait for its result.

        `may_linger`: whether it may wait for earlier groups.
        """
        now_s = self._loop.time()
        groups = self._open.setdefault(key, [])
        for group in groups:
            if (may_linger or not group.may_linger) and group.take(size_bytes, now_s, now_s + timeout_s):
                break
        else:
            group = _Group(key, now_s + timeout_s, may_linger)
            groups.append(group)
            if may_linger and (self._under_way or self._expected) and self._is_worth_a_wait(key):
                linger_s = min(LINGER_S_MAX, timeout_s * (1 - DEADLINE_FRACTION))
                self._lingering[group] = self._loop.call_later(linger_s, self._start, group)
            else:
                self._loop.call_soon(self._start, group)
        answered: Waiter[Result] = Waiter(group.leave)
        group.calls[answered] = request
        group.size_bytes += size_bytes
        expected = self._expected
        if expected is not None and expected.key == key:
            expected.calls -= 1
            if not expected.calls:
                self._expect(None)
        return answered

    def _is_worth_a_wait(self, key: Key) -> bool:
        return (
            sum(self._under_way.values()) >= MANY_CALLS_MIN
            or (self._is_busy and self._under_way.get(key, 0) >= BUSY_CALLS_MIN)
            or (self._expected is not None and self._expected.key == key)
        )

    def _expect(self, expected: _Expected | None) -> None:
        """Replace the calls that are expected."""
        if self._expected is not None:
            self._expected.timer.cancel()
        self._expected = expected
        self._end_waits()

    def _end_waits(self) -> None:
        """Start the groups that have no more reason to wait."""
        for group in list(self._lingering):
            if not self._is_worth_a_wait(group.key):
                self._lingering.pop(group).cancel()
                self._loop.call_soon(self._start, group)

    def _start(self, group: _Group[Key, Request, Result]) -> None:
        self._lingering.pop(group, None)
        groups = self._open[group.key]
        groups.remove(group)
        if not groups:
            del self._open[group.key]
        calls = {each: request for each, request in group.calls.items() if not each.done()}
        group.calls = calls
        if calls:
            self._under_way[group.key] = self._under_way.get(group.key, 0) + len(calls)
            group.began_s = self._loop.time()
            group.began_cpu_ns = self._cpu_ns()
            serving = self._serve(group.key, list(calls.values()), max(0.0, group.earliest_s - group.began_s))
            group.running = Eager(serving, partial(self._ended, group, list(calls)))
            group.running.step()

    def _ended(
        self,
        group: _Group[Key, Request, Result],
        calls: list[Waiter[Result]],
        _running: Eager,
        results: Sequence[Result | Exception],
        error: BaseException | None,
    ) -> None:
        loop = self._loop
        key = group.key
        if others := self._under_way.pop(key) - len(calls):
            self._under_way[key] = others
        group.running = None
        group.calls = {}
        if error is not None:
            if not isinstance(error, Exception):  # all callers have gone, or the event loop ends
                error = (IndefiniteError if self._write else ClosedError)("the node has stopped the call")
            refusal = refusal_of_error(error, write=self._write)
            results = [RefusedError(refusal) for _ in calls]
        took_s = loop.time() - group.began_s
        self._is_busy = (self._cpu_ns() - group.began_cpu_ns) / 1e9 > took_s * BUSY_CPU_FRACTION
        if self._is_busy and len(calls) >= BUSY_CALLS_MIN:
            timer = loop.call_later(min(took_s, LINGER_S_MAX), self._expect, None)
            self._expect(_Expected(key, int(len(calls) * RETURNING_FRACTION), timer))
        elif self._lingering:
            self._end_waits()
        for answered, result in zip(calls, results, strict=True):
            answered.resolve(result, at_once=True)
