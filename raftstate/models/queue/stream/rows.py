"""The rows of a job's stream. All keys begin with ("queue", name, "of", id).

    ("stream",)            the number of the last event
    ("stream", number)     an event

A tree of jobs has one stream, in the rows of its top job. So a reader's position is one number, and events
expire with that job. Writers compare the end of the stream, so events are numbered in the order of commits.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

import msgspec

from raftstate.errors import PermissionDeniedError
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.store import Timeout
from raftstate.models.base.tuples import pack, unpack
from raftstate.models.queue.stored.parents import link_in
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Put

_DEPTH_MAX = 20
"""Each event names all jobs on its way up, so a long chain of children needs a limit."""


class EventRow(msgspec.Struct, frozen=True, omit_defaults=True):
    """An event.

    `jobs`: the ids of the children from the top job down to its writer. `calls`: the names under which they
    were started, and then that of a step. `writer`: identifies the write, so that a repeated commit can see
    that it was applied before.
    """

    kind: str
    data: msgspec.Raw
    jobs: tuple[str, ...] = ()
    calls: tuple[str, ...] = ()
    writer: tuple[int, ...] = ()


class Stream(NamedTuple):
    """The stream that has a job's events.

    `key`: the key of its length, and the prefix of its events. `top`: the job that has the rows. `jobs`,
    `calls`: see `EventRow`. `is_linked`: holds while the top job has this one below it. So no event outlasts
    that job's deletion.
    """

    key: bytes
    top: JobRecord
    jobs: tuple[str, ...] = ()
    calls: tuple[str, ...] = ()
    is_linked: Change = Change()

    def key_of(self, number: int) -> bytes:
        """Return the key of an event."""
        return self.key + pack((number,))

    async def length(self, rows: JobRows, timeout: Timeout = None) -> int:
        """Return the number of the last event. `rows`: any queue of the store."""
        return await rows.of_queue(unpack(self.key)[1]).stream_length(self.top.id, timeout)

    def append(self, length: int, event: bytes) -> Change:
        """Return the change that adds an event. It is refused unless the stream has this length."""
        key = self.key_of(length + 1)
        # The first events may have been deleted, so a missing one doesn't show that the stream is empty.
        has_length = where(self.key_of(length)).exists() if length else where(self.key).missing()
        puts = Put(key, event), Put(self.key, msgspec.msgpack.encode(length + 1))
        change = Change((unmoved(key, None), has_length), puts)
        return self.is_linked + change.owned_by(self.top.sealed_for)

    def event(self, kind: str, data: bytes, step: str | None = None, writer: tuple[int, ...] = ()) -> bytes:
        """Return the row of an event of the job. `data`: encoded."""
        calls = self.calls if step is None else (*self.calls, step)
        return msgspec.msgpack.encode(EventRow(kind, msgspec.Raw(data), self.jobs, calls, writer))


async def stream_of(rows: JobRows, job: JobRecord, timeout: Timeout = None) -> Stream:
    """Return the stream of the highest job that still has this one below it."""
    stream = Stream(rows.key_in(job.id, "stream"), job)
    with suppress(PermissionDeniedError):  # this user has no right to the queues further up
        while (parent := stream.top.parent) is not None and len(stream.jobs) < _DEPTH_MAX:
            rows = rows.of_queue(parent.queue)
            key = rows.keys_of(parent).named(StepRow.CHILD, parent.name)
            link = await rows.store.get(key, timeout=timeout)
            above = await rows.get(parent.id, timeout=timeout)
            if above is None or above.generation != parent.generation:
                break
            if link is None or link_in(link).id != stream.top.id:
                break
            path = (stream.top.id, *stream.jobs), (parent.name, *stream.calls)
            stream = Stream(rows.key_in(above.id, "stream"), above, *path, Change((unmoved(key, link),)))
    return stream
