"""A watch hub with a real machine in memory. The test controls its clock and its thread."""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any

from raftstate.errors import RaftstateError
from raftstate.pb.v1.pipeline_pb2 import Command
from raftstate.server.machine.rows.tables import ReadTables, prefix_end
from raftstate.server.machine.types import CompactTo
from raftstate.server.node.service import WatchEnd, WatchEvent, WatchNews, WatchSpec
from raftstate.server.node.watch.hub import WatchHub
from raftstate.server.node.watch.pending import WatchLimits
from raftstate.server.node.watch.scan import Held, SliceLimits
from raftstate.server.node.watch.stream import Watches
from tests.server.machine.rig import Rig, delete, put

SMALL = WatchLimits(
    stream_bytes=4_000,
    total_bytes=9_000,
    groups=5,
    on_loop=SliceLimits(changes=4, size_bytes=2_000, matches=12),
    on_thread=SliceLimits(changes=7, size_bytes=3_000, matches=9),
)


class ManualTimer:
    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        self.callback = None


class ManualClock:
    def __init__(self) -> None:
        self.now_ns = 10**12
        self.soon: deque[Callable[[], None]] = deque()
        self._timers: list[tuple[int, int, ManualTimer]] = []
        self._order = count()

    def monotonic_ns(self) -> int:
        return self.now_ns

    boot_ns = wall_ns = monotonic_ns

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.soon.append(callback)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> ManualTimer:
        timer = ManualTimer(callback)
        heapq.heappush(self._timers, (self.now_ns + round(delay_s * 1e9), next(self._order), timer))
        return timer

    def turn(self) -> None:
        """Run the callbacks of the loop's next turn."""
        for _ in range(len(self.soon)):
            self.soon.popleft()()

    def advance(self, seconds: float) -> None:
        """Let time pass, and run the callbacks that become due."""
        end_ns = self.now_ns + round(seconds * 1e9)
        self.turn()
        while self._timers and self._timers[0][0] <= end_ns:
            self.now_ns, _, timer = heapq.heappop(self._timers)
            if timer.callback is not None:
                timer.callback()
            self.turn()
        self.now_ns = end_ns


