"""Lets other programs end a job's wait: by sending it a message, or by `wake`.

A job's *inbox* holds its unread messages. A *parked* job waits in the store, without a worker.

A running job's record must not change, because its revision is the worker's fencing token. So the sender only
compares the record, and the worker compares the inbox when it parks the job. In a race, one of the two always
notices the other.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple
from weakref import WeakValueDictionary

from msgspec.structs import replace

from raftstate.errors import FailedPreconditionError, NotFoundError
from raftstate.models.base.arguments import plain_name
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.records import now_ms
from raftstate.models.base.store import OneCommit, Row, Timeout
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.codec.note_bytes import apart
from raftstate.models.codec.shapes import PLAIN
from raftstate.models.queue.definition import Topic
from raftstate.models.queue.stored.adding import encode_data
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows, log
from raftstate.models.queue.stored.wait_keys import JobKeys, StepRow, below, check_name
from raftstate.models.queue.stored.wait_record import NEVER_MS, Sent, WaitRecord
from raftstate.protocol.operations import Put

_senders: WeakValueDictionary[object, asyncio.Lock] = WeakValueDictionary()


class Message(NamedTuple):
    """A message on its way to a job."""

    topic: str
    data: bytes
    id: str | None

    @classmethod
    def of(cls, topic: Topic | str, data: object, id: str | None) -> Message:
        """Return the message for the arguments of `AsyncJob.send`. Raises InvalidArgumentError."""
        name, shape = (topic.name, topic._shape) if isinstance(topic, Topic) else (plain_name(topic), PLAIN)
        check_name(name, "message", "topic")
        return cls(name, encode_data(data, shape), id)

    def once(self, keys: JobKeys) -> Change:
        """Return the change that records the message's id. It is refused if the job has that id already."""
        if self.id is None:
            return Change()
        key, sent = keys.message_id(self.id), replace(Sent.of(self.topic, self.data), sent_ms=now_ms())
        return Change((unmoved(key, None),), (Put(key, encode_row(sent)),))


def end_of(rows: JobRows, job: JobRecord, wait: WaitRecord, value: bytes | None) -> Change:
    """Return the change that stores the result of a parked job's wait; see `WaitRecord.value`."""
    key = rows.keys_of(job).named(StepRow.WAIT, wait.name)
    return Change((), (Put(key, encode_row(wait.ended(value)), owner=job.sealed_for),))


def prepare_delivery(
    rows: JobRows, job: JobRecord, count: Row | None, message: Message, *, via_inbox: bool = False
) -> Change:
    """Return the change that gives a job a message. `count`: the row that counts its messages.

    `via_inbox`: don't end a wait at once. Then the message counts as unread if no replay comes to that wait.
    """
    keys, (topic, data, _) = rows.keys_of(job), message
    wait = _waiting_for(job, topic)
    if wait is not None and via_inbox:
        woken = Put(keys.named(StepRow.WAIT, wait.name), encode_row(replace(wait, is_woken=True)))
        change = (
            rows.change(job, job.as_ready()) + put_in_inbox(keys, count, topic, data) + Change((), (woken,))
        )
    elif wait is not None:  # the inbox has no older message
        change = rows.change(job, job.as_ready()) + end_of(rows, job, wait, data)
    else:
        change = put_in_inbox(keys, count, topic, data)
        if any(each.topic is not None for each in job.waits) and job.due_ms > now_ms():
            # A deploy may have changed the topic, and only a replay can tell. The job stays listed till then.
            change += rows.change(job, replace(job, due_ms=now_ms()))
        else:
            change += Change((rows.unmoved(job),))
    return change


def put_in_inbox(keys: JobKeys, count: Row | None, topic: str, data: bytes) -> Change:
    """Return the change that adds a message to a job's inbox. `count`: the row that counts its messages."""
    number = 1 if count is None else decode_row(count.value, int, "the count of a job's messages") + 1
    puts = *_put_message(keys, topic, number, data), Put(keys.message_count, encode_row(number))
    return Change((unmoved(keys.message_count, count),), puts)


def _put_message(keys: JobKeys, topic: str, number: int, data: bytes) -> list[Put]:
    rows = zip((keys.message(topic, number), keys.message_notes(topic, number)), apart(data), strict=True)
    return [Put(key, value) for key, value in rows if value]


async def wake(rows: JobRows, job: JobRecord, timeout: Timeout) -> JobRecord | bool:
    """End a job's delay or its first timed wait.

    Return the job as it is then. True: it has moved, so read it again. False: there is nothing to end.
    """
    if job.timed_wait is not None:  # it is being replayed, and parks only if this row has not changed
        key = rows.keys_of(job).named(StepRow.WAIT, job.timed_wait)
        row = await rows.store.get(key, timeout=timeout)
        if row is None or (wait := decode_row(row.value, WaitRecord, "a wait")).ended_ms:
            return False
        change = Change((rows.unmoved(job), unmoved(key, row))) + end_of(rows, job, wait, None)
        return job if await rows.commit(change, timeout) else True
    first = min(job.waits, key=lambda each: each.until_ms, default=None)
    due_ms = job.due_ms if first is None else first.until_ms
    if job.status != "waiting" or not now_ms() < due_ms < NEVER_MS:
        return False
    ready = job.as_ready()
    extra = None if first is None else end_of(rows, job, first, None)
    return ready if await rows.move(job, ready, extra, timeout) else True


