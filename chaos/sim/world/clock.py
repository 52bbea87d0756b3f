"""Simulated time: one heap of timers for the whole world, and each node's own view of it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from chaos.sim.world.cluster import SimNode
    from chaos.sim.world.throttle import Throttle

MS = 1_000_000


class SimTimer:
    __slots__ = ("callback",)

    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        self.callback = None


class SimTime:
    """All clocks and timers of the world."""

    def __init__(self) -> None:
        self.now_ns = 1_000 * MS
        self.wall_offset_ns = 0
        self._heap: list[tuple[int, int, SimTimer]] = []
        self._soon: deque[Callable[[], None]] = deque()
        self._sequence = count()

    def monotonic_ns(self) -> int:
        return self.now_ns

    def wall_ns(self) -> int:
        return 1_700_000_000_000 * MS + self.now_ns + self.wall_offset_ns

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> SimTimer:
        timer = SimTimer(callback)
        heappush(self._heap, (self.now_ns + int(delay_s * 1e9 + 0.5), next(self._sequence), timer))
        return timer

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._soon.append(callback)

    def settle(self) -> None:
        """Run everything that is due now."""
        while self._soon:
            self._soon.popleft()()

    def step(self) -> None:
        """Advance the time to the next timer, and run it."""
        if self._soon:
            self._soon.popleft()()
            return
        due_ns, _, timer = heappop(self._heap)
        self.now_ns = max(self.now_ns, due_ns)  # work that takes time makes timers late
        if timer.callback is not None:
            timer.callback()


class EpochClock:
    """A node's clock with its own rate, for one life of the node. A crash removes its timers."""

    def __init__(self, node: SimNode, epoch: int) -> None:
        self._node, self._epoch = node, epoch
        self._time = node.cluster.time
        self.monotonic_ns = self.boot_ns = node.local_ns

    def cpu_ns(self) -> int:
        return self._node.local_ns() - self._node.cpu_wait_ns

    def wall_ns(self) -> int:
        # Both clocks of a machine have the same rate. Only a step changes their difference.
        return self._time.wall_ns() - self._time.now_ns + self.monotonic_ns() + self._node.wall_offset_ns

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> SimTimer:
        return self._time.call_later(delay_s / self._node.clock_rate, self._living(callback))

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._time.call_soon(self._living(callback))

    def call_after_disk(self, delay_s: float, throttle: Throttle, callback: Callable[[], None]) -> None:
        """Call back after a delay, and after an access to a disk."""
        self.call_later(delay_s, partial(throttle.run, self._living(callback)))

    def _living(self, callback: Callable[[], None]) -> Callable[[], None]:
        return partial(self._node.call, self._epoch, callback)
