"""Holds the events that each stream of watches has yet to send, and limits their memory.

    added to a group ──> handed out, as the stream's own copy ──> written
           └──> dropped: nobody wants it any more, or it will be read again

Watches of a stream that want the same changes, and have received the same ones, form a group, which holds
each event once. If several streams hold an event, it is in memory once. So it counts once towards the limit
for all streams, but fully towards the limit of each stream.

When events are handed out, the stream gets its own copy of them, which lives until it is written. The copy
goes on counting towards the stream's limit. It counts towards the limit for all streams only if it is large.
If small copies counted, too, clients that read nothing could keep events from all others. Each stream has
only one copy at a time, and the node's budget for all streams counts it (`rpc.budgets.memory`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from raftstate.server.node.service import WatchEnd, WatchEvent, WatchSpec
from raftstate.server.node.watch.scan import Held, Position, SliceLimits

_ON_LOOP = SliceLimits(changes=1_024, size_bytes=1 << 20, matches=2_048)
_ON_THREAD = SliceLimits(changes=1_000, size_bytes=1 << 20, matches=4_096)


@dataclass(frozen=True, slots=True)
class WatchLimits:
    """Limits for the watches of a node. Each limit in bytes lets a single larger item pass if it is alone."""

    watches: int = 100_000
    """Watches at this node: ten for each of 10,000 programs, if all are at one node."""
    stream_bytes: int = 2 << 20
    """Events that one stream may hold. So this also limits the events in one `WatchNews`."""
    total_bytes: int = 64 << 20
    """Events that all streams together may hold."""
    small_bytes: int = 64 << 10
    """News up to this size are small: they never wait for memory."""
    large_bytes: int = 32 << 20
    """Larger news, of all streams together, that are handed out and not written yet."""
    turn_bytes: int = 1 << 20
    """News handed out in one turn of the event loop. Converting them takes some milliseconds."""
    turn_streams: int = 512
    """Streams that get news in one turn of the event loop. Writing to them takes some tens of ms."""
    groups: int = 1_024
    """Groups that one slice of old changes serves."""
    on_loop: SliceLimits = _ON_LOOP
    """The most that one pass on the event loop reads, first of new changes and then of old ones. Each takes
    some milliseconds. A pass must read as many changes as a busy follower applies between two passes."""
    on_thread: SliceLimits = _ON_THREAD
    """The most that the thread for reads reads at a time. It can't serve other reads for these few
    milliseconds."""

    @classmethod
    def within(cls, memory_bytes: int) -> WatchLimits:
        """Return the limits for a node with this setting `client_memory_bytes`."""
        usual = cls()
        return cls(
            total_bytes=min(usual.total_bytes, memory_bytes // 4),
            large_bytes=min(usual.large_bytes, memory_bytes // 8),
        )


@dataclass(slots=True, eq=False)
class Group:
    """Watches of one stream that want the same changes, and have received the same ones.

    The stream changes `ids`, `events`, `since` and `notified_ns`. `Groups` changes `cursor` and `scan`.
    """

    stream: Stream
    kind: WatchSpec
    """The request that the watches have in common, without their ids and start revisions."""
    first_revision: int
    """The watches don't want earlier changes."""
    ids: list[int]
    notified_ns: int
    """When the group was last handed events or a progress note."""
    cursor: Position | None = None
    """None: the group is up to date. Otherwise it is behind, and this is the next change that it needs from
    the history."""
    scan: object | None = None
    """The slice of the history that is being read for the group. If the cursor is moved meanwhile, this
    becomes None, and the group ignores the slice."""
    events: list[Held] = field(default_factory=list)
    since: Position = (0, 0)
    """Position of the first of `events`."""


