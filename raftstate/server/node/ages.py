"""The ages of revisions, by which a leader compacts the history.

Every node measures them with its own monotonic clock, so that no wrong clock shortens the history. What a
node knew before its start comes from one of two places:

- A member of a cluster has saved its ages (`files.saved_ages`). The time for which it was down doesn't count.
- A lone node compares the stored times of revisions with its wall clock, once. A folder may be open for a
  moment each day, so here the time between two runs must count.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from raftstate.server.machine.rows.hot_rows import Point

SAMPLES_MAX = 100
"""The number of samples in the retention time. So ages are precise to a hundredth of it."""
SAMPLE_NS_MIN = 1_000_000_000
"""The minimum time between two samples."""


class Age(NamedTuple):
    """A revision was the latest at least this long ago."""

    revision: int
    age_ms: int


class _Sample(NamedTuple):
    monotonic_ns: int
    revision: int


class RevisionAges:
    """Remembers which revision was the latest at which time, up to `retention_ns` ago.

    The times are precise to a hundredth of `retention_ns`, but at best to a second. So a returned revision
    can be that much older than necessary.
    """

    def __init__(self, retention_ns: int) -> None:
        self._retention_ns = retention_ns
        self.interval_ns = max(SAMPLE_NS_MIN, retention_ns // SAMPLES_MAX)
        """The time between two samples."""
        self._samples: deque[_Sample] = deque()
        """Both the times and the revisions ascend."""

    def begin(self, ages: Iterable[Age], now_ns: int) -> None:
        """Begin with the ages that are known from before the node's start, the oldest first."""
        self._samples = deque(_Sample(now_ns - age_ms * 1_000_000, revision) for revision, age_ms in ages)

    def note(self, now_ns: int, revision: int) -> None:
        """Note the latest revision, if it is new and the next sample is due."""
        samples = self._samples
        if not samples or (
            revision > samples[-1].revision and now_ns >= samples[-1].monotonic_ns + self.interval_ns
        ):
            samples.append(_Sample(now_ns, revision))
            self._forget_old(now_ns)

    def revision_before(self, now_ns: int) -> int | None:
        """Return the revision that was the latest `retention_ns` before `now_ns`, or slightly earlier; None:
        unknown.
        """
        self._forget_old(now_ns)
        samples = self._samples
        is_known = samples and samples[0].monotonic_ns <= now_ns - self._retention_ns
        return samples[0].revision if is_known else None

    def _forget_old(self, now_ns: int) -> None:
        samples = self._samples
        kept_ns = now_ns - self._retention_ns
        while len(samples) > 1 and samples[1].monotonic_ns <= kept_ns:
            samples.popleft()

    def at(self, now_ns: int) -> list[Age]:
        """Return the known ages, the oldest first."""
        return [Age(revision, (now_ns - then_ns) // 1_000_000) for then_ns, revision in self._samples]


def ages_by_wall_clock(points: Sequence[Point], now_ms: int) -> list[Age]:
    """Return the ages that the stored times give, the oldest first. `points`: in the order of revisions.

    The clock may have been wrong in some earlier runs. A time in the future says nothing, and no revision is
    older than an earlier one.
    """
    ages: list[Age] = []
    latest_ms = 0
    for revision, time_ms in points:
        if 0 < time_ms <= now_ms:
            latest_ms = max(latest_ms, time_ms)
            ages.append(Age(revision, now_ms - latest_ms))
    return ages
