"""Returns the messages of `send_or_add` to the inbox when a retry drops the waits that have taken them.

Their ids stay taken, so their senders can't bring them again. They come before the unread ones of their
topic, in their old order.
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
from raftstate.models.queue.timeline.history import Call


async def numbers_for(
    rows: JobRows, job: JobRecord, calls: list[Call], timeout: Timeout
) -> dict[Element, int]:
    """Return the numbers of the messages that go back, by `Call.part`. `calls`: the latest first."""
    keys = rows.keys_of(job)
    taken = {
        call.part: call.wait
        for call in calls
        if call.wait and call.wait.value is not None and not all(it.entry.dropped_by for it in call.written)
    }
    numbers: dict[Element, int] = {}
    used = {wait.number for wait in taken.values()}
    lowest: dict[str, int] = {}
    for topic in {wait.topic for wait in taken.values() if wait.topic is not None}:
        if await rows.store.get(keys.next_data(topic), timeout=timeout) is not None:
            last = inbox.last_number(await rows.store.get(keys.message_count, timeout=timeout))
            listed = scan(rows.store, *below(keys.message(topic)), keys_only=True, timeout=timeout)
            unread = [inbox.number_of(row) async for row in listed]
            used.update(unread)
            lowest[topic] = min(unread, default=last + 1)
    for part, wait in taken.items():
        if wait.topic is not None and wait.topic in lowest:
            # Earlier releases did not note the number, so take the highest free one that keeps the order.
            free = (each for each in count(lowest[wait.topic] - 1, -1) if each not in used)
            numbers[part] = number = wait.number or next(free)
            used.add(number)
            lowest[wait.topic] = min(lowest[wait.topic], number)
    return numbers
