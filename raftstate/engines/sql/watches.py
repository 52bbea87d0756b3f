"""The base of the SQL engines' watch streams. It fetches changes for all watches of a client at once."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Generic, NamedTuple, Protocol, TypeVar

from raftstate.engines.sql.changes import POSITION_BITS, REVISION_MAX, Pairs, end_of, header_of
from raftstate.engines.sql.refusals import refusal
from raftstate.pb.v1 import watch_pb2

PAUSE_S = 0.002
"""The least time between two fetches, so that a burst of writes shares one."""
PROGRESS_S = 4.0
_LAG_IDS = 1_000 << POSITION_BITS
"""Watches that are this far behind get fetches of their own, so that they don't delay the others."""


class Head(Protocol):
    """The state of a store. Revisions below `compacted` can't be read; those below `swept` are deleted."""

    store: int
    revision: int
    compacted: int
    swept: int


H = TypeVar("H", bound=Head)


class Changes(NamedTuple, Generic[H]):
    """The result of a fetch. `next`: the first id that it has not read. `pairs` also has previous pairs."""

    head: H
    next: int
    ids: list[int]
    pairs: Pairs


@dataclass(slots=True)
class _Watch:
    """One watch.

    `next`: the id of the first change that it has not received; 0: it begins with the next fetch.
    `compacted`: the store's compacted revision when it was created; None: it is not created yet.
    """

    request: watch_pb2.WatchCreate
    end: bytes
    next: int
    compacted: int | None = None


class LogWatches(ABC, Generic[H]):
    """A subclass implements the reading of changes, and sets `_wake` when there may be new ones.

    `idle_s`: how long it sleeps while there are no watches.
    """

    def __init__(self, idle_s: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._watches: dict[int, _Watch] = {}
        self._wake = asyncio.Event()
        self._wait_s = idle_s
        self._idle_s = idle_s
        self._fetched_at = 0.0
        self._progress_at = 0.0
        self._revision = 0
        self._serves_lagging = False
        self._notes_with_events = False
        """As on a node, events come with a progress note once the client has asked for one."""

    async def write(self, message: watch_pb2.WatchRequest) -> None:
        """Create or end a watch, or ask for progress."""
        kind = message.WhichOneof("request")
        if kind == "cancel":
            self._watches.pop(message.cancel.watch_id, None)
            return
        if kind == "create":
            create = message.create
            start = min(create.start_revision, REVISION_MAX) << POSITION_BITS
            self._watches[create.watch_id] = _Watch(create, end_of(create.key, create.range_end), start)
        else:
            self._progress_at = 0.0
            self._notes_with_events = True
        self._wake.set()

    async def read(self) -> watch_pb2.WatchResponse:
        """Return the next events. Raises the errors of `_changes`."""
        while True:
            timer = self._loop.call_later(self._wait_s if self._watches else self._idle_s, self._wake.set)
            try:
                await self._wake.wait()
            finally:
                timer.cancel()
            if (pause_s := self._fetched_at + PAUSE_S - self._loop.time()) > 0:
                await asyncio.sleep(pause_s)
            self._wake.clear()
            if self._watches:
                response = await self._fetch()
                if response.created or response.events or response.canceled or response.progress:
                    return response

    @abstractmethod
    async def _changes(self, since: int | None, bounds: list[bytes], prev_kv: bool) -> Changes[H]:
        """Return a limited number of changes, from the id `since` on. None: only read the store's state."""

    @abstractmethod
    def _schedule_fetch(self, head: H) -> None:
        """After a fetch, set `_revision`, and `_wait_s` for the next one."""

    def _watches_to_serve(self) -> dict[int, _Watch]:
        """Return the watches for the next fetch. Those that lag take turns with the others."""
        edge = (self._revision << POSITION_BITS) - _LAG_IDS
        lagging = {id: each for id, each in self._watches.items() if 0 < each.next < edge}
        self._serves_lagging = bool(lagging) and not self._serves_lagging
        if self._serves_lagging or len(lagging) == len(self._watches):
            return lagging
        return {id: each for id, each in self._watches.items() if id not in lagging}

    async def _fetch(self) -> watch_pb2.WatchResponse:
        watches = self._watches_to_serve()
        covers_all = len(watches) == len(self._watches)
        self._fetched_at = self._loop.time()
        sends_progress = self._fetched_at >= self._progress_at
        if sends_progress and not self._serves_lagging:
            self._progress_at = self._fetched_at + PROGRESS_S
        reply = await self._changes(
            min((each.next for each in watches.values() if each.next), default=None),
            bounds_of((each.request.key, each.end) for each in watches.values()),
            any(each.request.prev_kv for each in watches.values()),
        )
        head = reply.head
        pairs = reply.pairs
        response = watch_pb2.WatchResponse(header=header_of(head.store, head.revision))
        by_key = sorted((pair.key, id) for id in reply.ids if (pair := pairs[id].pair) is not None)
        is_current = reply.next >> POSITION_BITS > head.revision
        for id, watch in watches.items():
            if id in self._watches and self._admit(watch, head, response):
                first = bisect_left(by_key, (watch.request.key,))
                end = bisect_left(by_key, (watch.end,))
                new_ids = sorted(change_id for _, change_id in by_key[first:end] if change_id >= watch.next)
                if events := _events(watch, new_ids, pairs):
                    response.events.add(watch_ids=[id], events=events)
                watch.next = max(watch.next, reply.next)
                if is_current and (sends_progress or (events and self._notes_with_events)):
                    response.progress.append(id)
        if sends_progress and not is_current:
            self._progress_at = 0.0
        self._schedule_fetch(head)
        if not (is_current and covers_all):
            self._wake.set()
        return response

    def _admit(self, watch: _Watch, head: Head, response: watch_pb2.WatchResponse) -> bool:
        """Report a new watch as created. End one whose changes are gone, and then return False."""
        id = watch.request.watch_id
        watch.next = watch.next or (head.revision + 1) << POSITION_BITS
        revision = watch.next >> POSITION_BITS
        if revision < (head.compacted if watch.compacted is None else head.swept):
            error = refusal("no revision", revision, head.compacted, head.revision)
            response.canceled.add(watch_id=id, compacted_revision=head.compacted, error=error)
            del self._watches[id]
            return False
        if watch.compacted is None:
            watch.compacted = head.compacted
            response.created.add(watch_id=id, start_revision=revision)
        return True


def bounds_of(spans: Iterable[tuple[bytes, bytes]]) -> list[bytes]:
    """Return the starts and ends of disjoint ranges that cover these, in order."""
    bounds: list[bytes] = []
    for start, end in sorted(spans):
        if bounds and start <= bounds[-1]:
            bounds[-1] = max(bounds[-1], end)
        elif start < end:
            bounds += start, end
    return bounds


def _events(watch: _Watch, ids: Iterable[int], pairs: Pairs) -> list[watch_pb2.Event]:
    request = watch.request
    events = []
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
