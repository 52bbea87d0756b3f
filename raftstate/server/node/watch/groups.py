"""Tracks how far each group of watches has got, and gives it its events.

    up to date ── its stream has no room ──> behind: the node keeps only its cursor
         └─────── its cursor is at the tail ────┘

A group is a set of watches that want the same changes: see `pending.Group`.

A position (revision, sub) names the next change to read. The tail is the next new change. Groups that are up
to date have been given every change before the tail. A group that is behind has been given every change
before its own cursor. It is up to date again when its cursor is exactly at the tail. So no group misses a
change or gets one twice.

Events that don't fit in memory are dropped, and read again later. If all streams together hold too much, the
stream that has held events for the longest, and that no client is reading, drops its events.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace

from raftstate.errors import DataLossError, InvariantError, OutOfRangeError, RaftstateError
from raftstate.server.machine.rows.hot_rows import Meta
from raftstate.server.machine.rows.tables import ReadTables
from raftstate.server.node.environment import Clock, Timer
from raftstate.server.node.service import WatchEnd, WatchSpec
from raftstate.server.node.watch.match import Intervals
from raftstate.server.node.watch.pending import Group, PendingMemory, Stream, WatchLimits
from raftstate.server.node.watch.recent import Recent
from raftstate.server.node.watch.scan import MatchedChange, Position, Slice, SliceLimits, read_slice
from raftstate.server.node.watch.waiting import Later, Waiting, finder
from raftstate.server.storage.waits import ColdError

PROGRESS_NS = 5_000_000_000
"""A watch that asked for progress notes gets one after this long without an event."""
_NOTES_NS = PROGRESS_NS // 10
"""Interval between checks for progress notes that are due."""
_FIRST: Position = (2, 0)
"""Position of a store's first change."""
_ENDED: Position = (0, 0)
"""The cursor of a group that has ended."""