class Stream:
    """The watches of one stream, and the events that it has yet to send. Only this class changes which events
    a stream holds."""

    def __init__(self, memory: PendingMemory) -> None:
        self._memory = memory
        self._watches: dict[int, object] = {}
        """Each watch's group, by watch id. None: the watch has ended, but its client has yet to hear of it,
        so the id can't be used again. Any other object: the watch is still being created."""
        self.extra_weights: dict[int, int] = {}
        """How much more than 1 each watch of a long key counts in the node's limit, by watch id."""
        self._created: list[tuple[int, int]] = []
        self._ended: list[WatchEnd] = []
        self._wake = asyncio.Event()
        self._given_up: asyncio.Future[str] | None = None
        """Resolved with the reason when the node gives up the stream. None: nobody waits for that."""
        self.is_closed = False
        self.is_read = False
        """Whether a call waits for the stream's news."""
        self.is_full = False
        """Whether an event did not fit. Until there is room, the stream gets no events, and nothing is read
        for it."""
        self.behind: dict[Group, None] = {}
        self.up_to_date: dict[Group, None] = {}
        self.pending: dict[Group, None] = {}
        """Groups that hold events. Some may have ended."""
        self.pending_bytes = 0
        """Size of all events that the stream holds, including those handed out and not written yet."""
        self.handed_bytes = 0
        """Size of the events that were handed out and are not written yet."""
        self._due_notes: dict[Group, None] = {}
        """Groups that are due a progress note."""
        self._main: dict[WatchSpec, Group] = {}
        """For each kind, the group into which others are merged when they are up to date."""
        self._unmerged: dict[Group, None] = {}
        """Groups that are up to date, but can't be merged yet."""

    @property
    def waiting_bytes(self) -> int:
        """Size of the events that were not handed out yet."""
        return self.pending_bytes - self.handed_bytes

    # -- watches

    def begun(self, group: Group) -> None:
        """Take note that a watch was created. It is the only one in `group`."""
        [watch_id] = group.ids
        self._watches[watch_id] = group
        self._created.append((watch_id, group.first_revision))
        self._wake.set()

    def end_watch(self, end: WatchEnd) -> None:
        """Take note that a watch has ended."""
        self._watches[end.watch_id] = None
        self._ended.append(end)
        self._wake.set()

    def join(self, group: Group, revision: int) -> bool:
        """Take note that a group is up to date, and merge it into the main group of its kind if possible.

        Two groups can be merged when neither holds events. `revision`: the last one whose changes were all
        given to the groups that are up to date. Returns whether the group was merged, and is empty now.
        """
        self.behind.pop(group, None)
        self.up_to_date[group] = None
        main = self._main.get(group.kind)
        self._unmerged.pop(group, None)
        if main is group:
            return False
        if group.first_revision > revision + 1:
            # It begins later, and must not get the events of the others until then.
            self._unmerged[group] = None
        elif main is None:
            self._main[group.kind] = group
        elif main.events or group.events:
            self._unmerged[group] = None
        else:
            for watch_id in group.ids:
                self._watches[watch_id] = main
            main.ids += group.ids
            group.ids = []
            return True
        return False

    def fall_behind(self, group: Group) -> None:
        """Take note that a group is behind."""
        if group not in self.behind:
            self.leave(group)
            self.behind[group] = None

    def leave(self, group: Group) -> None:
        """Forget a group. The events that it holds are still handed out."""
        self.behind.pop(group, None)
        self.up_to_date.pop(group, None)
        self._unmerged.pop(group, None)
        self._due_notes.pop(group, None)
        if self._main.get(group.kind) is group:
            del self._main[group.kind]

    def note(self, group: Group) -> None:
        """Send a group a progress note with the next news."""
        self._due_notes[group] = None
        self._wake.set()

    def end(self, why_given_up: str) -> list[int]:
        """End all watches, and return their ids. Their events must have been dropped before.

        `why_given_up`: the reason, if the node gives up the stream. `until_given_up` raises it.
        """
        self.is_closed = True
        if why_given_up and self._given_up is not None and not self._given_up.done():
            self._given_up.set_result(why_given_up)
        watch_ids = list(self._watches)
        self._watches.clear()
        self._wake.set()
        return watch_ids

    # -- events

    def add(self, group: Group, held: Held, position: Position) -> None:
        """Add an event to a group. There must be room for it."""
        self._memory.hold(self, held)
        self.pending_bytes += held.size_bytes
        if not group.events:
            group.since = position
            self.pending[group] = None
            self._wake.set()
        group.events.append(held)

    def release(self, group: Group) -> None:
        """Drop the events that a group holds."""
        if group.events:
            events, group.events = group.events, []
            del self.pending[group]
            self.pending_bytes -= sum(held.size_bytes for held in events)
            self._memory.release(self, events)

    def _hand_out(self, now_ns: int) -> list[tuple[tuple[int, ...], list[WatchEvent]]]:
        """Return a copy of all events, and drop them. The previous copy must have been `written`."""
        events = []
        self.handed_bytes = self.pending_bytes
        self._memory.copied(self.handed_bytes)
        for group in list(self.pending):
            held_events, group.events = group.events, []
            group.notified_ns = now_ns
            events.append((tuple(group.ids), [held.event for held in held_events]))
            del self.pending[group]
            self._memory.release(self, held_events)
        return events

    def written(self) -> None:
        """Take note that the events handed out last are written, and that their copy is gone."""
        size, self.handed_bytes = self.handed_bytes, 0
        self.pending_bytes -= size
        self._memory.written(size)


