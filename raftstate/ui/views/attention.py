"""The work that needs a person: questions that wait, dead jobs, and workflows that have gone wrong."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec

from raftstate.models import Wait
from raftstate.ui.logins import Visitor
from raftstate.ui.views import queues, workflows
from raftstate.ui.views.lists import UNREADABLE
from raftstate.ui.views.queues import JobLine, Queue
from raftstate.ui.views.workflows import WorkflowLine

_SHOWN_MAX = 5
FAILED_SINCE = "7d"
"""A failed workflow stays until somebody runs or deletes it, but should not stand on Home for ever."""


class Question(msgspec.Struct, frozen=True):
    """A question of a job. `data`: the job's own."""

    job: JobLine
    wait: Wait
    data: Any


class DeadJobs(msgspec.Struct, frozen=True):
    """The dead jobs of a queue. `newest`: null if it can't be read."""

    queue: str
    count: int
    newest: JobLine | None


class Attention(msgspec.Struct, frozen=True):
    """What needs a person, as far as the visitor may read it. `failed`: the workflows of the last week whose
    last run has failed or was abandoned. Each list has up to five, and `more` names those that go on.
    """

    questions: list[Question]
    dead: list[DeadJobs]
    failed: list[WorkflowLine]
    more: list[str]

    @property
    def is_empty(self) -> bool:
        """Whether nothing needs a person."""
        return not (self.questions or self.dead or self.failed)


async def attention(visitor: Visitor, known: list[Queue]) -> Attention:
    """Return what needs a person. `known`: the queues with their figures."""
    with_dead = sorted((each for each in known if each.stats.dead), key=lambda each: -each.stats.dead)
    asking, failed, dead = await asyncio.gather(
        queues.jobs(visitor, waiting_for="question", limit=_SHOWN_MAX),
        workflows.gone_wrong(visitor, FAILED_SINCE, _SHOWN_MAX),
        asyncio.gather(*(_dead(visitor, each) for each in with_dead[:_SHOWN_MAX])),
    )
    questions = await asyncio.gather(*(_question(visitor, each) for each in asking.items))
    goes_on = {"questions": asking.next, "dead": with_dead[_SHOWN_MAX:], "failed": failed.next}
    return Attention([*filter(None, questions)], dead, failed.items, [*filter(goes_on.get, goes_on)])


async def _dead(visitor: Visitor, queue: Queue) -> DeadJobs:
    return DeadJobs(queue.name, queue.stats.dead, await queues.newest_dead(visitor, queue.name))


async def _question(visitor: Visitor, line: JobLine) -> Question | None:
    try:
        job = await visitor.client.queue(line.queue).job(line.id)
        data = job and job.data
    except UNREADABLE as error:
        data = f"its data can't be read: {error.message}"
    return None if line.wait is None else Question(line, line.wait, data)
