"""The call of `AsyncClient` that finds the revision for a time."""

from __future__ import annotations

from datetime import datetime

from raftstate.client.api.base import BaseClient
from raftstate.client.connection.engine import require_history
from raftstate.client.connection.methods import REVISION_AT
from raftstate.errors import InvalidArgumentError
from raftstate.pb.v1 import kv_pb2
from raftstate.protocol.limits import TIME_S_MAX
from raftstate.protocol.types import RevisionAt, RevisionTime, Timeout


class TimeCalls(BaseClient):
    """The part of a client that maps times to revisions."""

    async def revision_at(self, time: datetime | float, *, timeout: Timeout = None) -> RevisionAt:
        """Return the newest revision made at or before a time, as precisely as the cluster knows it.

            found = await store.revision_at(datetime.now(UTC) - timedelta(minutes=5))
            await store.get("config", revision=found.revision)

        Times are exact to the second for some minutes, and then less and less precise, by up to 1/256 of
        their age. They come from the leaders' clocks, and go back to the last compaction.

        Args:
            time: a datetime with a time zone, or seconds since 1970, as from `time.time()`.
            timeout: seconds for the whole call; None: the client's.

        Returns:
            The revision, the period in which others may have followed it, and the oldest known time. See
            `raftstate.RevisionAt`.

        Raises:
            InvalidArgumentError: it is not a valid time; nothing was sent.
            OutOfRangeError: it is before all known times.
            UnimplementedError: the store is an etcd, or an upgraded cluster whose members have not all been
                up yet.
            RaftstateError: otherwise as `get`.
        """
        require_history(self.endpoints, "know which revision was when")
        reply = await self._read(REVISION_AT, kv_pb2.RevisionAtRequest(time_ms=time_ms(time)), timeout)
        return RevisionAt(
            reply.found.revision,
            reply.found.time_ms / 1_000,
            _point(reply.next) if reply.HasField("next") else None,
            _point(reply.oldest),
            _point(reply.newest),
        )


def time_ms(time: datetime | float) -> int:
    """Return a time in ms since 1970. Raises `InvalidArgumentError`."""
    seconds = time
    if hasattr(type(time), "timestamp") and not isinstance(time, int | float):
        if time.utcoffset() is None:
            raise InvalidArgumentError(
                f"time {time} has no time zone; give one, as in datetime.now(UTC) or"
                " datetime(..., tzinfo=ZoneInfo('Europe/Berlin'))",
                field="time",
            )
        seconds = time.timestamp()
    if isinstance(seconds, int | float) and not isinstance(seconds, bool) and 0 <= seconds <= TIME_S_MAX:
        return int(seconds * 1_000)
    raise InvalidArgumentError(
        f"time must be a datetime with a time zone, or seconds since 1970, got {time!r:.80}", field="time"
    )


def _point(point: kv_pb2.RevisionTime) -> RevisionTime:
    return RevisionTime(point.revision, point.time_ms / 1_000)
