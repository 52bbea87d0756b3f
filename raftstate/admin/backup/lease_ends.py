"""Works out when the leases in a backup end. Times are in ms since 1970.

A full copy records when its leases end, and each later segment records the ends that have moved. If a renewal
can't be ruled out, a lease gets its whole time to live from the restored moment on.
"""

from __future__ import annotations

from raftstate.admin.backup.layout import Moment, Segment, SegmentNote

HELD_TTL_MS_MAX = 60_000
"""In a new cluster, such short leases of locks and workers begin anew: their holders may still be at work."""


class LeaseEnds:
    """The leases of a chain up to a revision. Give `add` each segment, in order."""

    def __init__(self, revision: int) -> None:
        self._revision = revision
        self._ends_ms: dict[int, int] = {}
        self._reached_ms = 0
        """A time at which the keys of that revision had not ended."""
        self._made_ms = 0
        """A time by which that revision was made."""
        self.ttls_ms: dict[int, int] = {}
        self.is_recorded = True
        """False: the last segment lacks the ends, so they may be up to a time to live too late."""

    def add(self, note: SegmentNote, segment: Segment) -> None:
        """Take note of a segment."""
        self.ttls_ms |= segment.leases
        self.is_recorded = segment.ends_ms is not None
        if segment.ends_ms is None:
            self._ends_ms.clear()  # any lease may have been renewed
        else:
            self._ends_ms |= segment.ends_ms
        moments = [*segment.times, Moment(note.last, note.time_ms)]
        before = [each.time_ms for each in moments if each.revision <= self._revision]
        after = [each.time_ms for each in moments if each.revision >= self._revision]
        self._reached_ms = before[-1] if before else self._reached_ms
        self._made_ms = after[0] if after else note.time_ms

    def end_ms(self, lease: int) -> int:
        """Return when a lease of that revision's keys ends; 0: it had ended when they were stored."""
        if lease not in self.ttls_ms:
            return 0
        end_ms = self._ends_ms.get(lease, 0)
        return end_ms if end_ms > self._reached_ms else self._made_ms + self.ttls_ms[lease]