class Groups:
    """The groups of a node's watches.

    Args:
        streams: the open streams.
        memory: counts the events that the streams hold.
        limits: how much to read at once.
        on_damage: called with the error, on a later turn of the loop, when a change turns out to be damaged.
    """

    def __init__(
        self,
        streams: Collection[Stream],
        memory: PendingMemory,
        limits: WatchLimits,
        clock: Clock,
        on_damage: Callable[[DataLossError], object],
    ) -> None:
        self._streams = streams
        self._memory = memory
        self._limits = limits
        self._clock = clock
        self._on_damage = on_damage
        self.tail: Position = _FIRST
        self.applied_index = 0
        """Applied index of the last state whose changes were all read."""
        self._compacted_revision = 0
        self._up_to_date: Intervals[Group] = Intervals()
        """Groups that want changes from the tail on."""
        self._later = Later()
        self._waiting = Waiting()
        self._wanting_progress: dict[Group, None] = {}
        """Groups that are up to date and want progress notes."""
        self._notes_timer: Timer | None = None

    @property
    def revision(self) -> int:
        """The last revision whose changes were all given to the groups that are up to date."""
        return self.tail[0] - 1

    # -- the tail

    def read_new(self, tables: ReadTables, meta: Meta | Recent, at_most: SliceLimits) -> bool:
        """Give a slice of new changes to the groups that are up to date. Return whether there are more."""
        limits: SliceLimits | None = at_most
        while limits is not None:
            for group in self._later.take_due(self.tail[0]):
                self._up_to_date.add(group.kind.start, group.kind.end, group)
            if not self._up_to_date:
                if self._skip_unwanted(meta):
                    return False
                continue
            first = self._later.first
            until = None if first is None or first > meta.revision else (first, 0)
            new = read_slice(tables, meta, self.tail, until, self._up_to_date.find, limits)
            self.tail = new.position
            for found in new.found:
                for group in found.wanted_by:
                    # An earlier event may have made this group's stream drop its events. Then it is behind.
                    if group.cursor is None:
                        self._give(group, found)
            if new.error is not None:
                damaged_revision = min(new.damaged_revision, meta.revision)
                self._end_up_to_date(self._explain_missing(new.error, self.tail), damaged_revision)
                self.tail = (damaged_revision + 1, 0)
                return True
            if not new.at_end:
                return True
            if until is None:
                self.applied_index = meta.applied_index
                return False
            limits = limits.less(new)
        return True

    def _skip_unwanted(self, meta: Meta | Recent) -> bool:
        """Skip changes that no group wants: move the tail to where the next group begins, or to the state's
        end. Return whether it is at the end."""
        first = self._later.first
        if first is not None and first <= meta.revision:
            self.tail = max(self.tail, (first, 0))
            return False
        self.tail = (meta.revision + 1, 0)
        self.applied_index = meta.applied_index
        return True

    def needs_before(self, revision: int) -> bool:
        """Return whether watches that are up to date still wait for changes before `revision`. The tail reads
        these in a moment. Until then, the sweep must not delete them."""
        first = self._later.first
        begins_earlier = first is not None and first < revision
        return self.tail[0] < revision and (bool(self._up_to_date) or begins_earlier)

    def state_replaced(self, compacted: int) -> None:
        """Go on in another state. Changes before its compacted revision may be missing there, so watches that
        have yet to get some of them end."""
        self.see_compaction(compacted)
        if self.tail[0] < compacted:
            self._end_up_to_date(_compacted_error(self.tail[0], compacted), compacted - 1)
            self.tail = (compacted, 0)

    def restart(self) -> None:
        """Start over on a state that may have another history. There must be no groups."""
        self._compacted_revision = 0
        self.tail = _FIRST

    # -- groups that are behind

    @property
    def wait_for_history(self) -> bool:
        """Whether any group waits for a slice of the history."""
        return bool(self._waiting)

    def read_old(self, tables: ReadTables, meta: Meta) -> bool:
        """Give a slice of changes just before the tail to groups that are behind. Return whether others wait
        for such a slice."""
        limits = self._limits.on_loop
        near = self.tail[0] - limits.changes
        start = self._waiting.first_from(near)
        if start is None:
            return False
        groups = self._waiting.take(start, limits.changes, self._limits.groups)
        try:
            self.give_old(groups, read_slice(tables, meta, start, self.tail, finder(groups), limits))
        except ColdError:
            for group in groups:
                self.settle(group, groups)
            raise
        return self._waiting.first_from(near) is not None

    def take_far(self, *, also_near: bool) -> tuple[Position, list[Group]] | None:
        """Return where to read a slice of changes far before the tail, and for which groups: those that have
        waited the longest. The caller then calls `give_old`, or `settle` or `end` for each group. None: no
        group is that far behind."""
        before = self.tail[0] + 1 if also_near else self.tail[0] - self._limits.on_loop.changes
        start = self._waiting.longest_before(before)
        if start is None:
            return None
        return start, self._waiting.take(start, self._limits.on_thread.changes, self._limits.groups)

    def give_old(self, groups: list[Group], old: Slice[Group]) -> None:
        """Give groups that are behind the changes that were read for them, and move their cursors."""
        for found in old.found:
            for group in found.wanted_by:
                if group.scan is groups and group.cursor is not None and group.cursor <= found.position:
                    self._give(group, found)
        for group in groups:
            if group.scan is not groups or group.cursor is None:
                continue
            if old.error is not None and group.cursor[0] <= old.damaged_revision:
                self.end(group, self._explain_missing(old.error, old.position))
            else:
                group.cursor = max(group.cursor, old.position)
                self.settle(group, groups)

    # -- moving groups

    def begin(self, stream: Stream, spec: WatchSpec, meta: Meta) -> bool:
        """Begin a watch, or end it at once if its start revision is compacted. Return whether it has begun.

        `meta` describes the current state. With `start_revision` 0, the watch gets changes after that state.
        """
        if not self._up_to_date:
            self._skip_unwanted(meta)
        first = spec.start_revision or meta.revision + 1
        if first < meta.compacted_revision:
            refusal = _compacted_error(first, meta.compacted_revision)
            stream.end_watch(WatchEnd(spec.watch_id, refusal, meta.compacted_revision))
            return False
        kind = replace(spec, watch_id=0, start_revision=0)
        group = Group(stream, kind, first, [spec.watch_id], self._clock.monotonic_ns())
        stream.begun(group)
        cursor = max((first, 0), _FIRST)
        if cursor >= self.tail:
            self._join(group)
        else:
            group.cursor = cursor
            self.settle(group)
        return True

    def settle(self, group: Group, scan: object = None) -> None:
        """Decide what a group that is behind does next: it ends, becomes up to date, or waits to be read for.

        `scan`: the slice that was read for the group, if any. If that is not the group's current one, this
        does nothing.
        """
        if group.scan is not scan or group.cursor is None:
            return
        group.scan = None
        if group.cursor[0] < self._compacted_revision:
            self.end(group, _compacted_error(group.cursor[0], self._compacted_revision))
        elif group.cursor == self.tail:
            self._join(group)
        else:
            group.stream.fall_behind(group)
            if not group.stream.is_full:
                self._waiting.add(group)

    def _fall_behind(self, group: Group, cursor: Position) -> None:
        """Make a group read the history from `cursor` on."""
        self._leave(group)
        group.cursor = cursor
        self.settle(group)

    def _join(self, group: Group) -> None:
        """Make a group up to date: from now on it gets its changes when the tail reads them."""
        group.cursor = None
        if group.first_revision > self.tail[0]:
            self._later.add(group)
        else:
            self._up_to_date.add(group.kind.start, group.kind.end, group)
        if group.kind.progress_notify:
            self._wanting_progress[group] = None
            self._check_notes_later()
        self.unite(group)

    def unite(self, group: Group) -> None:
        """Merge a group that is up to date into another one of its stream, if possible."""
        if group.stream.join(group, self.revision):
            self.forget(group)

    def _leave(self, group: Group) -> None:
        """Remove a group from the collection that it is in."""
        group.scan = None
        if group.cursor is not None:
            self._waiting.remove(group)
            return
        if not self._later.remove(group):
            self._up_to_date.remove(group.kind.start, group.kind.end, group)
        self._wanting_progress.pop(group, None)

    def forget(self, group: Group) -> None:
        """Forget a group. The events that it holds are still handed out. A second time this does nothing."""
        self._leave(group)
        group.cursor = _ENDED
        group.stream.leave(group)

    # -- room

    def _give(self, group: Group, found: MatchedChange[Group]) -> None:
        """Add an event to those that a group holds. If there is no room, the group reads it again later."""
        held = found.full if group.kind.prev_kv else found.plain
        if held is None:
            raise InvariantError(f"the change at {found.position} was found for a watch, but not its event")
        if isinstance(held, DataLossError):
            self.end(group, held)
            return
        stream = group.stream
        while not stream.is_full:
            blocking = self._memory.blocking_stream(stream, held)
            if blocking is None:
                break
            if blocking is stream:
                self._mark_full(stream)
            else:
                self._drop_events(blocking)
        if stream.is_full:
            self._fall_behind(group, found.position)
        else:
            stream.add(group, held, found.position)

    def _mark_full(self, stream: Stream) -> None:
        """Stop adding events to a stream, and reading for it, until it has room."""
        stream.is_full = True
        for group in stream.behind:
            self._waiting.remove(group)

    def _drop_events(self, stream: Stream) -> None:
        """Drop the events that a stream holds. They are read again when its client asks for news."""
        self._mark_full(stream)
        for group in list(stream.pending):
            stream.release(group)
            if group.cursor != _ENDED:
                self._fall_behind(group, group.since)

    def give_room(self, stream: Stream) -> bool:
        """Resume a stream that was full. Return whether the history must be read for it."""
        if not stream.is_full:
            return False
        stream.is_full = False
        for group in list(stream.behind):
            self.settle(group)
        return bool(stream.behind)

    # -- ends

    def see_compaction(self, compacted_revision: int) -> None:
        """End groups that still need changes that are now compacted."""
        if compacted_revision <= self._compacted_revision:
            return
        self._compacted_revision = compacted_revision
        for stream in list(self._streams):
            for group in list(stream.behind):
                if group.cursor is not None and group.cursor[0] < compacted_revision:
                    self.end(group, _compacted_error(group.cursor[0], compacted_revision))

    def _explain_missing(self, error: DataLossError, position: Position) -> RaftstateError:
        """Return why changes from `position` on can't be read: they are compacted, or else `error`."""
        return (
            _compacted_error(position[0], self._compacted_revision)
            if position[0] < self._compacted_revision
            else error
        )

    def _end_up_to_date(self, error: RaftstateError, last_revision: int) -> None:
        """End groups that are up to date and want changes at or before `last_revision`."""
        for stream in list(self._streams):
            for group in list(stream.up_to_date):
                if group.first_revision <= last_revision:
                    self.end(group, error)

    def end_all(self, error: RaftstateError) -> None:
        """End all groups."""
        for stream in list(self._streams):
            for group in [*stream.behind, *stream.up_to_date]:
                self.end(group, error)

    def end(self, group: Group, error: RaftstateError) -> None:
        """End a group. Its watches still get the events that it holds."""
        if isinstance(error, DataLossError):
            # This runs before the client hears of the end. If the node then closes all streams because of the
            # damage, the client goes on at another node instead of seeing its watch end.
            self._clock.call_soon(lambda: self._on_damage(error))
        compacted = self._compacted_revision if isinstance(error, OutOfRangeError) else 0
        for watch_id in group.ids:
            group.stream.end_watch(WatchEnd(watch_id, error, compacted))
        self.forget(group)

    # -- progress notes

    def _check_notes_later(self) -> None:
        if self._notes_timer is None and self._wanting_progress:
            self._notes_timer = self._clock.call_later(_NOTES_NS / 1e9, self._check_notes)

    def _check_notes(self) -> None:
        self._notes_timer = None
        due_ns = self._clock.monotonic_ns() - PROGRESS_NS
        for group in self._wanting_progress:
            if group.notified_ns <= due_ns and not group.events:
                group.stream.note(group)
        self._check_notes_later()


def _compacted_error(revision: int, compacted_revision: int) -> OutOfRangeError:
    return OutOfRangeError(
        f"the changes of revision {revision}, the next for this watch, are compacted; watch from "
        f"{compacted_revision} or later, and read what is there at that revision",
        field="start_revision",
        detail={"compacted_revision": compacted_revision},
    )
