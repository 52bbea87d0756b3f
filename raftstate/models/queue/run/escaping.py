"""Errors that bypass `except Exception` in a job's function, so they aren't mistaken for a failed step."""

from __future__ import annotations

from typing import Any

from raftstate.errors import JobCancelledError


class Escaping(BaseException):
    """Carries an error out of a typed job's function. The job's try then ends with that error."""

    def __init__(self, error: Exception) -> None:
        super().__init__(str(error))
        self._error = error


class JobCancelled(Escaping):
    """A typed job was cancelled. Its function gets this once, and may still run steps.

    It is no `Exception`, like asyncio's `CancelledError`. Catch it by its name to undo work.
    """


def unwrap_error(error: BaseException) -> BaseException:
    """Replace each `Escaping` with the error that it carries, even in a group. Other errors are unchanged."""
    if isinstance(error, Escaping):
        return error._error
    if isinstance(error, BaseExceptionGroup) and error.subgroup(Escaping) is not None:
        group: Any = error
        derived: BaseException = group.derive([unwrap_error(each) for each in group.exceptions])
        return derived
    return error


def is_cancel(error: BaseException | None, *, only: bool = False) -> bool:
    """Return whether an error is a tidy cancel, or a group with one. `only`: with nothing else."""
    if isinstance(error, BaseExceptionGroup):
        return (all if only else any)(is_cancel(each, only=only) for each in error.exceptions)
    return isinstance(error, JobCancelled | JobCancelledError)
