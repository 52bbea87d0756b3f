"""Keeps groups of watches that wait: for a slice of the history, or for the revision at which they begin."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush

from raftstate.server.node.watch.match import Intervals
from raftstate.server.node.watch.pending import Group
from raftstate.server.node.watch.scan import Position


class Waiting:
    """Groups that are behind and wait for a slice of the history. Their streams have room.

    One slice serves all groups whose cursor is in it. So groups that are close together go on together, and
    many groups need few slices.
    """

    def __init__(self) -> None:
        self._groups: dict[Position, dict[Group, None]] = {}
        """Groups by cursor. The cursor at which groups have waited the longest is first."""

    def __bool__(self) -> bool:
        return bool(self._groups)

    def add(self, group: Group) -> None:
        """Add a group that is behind."""
        if group.cursor is not None:
            self._groups.setdefault(group.cursor, {})[group] = None

    def remove(self, group: Group) -> None:
        """Remove a group if it is here. Its cursor must be the one with which it was added."""
        groups = None if group.cursor is None else self._groups.get(group.cursor)
        if groups is not None and group.cursor is not None:
            groups.pop(group, None)
            if not groups:
                del self._groups[group.cursor]

    def longest_before(self, revision: int) -> Position | None:
        """Return the cursor before `revision` at which groups have waited the longest."""
        return next((position for position in self._groups if position[0] < revision), None)

    def first_from(self, revision: int) -> Position | None:
        """Return the first cursor at `revision` or later at which groups wait."""
        return min((position for position in self._groups if position[0] >= revision), default=None)

    def take(self, start: Position, reach: int, groups_max: int) -> list[Group]:
        """Remove and return the groups that a slice from `start` on serves.

        `reach`: the most changes that the slice can have, and so the most revisions.
        """
        end = (start[0] + reach, 0)
        taken: list[Group] = []
        for position in sorted(position for position in self._groups if start <= position < end):
            taken += self._groups[position]
            if len(taken) >= groups_max:
                break
        del taken[groups_max:]
        for group in taken:
            self.remove(group)
            group.scan = taken
        return taken


_STALE_MAX = 64
"""Part of the limit for the heap of `Later`. It lets a small heap keep some revisions without groups."""


class Later:
    """Groups that are up to date and begin at a revision that the tail has yet to reach.

    They are kept apart until then. Otherwise every earlier change would be matched against them, too.
    """

    def __init__(self) -> None:
        self._groups: dict[int, dict[Group, None]] = {}
        """Groups by the revision at which they begin."""
        self._revisions: list[int] = []
        """A heap of these revisions, each once. A revision that has lost its groups stays until the tail
        passes it, or until about half of the heap is such revisions."""

    @property
    def first(self) -> int | None:
        """The first revision at which a group begins. None: there are no groups."""
        while self._revisions and self._revisions[0] not in self._groups:
            heappop(self._revisions)
        return self._revisions[0] if self._revisions else None

    def add(self, group: Group) -> None:
        """Add a group."""
        groups = self._groups.get(group.first_revision)
        if groups is None:
            groups = {}
            self._groups[group.first_revision] = groups
            if len(self._revisions) >= 2 * len(self._groups) + _STALE_MAX:
                self._revisions = sorted(self._groups)  # which is a heap, too
            else:
                heappush(self._revisions, group.first_revision)
        groups[group] = None

    def remove(self, group: Group) -> bool:
        """Remove a group; return whether it was there."""
        groups = self._groups.get(group.first_revision, {})
        if group not in groups:
            return False
        del groups[group]
        if not groups:
            del self._groups[group.first_revision]
        return True

    def take_due(self, revision: int) -> list[Group]:
        """Remove and return the groups that begin at or before `revision`."""
        due: list[Group] = []
        while (first := self.first) is not None and first <= revision:
            due += self._groups.pop(first)
        return due


def finder(groups: list[Group]) -> Callable[[bytes], list[Group]]:
    """Return a function that finds, for a key, those of `groups` that want its changes."""
    return Intervals((group.kind.start, group.kind.end, group) for group in groups).find
