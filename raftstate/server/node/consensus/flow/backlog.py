"""Orders the requests that wait at a node, so that clients take turns.

This is self-clocked fair queuing (Golestani, 1994). A request's *tag* is its cost plus the tag of its
client's previous request, and the lowest tag goes first. A client without waiting requests starts from the
tag that was taken last. So each client gets an equal share, and a small write passes another's bulk. The
requests of one client stay in order, except that renewals of leases pass everything.

An equal share is too little for a bulk request among many lone writers: it would wait one round of them for
each of its operations. So now and then, the oldest request goes first.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict, deque
from collections.abc import Hashable, Iterator
from itertools import count

import msgspec

from raftstate.server.node.consensus.flow.request import BULK_WORK, Kind, Request

HELD_BYTES_MAX = 64 << 20
"""The maximum size of the requests that wait for a leader or for their turn."""
SMALL_QUEUE_BYTES_MAX = 256 << 10
RESERVE_BYTES = 16 << 20
"""Room beyond `HELD_BYTES_MAX` for clients that have at most `SMALL_QUEUE_BYTES_MAX` waiting. So a node
that is full of uploads refuses further uploads, but still takes small writes.
"""
WAIT_FRACTION_MAX = 0.8
"""A request is refused at once if it would wait for more than this fraction of its timeout."""
OVERDUE_NS = 100_000_000
"""The oldest request goes first if it has waited this long. Only one does in this time, so that small writes
still pass a long queue.
"""


class _Queued(msgspec.Struct):
    """A request in its client's queue."""

    request: Request
    number: int
    """The order of arrival, over all clients."""
    tag: int
    ahead: int
    """The length of the queue when the request arrived."""


class _Queue(msgspec.Struct):
    """The requests of one client, with their total size and work."""

    last_tag: int
    size_bytes: int = 0
    work: int = 0
    queued: deque[_Queued] = msgspec.field(default_factory=deque)


