"""Lets a framework wait for an answer from another program.

A job gets the answer as a message. A workflow has no inbox, so it gets the answer as a step's result.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any, NoReturn

from raftstate.models.base.steps.kept import StepResult
from raftstate.models.base.store import Store
from raftstate.models.codec import codec
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.models.workflow.expiry import owned_workflow
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.run import AsyncWorkflowRun
from raftstate.models.workflow.steps import decode_step, encode_step, step_key
from raftstate.models.workflow.workflow import AsyncWorkflow
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Put


async def job_step_result(job: AsyncJob, step: str) -> Any:
    """Return the small, plain result of a job's step; None: it has none."""
    row = await job._rows.store.get(job._rows.keys_of(job._record).named(StepRow.RESULT, step))
    return None if row is None else codec.decode(row.value)


async def receive_answer(
    job: AsyncJob,
    name: str,
    topic: str,
    until: datetime | None,
    question: object,
    schema: str,
    *,
    default: Any,
) -> Any:
    """Wait as `AsyncJob.receive` does, and show people the answer's JSON Schema. It may be empty."""
    message = await job._receive(name, topic, until, question, schema)
    return codec.decode(message) if isinstance(message, bytes) else default


class WorkflowStep:
    """A step with a small, plain result. It needs no claim. `store`: None means the workflow's own."""

    def __init__(self, workflow: AsyncWorkflow, name: str, store: Store | None = None) -> None:
        self._workflow = workflow
        self._name = name
        self._store = workflow._store if store is None else store
        self._key = step_key(CheckpointRows(self._store, workflow.name), name)
        self._read_revision = 0

    async def result(self) -> Any:
        """Return its result; None: it has none."""
        row = await self._store.get(self._key)
        self._read_revision = 0 if row is None else row.mod_revision
        return None if row is None else decode_step(row.value).value

    async def store_once(self, value: object, if_unchanged: WorkflowStep | None = None) -> None:
        """Store its result unless it has one. `if_unchanged`: a step whose last `result` must still hold."""
        name = self._workflow.name
        compares = [where(self._key).missing()]
        if if_unchanged is not None:
            compares.append(where(if_unchanged._key).mod_revision == if_unchanged._read_revision)
        row = await encode_step(name, self._workflow._now(), StepResult(self._name, value, None))
        await owned_workflow(self._store, name, None).txn().when(*compares).then(Put(self._key, row)).commit()

    async def until_stored(self) -> None:
        """Wait until it has a result."""
        async with self._store.watch(prefix=self._key) as watch:
            if await self._store.get(self._key) is None:
                async for event in watch:
                    if event.key == self._key:
                        return


def raise_claim_lost(run: AsyncWorkflowRun) -> NoReturn:
    """Raise the `ConflictError` of a run that no longer has its workflow."""
    raise run._claim.lost()
