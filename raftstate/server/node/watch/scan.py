"""Reads a bounded slice of the history, and finds the watches that want each of its changes.

New changes and old ones are read in the same way. Old ones may be read on a thread, so nothing here changes
any shared object.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar

import msgspec

from raftstate.errors import DataLossError
from raftstate.server.machine.history import change_rows, key_value, previous_pair
from raftstate.server.machine.rows.hot_rows import Meta
from raftstate.server.machine.rows.layout import (
    CHANGE_KEY_AT,
    ChangeKind,
    KeyChange,
    read_change,
    read_change_key,
    read_head,
)
from raftstate.server.machine.rows.tables import ReadTables
from raftstate.server.machine.types import KeyValue
from raftstate.server.node.service import WatchEvent, WatchSpec
from raftstate.server.node.watch.recent import Recent

Position = tuple[int, int]
"""(revision, sub) of a change: its revision, and its place among the revision's changes."""

EVENT_OVERHEAD_BYTES = 400
"""Memory that an event's objects take, besides its keys and values. The overhead on the wire is smaller."""

_DELETE = ChangeKind.DELETE
_ERASED = ChangeKind.ERASED


class Watcher(Protocol):
    """Something that wants changes, like a group of watches."""

    kind: WatchSpec
    """This must not change while a slice is read."""


W = TypeVar("W", bound=Watcher)


class Held:
    """An event that waits to be sent. Any number of streams share this one object."""

    __slots__ = ("event", "holders", "size_bytes")

    def __init__(self, event: WatchEvent) -> None:
        self.event = event
        self.holders = 0
        """Streams that have yet to hand it out."""
        size = EVENT_OVERHEAD_BYTES + len(event.kv.key) + len(event.kv.value)
        if event.prev_kv is not None:
            size += len(event.prev_kv.key) + len(event.prev_kv.value)
        self.size_bytes = size


class MatchedChange(msgspec.Struct, Generic[W], frozen=True):
    """A change that somebody wants."""

    position: Position
    wanted_by: list[W]
    plain: Held | None
    """The event without the previous pair. None: no watcher wants that form."""
    full: Held | DataLossError | None
    """The event with the previous pair. None: no watcher wants that form. An error: the pair is damaged."""


@dataclass(frozen=True, slots=True)
class SliceLimits:
    """Limits how much of the history a slice reads. The first limit reached ends the slice, but it has at
    least one change."""

    changes: int
    size_bytes: int
    """Size of the keys and values that were read."""
    matches: int
    """Pairs of a change and somebody who wants it."""

    def less(self, read: Slice[W]) -> SliceLimits | None:
        """Return what these limits leave for the next slice after `read`. None: nothing."""
        left = SliceLimits(
            self.changes - read.changes, self.size_bytes - read.size_bytes, self.matches - read.matches
        )
        return left if min(left.changes, left.size_bytes, left.matches) > 0 else None


class Slice(msgspec.Struct, Generic[W]):
    """The result of `read_slice`."""

    position: Position
    """The next change to read."""
    found: list[MatchedChange[W]] = []
    at_end: bool = False
    """Whether the slice has everything that was asked for."""
    error: DataLossError | None = None
    """Why reading ended early: a row between `position` and the end of `damaged_revision` is damaged or
    missing."""
    damaged_revision: int = 0
    changes: int = 0
    size_bytes: int = 0
    matches: int = 0
    """`changes`, `size_bytes` and `matches` say how much was read, counted like `SliceLimits`."""


def read_slice(
    tables: ReadTables,
    meta: Meta | Recent,
    start: Position,
    until: Position | None,
    find: Callable[[bytes], list[W]],
    limits: SliceLimits,
) -> Slice[W]:
    """Read changes in order, and find those that are wanted.

    Args:
        tables: the state to read, or the recent changes.
        meta: the metadata of that state.
        start: the first change to read.
        until: the position to stop before. None: read to the end of the state.
        find: returns the watchers of a key.
        limits: how much to read at most.
    """
    end = (meta.revision + 1, 0) if until is None else until
    result: Slice[W] = Slice(start)
    if start >= end:
        result.at_end = True
        return result
    changes = 0
    size_bytes = 0
    matches = 0
    try:
        for row_key, row in change_rows(tables, *start):
            _, key = read_head(row_key, row)
            position = read_change_key(row_key)
            revision, sub = position
            if position >= end:
                break
            is_full = (
                changes >= limits.changes or size_bytes >= limits.size_bytes or matches >= limits.matches
            )
            if changes and is_full:
                # Ending only here, the slice's position shows whether a large value's revision is whole.
                result.position = position
                return result
            result.position = (revision, sub + 1)
            matching = find(key)
            found = (
                _match_change(tables, meta, position, read_change(row_key, row), matching)
                if matching
                else None
            )
            if found is not None:
                result.found.append(found)
                matches += len(found.wanted_by)
                size_bytes += 0 if found.full is None else _previous_bytes(found.full)
            changes += 1
            size_bytes += len(row) - CHANGE_KEY_AT
        else:
            last, sub = result.position
            if last < meta.revision or not sub:
                raise DataLossError(
                    f"the changes end before {last}.{sub}, but the state is at revision {meta.revision}"
                )
    except DataLossError as error:
        revision, sub = result.position
        result.error = error
        # No row says how many changes a revision has. So the missing change may be the first of the next one.
        result.damaged_revision = min(revision + 1 if sub else revision, meta.revision)
        return result
    finally:
        result.changes = changes
        result.size_bytes = size_bytes
        result.matches = matches
    result.position = end
    result.at_end = True
    return result


def _match_change(
    tables: ReadTables, meta: Meta | Recent, position: Position, change: KeyChange, matching: list[W]
) -> MatchedChange[W] | None:
    if change.kind is _ERASED:
        return None
    if change.kind == _DELETE:
        wanted_by = [each for each in matching if not each.kind.no_delete]
    else:
        wanted_by = [each for each in matching if not each.kind.no_put]
    if not wanted_by:
        return None
    with_previous = 0
    for each in wanted_by:  # usually one, for which a generator takes three times as long
        with_previous += each.kind.prev_kv
    plain = Held(_event(position[0], change, None)) if with_previous < len(wanted_by) else None
    full: Held | DataLossError | None = None
    if with_previous:
        try:
            previous = previous_pair(tables, position[0], change, meta.compacted_revision)
            full = Held(_event(position[0], change, previous))
        except DataLossError as error:
            full = error
    return MatchedChange(position, wanted_by, plain, full)


def _event(revision: int, change: KeyChange, previous: KeyValue | None) -> WatchEvent:
    if change.kind == _DELETE:
        return WatchEvent(True, KeyValue(change.key, b"", 0, revision, 0, 0), previous)
    return WatchEvent(False, key_value(change, revision), previous)


def _previous_bytes(full: Held | DataLossError) -> int:
    if isinstance(full, DataLossError) or full.event.prev_kv is None:
        return 0
    return len(full.event.prev_kv.value)
