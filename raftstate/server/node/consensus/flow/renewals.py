"""Gathers many clients' renewals of leases at the leader, so that they share a log entry and its syncs.

The leader gathers only while that pays. It begins when two clients' renewals overlap, and stops when a
renewal has waited alone, or none has come for a while. So renewals that come one after another don't wait.
Even in a fleet, a renewal goes at once if its lease has no time to spare, or if its client seems to renew in
a loop. Any write that goes at once takes the gathered renewals along.

A *crowd* gathers, too, but only for a moment: many clients that have just started, or whose renewals are
late. Otherwise each would get its own syncs just when the nodes have least time.

Gathered renewals stay in the backlog, so no expiry overtakes them (`housekeeping`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence

from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.commands.checks import parse_batch
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.types import Batch, Fault, Item, Register, plain
from raftstate.server.node.clock import LeaseClock
from raftstate.server.node.consensus.flow.limits import PAUSE_NS_MIN
from raftstate.server.node.consensus.flow.request import Feedback, Request
from raftstate.server.node.environment import Clock, Timer

RENEWALS_BYTES_MAX = 16 << 10
"""Larger batches are not searched for renewals of leases. Some hundreds of renewals fit."""
GATHER_NS_MAX = 100_000_000
"""The longest wait of a renewal that a caller waits for."""
UNHURRIED_NS_MAX = 300_000_000
"""The longest wait of a renewal in the background."""
GATHER_FRACTION = 0.1
"""A renewal waits for at most this fraction of its timeout, of the time since its lease's last renewal, and
of the time until half of the TTL has passed. That is never more than a fortieth of the TTL. In the
background, the last time counts twice, which makes it a thirtieth.
"""
GATHERED_MAX = 128
"""This many renewals go at once. More would save little, and would delay the next write."""
CROWD_CLIENTS = 8
"""So many new or late clients within `CROWD_NS` are a crowd."""
CROWD_NS = 400_000_000
CROWD_WAIT_NS_MIN = 25_000_000
"""A request of a crowd waits as long as the last write took, but at least this long."""
CROWD_WAIT_NS_MAX = 50_000_000
NEW_SERIAL_MAX = 4
"""A session is new for this many writes. That is enough to register and to lock."""


def renewed_leases(item: Item) -> list[int] | None:
    """Return the ids of the leases that an item renews. Empty: it is a new client's, and does something else.
    None: it is neither, so it is never gathered.
    """
    inner = plain(item)
    if not isinstance(inner, Batch) or len(inner.raw) > RENEWALS_BYTES_MAX:
        return [] if isinstance(inner, Register) else None
    batch = parse_batch(inner.raw)
    if isinstance(batch, Fault):
        return None
    ids = []
    for command in batch.commands:
        if not command.HasField("lease_renew"):
            return [] if 0 < batch.floor <= NEW_SERIAL_MAX else None
        ids.append(command.lease_renew.id)
    return ids


def _is_unhurried(item: Item) -> bool:
    """Return whether a client has sent these renewals in the background; see `CommandBatch.session`."""
    inner = plain(item)
    batch = parse_batch(inner.raw) if isinstance(inner, Batch) else None
    return isinstance(batch, CommandBatch) and batch.floor > 0 and not batch.HasField("session")


class Gathering:
    """Decides whether the renewals in a leader's backlog wait for more.

    Args:
        note_renewal: see `Housekeeping.note_renewal`.
        release: called when the wait has ended by its timer.
    """

    def __init__(
        self,
        clock: Clock,
        machine: Machine,
        lease_clock: LeaseClock,
        feedback: Feedback,
        *,
        note_renewal: Callable[[int, int], bool],
        release: Callable[[], None],
    ) -> None:
        self._clock = clock
        self._machine = machine
        self._lease_clock = lease_clock
        self._feedback = feedback
        self._note_renewal = note_renewal
        self._release = release
        self._timer: Timer | None = None
        self._until_ns = 0
        self._renewals = 0
        self._clients: set[Hashable] = set()
        """The clients whose renewals have arrived since the last `end`."""
        self._released_ns: OrderedDict[Hashable, int] = OrderedDict()
        """When each client's last renewal stopped waiting, oldest first, for `GATHER_NS_MAX`."""
        self._crowd_ns: OrderedDict[Hashable, int] = OrderedDict()
        """When the last new or late clients have sent something, oldest first."""
        self._previous: Request | None = None
        self._pays = False

    @property
    def is_waiting(self) -> bool:
        """Whether the backlog has only gathered requests, and they wait for more."""
        return self._timer is not None

    def add(self, request: Request, leases: Sequence[int], *, is_first: bool) -> None:
        """Note a request with its `renewed_leases`. `is_first`: nothing else is in the backlog."""
        previous, self._previous = self._previous, request
        if previous is not None and previous.is_open and previous.client != request.client:
            self._pays = True
        elif previous is None or request.arrived_ns - previous.arrived_ns > 2 * GATHER_NS_MAX:
            self._pays = False
        self._forget_clients(request.arrived_ns - GATHER_NS_MAX)
        self._clients.add(request.client)
        self._renewals += len(leases) or 1
        is_new_or_late = not leases or self._note_renewal(leases[0], request.arrived_ns)
        is_in_crowd = is_new_or_late and self._joins_crowd(request)
        may_wait = self._pays and (is_first or self.is_waiting) and self._renewals < GATHERED_MAX
        wait_ns = 0
        if may_wait:
            wait_ns = self._crowd_wait_ns(request) if is_in_crowd else self._wait_ns_max(request, leases)
        if wait_ns < PAUSE_NS_MIN:
            self.end()
        elif not self.is_waiting or request.arrived_ns + wait_ns < self._until_ns:
            self._cancel_timer()
            self._until_ns = request.arrived_ns + wait_ns
            self._timer = self._clock.call_later(wait_ns / 1e9, self._time_is_up)

    def end(self) -> None:
        """Let the gathered renewals go in the driver's next turn."""
        if not self._clients:
            return
        self._cancel_timer()
        now_ns = self._clock.monotonic_ns()
        released_ns = self._released_ns
        for client in self._clients:
            released_ns.pop(client, None)
            released_ns[client] = now_ns
        self._clients.clear()
        self._renewals = 0

    def _joins_crowd(self, request: Request) -> bool:
        crowd_ns = self._crowd_ns
        crowd_ns.pop(request.client, None)
        crowd_ns[request.client] = request.arrived_ns
        if len(crowd_ns) < CROWD_CLIENTS:
            return False
        return request.arrived_ns < crowd_ns.popitem(last=False)[1] + CROWD_NS

    def _crowd_wait_ns(self, request: Request) -> int:
        wait_ns = min(max(CROWD_WAIT_NS_MIN, self._feedback.took_ns), CROWD_WAIT_NS_MAX)
        return min(wait_ns, int((request.deadline_ns - request.arrived_ns) * GATHER_FRACTION))

    def _wait_ns_max(self, request: Request, leases: Sequence[int]) -> int:
        # A client may renew many leases, each after the answer for the last. Its waits would add up.
        if not leases or request.client in self._released_ns:
            return 0
        clock_ms = self._lease_clock.step(self._clock.monotonic_ns())
        spare_ms = (request.deadline_ns - request.arrived_ns) // 1_000_000
        is_unhurried = request.item is not None and _is_unhurried(request.item)
        wait_ns_max, weight = (UNHURRIED_NS_MAX, 2) if is_unhurried else (GATHER_NS_MAX, 1)
        for id in leases:
            lease = self._machine.lease(id)
            if lease is None:
                return 0
            age_ms = clock_ms - lease.renewed_ms
            spare_ms = min(spare_ms, age_ms, weight * (lease.ttl_ms // 2 - age_ms))
        return min(wait_ns_max, int(spare_ms * 1_000_000 * GATHER_FRACTION))

    def _forget_clients(self, before_ns: int) -> None:
        while self._released_ns and next(iter(self._released_ns.values())) < before_ns:
            self._released_ns.popitem(last=False)

    def _time_is_up(self) -> None:
        self._pays = len(self._clients) > 1
        self.end()
        self._release()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
