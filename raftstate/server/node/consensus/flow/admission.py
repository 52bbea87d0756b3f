"""Limits the work that a leader has in its log, by the time that applying it takes.

A follower's lag is about the time that it takes to apply what is committed, and a small write waits for all
that is before it in the log. So the log gets only some milliseconds of work. The rest waits in the backlog,
where clients take turns. Work is counted in operations, and converted to time by their cost. Three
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

These figures concern the leader and its quorum. A bulk request may also wait for a follower: see `lag_limit`.
Safety never depends on any of this.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable

from raftstate.server.node.consensus.flow.holds import Hold
from raftstate.server.node.consensus.flow.limits import InFlight
from raftstate.server.node.consensus.flow.request import BULK_WORK, Kind, Request
from raftstate.server.node.environment import ApplyTime

BATCH_NS = 6_000_000
"""How long a client's batch should take to apply. Each entry costs all nodes a sync and a transaction, so
smaller batches lower the rate.
"""
LITTLE_NS = BATCH_NS / 2
"""A log with less work than this is nearly empty."""
OPERATIONS_WANTED = 256
"""On a slow machine, an entry's fixed cost is higher. So a batch may take longer, to hold this many."""
SLOW_BATCH_NS = 9_000_000
"""The longest that a batch may take for that reason."""
SOLE_AFTER_NS = 1_000_000_000
"""A client is *sole* if no other has written, and none has read, for this long."""
SOLE_BATCH_NS = 24_000_000
"""How long the batch of a sole client may take."""
LOG_BATCHES = 1.25
"""The log takes another request while it has less work than this many batches. So the disks write one batch
while the nodes apply another.
"""
TRANSIT_FACTOR = 2
"""The transit time counts twice, because an entry may find the disks busy with the previous one."""
CONTENTION_OWN = 0.1
"""A node's own threads explain a contention of up to this."""
CONTENTION_NS = 200_000_000
"""The excess, multiplied by this, is taken off the log's limit. So nodes that are near each other and share
their CPUs get one batch at a time, unless a sole client writes.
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
COST_NS_FIRST = 30_000
"""The cost of an operation before any was measured."""
COST_NS_MIN = 1_000
"""The least cost that is believed."""
AVERAGE_NS = 200_000_000
"""Cost and contention are averages over about this much applying. That includes flushes of the buffers."""
TRANSIT_SAMPLES = 16
"""The transit time is the minimum of this many samples, so that one stall doesn't raise the log's limit."""
DRAIN_EVERY = 30
"""A full log is drained after this many transit times without a sample. That costs 3 % of the rate."""
DRAIN_NS_MIN = 200_000_000
"""The shortest time between two drains."""


class Admission:
    """A leader's measurements, and the limit that follows from them."""

    def __init__(self, has_followers: Callable[[], bool]) -> None:
        self._has_followers = has_followers
        self.has_readers = False
        """Set this whenever a node asks for a read index."""
        self._last_client: Hashable = object()
        self._sole_from_ns = 0
        self._batch_ns = BATCH_NS
        self._cost_ns = float(COST_NS_FIRST)
        # Sums over recent transactions, in which older ones count less.
        self._spent_ns = float(BATCH_NS)
        self._waited_ns = 0.0
        self._work = BATCH_NS / COST_NS_FIRST
        self._transits_ns: deque[int] = deque(maxlen=TRANSIT_SAMPLES)
        self._drain_at_ns: int | None = None
        """None: a sample is on its way."""
        self._is_draining = False
        self._busy_until_ns = 0
        """When the work of earlier turns would be applied, if it had no transit."""

    @property
    def batch_operations(self) -> int:
        """The size of the batches that clients should send; 0: any."""
        return round(self._batch_ns / self._cost_ns) if self._has_followers() else 0

    def note_client(self, client: Hashable, now_ns: int) -> None:
        """Note that a client's request has arrived."""
        if self.has_readers or client != self._last_client:
            self.has_readers = False
            self._last_client = client
            self._sole_from_ns = now_ns + SOLE_AFTER_NS
        shared_ns = min(max(BATCH_NS, int(self.apply_ns(OPERATIONS_WANTED))), SLOW_BATCH_NS)
        self._batch_ns = SOLE_BATCH_NS if now_ns >= self._sole_from_ns else shared_ns

    def hold(self, request: Request, in_flight: InFlight, now_ns: int) -> Hold | None:
        """A `Limit`: the log may have only so much work."""
        if not self._has_followers():
            return None if in_flight.work < OPERATIONS_ALONE else Hold.LOG_BUSY
        ahead_ns = self.apply_ns(in_flight.work)
        if ahead_ns < LITTLE_NS:
            # The log is nearly empty, so this request gives a sample of the transit time.
            self._is_draining = False
            self._drain_at_ns = None
            return None
        if self._is_draining or ahead_ns >= self._limit_ns(request.kind):
            # The log is full. If a sample is overdue, it takes nothing until it is nearly empty.
            self._is_draining = self._drain_at_ns is not None and now_ns >= self._drain_at_ns
            return Hold.LOG_BUSY
        early_ns = self._busy_ns(in_flight, now_ns) - LOG_BATCHES * self._batch_ns
        if early_ns >= 0:
            in_flight.retry_after(early_ns)
            return Hold.APPLY_RATE
        return None

    def note_admitted(self, in_flight: InFlight, now_ns: int) -> None:
        """Count the work that a turn has admitted."""
        if in_flight.new_work:
            self._busy_until_ns = now_ns + int(self._busy_ns(in_flight, now_ns))

    def _busy_ns(self, in_flight: InFlight, now_ns: int) -> float:
        """Return how long it would take to apply the work in flight, if it had no transit."""
        earlier_ns = (in_flight.work - in_flight.new_work) * self._cost_ns
        left_ns = min(max(0, self._busy_until_ns - now_ns), earlier_ns)
        return left_ns + in_flight.new_work * self._cost_ns

    def apply_ns(self, work: int) -> float:
        """Return about how long it takes to apply this much work."""
        return work * self._cost_ns

    def _transit_ns(self) -> int:
        return min(self._transits_ns, default=0)

    def _contention(self) -> float:
        is_sole = self._batch_ns == SOLE_BATCH_NS
        return 0.0 if is_sole else max(0.0, self._waited_ns / self._spent_ns - CONTENTION_OWN)

    def _limit_ns(self, kind: Kind) -> float:
        limit_ns = LOG_BATCHES * self._batch_ns + TRANSIT_FACTOR * self._transit_ns()
        if kind is Kind.SMALL and self._contention() < CONTENTION_HIGH:
            return limit_ns
        return limit_ns - self._contention() * CONTENTION_NS

    def note_commit(self, took_ns: int, ahead: int, now_ns: int) -> None:
        """Note how long an entry took until it could be applied. `ahead`: the work that was before it."""
        if self.apply_ns(ahead) < LITTLE_NS or took_ns < self._transit_ns():
            self._transits_ns.append(took_ns)
        if self._drain_at_ns is None:
            self._drain_at_ns = now_ns + max(DRAIN_NS_MIN, DRAIN_EVERY * self._transit_ns())

    def note_apply(self, time: ApplyTime, work: int) -> None:
        """Note how long a transaction took. A small one shows only the fixed cost, and is left out."""
        if work < BULK_WORK:
            return
        # These are moving averages: the longer this transaction took, the less the older ones count.
        kept = AVERAGE_NS / (AVERAGE_NS + max(time.took_ns, BATCH_NS))
        self._spent_ns = self._spent_ns * kept + max(time.took_ns, work * COST_NS_MIN)
        self._waited_ns = self._waited_ns * kept + time.waited_ns
        self._work = self._work * kept + work
        self._cost_ns = min(self._spent_ns / self._work, BATCH_NS / OPERATIONS_MIN)
