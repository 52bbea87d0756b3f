"""Decides which restore points `--keep` keeps."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from raftstate.admin.backup.layout import Moment

POINTS_LISTED = 1_000
"""A chain's list keeps this many of its newest points, even if `--keep` needs fewer."""


def kept_points(points: Sequence[Moment], keep: int, every_s: float) -> set[Moment]:
    """Return the newest `keep` of some restore points, which are in the order of their backups.

    `every_s`: the time between two backups of a service; 0: there is none. A service also takes a backup at
    each start, and a few restarts must not push out the backups of weeks. So the last point of each of the
    newest `keep` periods stays, too. Periods begin at fixed times, so that each run chooses the same points.
    """
    kept = set(points[-keep:])
    if every_s:
        periods = groupby(points, lambda point: point.time_ms // (every_s * 1_000))
        kept.update([list(of_period)[-1] for _, of_period in periods][-keep:])
    return kept


def listed_points(points: Sequence[Moment], keep: int | None, every_s: float) -> tuple[Moment, ...]:
    """Return the points that a chain's list keeps. `keep` None: all.

    The list is written again with each stored change, and a quiet store may stay with one chain for years.
    The revisions of the other points can still be restored.
    """
    if keep is None:
        return tuple(points)
    listed = kept_points(points, keep, every_s).union(points[-POINTS_LISTED:])
    return tuple(point for point in points if point in listed)
