"""The search box: it finds jobs in all queues by their labels, their id or their owner."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

from msgspec import Meta

from raftstate.errors import InvalidArgumentError
from raftstate.models.interface.job_lists import JobLine, line_of
from raftstate.models.queue.stored.labels import checked_labels
from raftstate.ui.logins import Visitor
from raftstate.ui.views import lists, queues
from raftstate.ui.views.lists import LIMIT, Limit, Page

Text = Annotated[str, Meta(max_length=20_000, description="A job's id, an owner, or labels as NAME=VALUE.")]


class Found(Page[JobLine], frozen=True):
    """The newest jobs that fit. It has no `next`: `is_partial` says that more may fit.

    `labels`: those in the text; empty if it can't be read as labels.
    """

    labels: dict[str, str]


async def search(visitor: Visitor, *, text: Text = "", limit: Limit = LIMIT) -> Found:
    """Find jobs in all queues that you may read, the newest first."""
    text = text.strip()
    labels = {}
    with suppress(InvalidArgumentError):  # then it can only be an id or an owner
        labels = checked_labels(queues.labels_from(text))

    async def found_in(name: str) -> list[JobLine]:
        queue = visitor.client.queue(name)
        jobs = [job async for job in queue.jobs(owner=text, newest_first=True, limit=limit + 1)]
        if labels:
            jobs += [job async for job in queue.jobs(labels=labels, newest_first=True, limit=limit + 1)]
        by_id = {job.id: job for job in (*jobs, await queue.job(text)) if job is not None}
        return [line_of(job) for job in by_id.values()]

    await lists.prepare_owner(visitor, text)
    each = await queues.of_each_queue(visitor, found_in) if text else Page([], [], None, 0, False)
    found = sorted((line for lines in each.items for line in lines), key=lambda it: it.added_at, reverse=True)
    return Found(found[:limit], each.damaged, None, len(found), len(found) > limit, labels)
