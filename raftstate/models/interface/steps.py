"""Serves a framework that makes the steps of a job or a workflow."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from copy import copy
from typing import NamedTuple

from raftstate.models.base.steps.runner import StepRunner
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.timeline.history import History
from raftstate.models.queue.typed.context import AsyncJobContext
from raftstate.models.workflow.run import AsyncWorkflowRun
from raftstate.models.workflow.steps import list_steps

Run = AsyncWorkflowRun | AsyncJob


class Steps(NamedTuple):
    """The part that the runs of jobs and workflows have in common.

    Attributes:
        runner: runs its steps.
        claim: only for comparing, and as a weak key. All copies of one run have the same object.
        id: names the workflow, or the job and its round. It is the same in each replay.
        what: the name of the workflow or job in messages.
    """

    runner: StepRunner
    claim: object
    id: str
    what: str


def steps_of(run: Run) -> Steps:
    """Return the steps of a claimed workflow, or of a worker's job."""
    if isinstance(run, AsyncWorkflowRun):
        return Steps(run, run._claim, run.name, run._what)
    generation = run._run.claim.record.generation
    id = f"{run.queue}/{run.id}" + (f"/{generation}" if generation else "")
    return Steps(run._steps, run._run, id, run._what)


def untyped(run: Run | AsyncJobContext) -> tuple[Run, AbstractContextManager[None]]:
    """Return the plain job behind a context, and the block in which to call it. Other runs pass through.

    The block raises a cancel or a mistake as the context's own calls do; see `TypedRun.escalate`.
    """
    return (run._job, run._shared.calling()) if isinstance(run, AsyncJobContext) else (run, nullcontext())


def without_strict(runner: StepRunner) -> StepRunner:
    """Return a copy whose new steps a workflow's `strict=True` does not refuse."""
    runner = copy(runner)
    if isinstance(runner, AsyncWorkflowRun):
        runner._strict = False
    return runner


def free_name(runner: StepRunner, name: str) -> None:
    """Let this run call a step of this name again."""
    runner._forget_step(name)


async def stored_names(run: Run) -> list[str]:
    """Return the names of the calls that are stored, in their order."""
    if isinstance(run, AsyncWorkflowRun):
        return [step.name for step in await list_steps(run._rows, None)]
    with run._run.calling():
        history = await History.read(run._run.claim.rows, run._run.claim.record, 0, None)
    return [call.name for call in history.in_order()]


def now_s(run: AsyncWorkflowRun) -> float:
    """Return the time on a workflow's clock, in seconds since 1970."""
    return run._now().timestamp()
