"""Orders the requests that wait at a node, so that clients take turns.

This is self-clocked fair queuing (Golestani, 1994). A request's *tag* is its cost plus the tag of its
client's previous request, and the lowest tag goes first. A client without waiting requests starts from the
tag that was taken last. So each client gets an equal share, and a small write passes another's bulk. The
requests of one client stay in order, except that renewals of leases pass everything.

An equal share is too little for a large request among many lone writers: it would wait one round of them for
each of its operations. So now and then, the oldest request goes first.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Hashable, Iterator
from itertools import count, islice
from operator import itemgetter

import msgspec

from raftstate.server.node.consensus.request import Request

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


class _Queue(msgspec.Struct):
    """The requests of one client, each with the length that this queue had when it arrived."""

    last_tag: int
    size_bytes: int = 0
    requests: deque[tuple[Request, int]] = msgspec.field(default_factory=deque)


class Backlog:
    """The waiting requests of all clients."""

    def __init__(self) -> None:
        self._queues: dict[Hashable, _Queue] = {}
        self._by_tag: list[tuple[int, int, Request]] = []
        self._sequence = count()
        self._tag = 0
        self._promote_at_ns = 0
        self.size_bytes = 0
        """The total size of the requests."""

    def __len__(self) -> int:
        return len(self._by_tag)

    def __iter__(self) -> Iterator[Request]:
        """Yield the requests, in no particular order."""
        return (request for _, _, request in self._by_tag)

    def append(self, request: Request) -> None:
        """Put a request behind the others of its client."""
        key = request.queue
        queue = self._queues.get(key)
        if queue is None:
            queue = self._queues[key] = _Queue(self._tag)
        if request.only_renews:
            queue.last_tag = 0
        else:
            queue.last_tag += request.work
        queue.requests.append((request, len(queue.requests)))
        queue.size_bytes += request.size_bytes
        self.size_bytes += request.size_bytes
        heapq.heappush(self._by_tag, (queue.last_tag, next(self._sequence), request))

    def promote_overdue(self, now_ns: int) -> None:
        """Move the oldest request to the front if that is due: see `OVERDUE_NS`."""
        if now_ns < self._promote_at_ns or not self._by_tag:
            return
        oldest = min(self._by_tag, key=itemgetter(1))
        tag, sequence, request = oldest
        if now_ns - request.arrived_ns < OVERDUE_NS:
            self._promote_at_ns = request.arrived_ns + OVERDUE_NS
            return
        self._promote_at_ns = now_ns + OVERDUE_NS
        self._by_tag[self._by_tag.index(oldest)] = min(tag, self._tag), sequence, request
        heapq.heapify(self._by_tag)

    def promote(self, large_work: int) -> bool:
        """Move the requests of each client ahead whose total work is less than `large_work`. More would shut
        the other clients out. Return whether there are any. They stay behind renewals, whose tag is 0.
        """
        passing: set[int] = set()
        for queue in self._queues.values():
            if sum(request.work for request, _ in islice(queue.requests, large_work)) < large_work:
                passing.update(id(request) for request, _ in queue.requests)
        if passing:
            self._by_tag = [
                (min(tag, 1) if id(request) in passing else tag, sequence, request)
                for tag, sequence, request in self._by_tag
            ]
            heapq.heapify(self._by_tag)
        return bool(passing)

    def first(self) -> Request | None:
        """Return the open request whose turn is next; None: there is none."""
        while self._by_tag:
            _, _, request = self._by_tag[0]
            if request.is_open:
                return request
            self.pop()
        return None

    def pop(self) -> Request:
        """Remove the request whose turn is next, and return it."""
        tag, _, request = heapq.heappop(self._by_tag)
        self._tag = max(self._tag, tag)
        key = request.queue
        queue = self._queues[key]
        queue.requests.popleft()
        queue.size_bytes -= request.size_bytes
        self.size_bytes -= request.size_bytes
        if not queue.requests:
            del self._queues[key]
        return request

    def drop_closed(self) -> None:
        """Remove the requests that nobody waits for."""
        self._by_tag = [entry for entry in self._by_tag if entry[2].is_open]
        heapq.heapify(self._by_tag)
        for client, queue in list(self._queues.items()):
            queue.requests = deque(entry for entry in queue.requests if entry[0].is_open)
            queue.size_bytes = sum(request.size_bytes for request, _ in queue.requests)
            if not queue.requests:
                del self._queues[client]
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
        oldest, ahead = queue.requests[0]
        wait_ns = now_ns - oldest.arrived_ns
        if not 0 < ahead <= len(queue.requests) or wait_ns <= timeout_ns * WAIT_FRACTION_MAX:
            return ""
        return (
            f"this client's writes wait {wait_ns / 1e9:.2f} s for their turn, and this one has only "
            f"{timeout_ns / 1e9:.2f} s; write less at once, or give it more time"
        )

    def longest_wait_ns(self, now_ns: int) -> int:
        """Return for how long the oldest open request has waited; 0: there is none."""
        return max((now_ns - request.arrived_ns for request in self if request.is_open), default=0)
