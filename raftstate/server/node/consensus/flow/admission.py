"""Limits the work that a leader has in its log, by the time that applying it takes.

A follower's lag is about the time that it takes to apply what is committed, and a small write waits for all
that is before it in the log. So the log gets only some milliseconds of work. The rest waits in the backlog,
where clients take turns. *Work* is counted in operations, and converted to time by their cost. Three
measurements say how much the log may have:

- The **cost** of an operation: how long this node took to apply recent ones, by the clock. It sets the size
  of the clients' batches.
- The **transit time**: how long disks and network take to commit an entry. Work in transit keeps no node
  busy, so the log may have that much more. Otherwise distance would shrink the rate. That work enters at the
  pace at which it is applied, so that it doesn't reach the nodes all at once.
- The **contention**: the share of the cost in which this node did not run. If CPUs are short, entries are
  slow for that reason, and more of them would only wait longer. So the log gets less, down to one batch.

The transit time must not include waiting behind other work, or a long queue would allow a longer one. So only
entries with little work before them can raise it. A log that is always full has no such entries. It is
*drained* now and then to get a sample: it takes no requests until it is nearly empty. The congestion control
BBR does the same.

These figures concern the leader and its quorum. A large batch may also wait for a follower: see `lag_limit`.
Safety never depends on any of this.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass

from raftstate.server.node.consensus.flow.holds import Hold
from raftstate.server.node.consensus.flow.lag_limit import LARGE_WORK
from raftstate.server.node.environment import ApplyTime, Clock

BATCH_NS = 6_000_000
"""How long a client's batch should take to apply. Each entry costs all nodes a sync and a transaction, so
smaller batches lower the rate.
"""
LITTLE_NS = BATCH_NS / 2
"""A log with less work than this is nearly empty."""
SLOW_BATCH_NS, OPERATIONS_WANTED = 9_000_000, 256
"""On a slow machine, an entry's fixed cost is higher. So a batch may take up to `SLOW_BATCH_NS`, if it needs
that to hold `OPERATIONS_WANTED` operations.
"""
SOLE_BATCH_NS, SOLE_AFTER_NS = 24_000_000, 1_000_000_000
"""How long the batch of a *sole* client may take. A client is sole if no other has written, and none has
read, for `SOLE_AFTER_NS`.
"""
LOG_BATCHES = 1.25
"""The log takes another request while it has less work than this many batches. So the disks write one batch
while the nodes apply another.
"""
TRANSIT_FACTOR = 2
"""The transit time counts twice, because an entry may find the disks busy with the previous one."""
CONTENTION_OWN, CONTENTION_NS = 0.1, 200_000_000
"""A node's own threads explain a contention of up to `CONTENTION_OWN`. The excess, multiplied by
`CONTENTION_NS`, is taken off the log's limit. So nodes that are near each other and share their CPUs get one
batch at a time, unless a sole client writes.
"""
CONTENTION_HIGH = 0.3
"""Below this contention, a small request keeps the full limit, and needn't wait until the batch before it is
applied. Above it, an entry of its own would slow everybody.
"""
OPERATIONS_MIN = 64
"""The smallest batch. Below it, the fixed cost of an entry is most of its time."""
OPERATIONS_ALONE = 2_048
"""The limit of a node without followers. It has no lag, and its times say little if it shares the interpreter
with a program.
"""
COST_NS_FIRST, COST_NS_MIN = 30_000, 1_000
"""The cost of an operation before any was measured, and the least that is believed."""
AVERAGE_NS = 200_000_000
"""Cost and contention are averages over about this much applying. That includes flushes of the buffers."""
TRANSIT_SAMPLES = 16
"""The transit time is the minimum of this many samples, so that one stall doesn't raise the log's limit."""
DRAIN_EVERY, DRAIN_NS_MIN = 30, 200_000_000
"""A full log is drained after this many transit times without a sample. That costs 3 % of the rate."""
PAUSE_NS_MIN = 1_000_000
"""Timers are not more precise."""


@dataclass(eq=False, repr=False)
class Admission:
    """A leader's measurements, and the limits that follow from them. Work is counted as in `Request.work`.

    `resume`: called after a pause that has held a request back. `lag_wait_ns`: see `LagLimit.wait_ns`.
    """

    clock: Clock
    has_followers: Callable[[], bool]
    resume: Callable[[], None]
    lag_wait_ns: Callable[[int], float]

    def __post_init__(self) -> None:
        self.has_readers = False
        """Set this whenever a node asks for a read index."""
        self._last_client: Hashable = object()
        self._sole_from_ns = 0
        self._batch_ns = BATCH_NS
        self._cost_ns = float(COST_NS_FIRST)
        self._spent_ns, self._waited_ns, self._work = float(BATCH_NS), 0.0, BATCH_NS / COST_NS_FIRST
        """Sums over recent transactions, in which older ones count less."""
        self._transits_ns: deque[int] = deque(maxlen=TRANSIT_SAMPLES)
        self._drain_at_ns: int | None = None
        """None: a sample is on its way."""
        self._is_draining = self._is_pausing = False
        self._busy_until_ns = 0
        """When all admitted work would be applied, if it had no transit."""

    @property
    def batch_operations(self) -> int:
        """The size of the batches that clients should send; 0: any."""
        return round(self._batch_ns / self._cost_ns) if self.has_followers() else 0

    def note_client(self, client: Hashable, now_ns: int) -> None:
        """Note that a client's request has arrived."""
        if self.has_readers or client != self._last_client:
            self.has_readers, self._last_client, self._sole_from_ns = False, client, now_ns + SOLE_AFTER_NS
        shared_ns = min(max(BATCH_NS, int(self.apply_ns(OPERATIONS_WANTED))), SLOW_BATCH_NS)
        self._batch_ns = SOLE_BATCH_NS if now_ns >= self._sole_from_ns else shared_ns

    def hold(self, work: int, ahead: int, now_ns: int) -> Hold | None:
        """Return why a request may not enter the log behind the work `ahead`. None: it may, and counts."""
        if not self.has_followers():
            return None if ahead < OPERATIONS_ALONE else Hold.LOG_BUSY
        work_ns, ahead_ns = self.apply_ns(work), self.apply_ns(ahead)
        busy_ns = min(max(0, self._busy_until_ns - now_ns), ahead_ns)
        if ahead_ns < LITTLE_NS:
            # The log is nearly empty, so this request gives a sample of the transit time.
            self._is_draining, self._drain_at_ns = False, None
        elif self._is_draining or ahead_ns >= self._limit_ns(work):
            # The log is full. If a sample is overdue, it takes nothing until it is nearly empty.
            self._is_draining = self._drain_at_ns is not None and now_ns >= self._drain_at_ns
            return Hold.LOG_BUSY
        elif busy_ns >= LOG_BATCHES * self._batch_ns:
            # The log has room, but work must not enter faster than it can be applied.
            self._pause(busy_ns - LOG_BATCHES * self._batch_ns)
            return Hold.APPLY_RATE
        if work >= LARGE_WORK and (wait_ns := self.lag_wait_ns(now_ns)):
            self._pause(min(wait_ns, BATCH_NS))  # in case that no report comes
            return Hold.CONTENTION
        self._busy_until_ns = now_ns + int(busy_ns + work_ns)
        return None

    def apply_ns(self, work: int) -> float:
        """Return about how long it takes to apply this much work."""
        return work * self._cost_ns

    def _transit_ns(self) -> int:
        return min(self._transits_ns, default=0)

    def _contention(self) -> float:
        is_sole = self._batch_ns == SOLE_BATCH_NS
        return 0.0 if is_sole else max(0.0, self._waited_ns / self._spent_ns - CONTENTION_OWN)

    def _limit_ns(self, work: int) -> float:
        limit_ns = LOG_BATCHES * self._batch_ns + TRANSIT_FACTOR * self._transit_ns()
        if work < OPERATIONS_MIN and self._contention() < CONTENTION_HIGH:
            return limit_ns
        return limit_ns - self._contention() * CONTENTION_NS

    def _pause(self, pause_ns: float) -> None:
        def end() -> None:
            self._is_pausing = False
            self.resume()

        if not self._is_pausing:
            self._is_pausing = True
            self.clock.call_later(max(PAUSE_NS_MIN, pause_ns) / 1e9, end)

    def note_commit(self, took_ns: int, ahead: int, now_ns: int) -> None:
        """Note how long an entry took until it could be applied. `ahead`: the work that was before it."""
        if self.apply_ns(ahead) < LITTLE_NS or took_ns < self._transit_ns():
            self._transits_ns.append(took_ns)
        if self._drain_at_ns is None:
            self._drain_at_ns = now_ns + max(DRAIN_NS_MIN, DRAIN_EVERY * self._transit_ns())

    def note_apply(self, time: ApplyTime, work: int) -> None:
        """Note how long a transaction took. A small one shows only the fixed cost, and is left out."""
        if work < OPERATIONS_MIN // 2:
            return
        # These are moving averages: the longer this transaction took, the less the older ones count.
        kept = AVERAGE_NS / (AVERAGE_NS + max(time.took_ns, BATCH_NS))
        self._spent_ns = self._spent_ns * kept + max(time.took_ns, work * COST_NS_MIN)
        self._waited_ns = self._waited_ns * kept + time.waited_ns
        self._work = self._work * kept + work
        self._cost_ns = min(self._spent_ns / self._work, BATCH_NS / OPERATIONS_MIN)