class PendingMemory:
    """Counts the events that all streams hold together.

    Args:
        limits: how much the streams may hold.
        give_room: called with a stream that was full because all streams together held too much, when some of
            that memory becomes free.
    """

    def __init__(self, limits: WatchLimits, give_room: Callable[[Stream], None]) -> None:
        self.pending_bytes = 0
        self._limits = limits
        self._give_room = give_room
        self._holding: dict[Stream, None] = {}
        """Streams that hold events. The first has held some for the longest."""
        self._starved: dict[Stream, None] = {}
        """Streams that are full only because all streams together hold too much."""

    def blocking_stream(self, stream: Stream, held: Held) -> Stream | None:
        """Return the stream that must drop its events before `stream` may hold one more. None: there is room.

        If it is `stream` itself, there is no room until its client, or other clients, have read their events.
        """
        size = stream.pending_bytes
        more = held.size_bytes
        if size and size + more > self._limits.stream_bytes:
            return stream
        if held.holders or not self.pending_bytes or self.pending_bytes + more <= self._limits.total_bytes:
            return None
        # If a call waits for a stream's events, they leave in a moment anyway.
        unread = next((other for other in self._holding if other is not stream and not other.is_read), None)
        if unread is None:
            self._starved[stream] = None
            return stream
        self._starved.pop(unread, None)
        return unread

    def hold(self, stream: Stream, held: Held) -> None:
        """Count an event that was added to a stream."""
        if not held.holders:
            self.pending_bytes += held.size_bytes
        held.holders += 1
        self._holding.setdefault(stream)

    def release(self, stream: Stream, events: list[Held]) -> None:
        """Stop counting events that a stream held until now."""
        for held in events:
            held.holders -= 1
            if not held.holders:
                self.pending_bytes -= held.size_bytes
        if not stream.pending:
            del self._holding[stream]
        if self._starved:
            self._resume_starved()

    def copied(self, size: int) -> None:
        """Count the copy that a stream hands out, if it is large, until it is `written`."""
        if size > self._limits.small_bytes:
            self.pending_bytes += size

    def written(self, size: int) -> None:
        """Stop counting a copy: see `copied`."""
        if size > self._limits.small_bytes:
            self.pending_bytes -= size
            self._resume_starved()

    def _resume_starved(self) -> None:
        starved, self._starved = self._starved, {}
        for other in starved:
            self._give_room(other)

    def forget(self, stream: Stream) -> None:
        """Forget that a stream waits for memory, because it is being read or is closed."""
        self._starved.pop(stream, None)
