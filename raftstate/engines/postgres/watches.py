"""The stream of watches. It polls the log for all watches of a client. A notification triggers a poll."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Callable

from typing_extensions import override

from raftstate.engines.postgres.connection import Connection
from raftstate.engines.postgres.database import Database
from raftstate.engines.postgres.messages import Head, Reply, bytea
from raftstate.engines.postgres.writes import Confirmer
from raftstate.engines.sql.changes import REVISION_MAX
from raftstate.engines.sql.watches import Changes, LogWatches, bounds_of
from raftstate.pb.v1 import watch_pb2

POLL_S = 0.05
"""How often to poll if no notifications arrive, as behind PgBouncer."""
IDLE_POLL_S = 0.5
"""Without events, the pause grows up to this. It is a tenth of the time since the last event."""
LOOK_S = 1.0
"""How often to poll despite notifications. A writer may die before it sends one. And a new lease sends none,
but lasts at least this long.
"""
_NOTIFIED_BYTES = 60
"""A notification has this much of each key."""


class WatchReply(Reply):
    """The ids of the changes that a look at the log has found: the SQL type `watch_reply`."""

    next: int
    ids: list[int]


class WatchStream(LogWatches[Head]):
    """Implements `connection.transport.Stream` for watches. `on_end`: called when it is cancelled."""

    def __init__(
        self, database: Database, confirmer: Confirmer, on_end: Callable[[WatchStream], None]
    ) -> None:
        super().__init__(LOOK_S)
        self.connection = Connection(database, self._on_notify)
        self._poll_s = database.url.poll_s
        self._confirmer = confirmer
        self._on_end = on_end
        self._notified_bounds: list[bytes] | None = None
        """The ranges of all watches, for keys as short as those in notifications; None: not known."""
        self._confirmed_at = 0.0
        self._active_at = 0.0
        self._known_keys: deque[bytes] = deque(maxlen=100)
        """The keys of recent watches. An idle worker repeats the same watches, which is no activity."""

    @override
    async def write(self, message: watch_pb2.WatchRequest) -> None:
        if message.HasField("create"):
            self._notified_bounds = None
            if message.create.key not in self._known_keys:
                self._known_keys.append(message.create.key)
                self._active_at = self._loop.time()
        await super().write(message)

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
            self._notified_bounds = bounds_of(spans)
        bounds = self._notified_bounds
        # Starts and ends alternate, so a key is in a range if an odd number of bounds precedes it.
        if not text or any(bisect_right(bounds, bytes.fromhex(key)) % 2 for key in text.split()):
            self._wake.set()

    @override
    async def _changes(self, since: int | None, bounds: list[bytes], prev_kv: bool) -> Changes[Head]:
        """Call the function `changes`. Write first if the store needs that, as `Reader.call` does."""
        request = {"since": since, "bounds": list(map(bytea, bounds)), "prev_kv": prev_kv}
        needed = REVISION_MAX
        while True:
            reply, pairs = await self.connection.call("changes", dict(request), WatchReply)
            needed = min(needed, reply.head.needed)
            if reply.head.revision >= needed:
                if reply.ids:
                    self._active_at = self._fetched_at
                return Changes(reply.head, reply.next, reply.ids, pairs)
            await asyncio.shield(self._confirmer.begin())

    @override
    def _schedule_fetch(self, head: Head) -> None:
        """Schedule the next poll. Begin a write if the store needs one, because there may be no writer."""
        if head.revision != self._revision or head.revision == head.last:
            self._revision = head.revision
            self._confirmed_at = self._fetched_at
        if head.lease_due_ms <= 0 or self._fetched_at - self._confirmed_at > LOOK_S:
            self._confirmer.begin()
        poll_s = self._poll_s or max(POLL_S, min(IDLE_POLL_S, (self._fetched_at - self._active_at) / 10))
        self._wait_s = LOOK_S if self.connection.is_listening else poll_s
        self._wait_s = min(self._wait_s, head.lease_due_ms / 1_000 if head.lease_due_ms > 0 else POLL_S)
