"""Lets unary calls that arrive together share one piece of work, such as a batch or a read transaction.

A group starts in the next turn of the loop, so a call to a quiet node waits for nothing. If many are under
way, the next group waits a little for them, because each round costs as much as a dozen calls.

A round of writes also costs every node a sync. Callers often write again at once, and would just miss the
next group. So on a busy node that group waits for them, too, but no longer than their round took.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Generic, TypeVar

from raftstate.server.machine.limits import BATCH_COMMANDS_MAX
from raftstate.server.rpc.refusals import RefusedError, refusal_of_error

GROUP_BYTES_MAX = 64 << 10
DEADLINE_FRACTION = 0.9
"""A call keeps at least this fraction of its time if it shares a group with an earlier deadline."""
BUSY_CALLS_MIN = 8
BUSY_WRITES_MIN = 3
"""On a busy node, this many writes with the group's own key are worth a wait. Sharing saves a sync."""
BUSY_CPU_FRACTION = 0.25
"""A node is busy if its loop has run for more than this fraction of the last round. Otherwise the round has
mostly waited for disks or distant nodes, and fewer rounds would only delay the callers.
"""
LINGER_S_MAX = 0.05
"""While `BUSY_CALLS_MIN` calls are under way, a group waits for at most this long, and gathers more calls.
On nodes that are short of CPU time, a round of writes takes about as long.
"""
RETURNING_FRACTION = 0.75
"""A group of writes waits for this fraction of the last group's callers. The slowest are not worth a wait."""

Key = TypeVar("Key", bound=Hashable)
Request = TypeVar("Request")
Result = TypeVar("Result")


@dataclass(slots=True)
class _Group(Generic[Request, Result]):
    earliest_s: float
    latest_s: float
    """The range of the calls' deadlines, on the loop's clock."""
    may_linger: bool
    size_bytes: int = 0
    calls: list[tuple[Request, asyncio.Future[Result]]] = field(default_factory=list)
    task: asyncio.Task[None] = field(init=False)

    def can_take(self, size_bytes: int, now_s: float, deadline_s: float) -> bool:
        earliest_s, latest_s = min(self.earliest_s, deadline_s), max(self.latest_s, deadline_s)
        has_room = self.size_bytes + size_bytes <= GROUP_BYTES_MAX and len(self.calls) < BATCH_COMMANDS_MAX
        return has_room and earliest_s - now_s >= (latest_s - now_s) * DEADLINE_FRACTION


@dataclass(slots=True)
class _Expected:
    """The next calls of callers that have just been answered."""

    key: Hashable
    calls: int
    until_s: float
    arrived: asyncio.Future[None] = field(default_factory=asyncio.Future)


