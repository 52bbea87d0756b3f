"""Limits the memory used by watch events on their way to clients.

    small (nearly all) ──┬── a bounded number of bytes in one turn of the loop ──> handed out ──> written
    large ── wait for ───┘
             memory

A stream's *news* is the events that wait to be sent on it. News is *large* above `WatchLimits.small_bytes`.

Each stream gets its news in turn, and then holds its own encoded copy until its client has read it. If many
streams watch a large value, they get it one after the other. So their copies are never all in memory at once,
and making them does not block the event loop for long.

If a client does not read its large news while others wait for that memory, the node closes its stream after
a while. The client can watch again from where it was.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftstate.server.node.environment import Clock, Timer
from raftstate.server.node.watch.pending import Stream, WatchLimits

WAIT_NS_MAX = 10_000_000_000
"""How long a client may take to read large news while others wait. That is enough for 8 MiB at 7 Mbit/s."""

_Queue = dict[Stream, asyncio.Future[None]]


class EventBudget:
    """Lets streams take their news in order, as many at once as there is room for.

    Args:
        limits: how much may be handed out at once.
        give_up: closes a stream; its second argument is the reason.
    """

    def __init__(self, limits: WatchLimits, clock: Clock, give_up: Callable[[Stream, str], None]) -> None:
        self._limits = limits
        self._clock = clock
        self._give_up = give_up
        self._turn_bytes = 0
        """Size of the news handed out in this turn of the event loop."""
        self._turn_streams = 0
        self._is_turn_scheduled = False
        self._large: dict[Stream, tuple[int, int]] = {}
        """(size in bytes, time of handing out) for each stream with large news that is not written yet. The
        oldest is first."""
        self._large_bytes = 0
        self._small_waiting: _Queue = {}
        self._large_waiting: _Queue = {}
        self._large_first = False
        self._timer: Timer | None = None

    def enter(self, stream: Stream) -> bool:
        """Return whether a stream may take its news now. Large news counts against the memory limit until
        `leave`."""
        size = stream.waiting_bytes
        if self._queue_for(size) or not self._has_room(size):
            return False
        self._enter(stream, size)
        return True

    async def wait(self, stream: Stream) -> None:
        """Wait for the turn of a stream that could not `enter`. Only one call may wait for each stream."""
        queue = self._queue_for(stream.waiting_bytes)
        waiting = asyncio.get_running_loop().create_future()
        queue[stream] = waiting
        self._turn_soon()
        try:
            await waiting
        finally:
            self._small_waiting.pop(stream, None)
            self._large_waiting.pop(stream, None)

    def recount(self, stream: Stream) -> bool:
        """Count a stream's news again after `wait`, because events may have arrived since its turn came.

        Return whether there is still room. If not, it must `leave`, and wait again.
        """
        size = stream.waiting_bytes
        counted, _ = self._large.get(stream, (0, 0))
        if size <= max(counted, self._limits.small_bytes):
            return True
        if self._large_bytes > counted and self._large_bytes - counted + size > self._limits.large_bytes:
            return False
        self._large.pop(stream, None)
        self._large_bytes -= counted
        self._enter(stream, size)
        return True

    def leave(self, stream: Stream) -> None:
        """Take note that a stream's news is written, or that the stream is closed. A call that waits for its
        turn returns."""
        if not (self._small_waiting or self._large_waiting or self._large):
            return
        for queue in (self._small_waiting, self._large_waiting):
            waiting = queue.pop(stream, None)
            if waiting is not None and not waiting.done():
                waiting.set_result(None)
        size, _ = self._large.pop(stream, (0, 0))
        if size:
            self._large_bytes -= size
            self._turn_soon()

    def close(self) -> None:
        """Cancel the timer that closes the streams of slow clients."""
        if self._timer is not None:
            self._timer.cancel()

    def _queue_for(self, size: int) -> _Queue:
        return self._large_waiting if size > self._limits.small_bytes else self._small_waiting

    def _has_room(self, size: int) -> bool:
        if self._turn_streams >= self._limits.turn_streams:
            return False
        if self._turn_bytes and self._turn_bytes + size > self._limits.turn_bytes:
            return False
        return size <= self._limits.small_bytes or self._has_memory(size)

    def _has_memory(self, size: int) -> bool:
        return not self._large or self._large_bytes + size <= self._limits.large_bytes

    def _lacks_memory(self) -> bool:
        """Whether the next large news waits for memory, and not only for the next turn of the event loop."""
        first = next(iter(self._large_waiting), None)
        return first is not None and not self._has_memory(first.waiting_bytes)

    def _enter(self, stream: Stream, size: int) -> None:
        self._turn_bytes += size
        self._turn_streams += 1
        self._turn_soon()
        if size > self._limits.small_bytes:
            self._large[stream] = (size, self._clock.monotonic_ns())
            self._large_bytes += size

    def _turn_soon(self) -> None:
        if not self._is_turn_scheduled:
            self._is_turn_scheduled = True
            self._clock.call_soon(self._turn)

    def _turn(self) -> None:
        """Let waiting streams take their news, as far as there is room in this turn of the event loop."""
        self._is_turn_scheduled = False
        self._turn_bytes = 0
        self._turn_streams = 0
        self._large_first = not self._large_first
        if not (self._small_waiting or self._large_waiting):
            return
        queues = (self._small_waiting, self._large_waiting)
        for queue in reversed(queues) if self._large_first else queues:
            self._admit(queue)
        if self._timer is None and self._lacks_memory():
            self._schedule_oldest_check()

    def _admit(self, queue: _Queue) -> None:
        while queue:
            stream, waiting = next(iter(queue.items()))
            size = stream.waiting_bytes
            right_queue = self._queue_for(size)
            if right_queue is not queue:
                # The size of its news has changed while it waited.
                right_queue[stream] = queue.pop(stream)
                self._turn_soon()
            elif self._has_room(size):
                del queue[stream]
                if not waiting.done():
                    self._enter(stream, size)
                    waiting.set_result(None)
            else:
                break

    def _schedule_oldest_check(self) -> None:
        since_ns = next((since_ns for _, since_ns in self._large.values()), None)
        if since_ns is not None:
            left_ns = max(0, since_ns + WAIT_NS_MAX - self._clock.monotonic_ns())
            self._timer = self._clock.call_later(left_ns / 1e9, self._check_oldest)

    def _check_oldest(self) -> None:
        self._timer = None
        if not self._lacks_memory():
            return
        stream, (size, since_ns) = next(iter(self._large.items()))
        if self._clock.monotonic_ns() >= since_ns + WAIT_NS_MAX:
            self._give_up(
                stream,
                f"the client has not read {size} bytes of events within {WAIT_NS_MAX // 10**9} s, and others"
                " wait for that memory; watch again from the revision after the last one received",
            )
        self._schedule_oldest_check()
