"""The options for steps: retries, timeouts, and the wait after a failed attempt."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import wraps
from typing import Any, NamedTuple, TypeVar, cast

from raftstate._util.logs import calling_line, hiding_logger, warn_once
from raftstate._util.sync_wrapper import naming_itself
from raftstate.errors import InvalidArgumentError, StepTimeoutError
from raftstate.models.base.arguments import check_whole, duration_s
from raftstate.models.base.steps.kept import is_final

F = TypeVar("F", bound=Callable[..., Any])

log = hiding_logger("raftstate.models")

ErrorClasses = type[Exception] | tuple[type[Exception], ...]
RetryOn = ErrorClasses | Callable[[Any], object]
"""The errors to retry: their classes, or a function that gets the error."""
RetryWait = float | timedelta | Callable[[Any, int], float | timedelta | None]
"""The wait before the first retry, or a function that gets the error and the attempt's number."""

_WAIT_S = 1.0
_PAUSE_S_MAX = 60.0
"""The cap on exponential backoff for a wait that holds a worker."""
_SUSPENDED_PAUSE_S_MAX = 3_600.0
"""The cap for a wait that frees the worker."""


class Options(NamedTuple):
    """The options for steps; see `AsyncWorkflowRun.with_options` and `AsyncJob.with_options`."""

    retries: int = 0
    wait: float | Callable[[Any, int], float | timedelta | None] = _WAIT_S
    timeout_s: float | None = None
    keep_errors: ErrorClasses = ()
    retry_on: RetryOn = Exception
    with_checkpoint: bool = False
    suspend_after_s: float | None = None

    @classmethod
    def of(
        cls,
        retries: int,
        wait: RetryWait,
        timeout: float | timedelta | None,
        keep_errors: ErrorClasses,
        retry_on: RetryOn,
        *,
        with_checkpoint: bool = False,
        suspend_after: float | timedelta | None = None,
    ) -> Options:
        """Return the options for the arguments of `with_options`. Raises InvalidArgumentError."""
        check_whole(retries, "retries", 0)
        if not _are_classes(retry_on) and (isinstance(retry_on, type) or not callable(retry_on)):
            raise InvalidArgumentError(
                "retry_on must be a class of exceptions, a tuple of them, or a function that gets the error;"
                f" got {retry_on!r:.80}",
                field="retry_on",
            )
        return cls(
            retries,
            wait if callable(wait) else duration_s(wait, "wait"),
            None if timeout is None else duration_s(timeout, "timeout"),
            keep_errors,
            retry_on,
            with_checkpoint,
            None if suspend_after is None else duration_s(suspend_after, "suspend_after"),
        )

    def pause_s(self, attempt: int, error: Exception) -> float | None:
        """Return the wait before the next attempt; None: no more attempts."""
        if attempt > self.retries or isinstance(error, self.keep_errors) or not self._is_retried(error):
            return None
        if callable(self.wait) and (custom_wait := self.wait(error, attempt)) is not None:
            if isinstance(custom_wait, timedelta):
                custom_wait = custom_wait.total_seconds()
            if isinstance(custom_wait, int | float) and custom_wait < 0:
                return 0.0  # such as a Retry-After whose date has passed
            return duration_s(custom_wait, "the result of wait")
        first_s = _WAIT_S if callable(self.wait) else self.wait
        limit_s = _PAUSE_S_MAX if self.suspend_after_s is None else _SUSPENDED_PAUSE_S_MAX
        return min(first_s * 2.0 ** min(attempt - 1, 60), max(first_s, limit_s))

    def _is_retried(self, error: Exception) -> bool:
        if is_final(error):
            return False
        if isinstance(self.retry_on, type | tuple):
            return isinstance(error, self.retry_on)
        return bool(self.retry_on(error))

    @property
    def keeps_timeouts(self) -> bool:
        """Whether a timeout is the step's final result."""
        return issubclass(StepTimeoutError, self.keep_errors)

    def overdue(self, name: str) -> StepTimeoutError:
        """Return the error for a step that took too long."""
        return StepTimeoutError(f"step {name!r} took longer than {self.timeout_s:g} s")


def warning_of_resets(options_of: Callable[[Any], Options]) -> Callable[[F], F]:
    """Return a decorator for `with_options`, which logs if a call resets options that it doesn't name.

    The method itself can't tell `timeout=None` from no argument. A call without arguments means to reset all.
    """

    def decorate(method: F) -> F:
        @wraps(method)
        def with_options(self: object, /, *args: Any, **named: Any) -> object:
            changed = method(self, *args, **named)
            reset = [name for name in _changes(options_of(self), options_of(changed)) if name not in named]
            if named and reset:
                line = calling_line()
                names = ", ".join(f"{name}=" for name in reset)
                message = "%s: with_options() resets %s of an earlier call. Give all options in one call"
                warn_once(log, (line, names), message, line, names)
            return changed

        return cast(F, naming_itself(with_options))

    return decorate


def _changes(old: Options, new: Options) -> list[str]:
    """Return the arguments of `with_options` that differ in a way that matters."""
    unused = () if new.retries else ("wait", "retry_on", "suspend_after_s")
    fields = zip(Options._fields, old, new, strict=True)
    return [name.removesuffix("_s") for name, was, now in fields if was != now and name not in unused]


def _are_classes(value: object) -> bool:
    classes = value if isinstance(value, tuple) else (value,)
    return all(isinstance(each, type) and issubclass(each, BaseException) for each in classes)
