"""Warnings about an agent's run."""

from __future__ import annotations

from raftstate.models.base.steps.running import log
from raftstate.models.queue.typed.context import AsyncJobContext


async def warn(job: AsyncJobContext, message: str) -> None:
    """Write a warning to the program's log and to the job's."""
    log.warning("%s: %s", job._job._what, message)
    await job._job.log(message, level="warning")
