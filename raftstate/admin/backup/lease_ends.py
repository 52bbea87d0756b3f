"""Works out when the leases in a backup end. Times are in ms since 1970.

A full copy records when its leases end. For a later change, the lease was granted before the put. Renewals
are no changes, so they show only in that a key has outlived its end.
"""

from __future__ import annotations

from bisect import bisect_left
from operator import attrgetter

from raftstate.admin.backup.layout import Part, PartNote


class LeaseEnds:
    """The leases of a chain up to a revision. Give `add` each part, in order."""

    def __init__(self, revision: int) -> None:
        self._revision = revision
        self._ends_ms: dict[int, int] = {}
        self._reached_ms = 0
        """A time at which the keys of that revision had not ended."""
        self.ttls_ms: dict[int, int] = {}
        self.is_recorded = True
        """False: the full copy lacks the ends, so they may be up to a time to live too late."""

    def add(self, note: PartNote, part: Part, *, is_base: bool) -> None:
        """Take note of a part, whose records end at the revision."""
        self.ttls_ms |= part.leases
        self.is_recorded &= not is_base or part.ends_ms is not None
        times = sorted(part.times, key=attrgetter("revision"))
        for record in part.records:
            lease = record.lease
            if lease not in part.leases:  # it has none, or that had ended when the part was stored
                continue
            at = bisect_left(times, record.mod_revision, key=attrgetter("revision"))
            put_ms = times[at].time_ms if at < len(times) else note.time_ms
            end_ms = put_ms + part.leases[lease] if part.ends_ms is None else part.ends_ms[lease]
            self._ends_ms[lease] = max(end_ms, self._ends_ms.get(lease, 0))
        for each in times:
            if each.revision <= self._revision:
                self._reached_ms = each.time_ms
        if note.last <= self._revision:
            self._reached_ms = note.time_ms

    def end_ms(self, lease: int) -> int:
        """Return when a lease of that revision's keys ends; 0: it is known to have ended."""
        end_ms = self._ends_ms.get(lease, 0)
        return self._reached_ms + self.ttls_ms[lease] if 0 < end_ms < self._reached_ms else end_ms
