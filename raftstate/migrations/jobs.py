"""Migrates the jobs of a queue. A worker does that when it starts and in each round of its clean-up, and
`upkeep` does it for all queues.

Up to 0.8.0, a job with an owner, a key, a parent, a wait or a limit stood in lists that older workers did not
read; see `former_lists`. The migration writes each such job again, which moves it. That is one transaction,
which compares the job's record. So it can't lose a job, or run one twice, whatever else goes on. The job's
other rows and its idempotency keys don't change. A running job stays, because the revision of its record
fences its try. It moves when a worker of this release records its end, or puts it back.

Senders of 0.4.0 to 0.8.0 wrote a row ("adopting", id) for a job of `send_or_add` that a worker of 0.3.0 might
end without a look at its inbox. The migration takes that look, and deletes the row.

Releases also leave rows behind when they delete a job, if they don't know the lists of a later release.
Readers skip those rows. Only `upkeep` deletes them, because finding them takes a scan of all jobs.
"""

from __future__ import annotations

import math
from contextlib import suppress

from msgspec.structs import replace

from raftstate.errors import DataLossError, PermissionDeniedError
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.scan import has_keys, scan
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.tuples import unpack
from raftstate.models.queue import mailbox
from raftstate.models.queue.all_queues import queues
from raftstate.models.queue.stored.by_key import repair_list_by_key
from raftstate.models.queue.stored.former_lists import FAMILIES
from raftstate.models.queue.stored.record import Rules
from raftstate.models.queue.stored.rows import JobRows, log
from raftstate.protocol.operations import Delete
from raftstate.protocol.waiting import limiting_requests

_URGENT_JOBS = 1_000
"""A worker moves this many jobs of each list before it takes one. It moves the rest while it works."""
_SECTIONS = ("now", "cron", "later")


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


async def migrate_jobs(store: Store, timeout: Timeout) -> None:
    """Migrate all queues, and delete their stale rows.

    A job that can't be read keeps its rows, because it may only wait for `keys init --move`.
    """
    async for name in queues(store, timeout):
        rows = JobRows(store, name)
        rows.may_unlist = False
        try:
            with limiting_requests(timeout):
                await migrate_queue(rows, None)
                await _delete_stale_rows(rows)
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
    async for row in scan(store, *rows.span("warned"), keys_only=True):
        await rows.repair([row.key])
    if await has_keys(store, *rows.span("by key")):
        await repair_list_by_key(rows)
    if not any([await has_keys(store, *rows.span(name)) for name in ("added", "label")]):
        return
    records = scan(store, *rows.span("record"), keys_only=True)
    created = {unpack(row.key)[-1]: row.create_revision async for row in records}
    outdated = [
        [row.key]
        async for row in scan(store, *rows.span("added"), keys_only=True)
        if row.mod_revision < created.get(unpack(row.key)[-1], math.inf)
    ]
    await gather_in_batches(rows.repair, outdated)
    stale = [
        Change((unmoved(rows.key("record", id), None),), (Delete(row.key),))
        async for row in scan(store, *rows.span("label"), keys_only=True)
        if (id := unpack(row.key)[-1]) not in created
    ]
    await gather_in_batches(rows.commit, stale)
