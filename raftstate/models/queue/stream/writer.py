"""Writes the events of a running job to its stream, each of them once. `rows` has the stream's layout.

Two things could write an event twice.

**The function runs again.** After a wait or a failure, a new run starts the job's function from the top, and
it emits its earlier events again. Steps are recognized by their names, but events have none. So each event is
stored together with a *marker*, which holds its kind and the hash of its data:

    (StepRow.EMITTED, time, token, n)     a `Marker`

A run skips one event for each marker that matches it. It only counts markers, so its tasks may emit in any
order. Events within a step get no marker, because a finished step doesn't run again.

**The reply to a commit is lost.** An append names the length that it expects the stream to have, so the
repeated request is refused. But so is an append that has lost a race with another job of the same tree. To
tell the two apart, each event carries a unique *write id*, and the writer reads the event in its place.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from enum import Enum, auto
from hashlib import blake2b
from typing import NamedTuple
from weakref import WeakValueDictionary

import msgspec

from raftstate.models.base.change import Change
from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import scan
from raftstate.models.codec.codec import decode_row
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stream.rows import Stream, stream_of
from raftstate.protocol.operations import Put


class Marker(NamedTuple):
    """The kind of an event, and the hash of its data."""

    kind: str
    digest: bytes


class _UnmatchedMarkers:
    """The markers of earlier runs that no event of this run has matched yet."""

    def __init__(self, markers: list[Marker]) -> None:
        self._by_marker = Counter(markers)
        self._by_kind = Counter(marker.kind for marker in markers)

    def take(self, marker: Marker, *, is_replaying: bool) -> bool:
        """Use up the marker for an event, and return True. Return False if the event is new.

        `is_replaying`: the run has not yet got further than earlier ones. It then has no new events, so a
        marker of the same kind is enough. Data such as a timestamp may differ between runs.
        """
        has_same_data = self._by_marker[marker] > 0
        has_same_kind = self._by_kind[marker.kind] > 0
        if has_same_data or (is_replaying and has_same_kind):
            self._by_marker[marker] -= 1
            self._by_kind[marker.kind] -= 1
            return True
        return False


class _Tail:
    """The end of a stream. Its writers in one event loop share this, so that their commits don't conflict."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.length = 0
        """The last known length. If it is wrong, the next append is refused, and corrects it."""


_tails: WeakValueDictionary[object, _Tail] = WeakValueDictionary()
"""By event loop, store and stream. An entry goes away with its last writer."""


class _Target(NamedTuple):
    """Where a run's events go."""

    stream: Stream
    tail: _Tail


class _Append(Enum):
    """How an attempt to append an event has ended."""

    STORED = auto()
    PLACE_TAKEN = auto()
    """Another event has that number. Try again at the new end."""
    REFUSED = auto()
    """The place is free. `keep_rounds` has deleted that event, or the ancestor that holds the stream is gone.
    Find the stream again.
    """


class StreamWriter:
    """Adds the events of one run to its stream."""

    def __init__(self, run: JobRun) -> None:
        self._run = run
        self._target: _Target | None = None
        """None: the run has written no event yet."""
        self._markers: _UnmatchedMarkers | None = None
        """None: they are not read yet."""
        self._reading_markers = asyncio.Lock()
        self.attempts: Counter[str] = Counter()
        """How often each step has begun to stream; see `tokens`."""

    async def emit(self, kind: str, data: bytes, *extra_puts: Put) -> bool:
        """Add an event, unless an earlier run has. Return whether it was added."""
        run = self._run
        with run.calling(), run.journal.pacer.busy(is_report=True):
            if not run.calls.steps.is_in_step():
                marker = Marker(kind, blake2b(data, digest_size=16).digest())
                markers = await self._load_markers()
                if markers.take(marker, is_replaying=run.calls.replay.is_on):
                    await run.let_loop_turn()
                    return False
                extra_puts += (self._build_marker_row(marker),)
            await self.write(kind, data, None, *extra_puts)
            return True

    async def write(self, kind: str, data: bytes, step: str | None = None, *extra_puts: Put) -> None:
        """Add an event, without a look at the markers.

        `step`: the call that it belongs to. `extra_puts`: rows for the same commit.
        """
        claim = self._run.claim
        # A job that was moved to another store may get the same token again, so the time is part of the id.
        write_id = claim.token, next(claim.numbers), claim.record.started_ms
        if self._target is None:
            self._target = await self._find_target()
        while True:
            event = self._target.stream.event(kind, data, step, write_id)
            outcome = await self._try_append(self._target, event, extra_puts)
            if outcome is _Append.STORED:
                return
            if outcome is _Append.REFUSED:
                # Keep the old target meanwhile, or its tail would be freed, with the length just read.
                self._target = await self._find_target()

    async def _try_append(self, target: _Target, event: bytes, extra_puts: tuple[Put, ...]) -> _Append:
        """Commit an event at the last known end of the stream. If that is refused, find out why."""
        claim = self._run.claim
        stream, tail = target
        async with tail.lock:
            length = tail.length
            if await claim.commit(stream.append(length, event) + Change((), extra_puts)):
                tail.length += 1
                return _Append.STORED

            occupant = await claim.rows.store.get(stream.key_of(length + 1))
            tail.length = await stream.length(claim.rows)
            if occupant is None:
                return _Append.REFUSED
            # After an import, the stored length may be too low: the export read it before the last events.
            tail.length = max(tail.length, length + 1)
            if occupant.value == event:  # the commit was applied, and only its reply was lost
                return _Append.STORED
            return _Append.PLACE_TAKEN

    async def _find_target(self) -> _Target:
        claim = self._run.claim
        stream = await stream_of(claim.rows, claim.record)
        key = asyncio.get_running_loop(), claim.rows.store.outside, stream.key
        return _Target(stream, _tails.setdefault(key, _Tail()))

    async def _load_markers(self) -> _UnmatchedMarkers:
        """Return the markers of earlier runs. Only the first call reads them from the store."""
        claim = self._run.claim
        async with self._reading_markers:
            if self._markers is None:
                rows = scan(claim.rows.store, *below(claim.keys.of_run(StepRow.EMITTED)))
                markers = [decode_row(row.value, Marker, "the marker of an event") async for row in rows]
                self._markers = _UnmatchedMarkers(markers)
            return self._markers

    def _build_marker_row(self, marker: Marker) -> Put:
        claim = self._run.claim
        key = claim.keys.of_run(StepRow.EMITTED, now_ms(), claim.token, next(claim.numbers))
        return Put(key, msgspec.msgpack.encode(marker))