class CallGroups(Generic[Key, Request, Result]):
    """Groups the calls that have the same key, and about the same deadline.

    Args:
        serve: takes a group's key, its requests and its timeout in seconds. It returns a result or an error
            for each request. If it raises, every call is refused.
        write: whether the calls may change something.
        cpu_ns: returns the CPU time of the loop's thread. Without it, the node never counts as busy.
    """

    def __init__(
        self,
        serve: Callable[[Key, list[Request], float], Awaitable[Sequence[Result | Exception]]],
        *,
        write: bool,
        cpu_ns: Callable[[], int] = lambda: 0,
    ) -> None:
        self._serve = serve
        self._write = write
        self._cpu_ns = cpu_ns
        self._is_busy = False
        self._open: dict[Key, list[_Group[Request, Result]]] = {}
        self._under_way: dict[asyncio.Task[None], tuple[Key, int]] = {}
        """The task of each group that has started -> its key, and the number of its calls."""
        self._expected: _Expected | None = None

    async def call(
        self, key: Key, request: Request, size_bytes: int, timeout_s: float, *, may_linger: bool = True
    ) -> Result:
        """Add a request to a group that has not started yet, and wait for its result.

        `may_linger`: whether it may wait for earlier groups.
        """
        loop = asyncio.get_running_loop()
        now_s, groups = loop.time(), self._open.setdefault(key, [])
        deadline_s = now_s + timeout_s
        for group in groups:
            if (may_linger or not group.may_linger) and group.can_take(size_bytes, now_s, deadline_s):
                break
        else:
            group = _Group(deadline_s, deadline_s, may_linger)
            group.task = loop.create_task(self._run(key, group), name="raftstate-group")
            group.task.add_done_callback(partial(self._ended, key, group))
            groups.append(group)
        answered: asyncio.Future[Result] = loop.create_future()
        group.calls.append((request, answered))
        group.size_bytes += size_bytes
        group.earliest_s = min(group.earliest_s, deadline_s)
        group.latest_s = max(group.latest_s, deadline_s)
        if self._expected is not None and self._expected.key == key:
            self._expected.calls -= 1
            if not self._expected.calls:
                self._expect(None)
        try:
            return await answered
        except asyncio.CancelledError:
            if all(future.done() for _, future in group.calls):
                self._close(key, group)
                group.task.cancel()  # so the node drops the work if it still waits for its turn
            raise

    async def _run(self, key: Key, group: _Group[Request, Result]) -> None:
        now = asyncio.get_running_loop().time
        if group.may_linger:
            await self._linger(key, min(LINGER_S_MAX, (group.earliest_s - now()) * (1 - DEADLINE_FRACTION)))
        self._close(key, group)
        calls = [(request, answered) for request, answered in group.calls if not answered.done()]
        if not calls:  # all callers have gone
            return
        self._under_way[group.task] = key, len(calls)
        requests = [request for request, _ in calls]
        began_s, began_cpu_ns = now(), self._cpu_ns()
        try:
            results = await self._serve(key, requests, max(0.0, group.earliest_s - began_s))
        except Exception as error:  # noqa: BLE001 - every call gets it, and unexpected errors are logged
            refusal = refusal_of_error(error, write=self._write)
            results = [RefusedError(refusal) for _ in calls]
        took_s = now() - began_s
        self._is_busy = (self._cpu_ns() - began_cpu_ns) / 1e9 > took_s * BUSY_CPU_FRACTION
        if self._is_busy and len(calls) >= BUSY_WRITES_MIN:
            until_s = now() + min(took_s, LINGER_S_MAX)
            self._expect(_Expected(key, int(len(calls) * RETURNING_FRACTION), until_s))
        for (_, answered), result in zip(calls, results, strict=True):
            if answered.done():
                continue
            if isinstance(result, Exception):
                answered.set_exception(result)
            else:
                answered.set_result(result)

    async def _linger(self, key: Key, timeout_s: float) -> None:
        """Wait for the last group if many calls are under way, and then for the calls that are expected."""
        now = asyncio.get_running_loop().time
        until_s = now() + timeout_s
        under_way = self._under_way.values()
        if sum(calls for _, calls in under_way) >= BUSY_CALLS_MIN or (
            self._is_busy and sum(calls for each, calls in under_way if each == key) >= BUSY_WRITES_MIN
        ):
            await asyncio.wait([next(reversed(self._under_way))], timeout=timeout_s)
        if self._expected is not None and self._expected.key == key:
            left_s = min(until_s, self._expected.until_s) - now()
            if left_s > 0:
                await asyncio.wait([self._expected.arrived], timeout=left_s)

    def _expect(self, expected: _Expected | None) -> None:
        """Replace the calls that are expected, and end all waits for the earlier ones."""
        if self._expected is not None:
            self._expected.arrived.set_result(None)
        self._expected = expected

    def _close(self, key: Key, group: _Group[Request, Result]) -> None:
        """Let no more calls join a group."""
        others = [each for each in self._open.pop(key, ()) if each is not group]
        if others:
            self._open[key] = others

    def _ended(self, key: Key, group: _Group[Request, Result], task: asyncio.Task[None]) -> None:
        """Leave no caller waiting if the task was cancelled, as at the end of the event loop."""
        self._close(key, group)
        self._under_way.pop(task, None)
        for _, answered in group.calls:
            answered.cancel()
