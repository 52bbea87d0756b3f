"""Migrates the jobs of a queue. A worker does that when it starts and in each round of its clean-up, and
`upkeep` does it for all queues.

Up to 0.8.0, a job with an owner, a key, a parent, a wait or a limit stood in lists that older workers did not
read; see `former_lists`. The migration writes each such job again, which moves it. That is one transaction,
which compares the job's record. So it can't lose a job, or run one twice, whatever else goes on. The job's
other rows and its idempotency keys don't change. A running job stays, because the revision of its record
fences its try. It moves when a worker of this release records its end, or puts it back.

Senders of 0.4.0 to 0.8.0 wrote a row ("adopting", id) for a job of `send_or_add` that a worker of 0.3.0 might
end without a look at its inbox. The migration takes that look, and deletes the row.

Releases don't know the lists of later ones. So the jobs that they add are missing there, and those that they
delete leave their rows behind. `mend_lists` compares the lengths of the lists; see `stored.newest`. A stale
row can hide a missing one from that, so `upkeep` also looks for each job's row. No record is written, so no
running job is disturbed.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress

from msgspec.structs import replace

from raftstate.errors import DataLossError, PermissionDeniedError
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.scan import PAGE_ROWS, has_keys, read_keys, scan, scan_pages
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.tuples import Element, unpack
from raftstate.models.queue import mailbox
from raftstate.models.queue.all_queues import queues
from raftstate.models.queue.stored.by_key import repair_list_by_key
from raftstate.models.queue.stored.former_lists import FAMILIES
from raftstate.models.queue.stored.labels import LABELS_ROW, decode_labels, index_keys, label_hashes
from raftstate.models.queue.stored.newest import ALL_JOBS, SOURCES, is_complete
from raftstate.models.queue.stored.record import Rules, lists_of
from raftstate.models.queue.stored.rows import JobRows, in_batches, log
from raftstate.protocol.operations import Delete, Put
from raftstate.protocol.waiting import limiting_requests

_URGENT_JOBS = 1_000
"""A worker moves this many jobs of each list before it takes one. It moves the rest while it works."""
_SECTIONS = ("now", "cron", "later")
_MENDED_LISTS = "newest", "added", "label"
_TRIES_MAX = 5
"""A job that changes more often is left to the next migration."""


async def migrate_urgent_jobs(rows: JobRows) -> None:
    """Move the jobs that are first in their lists, so that a new worker begins in the right order."""
    for family in await _families_in(rows):
        for section in _SECTIONS:
            await rows.rewrite_list(*rows.span(family, section), _URGENT_JOBS)


async def migrate_queue(rows: JobRows, rules: Rules | None) -> None:
    """Migrate all jobs of a queue. Without its `rules`, those with unread messages are left to a worker."""
    for family in await _families_in(rows):
        count = sum([await rows.rewrite_list(*rows.span(family, section)) for section in _SECTIONS])
        if count:
            log.info("queue %r: migrated %d jobs of 0.8.0 or earlier", rows.name, count)
        # What is left there belongs to running jobs, or to jobs that 0.1.0 has ended.
        left = scan(rows.store, *rows.former_span(family), keys_only=True)
        await gather_in_batches(rows.repair, [[row.key] async for row in left])
    await _check_adopted_jobs(rows, rules)


async def migrate_jobs(store: Store, timeout: Timeout, *, is_thorough: bool = True) -> None:
    """Migrate all queues, and delete their stale rows. `is_thorough`: see `mend_lists`.

    A job that can't be read keeps its rows, because it may only wait for `keys init --move`.
    """
    async for name in queues(store, timeout):
        rows = JobRows(store, name)
        rows.may_unlist = False
        try:
            with limiting_requests(timeout):
                await migrate_queue(rows, None)
                await _delete_stale_rows(rows)
                await mend_lists(rows, is_thorough=is_thorough)
        except DataLossError as error:
            log.error("queue %r is not migrated, until a worker starts or this is mended: %s", name, error)


async def _families_in(rows: JobRows) -> list[str]:
    found = [family for family in FAMILIES if await has_keys(rows.store, *rows.former_span(family))]
    if found:
        await rows.read_limits()  # they decide whether a job is listed by its key
    return found


async def _check_adopted_jobs(rows: JobRows, rules: Rules | None) -> None:
    async for mark in scan(rows.store, *rows.span("adopting"), keys_only=True):
        with suppress(DataLossError, PermissionDeniedError):  # the job's own run reports these
            key = rows.key("record", rows.elements(mark.key)[-1])
            row = await rows.store.get(key)
            job = None if row is None else rows.decode(row.value, row.mod_revision)
            if job is None or job.status != "done" or await mailbox.find_unread(rows, job) is None:
                await rows.commit(Change((unmoved(key, row), unmoved(mark.key, mark)), (Delete(mark.key),)))
            elif rules is not None:
                # Its parent has its outcome already. The next round deletes the row.
                await mailbox.finish(
                    rows, rules, job, replace(job, parent=None, has_mailbox=True), rows.commit
                )


async def _delete_stale_rows(rows: JobRows) -> None:
    """Delete the list rows of jobs that were deleted or retried by a release without these lists."""
    store = rows.store
    async for warned in scan_pages(store, *rows.span("warned"), PAGE_ROWS):
        if len(await rows.of(warned, strict=True)) < len(warned):
            await rows.repair(row.key for row in warned)
    if await has_keys(store, *rows.span("by key")):
        await repair_list_by_key(rows)


async def _lacks_a_job(rows: JobRows) -> bool:
    """Return whether the list of the newest jobs lacks one, apart from those that are written meanwhile."""
    span = rows.span("newest", *ALL_JOBS)
    revision = (await read_keys(rows.store, *span, 1)).revision
    listed = {row.key async for row in scan(rows.store, *span, keys_only=True)}
    async for row in scan(rows.store, *rows.span("record")):
        with suppress(DataLossError):  # a damaged job is in no listing anyway
            added_ms = rows.decode(row.value, 0).added_ms
            key = rows.key("newest", *ALL_JOBS, -added_ms, unpack(row.key)[-1])
            if row.mod_revision <= revision and key not in listed:
                return True
    return False


async def mend_lists(rows: JobRows, *, is_thorough: bool = False) -> None:
    """Add the missing rows of the lists that go by a job's time, and delete the stale ones.

    `is_thorough`: read all jobs even if the lists have the right lengths.
    """
    have_lengths = all([await is_complete(rows, (source,), None) for source in SOURCES])
    if have_lengths and not (is_thorough and await _lacks_a_job(rows)):
        return
    listed: dict[Element, set[bytes]] = defaultdict(set)
    for name in ("record", *_MENDED_LISTS):
        async for row in scan(rows.store, *rows.span(name), keys_only=True):
            listed[unpack(row.key)[-1]].update(() if name == "record" else [row.key])
    jobs = list(listed.items())
    for at in range(0, len(jobs), PAGE_ROWS):
        await _mend_jobs(rows, jobs[at : at + PAGE_ROWS])


async def _mend_jobs(rows: JobRows, jobs: list[tuple[Element, set[bytes]]], tries: int = _TRIES_MAX) -> None:
    """Mend the rows of some jobs. Each comes as its id in keys, and the keys that list it."""
    try:
        changes = await _prepare_mending(rows, jobs)
        is_done = all(await asyncio.gather(*map(rows.commit, in_batches(changes))))
    except DataLossError as error:
        if len(jobs) == 1:
            log.error("queue %r: job %.200r may be missing from lists: %s", rows.name, jobs[0][0], error)
            return
        is_done = False
    if is_done:
        return
    if len(jobs) > 1:  # one job that has moved fails its whole batch
        await gather_in_batches(lambda job: _mend_jobs(rows, [job]), jobs)
    elif tries > 1:
        await _mend_jobs(rows, jobs, tries - 1)


async def _prepare_mending(rows: JobRows, jobs: list[tuple[Element, set[bytes]]]) -> list[Change]:
    keys = [key for id, _ in jobs for key in (rows.key("record", id), rows.key("of", id, LABELS_ROW))]
    found = dict(zip(keys, await rows.store.get_many(keys), strict=True))
    changes = []
    for (id, listed), record_key, labels_key in zip(jobs, keys[::2], keys[1::2], strict=True):
        wanted = set[bytes]()
        owner = None
        if (row := found[record_key]) is not None:
            job = rows.decode(row.value, row.mod_revision)
            owner = job.sealed_for
            wanted.update(rows.key(*each, id) for each in lists_of(job) if each[0] in _MENDED_LISTS)
            wanted.update(
                index_keys(rows, job, await label_hashes(rows.store, decode_labels(found[labels_key])))
            )
        if wanted != listed:
            compares = unmoved(record_key, row), unmoved(labels_key, found[labels_key])
            puts = [Put(key, b"", owner=owner) for key in sorted(wanted - listed)]
            changes.append(Change(compares, (*puts, *map(Delete, sorted(listed - wanted)))))
    return changes
