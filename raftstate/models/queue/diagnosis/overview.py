"""Builds the short timeline that the web UI shows for a job. All children of a `map` count as one event."""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from contextlib import suppress
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from raftstate.errors import DataLossError
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row
from raftstate.models.codec.codec import decode_row
from raftstate.models.queue.stored.parents import outcome_in
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.timeline.events import JobEvent, TimelineRow, event_in, tries_of, unread_of

_ITEM = re.compile(r"(.+)\[\d+\]", re.DOTALL)
_UNFOLDED_MAX = 10
_EXAMPLES = 3
_OUTCOMES_AT_ONCE = 200
_OUTCOME_BYTES_MAX = 8 << 20


class Items(msgspec.Struct, frozen=True):
    """The children of a `map`, which have names like "name[0]".

    `open`: how many have not ended. `failed`: how many were found to have ended without a result; they are
    looked for only after the job has failed.
    """

    queue: str
    count: int
    open: int
    failed: int


class Overview(NamedTuple):
    """A job's short timeline.

    `maps`: the children of each large `map`, by the id of its summary event. `left_out`: how many earlier
    events were omitted.
    """

    events: list[JobEvent]
    maps: dict[str, Items]
    left_out: int


def map_of(name: str) -> str | None:
    """Return the name of the `map` that would give a child this name; None: there is none."""
    item = _ITEM.fullmatch(name)
    return None if item is None else item[1]


async def overview(rows: JobRows, job: JobRecord, count: int) -> Overview:
    """Return a job's last `count` events, with all its tries and unread messages.

    A large `map` is one event, followed by a few of its children that have failed or not ended.
    """
    entries = [row async for row in scan(rows.store, *below(rows.keys_of(job).of_run("timeline")))]
    maps = _maps_in(entries)
    hidden = {row.key for items in maps for row, _ in items[1:]}
    listed = [row for row in entries if row.key not in hidden]
    events = await asyncio.gather(*(event_in(rows, job, row, None) for row in listed[-count:]))
    by_first = {items[0][0].key: items for items in maps}
    outcomes = await _outcomes(rows, job) if maps else {}
    found = Overview(await tries_of(rows, job), {}, len(listed) - len(events))
    for row, event in zip(listed[-count:], events, strict=True):
        if row.key in by_first:
            await _add_map(found, rows, job, event, by_first[row.key], outcomes)
        else:
            found.events.append(event)
    found.events.extend(await unread_of(rows, job, count))
    return found


def _maps_in(entries: list[Row]) -> list[list[tuple[Row, TimelineRow]]]:
    """Return the entries of each large `map`."""
    found: dict[tuple[str, int], list[tuple[Row, TimelineRow]]] = defaultdict(list)
    for row in entries:
        with suppress(DataLossError):  # its event says so
            entry = decode_row(row.value, TimelineRow, "an entry of a job's timeline")
            if entry.child is not None and (name := map_of(entry.name)) is not None:
                found[name, entry.dropped_by].append((row, entry))
    return [items for items in found.values() if len(items) > _UNFOLDED_MAX]


async def _outcomes(rows: JobRows, job: JobRecord) -> dict[bytes, bool]:
    """Return the keys of the children's outcomes, and whether each is known to be a failure."""
    start, end = below(rows.keys_of(job).of_run(StepRow.CHILD_OUTCOME))
    found = {row.key: False async for row in scan(rows.store, start, end, keys_only=True)}
    bytes_left = 0 if job.failure is None else _OUTCOME_BYTES_MAX  # the rows hold the children's results
    with suppress(DataLossError):
        while bytes_left > 0:
            page = await rows.store.range(start, end, limit=_OUTCOMES_AT_ONCE, skip_count=True)
            for row in page.kvs:
                found[row.key] = outcome_in(row).status != "done"
                start = row.key + b"\x00"
                bytes_left = bytes_left - len(row.value)
            if not page.more:
                break
    return found


async def _add_map(
    found: Overview,
    rows: JobRows,
    job: JobRecord,
    first: JobEvent,
    items: list[tuple[Row, TimelineRow]],
    outcomes: dict[bytes, bool],
) -> None:
    """Add one event for all children of a `map`, and a few of those that have failed or not ended."""
    assert first.child is not None
    keys = rows.keys_of(job)
    failed = []
    unfinished = []
    for row, entry in () if first.is_dropped else items:
        has_failed = outcomes.get(keys.named(StepRow.CHILD_OUTCOME, entry.name))
        if has_failed is None:
            unfinished.append(row)
        elif has_failed:
            failed.append(row)
    status = "running" if unfinished else "done"
    if failed:
        status = "failed"
    summary = replace(first, id=f"{first.id}-map", name=map_of(first.name) or "", status=status)
    found.events.append(replace(summary, result=None, error=None, traceback=None, child=None))
    found.maps[summary.id] = Items(first.child.queue, len(items), len(unfinished), len(failed))
    examples = [*failed[:_EXAMPLES], *unfinished[:_EXAMPLES]]
    found.events.extend(await asyncio.gather(*(event_in(rows, job, row, None) for row in examples)))
