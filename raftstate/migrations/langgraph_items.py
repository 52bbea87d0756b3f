"""Lists the items of LangGraph's store that 0.8.0 and earlier have put, and unlists those they have deleted.

A search checks its own list in the same way before it relies on it; see `models.maintenance.langgraph_lists`.
The check reads the keys of the items, and only the values of those that are newer than their list rows.
"""

from __future__ import annotations

from contextlib import suppress

from raftstate.errors import OutOfRangeError, PermissionDeniedError
from raftstate.models.base import records
from raftstate.models.base.change import commit_all
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.scan import PAGE_ROWS, read_keys, scan
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.tuples import prefix_range
from raftstate.models.maintenance import langgraph_lists as lists
from raftstate.models.maintenance.langgraph_items import KIND

_QUIET_MS = 86_400_000
"""A list counts as kept when no put has left it out for this long. Until then, more such puts are likely."""


async def migrate_items(store: Store, timeout: Timeout) -> None:
    """Make all lists fit the items, and delete the checks that no longer hold."""
    with suppress(PermissionDeniedError):  # a role for the other models; searches check their lists
        await check_list(store, (), timeout)
        await lists.delete_checks(store, lambda row: lists.valid_check(row) is None, timeout)


async def check_list(store: Store, namespace: lists.Namespace, timeout: Timeout) -> lists.Checked:
    """Make the lists fit the items in and below a namespace. The result is not stored."""
    while True:
        with suppress(OutOfRangeError):  # its revision was compacted
            return await _check(store, namespace, timeout)


async def _check(store: Store, namespace: lists.Namespace, timeout: Timeout) -> lists.Checked:
    began_ms = records.now_ms()
    items = prefix_range((KIND, *namespace))
    revision = (await read_keys(store, *items, 1, timeout)).revision
    listed: dict[bytes, dict[int, int]] = {}  # for each item, the times and revisions of its rows
    late_us = 0
    async for row in scan(store, *lists.list_span(namespace), revision=revision, timeout=timeout):
        entry = lists.listed_in(row)
        listed.setdefault(entry.key, {})[entry.time_us] = row.mod_revision
        if entry.is_late:
            late_us = max(late_us, entry.time_us)
    count = 0
    async for row in scan(store, *items, keys_only=True, revision=revision, timeout=timeout):
        count += 1
        revisions = [*listed.setdefault(row.key, {}).values()]
        if len(revisions) == 1 and revisions[0] >= row.mod_revision:
            del listed[row.key]

    async def repair(item: tuple[bytes, Row | None]) -> int:
        """Return the time of a put that has left the lists out; 0: there was none."""
        key, row = item
        is_done = await commit_all(store, lists.repairs(key, row, listed[key]), at_once=10, timeout=timeout)
        time_us = lists.item_time(row)
        if row is None or time_us in listed[key]:
            return 0
        return time_us if is_done and time_us is not None else began_ms * 1_000  # it may still be missing

    doubtful = [*listed]
    for start in range(0, len(doubtful), PAGE_ROWS):
        keys = doubtful[start : start + PAGE_ROWS]
        rows = await store.get_many(keys, revision=revision, timeout=timeout)
        late_us = max(late_us, *await gather_in_batches(repair, [*zip(keys, rows, strict=True)], PAGE_ROWS))
    return lists.Checked(began_ms, began_ms - late_us // 1_000 >= _QUIET_MS, count)
