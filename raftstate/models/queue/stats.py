"""The statistics of a queue. The number of reads is bounded, however many jobs it has."""

from __future__ import annotations

import asyncio
import statistics
from typing import cast

import msgspec

from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import ListReader, read_keys
from raftstate.models.base.store import Timeout
from raftstate.models.queue.stored.rows import WAITING, JobRows, Listed

_COUNTED: tuple[Listed, ...] = ("waiting", "delayed", "running", "done", "dead", "cancelled", "scheduled")
_MEAN_OF = 100
_PAGES, _PAGE_ROWS = 10, 50
"""How much is read to find the oldest job. Each page reaches at least one further priority."""


class QueueStats(msgspec.Struct, frozen=True):
    """The figures of a queue. The counts are those of one moment, so each job counts once.

    `waiting`: jobs that wait for a worker or for their turn. `delayed`: those that are not due yet, retries
    included. `done`, `dead`, `cancelled`: those that are still kept. `oldest_s`: for how long a job that
    could run has waited at most; with more than 10 priorities, the lowest may be left out. `mean_s`: the mean
    time of the last try, over the last 100 jobs that are done. `held`: jobs that are on hold after a deploy;
    they count as delayed, too.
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
    reader = ListReader(rows.store, timeout)

    async def count(spans: list[tuple[bytes, bytes]]) -> int:
        reads = (reader.page(*span, 1, keys_only=True, skip_count=False) for span in spans)
        return sum(page.count for page in await asyncio.gather(*reads))

    spans = {status: rows.spans_of(status) for status in _COUNTED}
    # The delayed jobs are the end of the lists of waiting ones, so cut those lists short.
    not_due = {end: start for start, end in spans["delayed"]}
    spans["waiting"] = [(start, not_due.get(end, end)) for start, end in spans["waiting"]]
    workers = await count([rows.live_workers])  # the first read chooses the revision, so it goes alone
    counts = await asyncio.gather(*map(count, [*spans.values(), [rows.held]]))
    waiting, delayed, running, done, dead, cancelled, schedules, held = counts
    last = await rows.store.range(*rows.kept("done"), limit=_MEAN_OF, skip_count=True, timeout=timeout)
    took_s = [(job.ended_ms - job.started_ms) / 1_000 for job in await rows.of(last.kvs, timeout=timeout)]
    since_ms = min(await asyncio.gather(*(_oldest_ms(rows, name, timeout) for name in WAITING)))
    return QueueStats(
        *(waiting, delayed, running, done, dead, cancelled, schedules, workers),
        oldest_s=(now_ms() - since_ms) / 1_000 if waiting or schedules else 0.0,
        mean_s=statistics.fmean(took_s) if took_s else None,
        held=held,
    )


async def _oldest_ms(rows: JobRows, name: str, timeout: Timeout) -> int:
    """Return since when the oldest job of a list has been due.

    It is enough to read the first schedule, the first delayed job, and the first job of each priority.
    """
    since_ms, (start, end) = now_ms(), rows.span(name)
    for _ in range(2 + _PAGES):
        page = await read_keys(rows.store, start, end, _PAGE_ROWS, timeout)
        for row in page.kvs:
            path = rows.elements(row.key)
            is_timed, time = path[1] != "now", cast(int, path[-2])
            since_ms = min(since_ms, time if is_timed else time // 1_000)
        if not page.more:
            break
        start = rows.span(*path[: 2 if is_timed else 3])[1]
    return since_ms
