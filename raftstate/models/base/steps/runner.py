"""Runs steps: finds the stored result, or calls the function with retries and stores what came of it."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, ParamSpec, TypeVar, overload

from raftstate.errors import (
    ConflictError,
    DeadlineError,
    InvalidArgumentError,
    JobCancelledError,
    RaftstateError,
    StepFailedError,
)
from raftstate.models.base import telemetry
from raftstate.models.base.arguments import check_whole, duration_s, plain_name
from raftstate.models.base.failures import Failure, failure_of
from raftstate.models.base.steps.blocks import KeepingError

P = ParamSpec("P")
T = TypeVar("T")

log = logging.getLogger("raftstate.models.steps")

_PAUSE_S_MAX = 60.0
"""The longest wait between attempts."""

step_depth: ContextVar[int] = ContextVar("raftstate_step_depth", default=0)
"""How many nested steps the current code runs in."""
last_step: ContextVar[str] = ContextVar("raftstate_last_step", default="")
"""The last step that the current task has done, or else the last one of the task that started it. Steps of
the task that holds the claim are not recorded.
"""


class Kept(NamedTuple):
    """The stored result of a step, or the message of its error."""

    name: str
    value: Any
    error: str | None

    def result(self) -> Any:
        """Return the result. Raises StepFailedError if it is an error."""
        if self.error is not None:
            raise self.failure()
        return self.value

    def failure(self) -> StepFailedError:
        """Return the exception for a step whose stored result is an error."""
        return StepFailedError(f"step {self.name!r} has failed for good: {self.error}: {self.value}")


class Options(NamedTuple):
    """The options for steps; see `AsyncWorkflowRun.with_options`."""

    retries: int = 0
    wait_s: float = 1.0
    timeout_s: float | None = None
    keep_errors: type[Exception] | tuple[type[Exception], ...] = ()
    with_checkpoint: bool = False

    @classmethod
    def of(
        cls,
        retries: int,
        wait: float | timedelta,
        timeout: float | timedelta | None,
        keep_errors: type[Exception] | tuple[type[Exception], ...],
        with_checkpoint: bool = False,
    ) -> Options:
        """Return the options for the arguments of `with_options`. Raises InvalidArgumentError."""
        check_whole(retries, "retries", 0)
        timeout_s = None if timeout is None else duration_s(timeout, "timeout")
        return cls(retries, duration_s(wait, "wait"), timeout_s, keep_errors, with_checkpoint)

    def pause_s(self, attempt: int, error: Exception) -> float | None:
        """Return the wait before the next attempt; None: no more attempts."""
        if attempt > self.retries or isinstance(error, self.keep_errors):
            return None
        return min(self.wait_s * 2.0 ** (attempt - 1), _PAUSE_S_MAX)

    def overdue(self, name: str) -> DeadlineError:
        """Return the error for a step that took too long."""
        return DeadlineError(f"step {name!r} took longer than {self.timeout_s:g} s")


class StepRunner:
    """The steps of one run. A subclass has the rows and the claim; its copies share the names that are used.

    `what`: the name of the workflow or job in messages.
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self.options = Options()
        """The options for steps."""
        self.task: asyncio.Task[Any] | None = None
        """The task that holds the claim."""
        self._begun: dict[str, float] = {}
        self._attempt_begun: dict[str, float] = {}

    # ---- what a subclass provides

    def _check_name(self, name: str) -> None:
        raise NotImplementedError

    def _require_claim(self) -> None:
        """Raise `ConflictError` if the claim is known to be lost."""
        raise NotImplementedError

    async def _find_result(self, name: str) -> Kept | None:
        raise NotImplementedError

    async def _store_result(self, kept: Kept, seconds: float | None) -> Kept:
        """Store a result, and return it as it will be restored."""
        raise NotImplementedError

    async def _store_attempt(self, name: str, number: int, seconds: float, failure: Failure) -> None:
        raise NotImplementedError

    def _calling(self) -> AbstractContextManager[None]:
        """Return the block around each call of `step`, on the caller's thread."""
        return nullcontext()

    # ---- a step

    @overload
    async def step(
        self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    async def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    async def step(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a step once: call `function(*args, **kwargs)`, store the result and return it. If the result is
        already stored, return that.

        If the function raises, only the failed attempt is stored (unless `with_options` says more), and the
        step runs again the next time. It also runs again if the worker dies before the result is stored.

        Args:
            name: the step's name, unique within the workflow or job.
            function: a plain or a coroutine function. A plain one blocks the event loop; if it is slow, call
                it with `asyncio.to_thread`.

        Returns:
            The result as restored from the store, as plain data; see "Plain data" in the manual.

        Raises:
            ConflictError: another worker has the workflow or job. The result was not stored.
            InvalidArgumentError: this run has already done a step with that name, `function` is not callable,
                or the result can't be saved.
            StepFailedError: the step has failed for good; see `with_options`.
        """
        name = plain_name(name)
        with KeepingError(self._calling()):
            kept = await self.begin_step(name, function)
            if kept is None:
                with KeepingError(self._running(name)), KeepingError(telemetry.stepping(name, function)):
                    result = await self._attempt(name, partial(function, *args, **kwargs))
                    kept = await self.end_step(name, result)
        if asyncio.current_task() is not self.task:
            last_step.set(name)
        return kept.result()

    def _running(self, name: str) -> AbstractContextManager[None]:
        """Return the block around the attempts of a step that has no result, on the caller's thread."""
        return KeepingError(self._one_deeper(name))

    @contextmanager
    def _one_deeper(self, name: str) -> Iterator[None]:
        depth = step_depth.set(step_depth.get() + 1)
        try:
            yield
        except BaseException:
            self.forget_step(name)
            raise
        finally:
            step_depth.reset(depth)
            self._attempt_begun.pop(name, None)

    async def _attempt(self, name: str, function: Callable[[], Any]) -> Any:
        """Call a function, with retries, and return its result."""
        attempt = 0
        while True:
            attempt += 1
            limit = asyncio.timeout(self.options.timeout_s)
            try:
                async with limit:
                    result = function()
                    return await result if inspect.isawaitable(result) else result
            except Exception as error:  # noqa: BLE001 - raised again after the last attempt
                failure = self.options.overdue(name) if limit.expired() else error
                await asyncio.sleep(await self.next_attempt(name, attempt, failure))

    async def next_attempt(self, name: str, attempt: int, error: Exception) -> float:
        """Return how long to wait before retrying a failed step. Raise the error if there is no retry."""
        if isinstance(error, JobCancelledError):  # from a step within this one
            raise error
        await self._note_attempt(name, attempt, error)
        pause_s = self.options.pause_s(attempt, error)
        if pause_s is not None:
            self._require_claim()  # don't start work whose result can't be stored
            self._attempt_begun[name] = time.monotonic() + pause_s
            return pause_s
        if not isinstance(error, self.options.keep_errors):
            raise error
        kept = await self._store_result(Kept(name, str(error), type(error).__qualname__), self._took_s(name))
        raise kept.failure() from error

    async def _note_attempt(self, name: str, attempt: int, error: Exception) -> None:
        """Store a failed attempt. The caller must get the step's own error, whatever the store says."""
        telemetry.attempt_failed(name, attempt, error)
        now_s = time.monotonic()
        seconds = max(0.0, now_s - self._attempt_begun.get(name, self._begun.get(name, now_s)))
        try:
            await self._store_attempt(name, attempt, seconds, failure_of(error))
        except ConflictError:
            pass  # the claim has ended, and the next write says so
        except RaftstateError as refusal:
            log.warning("a failed attempt of step %.200r of %s is not stored: %s", name, self._what, refusal)

    def forget_step(self, name: str) -> None:
        """Allow this run to repeat a failed step."""
        self._begun.pop(name, None)

    def _took_s(self, name: str) -> float | None:
        return time.monotonic() - self._begun[name] if name in self._begun else None

    def _use_name(self, name: str) -> None:
        self._check_name(name)
        if name in self._begun:
            raise InvalidArgumentError(
                f"step {name!r:.200} of {self._what} was begun by this run already; give each step a name of"
                " its own",
                field="name",
            )
        self._begun[name] = time.monotonic()

    async def begin_step(self, name: str, function: object) -> Kept | None:
        """Return the step's stored result. None: call the function now."""
        if not callable(function):
            self._check_name(name)
            raise InvalidArgumentError(
                f"step {name!r} takes a function and then its arguments, as in step({name!r}, load, path);"
                f" got {function!r:.80}",
                field="function",
            )
        self._use_name(name)
        try:
            if (kept := await self._find_result(name)) is None:
                self._require_claim()  # don't start work whose result can't be stored
        except BaseException:
            self.forget_step(name)
            raise
        return kept

    async def end_step(self, name: str, result: object) -> Kept:
        """Store the result of a step, and return it as it will be restored."""
        return await self._store_result(Kept(plain_name(name), result, None), self._took_s(name))
