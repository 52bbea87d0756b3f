"""The received events of one watch, and its resume point. It has no I/O and no clock.

    revision, seen    the resume point: every event below `revision` was received, and `seen` events of it

When the watch is created again, on any node, it begins at `revision` and skips the first `seen` events,
because the events of a revision always come in the same order. A progress notification moves the resume point
past its revision. So wherever a stream breaks, nothing is missed or repeated. Events below the resume point
are ignored, whichever node sends them.

The loop's thread adds events. One other thread may take them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

from raftstate.errors import RaftstateError
from raftstate.pb.v1 import watch_pb2
from raftstate.protocol.results import key_value
from raftstate.protocol.types import KeyValue

BYTES_MAX = 4 << 20
"""A watch stops receiving when this many bytes of events are waiting."""
REFILL_DIVISOR = 4
"""It receives more when a fourth of that is left, so that new events arrive before the last one is taken."""

EVENT_BYTES = 250
"""The memory that an event takes besides its keys and values. With it, 16,000 small events fill an inbox."""

EventKind = Literal["put", "delete"]


class WatchEvent(msgspec.Struct, frozen=True):
    """A change to a key.

    `kv`: the new pair; for a deletion, only the key and, as `mod_revision`, the revision. `prev_kv`: the
    previous pair, if it was requested, existed and is not compacted.
    """

    kind: EventKind
    kv: KeyValue
    prev_kv: KeyValue | None = None

    @property
    def key(self) -> bytes:
        """The changed key."""
        return self.kv.key

    @property
    def value(self) -> bytes:
        """The new value; empty for a deletion."""
        return self.kv.value

    @property
    def revision(self) -> int:
        """The revision of the change."""
        return self.kv.mod_revision


class Batch(NamedTuple):
    """Events ordered by revision, with the data that every receiving watch needs.

    `count_of_last`: how many of them belong to the revision `last`.
    """

    events: Sequence[WatchEvent]
    first: int
    last: int
    count_of_last: int
    bytes: int


def batch_of(events: Sequence[WatchEvent]) -> Batch:
    """Return events, at least one, as a batch."""
    last = events[-1].kv.mod_revision
    count = 0
    for event in reversed(events):
        if event.kv.mod_revision != last:
            break
        count += 1
    return Batch(events, events[0].kv.mod_revision, last, count, sum(map(_bytes_of, events)))


def decode(messages: Sequence[watch_pb2.Event]) -> Batch:
    """Decode events, at least one, into a batch."""
    return batch_of(
        [
            WatchEvent(
                "delete" if message.kind else "put",
                key_value(message.kv),
                key_value(message.prev_kv) if message.HasField("prev_kv") else None,
            )
            for message in messages
        ]
    )


def _bytes_of(event: WatchEvent) -> int:
    kv = event.kv
    prev_kv = event.prev_kv
    count = len(kv.key) + len(kv.value) + EVENT_BYTES
    return count if prev_kv is None else count + len(prev_kv.key) + len(prev_kv.value)


class Inbox:
    """One watch of a client. `request`: the original request.

    `watch_id`: the id of its current creation; 0: none. `parked`: ended at the node until its events are
    taken. `error`: why no more events will come. `attempts`: how often in a row creating it has failed.
    `news`: set when there is something to look at.
    """

    __slots__ = (
        "_bytes_in",
        "_bytes_out",
        "_handed_out",
        "_skip",
        "attempts",
        "created",
        "error",
        "events",
        "news",
        "parked",
        "request",
        "revision",
        "seen",
        "watch_id",
    )

    def __init__(self, request: watch_pb2.WatchCreate) -> None:
        self.request = request
        self.revision: int = request.start_revision
        self.seen = 0
        self.events: deque[WatchEvent] = deque()
        self.news = asyncio.Event()
        self.watch_id = 0
        self.created = 0
        """How often a node has created the watch."""
        self.parked = False
        self.error: RaftstateError | None = None
        self.attempts = 0
        self._skip = 0
        self._handed_out: int | None = None
        # Two counters, each written by only one thread.
        self._bytes_in = 0
        self._bytes_out = 0

    # ---- from the node

    def begin(self, watch_id: int) -> watch_pb2.WatchRequest:
        """Return the request that creates the watch at its resume point. Until a node has confirmed a start,
        the original start is used: from now on.
        """
        self.watch_id = watch_id
        self._skip = self.seen
        request = watch_pb2.WatchRequest(create=self.request)
        request.create.watch_id = watch_id
        request.create.start_revision = self.revision
        return request

    def confirm(self, start_revision: int) -> None:
        """Record that a node has created the watch. The first node decides where a watch "from now on"
        begins.
        """
        if not self.revision:
            self.revision = start_revision
        self.created += 1
        self.attempts = 0
        self.news.set()

    def receive(self, batch: Batch) -> None:
        """Add events, except those already received."""
        if batch.first < self.revision or (self._skip and batch.first == self.revision):
            unseen = self._unseen(batch.events)
            if not unseen:
                return
            batch = batch_of(unseen)
        self._skip = 0
        seen_before = self.seen if batch.last == self.revision else 0
        self._bytes_in += batch.bytes
        # Add the events first, because a reader of the resume point must find all events below it.
        self.events.extend(batch.events)
        self.seen = batch.count_of_last + seen_before
        self.revision = batch.last
        self.news.set()

    def _unseen(self, events: Sequence[WatchEvent]) -> list[WatchEvent]:
        unseen = []
        for event in events:
            revision = event.kv.mod_revision
            if revision < self.revision:
                continue
            if revision == self.revision and self._skip:
                self._skip -= 1
                continue
            unseen.append(event)
        return unseen

    def advance(self, revision: int) -> None:
        """Record that all events up to a revision have arrived. A node that is behind the resume point has no
        news.
        """
        if revision >= self.revision:
            self.revision = revision + 1
            self.seen = 0
            self._skip = 0
            self.news.set()

    def end(self, error: RaftstateError) -> None:
        """Record that no more events will come, and why. Only the first reason counts."""
        if self.error is None:
            self.error = error
        self.parked = False
        self.news.set()

    # ---- to the consumer

    @property
    def is_full(self) -> bool:
        """Whether it has reached its size limit."""
        return self._bytes_in - self._bytes_out >= BYTES_MAX

    @property
    def wants_more(self) -> bool:
        """Whether it was parked and has been emptied since."""
        return self.parked and self._bytes_in - self._bytes_out <= BYTES_MAX // REFILL_DIVISOR

    @property
    def handed_out(self) -> int:
        """The last revision up to which all events have been taken."""
        if self._handed_out is not None:
            return self._handed_out
        # Read this before the events, because it only promises those that were already there.
        received = self.revision
        try:
            return self.events[0].kv.mod_revision - 1
        except IndexError:
            return max(0, received - 1)

    def take(self) -> WatchEvent | None:
        """Return the next event; None: there is none at the moment."""
        try:
            event = self.events.popleft()
        except IndexError:
            return None
        size = _bytes_of(event)  # this is a call, during which a signal handler may take an event, too
        self._bytes_out += size
        return event

    def drop(self) -> None:
        """Drop the remaining events. They don't count as delivered, and no more will come."""
        # Do this first. At worst, another thread then delivers an event twice.
        self._handed_out = self.handed_out
        self.events.clear()
