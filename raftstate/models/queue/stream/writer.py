"""Writes the events of a running job to its stream.

After a wait, the job's function runs again from its start. This *replay* must not emit its events twice.

An event has no name, so a replay knows it by its kind and its data. Each one leaves a marker with their hash:

    (StepRow.EMITTED, time, token, n)

A run skips as many equal events as there are markers. So the order of its tasks does not matter.
"""

from __future__ import annotations

import asyncio
from collections import Counter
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


class _End:
    """A stream's length and lock. The writers in a process share them, so their commits don't conflict."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.length = 0


_ends: WeakValueDictionary[object, _End] = WeakValueDictionary()


class StreamWriter:
    """Adds the events of one run to its stream."""

    def __init__(self, run: JobRun) -> None:
        self._run = run
        self._stream: tuple[Stream, _End] | None = None
        self._markers: Counter[Marker] | None = None
        """The events of earlier runs that this one has not come to yet."""
        self._kinds: Counter[str] = Counter()
        self._loading = asyncio.Lock()
        self.attempts: Counter[str] = Counter()
        """How often each step has begun to stream."""

    async def emit(self, kind: str, data: bytes, *extra_puts: Put) -> bool:
        """Add an event, unless an earlier run has. Return whether it was added."""
        run = self._run
        with run.calling(), run.journal.pacer.busy(is_report=True):
            if not run.calls.steps.is_in_step():  # a step is not replayed
                marker = Marker(kind, blake2b(data, digest_size=16).digest())
                if await self._take_marker(marker):
                    await run.let_loop_turn()
                    return False
                key = run.claim.keys.of_run(
                    StepRow.EMITTED, now_ms(), run.claim.token, next(run.claim.numbers)
                )
                extra_puts += (Put(key, msgspec.msgpack.encode(marker)),)
            await self.write(kind, data, None, *extra_puts)
            return True

    async def _take_marker(self, marker: Marker) -> bool:
        run, kind = self._run, marker.kind
        async with self._loading:
            if self._markers is None:
                rows = scan(run.claim.rows.store, *below(run.claim.keys.of_run(StepRow.EMITTED)))
                found = [decode_row(row.value, Marker, "the marker of an event") async for row in rows]
                self._markers, self._kinds = Counter(found), Counter(each.kind for each in found)
        # Data such as a timestamp may differ between runs. A replay has no new events, so match by kind.
        is_known = self._markers[marker] > 0 or (run.calls.replay.is_on and self._kinds[kind] > 0)
        if is_known:
            self._markers[marker] -= 1
            self._kinds[kind] -= 1
        return is_known

    async def write(self, kind: str, data: bytes, step: str | None = None, *extra_puts: Put) -> None:
        """Add an event. `step`: the call that it belongs to. `extra_puts`: rows for the same commit."""
        run = self._run
        # Another store repeats the tokens, so the time is part of this.
        writer = run.claim.token, next(run.claim.numbers), run.claim.record.started_ms
        while True:
            stream, end = self._stream or await self._find_stream()
            event = stream.event(kind, data, step, writer)
            async with end.lock:
                length = end.length
                if await run.claim.commit(stream.append(length, event) + Change((), extra_puts)):
                    end.length += 1
                    return
                row = await run.claim.rows.store.get(stream.key_of(length + 1))
                end.length = await stream.length(run.claim.rows)
                if row is not None:  # an export may have read the length before the last events
                    end.length = max(end.length, length + 1)
            if row is not None and row.value == event:  # only the answer was lost
                return
            if row is None:  # the ancestor that holds the stream may be gone
                self._stream = None

    async def _find_stream(self) -> tuple[Stream, _End]:
        stream = await stream_of(self._run.claim.rows, self._run.claim.record)
        key = asyncio.get_running_loop(), self._run.claim.rows.store.outside, stream.key
        self._stream = stream, _ends.setdefault(key, _End())
        return self._stream
