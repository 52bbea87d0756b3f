"""What is stored of a step: its result, or its final error."""

from __future__ import annotations

from typing import Any, NamedTuple

from raftstate.errors import InvalidArgumentError, NonRetryableError, RaftstateError, StepFailedError

UNSTORABLE = "unstorable result"
"""Stored as the error's class if the function has returned something that can't be stored."""
_FINAL = "_raftstate_is_final"


class StepResult(NamedTuple):
    """The stored result of a step, or the message of its error."""

    name: str
    value: Any
    error: str | None

    def result(self) -> Any:
        """Return the result, or raise the `failure`."""
        if self.error is not None:
            raise self.failure()
        return self.value

    def failure(self) -> RaftstateError:
        """Return the exception for a step whose stored result is an error."""
        if self.error == UNSTORABLE:
            return InvalidArgumentError(self.value, field="result", detail={UNSTORABLE: self.name})
        return StepFailedError(f"step {self.name!r} has failed for good: {self.error}: {self.value}")


def make_final(error: BaseException) -> None:
    """Let another library's error count as a `NonRetryableError`. It keeps its class."""
    vars(error)[_FINAL] = True


def is_final(error: BaseException) -> bool:
    """Return whether neither a step nor a job is retried after this error."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_final, error.exceptions))
    if isinstance(error, InvalidArgumentError):
        return UNSTORABLE in getattr(error, "detail", ())
    return isinstance(error, NonRetryableError) or _FINAL in vars(error)
