"""Deletes the rows that a loop no longer keeps. Each round does this at its first call.

The rows may be too many for the commit of `again`. If the worker dies halfway, the next run goes on.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftstate.models.base.change import Change, batches
from raftstate.models.base.records import earlier_ms, later_ms, now_ms
from raftstate.models.base.scan import DELETED_KEYS_MAX, PAGE_ROWS, read_keys, scan
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.stored.rounds import end_of_round, trimmed_lines
from raftstate.models.queue.stored.wait_keys import below
from raftstate.models.queue.stored.wait_record import sent_in
from raftstate.protocol.operations import Delete, Put

_ID_CHECKS = 4
"""How often the message ids are read within the time that they are kept. Each round would be too often."""


async def prune(claim: JobClaim) -> None:
    """Delete the earlier rounds and the message ids that the job's rules don't keep."""
    job = claim.record
    rules = claim.rules
    first_kept = job.generation - (rules.keep_rounds or 0)
    if first_kept > 0:
        # The newest of the old rounds says where its events and lines end, so its rows go last.
        end = None if rules.keep_rounds is None else await end_of_round(claim.rows, job, first_kept - 1)
        if end is not None:
            await _delete_events(claim, end.events)
            await _delete_lines(claim, end.lines)
        for span in claim.rows.keys_of(replace(job, generation=first_kept)).earlier:
            await _delete(claim, *span)
    if rules.keep_ids_s is not None:
        await _delete_message_ids(claim, int(rules.keep_ids_s * 1_000))


async def _delete(claim: JobClaim, start: bytes, end: bytes) -> None:
    while rows := (await read_keys(claim.rows.store, start, end, DELETED_KEYS_MAX)).kvs:
        await claim.write(Delete(start, range_end=rows[-1].key + b"\x00"))


async def _delete_events(claim: JobClaim, last: int) -> None:
    """Delete the events up to a number. The newest of the stream stays, because writers compare it."""
    rows = claim.rows
    id = claim.record.id
    end = min(last + 1, await rows.stream_length(id)) if last else 0
    if end > 1:
        await _delete(claim, rows.key_in(id, "stream", 1), rows.key_in(id, "stream", end))


async def _delete_lines(claim: JobClaim, count: int) -> None:
    """Delete the first lines that the job has written. An import gives them new keys, so they are counted."""
    rows = claim.rows
    id = claim.record.id
    start, end = below(rows.key_in(id, "log"))
    trimmed = await trimmed_lines(rows, id) if count else 0
    while trimmed < count:
        lines = (await read_keys(rows.store, start, end, min(count - trimmed, DELETED_KEYS_MAX))).kvs
        if not lines:
            return
        trimmed += len(lines)
        delete = Delete(start, range_end=lines[-1].key + b"\x00")
        await claim.write(delete, Put(rows.key_in(id, "log trimmed"), encode_row(trimmed)))


async def _delete_message_ids(claim: JobClaim, keep_ms: int) -> None:
    store = claim.rows.store
    now = now_ms()
    checked = await store.get(claim.keys.message_ids_checked)
    if checked is not None and 0 <= now - decode_row(checked.value, int, "a time") < keep_ms // _ID_CHECKS:
        return
    operations: list[Put | Delete] = []
    async for row in scan(store, *below(claim.keys.message_ids)):
        sent = sent_in(row)
        if not sent.sent_ms:  # it is stored without a time, so its age counts from now
            operations.append(Put(row.key, encode_row(replace(sent, sent_ms=later_ms(store)))))
        elif sent.sent_ms + keep_ms <= earlier_ms(store):
            operations.append(Delete(row.key))
    operations.append(Put(claim.keys.message_ids_checked, encode_row(now)))
    for batch in batches(operations, PAGE_ROWS, 1, lambda _: 0):
        await claim.commit(Change((), tuple(batch)))
