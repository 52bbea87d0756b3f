"""Chooses where the messages of `send_or_add` go in the inbox, when a retry drops the waits that took them.

The ids of these messages stay taken, so their senders can't send them again. The retry must put them back. An
inbox is ordered by message number, so they get numbers before the unread messages of their topic, in their
old order.
"""

from __future__ import annotations

from itertools import count

from raftstate.models.base.scan import scan
from raftstate.models.base.store import Timeout
from raftstate.models.base.tuples import Element
from raftstate.models.queue import inbox
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import below
from raftstate.models.queue.stored.wait_record import WaitRecord
from raftstate.models.queue.timeline.history import Call


async def numbers_for(
    rows: JobRows, job: JobRecord, calls: list[Call], timeout: Timeout
) -> dict[Element, int]:
    """Return the numbers of the messages that go back, by `Call.part`. `calls`: the latest first."""
    keys = rows.keys_of(job)
    waits = _find_answered_waits(calls)
    used = {wait.number for wait in waits.values()}

    lowest: dict[str, int] = {}  # for each topic of `send_or_add`: the number of its first unread message
    for topic in {wait.topic for wait in waits.values() if wait.topic is not None}:
        if await rows.store.get(keys.next_data(topic), timeout=timeout) is None:
            continue  # `send_or_add` has not used this topic
        last = inbox.last_number(await rows.store.get(keys.message_count, timeout=timeout))
        listed = scan(rows.store, *below(keys.message(topic)), keys_only=True, timeout=timeout)
        unread = [inbox.number_of(row) async for row in listed]
        used.update(unread)
        lowest[topic] = min(unread, default=last + 1)

    numbers: dict[Element, int] = {}
    for part, wait in waits.items():
        if wait.topic is None or wait.topic not in lowest:
            continue
        # Earlier releases did not note the number, so take the highest free one that keeps the order.
        free = (each for each in count(lowest[wait.topic] - 1, -1) if each not in used)
        number = wait.number or next(free)
        numbers[part] = number
        used.add(number)
        lowest[wait.topic] = min(lowest[wait.topic], number)
    return numbers


def _find_answered_waits(calls: list[Call]) -> dict[Element, WaitRecord]:
    """Return the waits that have a result, by `Call.part`. Leave out those that were dropped before."""
    waits = {}
    for call in calls:
        if call.wait is None or call.wait.value is None:
            continue
        if not all(written.entry.dropped_by for written in call.written):
            waits[call.part] = call.wait
    return waits
