"""Serves a framework that runs within a typed job."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import blake2b

from raftstate.errors import PermissionDeniedError
from raftstate.models.base.outages import OutageProofStore
from raftstate.models.base.scan import scan
from raftstate.models.base.steps.running import log
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import pack
from raftstate.models.queue.run.escaping import Escaping
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stream.tokens import Tokens
from raftstate.models.queue.typed.context import AsyncJobContext


def misuse(job: AsyncJobContext, message: str, field: str) -> Escaping:
    """Return the error to raise for a wrong argument. It ends the try, as with `RunningJob.fail`."""
    return job._misuse(message, field)


class RunningJob:
    """The run behind a job's context. It has no state of its own, so a run may have many of these."""

    def __init__(self, context: AsyncJobContext) -> None:
        self._job = context._job
        self._typed = context._shared
        self._run = context._job._run
        self.what = self._job._what
        """The job's name in messages."""

    @property
    def current_step(self) -> str | None:
        """The innermost step around the current code."""
        return self._run.calls.steps.innermost()

    @property
    def step_timeout_s(self) -> float | None:
        """The `timeout` of the context's `with_options`."""
        return self._job._steps.options.timeout_s

    @property
    def is_suspending(self) -> bool:
        """Whether a wait or `again` is ending this run."""
        return self._run.ending is not None

    def stable_id(self, name: str) -> str:
        """Return an id for a part of this job. Replays and retries get the same one."""
        return blake2b(pack((*self._run.calls.steps.identity, name)), digest_size=16).hexdigest()

    def fail(self, error: Exception) -> Escaping:
        """Return an error to raise. It ends the try, even if the framework or the job catches it."""
        return self._typed.fail(error)

    async def warn(self, message: str) -> None:
        """Write a warning to the program's log and to the job's."""
        log.warning("%s: %s", self.what, message)
        await self._job.log(message, level="warning")

    def tokens(self, source: str, on_stored: Callable[[str], Awaitable[None]] | None = None) -> Tokens:
        """Return a writer that passes a model's text to the job's stream."""
        return Tokens(self._typed.writer, source, on_stored)

    def outage_proof(self, store: Store) -> Store:
        """Return a store whose requests wait out an outage until the job is stopped, as its calls do."""
        return OutageProofStore(store, self._run.claim.leave_if_stopped)

    async def is_under_way(self, queue: str, id: str) -> bool:
        """Return whether another job exists and has not ended, as far as this user may know."""
        with suppress(PermissionDeniedError):
            job = await JobRows(self._run.claim.rows.store, queue).stored(id)
            return job is not None and job.is_under_way
        return False

    def has_begun(self, step: str) -> bool:
        """Return whether this run has used the name."""
        return step in self._job._steps._begun

    def was_dropped(self, step: str) -> bool:
        """Return whether a retry has dropped an earlier result of a step. Call it within that step."""
        return step in self._run.calls.steps.dropped_by

    def is_repeated(self, step: str) -> bool:
        """Return whether the current step may have had another result, before `again` or a retry."""
        return bool(self._run.claim.record.generation) or self.was_dropped(step)

    async def has_waited(self, wait: str) -> bool:
        """Return whether an earlier run has begun this wait."""
        claim = self._run.claim
        return bool(await claim.stored(claim.keys.named(StepRow.WAIT, wait)))

    async def has_result(self, step: str) -> bool:
        """Return whether an earlier run has stored a step's result."""
        claim = self._run.claim
        return bool(await claim.stored(claim.keys.named(StepRow.RESULT, step)))

    async def has_outcome(self, step: str) -> bool:
        """Return whether an earlier run has stored a step's result, or an error that the program caught."""
        if await self.has_result(step):
            return True
        claim = self._run.claim
        errors = below(claim.keys.named(StepRow.ERROR, step))
        return bool([row async for row in scan(claim.rows.store, *errors)])
