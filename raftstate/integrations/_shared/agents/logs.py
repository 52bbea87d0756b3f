"""Warnings about an agent's run."""

from __future__ import annotations

from raftstate.models.interface.running_job import RunningJob
from raftstate.models.queue.typed.context import AsyncJobContext


async def warn(job: AsyncJobContext, message: str) -> None:
    """Write a warning to the program's log and to the job's."""
    await RunningJob(job).warn(message)
