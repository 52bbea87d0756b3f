"""Matches each change once against all watches of a node.

    a transaction is applied ──> Recent      keeps its changes in memory
                                 WatchHub    goes over the new changes in a pass, at most one every 2 ms
                                 Groups      gives them to the watches that want them and have room;
                                             the others are behind, and get them later
                                 Stream      holds the events that its client has yet to get
                                 Watches     hands them out when the client's service asks (`EventBudget`)

A pass reads the state only if the recent changes don't suffice: a watch is behind or wants a previous value,
the changes were too large to keep, or a key was erased.

Watches that are behind get their changes from the history, one slice at a time. A slice serves all groups
whose next change is in it, if their streams have room. Slices far before the tail are read on a thread.
Slices near the tail are read on the event loop, because the tail would move on while a thread reads.

While pages are cold (`storage.waits`), the thread reads the near slices, too. It also reads the new changes
before each pass, so that the pass finds them and their previous values in memory.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from raftstate.errors import ClosedError, DataLossError, RaftstateError, ResourceExhaustedError
from raftstate.server.machine.keyspace import NewChanges
from raftstate.server.machine.limits import WEIGHT_NOTE, key_weight
from raftstate.server.machine.rows.hot_rows import read_meta
from raftstate.server.machine.rows.tables import ReadTables
from raftstate.server.node.environment import Clock, Timer
from raftstate.server.node.service import WatchEnd, WatchSpec
from raftstate.server.node.watch.event_budget import EventBudget
from raftstate.server.node.watch.groups import Groups
from raftstate.server.node.watch.pending import Group, PendingMemory, Stream, WatchLimits
from raftstate.server.node.watch.recent import NotRecentError, Recent
from raftstate.server.node.watch.scan import Slice, read_slice
from raftstate.server.node.watch.waiting import finder
from raftstate.server.storage.waits import ColdError, WaitBudget

PASS_NS = 2_000_000
"""Shortest time between two passes. Under load, all transactions applied within it share a pass. After a
pause, the next pass comes at once."""
RETRY_NS = 50_000_000
"""Delay before the next attempt when too many readers had the state open."""

RunOnThread = Callable[[Callable[[], Any], Callable[[Any], None]], None]
"""Runs a job without blocking the event loop, then calls the second function on the loop with the job's
result: `Workers.run`. If the node stops, that call never comes."""


class WatchHub:
    """The watches of a node. Everything here is called on its event loop.

    Args:
        read: opens the last committed state for reading. Also called on the thread that reads old changes.
        on_thread: runs jobs that read old changes.
        confirm: waits until the state here includes every write acknowledged before the call. Its argument is
            the timeout in seconds. Raises a `RaftstateError` if that fails.
        limits: how many watches there may be, and how much they may hold.
        on_damage: called with the error, on a later turn of the loop, when a change turns out to be damaged.
        on_first: called when a watch is created and there is no other.
    """

    def __init__(
        self,
        read: Callable[[WaitBudget | None], AbstractContextManager[ReadTables]],
        clock: Clock,
        on_thread: RunOnThread,
        confirm: Callable[[float], Awaitable[object]],
        limits: WatchLimits | None = None,
        *,
        on_damage: Callable[[DataLossError], object] = lambda _: None,
        on_first: Callable[[], object] = lambda: None,
    ) -> None:
        self._read = read
        self.clock = clock
        self._on_thread = on_thread
        self.confirm = confirm
        self.limits = limits or WatchLimits()
        self._withheld: RaftstateError | None = None
        self._on_first = on_first
        self.watch_count = 0
        """Watches, including those that have ended while their client has yet to hear of it."""
        self._extra_weight = 0
        """The sum of all `Stream.extra_weights`."""
        self._streams: dict[Stream, None] = {}
        self.memory = PendingMemory(self.limits, self.give_room)
        self.groups = Groups(self._streams, self.memory, self.limits, clock, on_damage)
        self.event_budget = EventBudget(self.limits, clock, self.end)
        self._recent: Recent | None = None
        """The changes since the last pass, up to the newest. None: there are none, or they were not kept."""
        self._pass_timer: Timer | None = None
        self._is_pass_scheduled = False
        self._last_pass_ns = 0
        self._scanning = False
        self._budget = WaitBudget()
        self._closed = False

    # -- what the node calls

    def applied(self, changes: NewChanges | None) -> None:
        """Take note that entries were applied, and that a read shows them from now on.

        This is cheap: the work follows on a later turn of the loop. `changes`: see `Machine.new_changes`.
        """
        if changes is None or not self.watch_count:
            self._recent = None
        elif self._recent is None or not self._recent.extend(changes):
            self._recent = Recent(changes)
        if self.watch_count:
            self._schedule(PASS_NS)

    def state_replaced(self) -> None:
        """Take note that a snapshot from another node has replaced the state, at a later revision.

        The snapshot has the same history, but only from its compacted revision on. The other node may have
        deleted earlier changes that watches here have yet to get. These watches end with an error that says
        that the changes are compacted.
        """
        self._recent = None
        if self._closed:
            return
        try:
            with self._read(None) as tables:
                compacted = read_meta(tables).compacted_revision
        except RaftstateError as error:
            self.groups.end_all(error)
            return
        self.groups.state_replaced(compacted)
        self._schedule(PASS_NS)

    def close(self) -> None:
        """Stop: close all streams. Calls that wait for their news raise `ClosedError`.

        The thread that reads old changes may go on for a moment.
        """
        self._closed = True
        self._close_streams()
        self.event_budget.close()
        if self._pass_timer is not None:
            self._pass_timer.cancel()

    def _close_streams(self) -> None:
        for stream in list(self._streams):
            self.end(stream)

    def withhold(self, error: RaftstateError) -> None:
        """Close all streams, drop their events, and open no stream until `show`, because the state can't be
        trusted or is far behind. Clients go on at other nodes."""
        self._withheld = error
        self._recent = None
        self._close_streams()

    def show(self) -> None:
        """Let watches begin again. The state may have been replaced meanwhile."""
        if self._withheld is not None:
            self._withheld = None
            self.groups.restart()

    # -- passes

    def _schedule(self, gap_ns: int) -> None:
        """Schedule a pass `gap_ns` after the last one, unless one is scheduled already."""
        if self._is_pass_scheduled or self._closed:
            return
        self._is_pass_scheduled = True
        wait_ns = self._last_pass_ns + gap_ns - self.clock.monotonic_ns()
        if wait_ns <= 0:
            self.clock.call_soon(self._pass)
        else:
            self._pass_timer = self.clock.call_later(wait_ns / 1e9, self._pass)

    def _pass(self, warm_changes: int = 0) -> None:
        """`warm_changes`: how many changes from the tail on the thread has just read."""
        self._is_pass_scheduled = False
        self._pass_timer = None
        recent, self._recent = self._recent, None
        if self._closed or not self.watch_count or self._withheld is not None:
            return
        if recent is None or not self._pass_over(recent):
            self._pass_over_state(warm_changes)

    def _pass_over(self, recent: Recent) -> bool:
        """Make a pass without the state. Return False if it needs the state, to go on from the tail."""
        groups = self.groups
        if groups.wait_for_history or not recent.first_revision <= groups.tail[0] <= recent.revision + 1:
            return False
        groups.see_compaction(recent.compacted_revision)
        try:
            more = groups.read_new(recent, recent, self.limits.on_loop)
        except NotRecentError:
            return False
        self._last_pass_ns = self.clock.monotonic_ns()
        if more:
            self._recent = recent
            self._schedule(0)
        elif groups.wait_for_history:  # some have just fallen behind
            self._schedule(PASS_NS)
        return True

    def _pass_over_state(self, warm_changes: int) -> None:
        is_cold = warm_changes > 0
        if not is_cold and self._budget.is_cold():
            self._warm_tail()
            return
        gap_ns = PASS_NS
        more = False
        limits = replace(self.limits.on_loop, changes=warm_changes) if is_cold else self.limits.on_loop
        try:
            with self._read(None if is_cold else self._budget) as tables:
                meta = read_meta(tables)
                self.groups.see_compaction(meta.compacted_revision)
                more = self.groups.read_new(tables, meta, limits)
                if more:  # with pauses, the watches would fall behind a bulk writer
                    gap_ns = 0
                if not is_cold:
                    more = self.groups.read_old(tables, meta) or more
        except ColdError:
            is_cold = True
            self._warm_tail()
        except ResourceExhaustedError:
            gap_ns = RETRY_NS
            more = True
        except RaftstateError as error:
            self.groups.end_all(error)
        self._last_pass_ns = self.clock.monotonic_ns()
        if more:
            self._schedule(gap_ns)
        self._begin_scan(also_near=is_cold)

    def _warm_tail(self) -> None:
        """Read the next slice of new changes on the thread, and then make a pass."""
        start = self.groups.tail
        groups = [group for stream in self._streams for group in stream.up_to_date]

        def job() -> int:
            with self._read(self._budget) as tables:
                meta = read_meta(tables)
                return read_slice(tables, meta, start, None, finder(groups), self.limits.on_loop).changes

        def warmed(changes: int | BaseException) -> None:
            # After an error, the pass meets it again, and tells the watches.
            self._pass(1 if isinstance(changes, BaseException) else max(1, changes))

        self._is_pass_scheduled = True
        self._on_thread(job, warmed)

    def _begin_scan(self, *, also_near: bool) -> None:
        """Start reading a slice far before the tail, for the groups that have waited the longest."""
        far = None if self._scanning or self._closed else self.groups.take_far(also_near=also_near)
        if far is None:
            return
        start, groups = far
        until = self.groups.tail
        self._scanning = True

        def job() -> tuple[Slice[Group], int] | RaftstateError:
            try:
                with self._read(None) as tables:
                    meta = read_meta(tables)
                    compacted = meta.compacted_revision
                    first = max(start, (compacted, 0))
                    limits = self.limits.on_thread
                    return read_slice(tables, meta, first, until, finder(groups), limits), compacted
            except RaftstateError as error:
                return error

        self._on_thread(job, lambda result: self._scanned(groups, result))

    def _scanned(self, groups: list[Group], result: tuple[Slice[Group], int] | RaftstateError) -> None:
        self._scanning = False
        if self._closed:
            return
        gap_ns = PASS_NS
        if isinstance(result, ResourceExhaustedError):
            gap_ns = RETRY_NS
            for group in groups:
                self.groups.settle(group, groups)
        elif isinstance(result, RaftstateError):
            for group in groups:
                if group.scan is groups:
                    self.groups.end(group, result)
        else:
            old, compacted = result
            self.groups.see_compaction(compacted)
            self.groups.give_old(groups, old)
        self._schedule(gap_ns)

    # -- what streams call

    def open(self, stream: Stream) -> None:
        """Add a new stream.

        Raises `ClosedError` if the node is stopping or its state can't be trusted.
        """
        if self._closed:
            raise ClosedError("this node is stopping")
        if self._withheld is not None:
            raise ClosedError(self._withheld.message)
        self._streams[stream] = None

    def end(self, stream: Stream, why_given_up: str = "") -> None:
        """Close a stream and drop its events. A second time this does nothing."""
        if stream not in self._streams:
            return
        for group in [*stream.pending, *stream.behind, *stream.up_to_date]:
            stream.release(group)
            self.groups.forget(group)
        del self._streams[stream]
        self.uncount_watches(stream, stream.end(why_given_up))
        stream.written()
        self.memory.forget(stream)

    def count_watch(self, stream: Stream, spec: WatchSpec) -> None:
        """Count a watch that is being created. Raises `ResourceExhaustedError` at the limit of watches."""
        # The end of a key's interval is one byte longer than the key.
        extra_weight = max(key_weight(spec.start), key_weight((spec.end or b"")[:-1])) - 1
        if self.watch_count + self._extra_weight + extra_weight >= self.limits.watches:
            raise ResourceExhaustedError(
                f"{self.watch_count} watches are open at this node, its limit; end some, or use another node"
                + (WEIGHT_NOTE if self._extra_weight or extra_weight else "")
            )
        if extra_weight:
            stream.extra_weights[spec.watch_id] = extra_weight
            self._extra_weight += extra_weight
        self.watch_count += 1
        if self.watch_count == 1:
            self._on_first()

    def uncount_watches(self, stream: Stream, watch_ids: list[int]) -> None:
        """Stop counting watches that are gone, once their client knows."""
        self.watch_count -= len(watch_ids)
        for watch_id in watch_ids:
            self._extra_weight -= stream.extra_weights.pop(watch_id, 0)

    def begin(self, stream: Stream, spec: WatchSpec) -> None:
        """Begin a watch, or end it at once if that is not possible."""
        try:
            with self._read(None) as tables:
                meta = read_meta(tables)
        except RaftstateError as error:
            stream.end_watch(WatchEnd(spec.watch_id, error))
            return
        if self.groups.begin(stream, spec, meta):
            self._schedule(PASS_NS)

    def give_room(self, stream: Stream) -> None:
        """Resume a stream if it was full, because its client takes its events, or others made room."""
        self.memory.forget(stream)
        if self.groups.give_room(stream):
            self._schedule(PASS_NS)
