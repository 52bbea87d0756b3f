"""The statistics of a queue. The number of reads is bounded, however many jobs it has.

Each job has one row in the list of its status; see `stored.rows`. So the store can count the jobs of a status
without sending them. A *span* is a key range, as (start, end).
"""

from __future__ import annotations

import asyncio
import statistics
from typing import cast

import msgspec

from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import ListReader, read_keys
from raftstate.models.base.store import Timeout
from raftstate.models.base.tuples import Element, unpack
from raftstate.models.queue.stored.rows import WAITING, JobRows, Listed

_Span = tuple[bytes, bytes]

_STATUSES: tuple[Listed, ...] = ("waiting", "delayed", "running", "done", "dead", "cancelled", "scheduled")
_WAITS = ("question", "message", "children", "sleep")
_PARKED_MAX = 10_000
"""Up to this many keys are read to find the jobs that wait for several kinds of things."""
_MEAN_JOBS = 100
"""`mean_s` is the mean over this many jobs."""
_PAGE_ROWS = 50
_PAGES_MAX = 12
"""Limits the search for the oldest job: a page for schedules, one for delayed jobs, and ten priorities."""


class QueueStats(msgspec.Struct, frozen=True):
    """The figures of a queue. The counts are those of one moment, so each job counts once.

    Attributes:
        waiting: jobs that wait for a worker, or for their turn in a group.
        delayed: jobs that are not due yet, including retries, and those that sleep or wait for a message or
            for children.
        running: jobs that a worker has claimed.
        done, dead, cancelled: ended jobs that are still kept.
        schedules: the queue's schedules.
        workers: workers that are alive.
        oldest_s: the longest time for which a job that could run has been waiting. With more than 10
            priorities, the lowest may be left out.
        mean_s: the mean duration of the last try, over the last 100 jobs that are done; None: there are none.
        held: jobs that are on hold after a deploy. They also count as delayed.
    """

    waiting: int
    delayed: int
    running: int
    done: int
    dead: int
    cancelled: int
    schedules: int
    workers: int
    oldest_s: float
    mean_s: float | None
    held: int = 0


async def stats_of(rows: JobRows, timeout: Timeout) -> QueueStats:
    """Return the figures of a queue."""
    counts = await _count_lists(rows, timeout)
    mean_s = await _read_mean_duration_s(rows, timeout)
    due_ms = min(await asyncio.gather(*(_find_earliest_due_ms(rows, family, timeout) for family in WAITING)))
    may_have_due_job = counts["waiting"] > 0 or counts["scheduled"] > 0
    return QueueStats(
        waiting=counts["waiting"],
        delayed=counts["delayed"],
        running=counts["running"],
        done=counts["done"],
        dead=counts["dead"],
        cancelled=counts["cancelled"],
        schedules=counts["scheduled"],
        workers=counts["workers"],
        oldest_s=(now_ms() - due_ms) / 1_000 if may_have_due_job else 0.0,
        mean_s=mean_s,
        held=counts["held"],
    )


async def count_warned(rows: JobRows, timeout: Timeout) -> int:
    """Return how many kept jobs have a warning that a payment or another step may not have been undone."""
    return await _count_rows(ListReader(rows.store, timeout), [rows.warned])


async def count_waits(rows: JobRows, timeout: Timeout) -> dict[str, int]:
    """Return how many jobs wait for each kind of thing, and for "any". A question is a message, too.

    A job with several kinds counts for each. Above `_PARKED_MAX` waits, it also counts repeatedly for "any".
    """
    reader = ListReader(rows.store, timeout)
    counts = {kind: await _count_rows(reader, [rows.span("parked", kind)]) for kind in _WAITS}
    kinds = [kind for kind in _WAITS if counts[kind] and kind != "question"]
    counts["any"] = sum(counts[kind] for kind in kinds)
    if len(kinds) > 1 and counts["any"] <= _PARKED_MAX:
        ids = set[Element]()
        for kind in kinds:
            async for page in reader.pages(*rows.span("parked", kind), keys_only=True):
                ids.update(unpack(row.key)[-1] for row in page.kvs)
        counts["any"] = len(ids)
    return counts


async def _count_lists(rows: JobRows, timeout: Timeout) -> dict[str, int]:
    """Return the count for each status, for "held" and for "workers", all at one revision."""
    spans: dict[str, list[_Span]] = {status: rows.spans_of(status) for status in _STATUSES}
    spans["waiting"] = _exclude_delayed(spans["waiting"], spans["delayed"])
    spans["held"] = [rows.held]

    reader = ListReader(rows.store, timeout)
    # The reader's first read chooses the revision, so it must end before the others begin.
    workers = await _count_rows(reader, [rows.live_workers])
    counts = await asyncio.gather(*(_count_rows(reader, each) for each in spans.values()))
    return dict(zip(spans, counts, strict=True), workers=workers)


def _exclude_delayed(waiting: list[_Span], delayed: list[_Span]) -> list[_Span]:
    """Cut the delayed jobs off the spans of waiting jobs. Each delayed span is the tail of a waiting one."""
    tail_starts = {end: start for start, end in delayed}
    return [(start, tail_starts.get(end, end)) for start, end in waiting]


async def _count_rows(reader: ListReader, spans: list[_Span]) -> int:
    reads = [reader.page(start, end, limit=1, keys_only=True, skip_count=False) for start, end in spans]
    return sum(page.count for page in await asyncio.gather(*reads))


async def _read_mean_duration_s(rows: JobRows, timeout: Timeout) -> float | None:
    """Return how long the last try of the newest done jobs took on average; None: no job is done."""
    newest = await rows.store.range(*rows.kept("done"), limit=_MEAN_JOBS, skip_count=True, timeout=timeout)
    jobs = await rows.of(newest.kvs, timeout=timeout)
    if not jobs:
        return None
    return statistics.fmean((job.ended_ms - job.started_ms) / 1_000 for job in jobs)


async def _find_earliest_due_ms(rows: JobRows, family: str, timeout: Timeout) -> int:
    """Return when the oldest job in one of the `WAITING` lists became due; the present time if none is due.

    The list consists of sections, and each section is sorted by time:

        (family, "cron", due_ms, id)              the schedules
        (family, "later", due_ms, id)             the jobs with a due time
        (family, "now", -priority, time_us, id)   the other jobs, with a section for each priority

    Only the first row of a section can be the oldest. So after each page, the search skips the rest of the
    section in which the page has ended.
    """
    earliest_ms = now_ms()
    start, end = rows.span(family)
    for _ in range(_PAGES_MAX):
        page = await read_keys(rows.store, start, end, _PAGE_ROWS, timeout)
        for row in page.kvs:
            earliest_ms = min(earliest_ms, _read_due_ms(rows, row.key))
        if not page.more:
            break
        start = _find_section_end(rows, page.kvs[-1].key)
    return earliest_ms


def _read_due_ms(rows: JobRows, key: bytes) -> int:
    _family, kind, *_priority, time, _id = rows.elements(key)
    if kind == "now":
        return cast(int, time) // 1_000  # microseconds
    return cast(int, time)


def _find_section_end(rows: JobRows, key: bytes) -> bytes:
    *section, _time, _id = rows.elements(key)
    _start, end = rows.span(*section)
    return end