async def return_waking_message(rows: JobRows, job: JobRecord, timeout: Timeout) -> Change:
    """Return the change that puts a message back into the inbox, if the job it woke has not run yet."""
    keys = rows.keys_of(job)
    if job.status != "waiting":
        return Change()
    for name in job.resumes_after or ():
        row = await rows.store.get(keys.named(StepRow.WAIT, name), timeout=timeout)
        wait = None if row is None else decode_row(row.value, WaitRecord, "a wait")
        if row is not None and wait is not None and wait.topic is not None and (message := wait.noted_value):
            reopened = encode_row(replace(wait, ended_ms=0, value=None, notes=b""))
            puts = *_put_message(keys, wait.topic, 0, message), Put(row.key, reopened)
            return Change((), puts).owned_by(job.sealed_for)
    return Change()


async def warn_of_unread(rows: JobRows, job: JobRecord, timeout: Timeout = None) -> None:
    """Log the messages that a job has not read. Call this after its end, when no more can come."""
    span = below(rows.keys_of(job).messages)
    page = await rows.store.range(*span, limit=1, keys_only=True, timeout=timeout)
    if page.kvs:
        topic = rows.elements(page.kvs[0].key)[-2]
        message = "queue %r: job %.200r is %s, with messages that it has not read: %d, such as on %r"
        log.warning(message, rows.name, job.id, job.status, page.count, topic)


async def answer(rows: JobRows, job: JobRecord, wait: WaitRecord, data: bytes) -> bool:
    """Give a message to one wait of a parked job. Return False, and store nothing, if the job has moved."""
    return bool(await rows.commit(rows.change(job, job.as_ready()) + end_of(rows, job, wait, data)))


async def send(rows: JobRows, known: JobRecord, message: Message, timeout: Timeout) -> bool:
    """Store a message; see `AsyncJob.send`. `known`: the job as it was last read."""
    keys = rows.keys_of(known)
    once = message.once(keys)

    async def deliver(job: JobRecord, count: Row | None) -> bool:
        change = prepare_delivery(rows, job, count, message)
        return bool(await rows.commit((change + once).owned_by(job.sealed_for), timeout))

    async with sender_lock(rows, keys):
        if _waiting_for(known, message.topic) is not None and await deliver(known, None):
            return True
        while True:
            job, count, is_known = await read_state(rows, known, message, timeout)
            if job is None or job.has_expired:
                raise missing_error(rows, known)
            if is_known:
                return False
            require_under_way(rows, job)
            if await deliver(job, count):
                return True


def sender_lock(rows: JobRows, keys: JobKeys) -> asyncio.Lock:
    """Return the lock of a job's senders. Without it, all but one of a process's senders would try again."""
    return _senders.setdefault((asyncio.get_running_loop(), rows.store, keys.message_count), asyncio.Lock())


async def read_state(
    rows: JobRows, job: JobRecord, message: Message, timeout: Timeout
) -> tuple[JobRecord | None, Row | None, bool]:
    """Return a job as it is stored, the row that counts its messages, and whether it has a message's id."""
    keys = rows.keys_of(job)
    wanted = [keys.message_count] if message.id is None else [keys.message_count, keys.message_id(message.id)]
    stored, (count, *sent) = await asyncio.gather(
        rows.stored(job.id, timeout=timeout),
        asyncio.gather(*(rows.store.get(key, timeout=timeout) for key in wanted)),
    )
    return stored, count, any(row is not None for row in sent)


def require_under_way(rows: JobRows, job: JobRecord) -> None:
    """Raise FailedPreconditionError unless a job takes messages."""
    if not job.is_under_way:
        hint = "; retry it first" if job.status == "dead" else ""
        raise FailedPreconditionError(f"{rows.name_of(job.id)} is {job.status}, so it takes no message{hint}")


def missing_error(rows: JobRows, known: JobRecord) -> NotFoundError:
    """Return the error for a job that is not stored. `known`: the job as it was last seen."""
    store, why = rows.store, "was deleted, or has outlived `keep`"
    if isinstance(store, OneCommit) and store._may_be_pending(rows.key_of(known.id), known.revision):
        why = "is not there yet, or is gone again: it appears when the transaction of its connection= commits"
    return NotFoundError(f"{rows.name_of(known.id)} {why}", field="id")


def _waiting_for(job: JobRecord, topic: str) -> WaitRecord | None:
    return next((each for each in job.waits if each.topic == topic), None)
