"""The stream of watches. It reads the log for all watches of a client; a notification only says when."""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from raftstate.engines.postgres.connection import Connection
from raftstate.engines.postgres.database import Database
from raftstate.engines.postgres.messages import POSITION_BITS, REVISION_MAX, Head, Pairs, Reply, bytea, end_of
from raftstate.engines.postgres.refusals import refusal
from raftstate.engines.postgres.writes import Confirmer
from raftstate.pb.v1 import watch_pb2

POLL_S = 0.05
"""How often to look if no notifications arrive, as behind PgBouncer."""
LOOK_S = 1.0
"""How often to look despite notifications. A writer may die before it sends one, and none tells of a new
lease, which lasts at least this long.
"""
PAUSE_S = 0.002
"""The least time between two looks, so that a burst of writes shares one."""
PROGRESS_S = 4.0
_BEHIND = 1_000 << POSITION_BITS
"""Watches that are this far behind get looks of their own, so that they don't delay the others."""
_NOTIFIED_BYTES = 60
"""A notification has this much of each key."""


class WatchReply(Reply):
    """See the type `watch_reply`."""

    next: int
    ids: list[int]


@dataclass(slots=True)
class _Watch:
    """`next`: the id of the first change that it has not had; 0: it begins with the next look. `compacted`:
    the store's compacted revision when it was created; None: it is not created yet.
    """

    request: watch_pb2.WatchCreate
    end: bytes
    next: int
    compacted: int | None = None


