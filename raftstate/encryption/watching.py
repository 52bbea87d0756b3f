"""A watch that decrypts ("opens") the values of its events.

Buffered events stay encrypted until the reader takes them. So a lagging reader gets no data of an owner who
was forgotten meanwhile.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import timedelta

from typing_extensions import override

from raftstate.client.watch.inbox import WatchEvent
from raftstate.client.watch.stream import Watcher
from raftstate.client.watch.watch import AsyncWatch
from raftstate.encryption.answers import check_rows
from raftstate.encryption.key_rows import END, START
from raftstate.encryption.keys import KeyCache, Keys
from raftstate.errors import DataLossError, DeadlineError, NoLeaderError
from raftstate.pb.v1 import watch_pb2
from raftstate.protocol.types import KeyValue


class OpeningWatch(AsyncWatch):
    """See `AsyncWatch`. Puts of forgotten owners and changes to the rows of the keys are left out."""

    def __init__(
        self,
        connect: Callable[[], Watcher],
        read_revision: Callable[[bytes], Awaitable[int]],
        request: watch_pb2.WatchCreate,
        timeout_s: float,
        keys: Keys,
    ) -> None:
        super().__init__(connect, read_revision, request, timeout_s, is_raw=True)
        self._keys = keys
        self._interval = request.key, request.range_end
        self._prepared: KeyCache | None = None
        """For the next `_take`. So a watch goes on even if keys take longer to read than they are trusted."""

    @override
    def _take(self) -> WatchEvent | None:
        """It also returns None if the next event's key must be read first."""
        prepared, self._prepared = self._prepared, None
        events = self._inbox.events
        while True:
            try:
                event = events[0]
            except IndexError:
                # An event may come between any two lines, and `super()._take` would return it sealed.
                if self._inbox.error is not None and not events:
                    return super()._take()
                self._refill()
                return None
            rows = _sealed_rows(event)
            cache = prepared or self._keys.trusted_for(rows)
            if cache is None or not all(map(cache.can_open, rows)):
                return None
            super()._take()
            check_rows((event.kv,), *self._interval)
            check_rows((event.prev_kv,), event.kv.key)
            opened = _open_event(cache, event)
            if opened is not None:
                return opened

    @override
    async def _arrival(
        self, timeout: float | timedelta | None, waited_s: float = 0.0, confirms: bool = True
    ) -> None:
        await super()._arrival(timeout, waited_s, confirms)
        await self._prepare(waits_for_leader=timeout is None)

    @override
    async def _news(self, cache: int) -> list[WatchEvent]:
        while not (events := await super()._news(cache)) and self._inbox.events:
            await self._prepare(waits_for_leader=True)
        return events

    async def _prepare(self, *, waits_for_leader: bool) -> None:
        """Read the keys of the events that wait."""
        events = list(self._inbox.events.copy())
        if not events:
            return
        try:
            try:
                rows = [row for event in events for row in _sealed_rows(event)]
                self._prepared = await self._keys.for_rows(rows, None)
            except DataLossError:  # the damage may be in a later event, and those before it must come first
                self._prepared = await self._keys.for_rows(_sealed_rows(events[0]), None)
        except (DeadlineError, NoLeaderError):
            if not waits_for_leader:  # a watch without a timeout outlasts a missing leader
                raise


def _sealed_rows(event: WatchEvent) -> list[KeyValue]:
    rows = [event.kv] if event.kind == "put" else []
    return rows if event.prev_kv is None else [*rows, event.prev_kv]


def _open_event(cache: KeyCache, event: WatchEvent) -> WatchEvent | None:
    row = cache.open(event.kv) if event.kind == "put" else event.kv
    if row is None or START <= row.key < END:
        return None
    return WatchEvent(event.kind, row, None if event.prev_kv is None else cache.open(event.prev_kv))
