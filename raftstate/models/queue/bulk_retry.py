"""Chooses jobs by their errors, so that they can be retried together."""

from __future__ import annotations

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.names import gather_in_batches
from raftstate.models.queue.job import AsyncJob

_READ_AT_ONCE = 100


async def select(
    jobs: list[AsyncJob],
    error: str | None,
    failed_step: str | None,
    from_step: str | None,
    timeout: float | None,
) -> list[AsyncJob]:
    """Return the jobs that fit the arguments of `AsyncQueue.retry_all`, in the order of their queue."""
    for field, text in (("error", error), ("failed_step", failed_step), ("from_step", from_step)):
        if text is not None and not (isinstance(text, str) and text):
            raise InvalidArgumentError(
                f"{field} must be a str that is not empty, got {text!r:.80}", field=field
            )
    jobs = [job for job in jobs if job.cron is None and has_error(job.error, job.error_type, error)]
    if failed_step is not None:
        names = await gather_in_batches(lambda job: job.failed_step(timeout=timeout), jobs, _READ_AT_ONCE)
        jobs = [job for job, name in zip(jobs, names, strict=True) if name == failed_step]
    return sorted(jobs, key=lambda job: job._record.queued_us)


def has_error(text: str | None, kind: str | None, wanted: str | None) -> bool:
    """Return whether a job's `error` and `error_type` fit a filter. The text begins with the class's name."""
    return wanted is None or wanted in (text or "") or f".{kind or ''}".endswith(f".{wanted}")
