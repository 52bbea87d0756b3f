"""Reads the stream of a job; see `AsyncJob.events` and `base.follow`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import cast

from raftstate.models.base.follow import (
    AsyncFollower,
    FoundUpdate,
    News,
    Update,
    checksum_of,
    numbers_in,
    position_of,
)
from raftstate.models.base.log.follow import PAGE
from raftstate.models.base.scan import scan_pages
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import unpack
from raftstate.models.codec import codec
from raftstate.models.queue.follow import state_checksum, status_of
from raftstate.models.queue.stored.record import ENDED
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stream.rows import EventRow, Stream, stream_of

_POLL_S = 0.2
"""How often the reader of a child's stream polls. Its events are in the rows of a job that it does not
watch.
"""


class StreamEvent(Update, frozen=True):
    """An event of a job's stream; see `AsyncJob.events`.

    Attributes:
        id: the position behind this event. Pass it as `after=` to go on from there, also in another process.
        kind: what has happened.
        data: what `emit` was given, the text of a "token", or the value of a "progress". A "question" has
            `name`, `topic` and `question`. "answered" ends that wait, and has `name` and `timed_out`.
            "retried" has `from_step`. "end" has `status`, `tries`, `error` and `result`. "reset" and
            "trimmed" have none. Nor has "deleted", which says that the job was deleted or replaced, or has
            expired.
        source: the names of the children that lead to its job, and for tokens then the step's, joined by
            "/". It is empty for the job's own events, and "plan/answer" for the step "answer" of the child
            "plan".
    """

    source: str = ""


def events(rows: JobRows, id: str, after: str | None) -> AsyncFollower[StreamEvent]:
    """Return an iterator over the events of a job's stream.

    A position has the time at which the stream's job was added, the number of the last event, a checksum of
    the job's end, once the reader has got that, and a checksum of the last event. The short form has
    the end's revision instead of the two.
    """

    async def read_news(position: str, revision: int) -> News:
        created_ms, number, end, seen = numbers_in(position, 4)
        # The job is read first, so all events before its end are in the rows that are read next.
        if (job := await rows.get(id)) is None:
            return News([FoundUpdate("0", "deleted", make=StreamEvent)], is_over=True)
        stream = await stream_of(rows, job)
        # A restore may have taken the stream back, and it may have grown again since.
        last = await rows.store.get(stream.key_of(number)) if number else None
        if last is None:
            is_ahead = number > 0 and number >= await stream.length(rows)
        else:
            is_ahead = seen not in (0, checksum_of(last.value))
        if is_ahead or created_ms not in (0, stream.top.created_ms):
            return News([FoundUpdate("0", "deleted", make=StreamEvent)], more=True)

        def id_of(end: int) -> str:
            return f"{stream.top.created_ms}-{number}-{end}-{seen}".removesuffix("-0")

        found: list[FoundUpdate] = []
        previous = number
        async for row, event in _events_after(rows, stream, number):
            this = cast(int, unpack(row.key)[-1])
            if 0 < previous < this - 1:
                number = this - 1
                seen = 0
                found.append(FoundUpdate(id_of(end), "trimmed", make=StreamEvent))
            previous = this
            if event.jobs[: len(stream.jobs)] != stream.jobs:  # it is of a job above or beside this one
                continue
            number = this
            # An event with a short `writer` has an id without a checksum, which readers may have kept.
            seen = checksum_of(row.value) if event.writer[2:] else 0
            make = partial(StreamEvent, source="/".join(event.calls[len(stream.calls) :]))
            load = partial(codec.decode, bytes(event.data))
            found.append(FoundUpdate(id_of(end), event.kind, load, make))
            if len(found) >= PAGE:
                return News(found, more=True)
        if job.status not in ENDED:
            return News(found, again_s=_POLL_S if stream.jobs else None)
        if end not in (state_checksum(job), job.revision):
            found.append(FoundUpdate(id_of(state_checksum(job)), "end", partial(status_of, job), StreamEvent))
        return News(found, is_over=True)

    position = position_of(after or None, partial(numbers_in, count=4))
    prefixes = [rows.key_of(id), rows.key_in(id, "stream")]
    return AsyncFollower(rows.store, prefixes, read_news, position, "stream")


async def _events_after(rows: JobRows, stream: Stream, after: int) -> AsyncIterator[tuple[Row, EventRow]]:
    async for page in scan_pages(rows.store, stream.key_of(after + 1), stream.key + b"\xff", PAGE):
        for row in page:
            yield row, codec.decode_row(row.value, EventRow, "an event of a job")