class WatchRig:
    """A watch hub over a machine in memory. `jobs` has the work for the hub's thread, and `run_job` runs one
    job."""

    def __init__(self, limits: WatchLimits | None = None, *, hands_out_changes: bool = True) -> None:
        self.hands_out_changes = hands_out_changes
        """If not, the hub must read all changes from the state, as it does when they are large."""
        self.machine_rig = Rig()
        self.machine = self.machine_rig.machine
        self.clock = ManualClock()
        self.jobs: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()
        self.is_on_thread = False
        self.reads = 0
        self.read_failure: RaftstateError | None = None
        self.confirmed: list[float] = []
        self.confirm_failure: BaseException | None = None
        self.on_confirm: Callable[[], None] = lambda: None
        self.hub = WatchHub(self._read, self.clock, self._beside, self._confirm, limits)

    def open(self) -> Watches:
        return Watches(self.hub)

    @contextmanager
    def _read(self, budget: object) -> Iterator[ReadTables]:
        if self.read_failure is not None:
            raise self.read_failure
        self.reads += 1
        yield self.machine_rig.tables

    def _beside(self, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        self.jobs.append((job, done))

    async def _confirm(self, timeout_s: float) -> None:
        self.confirmed.append(timeout_s)
        self.on_confirm()
        if self.confirm_failure is not None:
            raise self.confirm_failure

    def run_job(self) -> None:
        job, done = self.jobs.popleft()
        self.is_on_thread = True
        result = job()
        self.is_on_thread = False
        done(result)

    def settle(self) -> None:
        """Let the hub do all the work that it can do while no stream is read."""
        for _ in range(10_000):
            self.clock.advance(0.002)
            if self.jobs:
                self.run_job()
            elif not self.clock.soon and not self.hub._is_pass_scheduled:
                return
        raise AssertionError("the hub still has work after 10,000 steps")

    # -- changes of the state

    def applied(self) -> None:
        """Tell the hub that the machine has applied entries."""
        self.hub.applied(self.machine.new_changes if self.hands_out_changes else None)

    def write(self, *commands: Command) -> None:
        """Apply one batch."""
        self.machine_rig.write(*commands)
        self.applied()

    def put(self, key: bytes, value: bytes = b"v") -> int:
        """Put one key; return the revision."""
        self.write(put(1, key, value))
        return self.machine.revision

    def delete(self, key: bytes, range_end: bytes = b"") -> int:
        """Delete a key or a range; return the revision."""
        self.write(delete(1, key, range_end))
        return self.machine.revision

    def compact(self, revision: int) -> None:
        self.machine_rig.run(CompactTo(revision))
        self.applied()

    def sweep(self) -> None:
        """Delete the compacted history, as far as the hub no longer needs it."""
        while self.machine.sweep_pending and not self.hub.groups.needs_before(
            self.machine.compacted_revision
        ):
            with self.machine_rig.tables.write() as tables:
                self.machine.sweep(tables, 1_000)


def spec(
    watch_id: int,
    key: bytes,
    *,
    prefix: bool = False,
    end: bytes | None = b"",
    start: int = 0,
    prev_kv: bool = False,
    progress_notify: bool = False,
    no_put: bool = False,
    no_delete: bool = False,
) -> WatchSpec:
    """Return a watch of one key, of a prefix, or of all keys up to `end`."""
    if prefix:
        end = prefix_end(key)
    elif end == b"":
        end = key + b"\x00"
    return WatchSpec(watch_id, key, end, start, prev_kv, progress_notify, no_put, no_delete)


async def create(stream: Watches, wanted: WatchSpec) -> None:
    await stream.create(wanted, timeout_s=1.5)


async def created(stream: Watches, *wanted: WatchSpec) -> None:
    """Create watches, and read the news of their creation."""
    for each in wanted:
        await create(stream, each)
    news = poll(stream)
    assert news is not None
    assert [watch_id for watch_id, _ in news.created] == [each.watch_id for each in wanted]


def poll(stream: Watches) -> WatchNews | None:
    """Return the news that there are now, and count them as written. Return None if there are none."""
    reader = Reader(stream)
    try:
        return reader.read()
    finally:
        reader.stop()
        stream.written()


class Reader:
    """Waits for the news of a stream, over any number of steps of a test."""

    def __init__(self, stream: Watches) -> None:
        self._stream = stream
        self._next: Coroutine[Any, Any, WatchNews] | None = None

    def read(self) -> WatchNews | None:
        """Return the news that there are now. If there are none, return None and keep waiting."""
        if self._next is None:
            self._next = self._stream.next()
        elif not self._stream._wake.is_set():
            return None
        try:
            self._next.send(None)
        except StopIteration as done:
            self._next = None
            news: WatchNews = done.value
            return news
        return None

    def stop(self) -> None:
        if self._next is not None:
            self._next.close()
            self._next = None


def parts_of(news: WatchNews | None) -> dict[str, object]:
    """Return the parts of the news that are not empty."""
    assert news is not None
    parts: dict[str, list[object]] = {
        "created": list(news.created),
        "events": list(news.events),
        "progress": list(news.progress),
        "ended": list(news.ended),
    }
    head = {"revision": news.revision, "applied_index": news.applied_index}
    return head | {name: part for name, part in parts.items() if part}


def events_of(news: WatchNews | None) -> dict[int, list[tuple[int, bytes, bytes | None]]]:
    """Return the events of each watch as (revision, key, value). The value None means a deletion."""
    result: dict[int, list[tuple[int, bytes, bytes | None]]] = {}
    for watch_ids, events in [] if news is None else news.events:
        for watch_id in watch_ids:
            result.setdefault(watch_id, []).extend(as_tuple(event) for event in events)
    return result


def as_tuple(event: WatchEvent) -> tuple[int, bytes, bytes | None]:
    return event.kv.mod_revision, event.kv.key, None if event.is_delete else event.kv.value


def ends_of(news: WatchNews | None) -> list[tuple[int, str, int]]:
    """Return (watch id, name of the error, compacted revision)."""
    ended: list[WatchEnd] = [] if news is None else list(news.ended)
    return [(end.watch_id, type(end.error).__name__, end.compacted_revision) for end in ended]


def held_events(rig: WatchRig) -> list[Held]:
    return list({held for stream in rig.hub._streams for group in stream.pending for held in group.events})


def check_memory(rig: WatchRig) -> None:
    """Check that the counted bytes are those of the held events, and that they are within the limits."""
    limits = rig.hub.limits
    held = held_events(rig)
    handed = [stream.handed_bytes for stream in rig.hub._streams]
    assert rig.hub.memory.pending_bytes == sum(each.size_bytes for each in held) + sum(
        size for size in handed if size > limits.small_bytes
    )
    if len(held) > 1 and max(handed) <= limits.small_bytes:
        assert rig.hub.memory.pending_bytes <= limits.total_bytes
    for stream in rig.hub._streams:
        sizes = [each.size_bytes for group in stream.pending for each in group.events]
        assert stream.pending_bytes == sum(sizes) + stream.handed_bytes
        assert len(sizes) <= 1 or stream.pending_bytes <= limits.stream_bytes
    holders = Counter(
        held for stream in rig.hub._streams for group in stream.pending for held in group.events
    )
    assert all(each.holders == holders[each] for each in held)


def drain(rig: WatchRig, stream: Watches) -> dict[int, list[tuple[int, bytes, bytes | None]]]:
    """Read a stream until there are no more news."""
    got: dict[int, list[tuple[int, bytes, bytes | None]]] = {}
    reader = Reader(stream)
    while True:
        news = reader.read()
        if news is None:
            rig.settle()
            news = reader.read()
        if news is None:
            reader.stop()
            return got
        for watch_id, events in events_of(news).items():
            got.setdefault(watch_id, []).extend(events)


async def read_until(stream: Watches, watch_id: int, revision: int) -> list[int]:
    """Return the revisions that a watch receives, up to `revision`."""
    revisions: list[int] = []
    while not revisions or revisions[-1] < revision:
        revisions += [each for each, _, _ in events_of(await stream.next()).get(watch_id, [])]
    return revisions