class WatchStream:
    """Implements `connection.transport.Stream` for watches. `on_end`: called when it is cancelled."""

    def __init__(
        self, database: Database, confirmer: Confirmer, on_end: Callable[[WatchStream], None]
    ) -> None:
        self.connection = Connection(database, self._on_notify)
        self._poll_s = database.url.poll_s or POLL_S
        self._confirmer = confirmer
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._watches: dict[int, _Watch] = {}
        self._notified_bounds: list[bytes] | None = None
        """The ranges of all watches, for keys as short as those in notifications; None: not known."""
        self._wake = asyncio.Event()
        self._wait_s = LOOK_S
        self._looked_at = self._progress_at = self._confirmed_at = 0.0
        self._revision = 0
        self._is_turn_of_behind = False

    async def write(self, message: watch_pb2.WatchRequest) -> None:
        """Create or end a watch, or ask for progress."""
        kind = message.WhichOneof("request")
        if kind == "cancel":
            self._watches.pop(message.cancel.watch_id, None)
            return
        if kind == "create":
            asked = message.create
            start = min(asked.start_revision, REVISION_MAX) << POSITION_BITS
            self._watches[asked.watch_id] = _Watch(asked, end_of(asked.key, asked.range_end), start)
            self._notified_bounds = None
        else:
            self._progress_at = 0.0
        self._wake.set()

    async def read(self) -> watch_pb2.WatchResponse:
        """Return the next events. Raises the errors of `Connection.call`."""
        while True:
            timer = self._loop.call_later(self._wait_s if self._watches else LOOK_S, self._wake.set)
            try:
                await self._wake.wait()
            finally:
                timer.cancel()
            if (pause_s := self._looked_at + PAUSE_S - self._loop.time()) > 0:
                await asyncio.sleep(pause_s)
            self._wake.clear()
            if self._watches:
                told = await self._look()
                if told.created or told.events or told.canceled or told.progress:
                    return told

    def cancel(self) -> None:
        """End all watches."""
        self.connection.close()
        self._wake.set()
        self._on_end(self)

    def _on_notify(self, text: str) -> None:
        if self._wake.is_set() or not self._watches:
            return
        if self._notified_bounds is None:
            spans = ((each.request.key[:_NOTIFIED_BYTES], each.end) for each in self._watches.values())
            self._notified_bounds = _bounds(spans)
        bounds = self._notified_bounds
        if not text or any(bisect_right(bounds, bytes.fromhex(key)) % 2 for key in text.split()):
            self._wake.set()

    def _whose_turn(self) -> dict[int, _Watch]:
        """Return the watches for the next look. Those that are behind take turns with the others."""
        edge = (self._revision << POSITION_BITS) - _BEHIND
        behind = {id: each for id, each in self._watches.items() if 0 < each.next < edge}
        self._is_turn_of_behind = bool(behind) and not self._is_turn_of_behind
        if self._is_turn_of_behind or len(behind) == len(self._watches):
            return behind
        return {id: each for id, each in self._watches.items() if id not in behind}

    async def _look(self) -> watch_pb2.WatchResponse:
        watches = self._whose_turn()
        is_all, self._looked_at = len(watches) == len(self._watches), self._loop.time()
        tells_progress = self._looked_at >= self._progress_at
        if tells_progress and not self._is_turn_of_behind:
            self._progress_at = self._looked_at + PROGRESS_S
        request = {
            "since": min((each.next for each in watches.values() if each.next), default=None),
            "bounds": list(map(bytea, _bounds((each.request.key, each.end) for each in watches.values()))),
            "prev_kv": any(each.request.prev_kv for each in watches.values()),
        }
        reply, pairs = await self._changes(request)
        head = reply.head
        told = watch_pb2.WatchResponse(header=head.header())
        by_key = sorted((pair.key, id) for id in reply.ids if (pair := pairs[id].pair) is not None)
        is_current = reply.next >> POSITION_BITS > head.revision
        for id, watch in watches.items():
            if id in self._watches and self._admit(watch, head, told):
                ids = by_key[bisect_left(by_key, (watch.request.key,)) : bisect_left(by_key, (watch.end,))]
                if events := _events(watch, sorted(id for _, id in ids if id >= watch.next), pairs):
                    told.events.add(watch_ids=[id], events=events)
                watch.next = max(watch.next, reply.next)
                if tells_progress and is_current:
                    told.progress.append(id)
        if tells_progress and not is_current:
            self._progress_at = 0.0
        self._plan(head, has_more=not (is_current and is_all))
        return told

    async def _changes(self, request: Mapping[str, object]) -> tuple[WatchReply, Pairs]:
        """Call the function `changes`. Write first if the store needs that, as `Reader.call` does."""
        needed = REVISION_MAX
        while True:
            reply, pairs = await self.connection.call("changes", dict(request), WatchReply)
            needed = min(needed, reply.head.needed)
            if reply.head.revision >= needed:
                return reply, pairs
            await asyncio.shield(self._confirmer.begin())

    def _admit(self, watch: _Watch, head: Head, told: watch_pb2.WatchResponse) -> bool:
        """Report a new watch as created. End one whose changes are gone, and then return False."""
        id = watch.request.watch_id
        watch.next = watch.next or (head.revision + 1) << POSITION_BITS
        revision = watch.next >> POSITION_BITS
        if revision < (head.compacted if watch.compacted is None else head.swept):
            error = refusal("no revision", revision, head.compacted, head.revision)
            told.canceled.add(watch_id=id, compacted_revision=head.compacted, error=error)
            del self._watches[id]
            return False
        if watch.compacted is None:
            watch.compacted = head.compacted
            told.created.add(watch_id=id, start_revision=revision)
        return True

    def _plan(self, head: Head, *, has_more: bool) -> None:
        """Choose the time of the next look. Begin a write if the store needs one, because nobody else may."""
        if head.revision != self._revision or head.revision == head.last:
            self._revision, self._confirmed_at = head.revision, self._looked_at
        if head.lease_due_ms <= 0 or self._looked_at - self._confirmed_at > LOOK_S:
            self._confirmer.begin()
        self._wait_s = LOOK_S if self.connection.is_listening else self._poll_s
        self._wait_s = min(self._wait_s, head.lease_due_ms / 1_000 if head.lease_due_ms > 0 else POLL_S)
        if has_more:
            self._wake.set()


def _bounds(spans: Iterable[tuple[bytes, bytes]]) -> list[bytes]:
    """Return the starts and ends of disjoint ranges that cover these, in order."""
    bounds: list[bytes] = []
    for start, end in sorted(spans):
        if bounds and start <= bounds[-1]:
            bounds[-1] = max(bounds[-1], end)
        elif start < end:
            bounds += start, end
    return bounds


def _events(watch: _Watch, ids: Iterable[int], pairs: Pairs) -> list[watch_pb2.Event]:
    request, events = watch.request, []
    for id in ids:
        pair, prev = pairs[id]
        assert pair is not None
        if request.no_put if pair.version else request.no_delete:
            continue
        # The pair before a change at the compacted revision counts as compacted, even if it is not swept yet.
        has_prev = request.prev_kv and prev in pairs and pair.mod_revision > (watch.compacted or 0)
        kind = watch_pb2.Event.KIND_PUT if pair.version else watch_pb2.Event.KIND_DELETE
        events.append(watch_pb2.Event(kind=kind, kv=pair, prev_kv=pairs[prev].pair if has_prev else None))
    return events
