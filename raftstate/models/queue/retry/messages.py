"""Handles a job's messages when `retry(from_step=)` drops a `receive`, which must then wait for a new one.

The unread messages of its topic are dropped, because they answer the old question, too. Their ids become free
again, as do the ids of the messages that it had taken. Otherwise the second answer would be ignored as a
duplicate.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import cast

import msgspec

from raftstate.models.base.change import Change
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import unpack
from raftstate.models.codec.codec import decode_row
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import below
from raftstate.models.queue.stored.wait_record import Sent, WaitRecord
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.protocol.operations import Delete, Put


async def unread_messages(
    rows: JobRows, job: JobRecord, topics: Collection[str], timeout: float | None
) -> list[tuple[str, Row]]:
    """Return the messages of some topics that a job has not read, each with its topic."""
    keys = rows.keys_of(job)
    return [
        (topic, row)
        for topic in sorted(topics)
        async for row in scan(rows.store, *below(keys.message(topic)), timeout=timeout)
    ]


async def drop_messages(
    rows: JobRows,
    job: JobRecord,
    topics: Collection[str],
    kept: Iterable[WaitRecord],
    number: int,
    timeout: float | None,
) -> list[Change]:
    """Return the changes that move unread messages to the timeline, and free ids.

    Args:
        rows: the job's queue.
        job: the job.
        topics: the topics of the dropped waits.
        kept: the other waits. The ids of their messages stay taken.
        number: the number of the retry.
        timeout: seconds for each request to the store.
    """
    if not topics:
        return []
    keys, changes = rows.keys_of(job), []
    for topic, row in await unread_messages(rows, job, topics, timeout):
        entry = TimelineRow("message", topic, dropped_by=number, dropped_row=row.value)
        key = keys.of_run("timeline", job.ended_ms, 0, cast(int, unpack(row.key)[-1]))
        changes.append(Change((), (Put(key, msgspec.msgpack.encode(entry)), Delete(row.key))))
    taken = Counter(Sent.of(wait.topic, wait.value) for wait in kept if wait.topic and wait.value is not None)
    ids = [row async for row in scan(rows.store, *below(keys.message_ids), timeout=timeout)]
    for row in sorted(ids, key=lambda row: row.create_revision):
        # An earlier release did not note the message. A lost answer is worse than one that comes twice.
        sent = decode_row(row.value, Sent, "the id of a message") if row.value else None
        if sent is not None and taken[sent]:
            taken[sent] -= 1
        elif sent is None or sent.topic in topics:
            changes.append(Change((), (Delete(row.key),)))
    return changes