class Backlog:
    """The waiting requests of all clients. No step of a turn looks at all of them."""

    def __init__(self) -> None:
        self._queues: dict[Hashable, _Queue] = {}
        self._small_queues: OrderedDict[Hashable, _Queue] = OrderedDict()
        """The queues whose total work is less than `BULK_WORK`."""
        self._queued: OrderedDict[int, _Queued] = OrderedDict()
        """By their numbers, oldest first."""
        self._by_tag: list[tuple[int, int]] = []
        """A heap of (tag, number). A request that leaves out of turn stays here until its turn has come."""
        self._numbers = count()
        self._tag = 0
        self._promote_at_ns = 0
        self.size_bytes = 0
        """The total size of the requests."""

    def __len__(self) -> int:
        return len(self._queued)

    def __iter__(self) -> Iterator[Request]:
        """Yield the requests, in the order of their arrival."""
        return (waiting.request for waiting in list(self._queued.values()))

    def append(self, request: Request) -> None:
        """Put a request behind the others of its client."""
        queue = self._queues.get(request.queue)
        if queue is None:
            queue = _Queue(self._tag)
            self._queues[request.queue] = queue
            self._small_queues[request.queue] = queue
        queue.last_tag = 0 if request.kind is Kind.RENEWAL else queue.last_tag + request.work
        waiting = _Queued(request, next(self._numbers), queue.last_tag, len(queue.queued))
        queue.queued.append(waiting)
        queue.size_bytes += request.size_bytes
        queue.work += request.work
        if queue.work >= BULK_WORK:
            self._small_queues.pop(request.queue, None)
        self.size_bytes += request.size_bytes
        self._queued[waiting.number] = waiting
        heapq.heappush(self._by_tag, (waiting.tag, waiting.number))

    def promote_overdue(self, now_ns: int) -> None:
        """Move the oldest request to the front if that is due: see `OVERDUE_NS`."""
        if now_ns < self._promote_at_ns or not self._queued:
            return
        oldest = next(iter(self._queued.values()))
        if now_ns - oldest.request.arrived_ns < OVERDUE_NS:
            self._promote_at_ns = oldest.request.arrived_ns + OVERDUE_NS
            return
        self._promote_at_ns = now_ns + OVERDUE_NS
        if oldest.tag > self._tag:
            oldest.tag = self._tag
            heapq.heappush(self._by_tag, (oldest.tag, oldest.number))

    def first(self) -> Request | None:
        """Return the open request whose turn is next; None: there is none."""
        while self._by_tag:
            waiting = self._queued.get(self._by_tag[0][1])
            if waiting is None:
                heapq.heappop(self._by_tag)
            elif waiting.request.is_open:
                return waiting.request
            else:
                self.remove(waiting.request)
        return None

    def first_small(self) -> Request | None:
        """Return the next open request of a client whose requests together are small; None: there is none.

        Such a request may pass bulk that waits. A client with more would shut the others out.
        """
        while self._small_queues:
            queue = next(iter(self._small_queues.values()))
            request = queue.queued[0].request
            if request.is_open:
                return request
            self.remove(request)
        return None

    def remove(self, request: Request) -> None:
        """Remove the request that `first` or `first_small` has just returned."""
        queue = self._queues[request.queue]
        waiting = queue.queued.popleft()
        del self._queued[waiting.number]
        if self._by_tag[0][1] == waiting.number:
            heapq.heappop(self._by_tag)
            self._tag = max(self._tag, waiting.tag)
        queue.size_bytes -= request.size_bytes
        queue.work -= request.work
        self.size_bytes -= request.size_bytes
        if not queue.queued:
            del self._queues[request.queue]
            self._small_queues.pop(request.queue, None)
        elif queue.work < BULK_WORK:
            self._small_queues[request.queue] = queue

    def drop_closed(self) -> None:
        """Remove the requests that nobody waits for."""
        self._queued = OrderedDict(each for each in self._queued.items() if each[1].request.is_open)
        self._by_tag = sorted((waiting.tag, waiting.number) for waiting in self._queued.values())
        for client, queue in list(self._queues.items()):
            queue.queued = deque(waiting for waiting in queue.queued if waiting.request.is_open)
            queue.size_bytes = sum(waiting.request.size_bytes for waiting in queue.queued)
            queue.work = sum(waiting.request.work for waiting in queue.queued)
            if not queue.queued:
                del self._queues[client]
                self._small_queues.pop(client, None)
            elif queue.work < BULK_WORK:
                self._small_queues[client] = queue
        self.size_bytes = sum(queue.size_bytes for queue in self._queues.values())

    def why_full(self, client: Hashable, size_bytes: int) -> str:
        """Return why there is no room for a client's next request; empty: there is."""
        queue = self._queues.get(client)
        client_bytes = size_bytes + (0 if queue is None else queue.size_bytes)
        reserve_bytes = RESERVE_BYTES if client_bytes <= SMALL_QUEUE_BYTES_MAX else 0
        if self.size_bytes + size_bytes <= HELD_BYTES_MAX + reserve_bytes:
            return ""
        return (
            f"{self.size_bytes} bytes of requests are waiting at this node, "
            f"the limit is {HELD_BYTES_MAX}; try again later"
        )

    def why_too_late(self, client: Hashable, timeout_ns: int, now_ns: int) -> str:
        """Return why a client's next request won't get its turn in time; empty: it may.

        The evidence is the client's oldest request, if it has waited behind others, and no fewer wait now.
        Nothing is extrapolated, because after a single stall that would refuse writes that have time enough.
        """
        queue = self._queues.get(client)
        if queue is None:
            return ""
        oldest = queue.queued[0]
        wait_ns = now_ns - oldest.request.arrived_ns
        if not 0 < oldest.ahead <= len(queue.queued) or wait_ns <= timeout_ns * WAIT_FRACTION_MAX:
            return ""
        return (
            f"this client's writes wait {wait_ns / 1e9:.2f} s for their turn, and this one has only "
            f"{timeout_ns / 1e9:.2f} s; write less at once, or give it more time"
        )

    def longest_wait_ns(self, now_ns: int) -> int:
        """Return for how long the oldest open request has waited; 0: there is none."""
        return max((now_ns - request.arrived_ns for request in self if request.is_open), default=0)
