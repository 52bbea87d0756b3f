"""Records the times of revisions in a small table, so that a time can be mapped to a revision.

A point (revision, time) says that this revision was the latest at that time, by the wall clock of the leader
that stamped its log entry. For the first minutes, the table keeps the last point of each second. Older points
are thinned out: of each interval of 2^n seconds, the last point stays, and an interval spans at most 1/256 of
its age. So an hour of writes has about 1,300 points, and each doubling of the time adds 256.

When a clock goes back, it is unknown whether it was wrong before or is wrong now. So each point keeps the
time that it was given, in the order of revisions, and a lookup takes the last one by time. A wrong clock then
affects only lookups of the times that it showed. But while it is far ahead, older points are thinned
out early.

The newest point changes with every write, and is part of the machine's own record. All others share one row,
which is written at most once per second.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from struct import Struct
from typing import NamedTuple

from raftstate.errors import OutOfRangeError, UnimplementedError
from raftstate.server.machine.rows.hot_rows import TIMES_KEY, Point, times_row
from raftstate.server.machine.rows.tables import Table, WriteTables
from raftstate.server.machine.types import TIMES_SINCE

_FULL_MS = 512_000
"""For this long, each second has a point of its own."""
_THIN_MS = 64_000
"""The time between two thinnings, which go through the whole table."""
_FACT = Struct("<BQQ")
_TIMED = 5
"""The kind of this fact in the digest. The lower numbers are those of leases and compactions."""


class Times:
    """The table, as the machine updates it.

    Args:
        points: all points in order, except the newest.
        newest: the latest revision. Its time is 0 if unknown.
    """

    def __init__(self, points: Sequence[Point], newest: Point) -> None:
        self.newest = newest
        self._points = list(points)
        self._is_changed = False

    def points(self) -> list[Point]:
        """Return all points in order, the newest one included."""
        return [*self._points, self.newest]

    def note(self, revision: int, now_ms: int) -> bytes:
        """Record the latest revision after a log entry. Return the data for the digest."""
        newest = self.newest
        if revision == newest.revision and newest.time_ms:
            return b""
        self.newest = Point(revision, now_ms)
        if not newest.time_ms or now_ms // 1_000 == newest.time_ms // 1_000:
            return b""
        self._points.append(newest)
        if now_ms // _THIN_MS != newest.time_ms // _THIN_MS:
            self._points = thin_out(self._points, now_ms)
        self._is_changed = True
        return _FACT.pack(_TIMED, *newest)

    def compact(self, revision: int) -> None:
        """Forget the points before a compacted revision, except the newest one that is not after it."""
        after = bisect_right(self.points(), revision, key=lambda point: point.revision)
        if after > 1:
            del self._points[: after - 1]
            self._is_changed = True

    def flush(self, tables: WriteTables) -> None:
        """Write the row, if it has changed."""
        if self._is_changed:
            tables.put(Table.HOT, TIMES_KEY, times_row(self._points))
            self._is_changed = False


def thin_out(points: Sequence[Point], now_ms: int) -> list[Point]:
    """Return the points to keep at a time: the oldest one, and the last one of each interval."""
    kept: list[Point] = []
    for point in points:
        interval_ms = 1_000 << (max(0, now_ms - point.time_ms) // _FULL_MS).bit_length()
        if len(kept) > 1 and kept[-1].time_ms // interval_ms == point.time_ms // interval_ms:
            kept[-1] = point
        else:
            kept.append(point)
    return kept


class TimeFound(NamedTuple):
    """The result of looking up a time.

    The latest revision at that time was `found`'s, or a later one before `next`'s. `next` None: no point has
    a later time. `oldest` and `newest`: by their revisions.
    """

    found: Point
    next: Point | None
    oldest: Point
    newest: Point


def find_time(points: Sequence[Point], time_ms: int, machine_version: int) -> TimeFound:
    """Look up a time.

    Args:
        points: all, in order of their revisions, the newest one included.
        time_ms: by the wall clock.
        machine_version: of the cluster.

    Raises:
        OutOfRangeError: the time is before all points.
        UnimplementedError: the cluster does not record times yet.
    """
    if machine_version < TIMES_SINCE:
        raise UnimplementedError(
            f"times of revisions are kept from machine version {TIMES_SINCE} on, and the cluster is at "
            f"{machine_version}; it moves there by itself once all members are up"
        )
    by_time = sorted(points, key=lambda point: point.time_ms)
    after = bisect_right(by_time, time_ms, key=lambda point: point.time_ms)
    if not after:
        reach = f"known are times from {by_time[0].time_ms} on" if points else "no write has been stamped yet"
        raise OutOfRangeError(
            f"which revision was the latest at {time_ms} (ms since 1970) is not known: {reach}",
            field="time_ms",
        )
    following = by_time[after] if after < len(by_time) else None
    return TimeFound(by_time[after - 1], following, points[0], points[-1])
