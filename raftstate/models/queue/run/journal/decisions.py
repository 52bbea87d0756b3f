"""The decisions of the `journal` and its `writer`, as pure functions."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Literal, NamedTuple, Protocol

from raftstate.models.base.change import Change
from raftstate.models.queue.run.journal.order import OWN, Entry
from raftstate.models.queue.run.journal.record import Record
from raftstate.protocol.operations import Delete, Put

OUTCOMES_MAX = 20
"""The most outcomes in one commit. etcd allows 126 operations."""
OUTCOME_BYTES_MAX = 500_000
"""The most bytes in the outcomes of one commit. etcd allows 1.5 MB."""


class OpenCall(Protocol):
    """What a decision may know of a call; see `Call`."""

    key: str
    is_own: bool
    waits: bool
    must_be_listed: bool


class Absence(NamedTuple):
    """What a replay knows about the listed calls that it has not made.

    `is_certain`: they won't come, so there is no point in waiting. `is_expected`: unchanged code may leave
    them out, so the code is not blamed.
    """

    is_certain: bool
    is_expected: bool


def judge_absence(
    record: Record, entry: Entry, open_calls: Collection[OpenCall], new: Collection[str], is_inner: bool
) -> Absence:
    """Judge the missing calls of the next entry.

    Args:
        record: the run's position.
        entry: that entry.
        open_calls: the calls that are not over.
        new: the keys of those that have no stored outcome, and have not begun.
        is_inner: whether the calls are within a step, whose attempts may differ.
    """
    # An earlier run has cancelled these calls. This one may do so later, or never.
    uncut = {call.key for call in open_calls if call.key in record.cut}
    is_blocked = any(call.is_own and call.key not in uncut for call in open_calls)
    is_certain = is_blocked and any(entry.calls[key] == OWN for key in record.missing(entry))
    # A step that is to run again may have fed the missing call, as through a queue.
    is_fed = any(each.key in new for each in record.rest) and record.listed.issuperset(new)
    return Absence(is_certain, record.has_gap or is_fed or bool(uncut) or is_inner)


Early = Literal["stay", "stay and park", "overtake", "remove"]


def judge_early(
    others: Collection[OpenCall], is_race: bool, misses_own_call: bool, is_overdue: bool
) -> Early:
    """Decide what becomes of the first early call, which waits for missing calls of the `former` order.

    "stay": it keeps waiting. "stay and park": it keeps waiting, and the job may park meanwhile. "overtake":
    it goes on, although the missing calls may still come. "remove": it goes on, and the missing calls count
    as removed by the deploy.

    Args:
        others: the open calls that are not early. The missing calls may come after them.
        is_race: the function awaits the first of several tasks.
        misses_own_call: in the recorded run, the function's own task made one of the missing calls. So the
            race had been decided by then.
        is_overdue: new steps have held the early call up for long.
    """
    if not others:
        return "remove"
    if not all(each.waits for each in others):
        return "overtake" if is_overdue and not is_race else "stay"
    # Nothing should wait behind an unrelated wait. But a loser must not win because the winner has a new one.
    return "stay and park" if is_race and misses_own_call else "overtake"


def must_save_order(record: Record, new: Collection[OpenCall], is_shared: bool, is_stored: bool) -> bool:
    """Return whether a run after a crash would need the order that has led to some new calls.

    `is_shared`: several tasks make calls. `is_stored`: the store has a part of the order already.
    """
    if record.order.unsaved and (is_shared or (not is_stored and any(call.waits for call in new))):
        return True
    # A replay must reach all waits first, or a sibling could overtake the one that woke the job.
    return any(it.key in record.unlisted for it in new if it.must_be_listed or (is_shared and it.waits))


def batch_length(changes: Iterable[Change]) -> int:
    """Return how many of these outcomes share the next commit. The end of a wait goes alone."""
    count = 0
    size = 0
    for change in changes:
        size += size_of(change)
        if count and (change.compares or size > OUTCOME_BYTES_MAX):
            break
        count += 1
        if change.compares or count == OUTCOMES_MAX:
            break
    return count


def size_of(change: Change | Put | Delete) -> int:
    """Return the bytes of the values that a change writes."""
    if isinstance(change, Change):
        return sum(map(size_of, change.operations))
    return len(change.value) if isinstance(change, Put) else 0
