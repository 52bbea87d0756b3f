"""Collects the problems that the home page shows: questions, held, dead or stuck jobs, failed workflows."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec

from raftstate.models import Wait
from raftstate.models.interface.job_lists import JobLine, newest_dead
from raftstate.models.interface.jobs import queue_hints
from raftstate.models.queue.diagnosis.hints import Hint, distinct
from raftstate.ui.logins import Visitor
from raftstate.ui.views import queues, workflows
from raftstate.ui.views.lists import UNREADABLE
from raftstate.ui.views.queues import Queue
from raftstate.ui.views.workflows import WorkflowLine

_SHOWN_MAX = 5
_SAMPLE = 20
"""How many jobs are sampled for hints, split among all queues; see `hints_for_queue`."""
_HINTS_S = 1.0
"""The time that the search for a queue's hints may take."""
FAILED_SINCE = "7d"
"""A failed workflow stays until somebody runs or deletes it, but Home should not show it for ever."""


class Question(msgspec.Struct, frozen=True):
    """A question that a job has asked a person. `data` is the job's input."""

    job: JobLine
    wait: Wait
    data: Any


class DeadJobs(msgspec.Struct, frozen=True):
    """The number of dead jobs in a queue, and the newest of them. `newest` is null if it can't be read."""

    queue: str
    count: int
    newest: JobLine | None


class Attention(msgspec.Struct, frozen=True):
    """The jobs and workflows that a person should look at, limited to those that the visitor may read.

    `questions` are waiting for an answer. `dead` has the queues with the most dead jobs. `failed` has the
    workflows of the last week whose last run failed or was abandoned. `hints` explain why jobs are stuck.
    `held` jobs wait for a rollback, or for an answer. `warned` jobs have steps that may not have been
    undone. Each of these lists has at most five items, and `more` names the lists that
    were cut short.
    """

    questions: list[Question]
    dead: list[DeadJobs]
    failed: list[WorkflowLine]
    more: list[str]
    hints: list[Hint]
    held: list[JobLine]
    warned: list[JobLine]

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to look at. Hints of the kind "never read" don't count."""
        return not (
            self.questions
            or self.held
            or self.warned
            or self.dead
            or self.failed
            or any(each.kind != "never read" for each in self.hints)
        )


async def attention(visitor: Visitor, known: list[Queue]) -> Attention:
    """Return the jobs and workflows that a person should look at. `known`: the queues with their stats."""
    with_dead = sorted((each for each in known if each.stats.dead), key=lambda each: -each.stats.dead)
    asking_jobs, held, warned, failed, dead, hints = await asyncio.gather(
        queues.jobs(visitor, waiting_for="question", limit=_SHOWN_MAX),
        queues.jobs(visitor, concern="held", limit=_SHOWN_MAX),
        queues.jobs(visitor, concern="warning", limit=_SHOWN_MAX),
        workflows.gone_wrong(visitor, FAILED_SINCE, _SHOWN_MAX),
        asyncio.gather(*(_dead(visitor, each) for each in with_dead[:_SHOWN_MAX])),
        _hints(visitor, known),
    )
    questions = await asyncio.gather(*(_question(visitor, each) for each in asking_jobs.items))
    overflow = {
        "questions": asking_jobs.next,
        "dead": with_dead[_SHOWN_MAX:],
        "failed": failed.next,
        "hints": hints[_SHOWN_MAX:],
        "held": held.next,
        "warned": warned.next,
    }
    more = [name for name, left_out in overflow.items() if left_out]
    return Attention(
        [*filter(None, questions)], dead, failed.items, more, hints[:_SHOWN_MAX], held.items, warned.items
    )


async def _hints(visitor: Visitor, known: list[Queue]) -> list[Hint]:
    sample = max(1, _SAMPLE // max(1, len(known)))
    searches = (queue_hints(visitor.client.queue(each.name), sample, _HINTS_S) for each in known)
    found = distinct(hint for hints in await asyncio.gather(*searches) for hint in hints)
    return [each for each in found if each.kind != "held"]  # held jobs have a list of their own


async def _dead(visitor: Visitor, queue: Queue) -> DeadJobs:
    return DeadJobs(queue.name, queue.stats.dead, await newest_dead(visitor.client.queue(queue.name)))


async def _question(visitor: Visitor, line: JobLine) -> Question | None:
    try:
        job = await visitor.client.queue(line.queue).job(line.id)
        data = None if job is None else job.data
    except UNREADABLE as error:
        data = f"its data can't be read: {error.message}"
    return None if line.wait is None else Question(line, line.wait, data)
