"""Runs the steps of workflows and jobs.

A later run gets a step's stored result instead of calling its function again. No attempt begins once the
worker's claim is known to be lost.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable, Generator, Hashable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, NoReturn, ParamSpec

from raftstate._util.address import hide_secrets
from raftstate.errors import ConflictError, InvalidArgumentError, JobCancelledError, RaftstateError
from raftstate.models.base import telemetry
from raftstate.models.base.arguments import plain_name
from raftstate.models.base.failures import Failure, failure_of, message_of
from raftstate.models.base.steps.blocks import block
from raftstate.models.base.steps.kept import UNSTORABLE, StepResult
from raftstate.models.base.steps.options import Options
from raftstate.models.base.steps.running import FINISH_S, OpenStep, RunningSteps, log, open_steps
from raftstate.models.base.steps.threads import TO_THREAD, Args, ThreadCall, code_of, split_to_thread
from raftstate.models.codec import codec
from raftstate.protocol.effects import after_effects

P = ParamSpec("P")
Arguments = tuple[tuple[object, ...], dict[str, object]]
"""The positional and keyword arguments of a step's function."""

last_step: ContextVar[str] = ContextVar("raftstate_last_step", default="")
"""The last step that the current task has done, or else the last one of the task that started it. Steps of
the task that holds the claim are not recorded.
"""


class StepRunner:
    """Runs the steps of one run. A subclass provides storage and the claim. Copies share the used step names.

    Args:
        what: the name of the workflow or job in messages.
        running: the steps that are under way.
    """

    _TO_REPEAT = "give the step another name"
    """Advice for an error message: how to rerun a step whose result could not be stored."""

    def __init__(self, what: str, running: RunningSteps) -> None:
        self._what = what
        self._running = running
        self.options = Options()
        """The options for steps."""
        self.task: asyncio.Task[Any] | None = None
        """The task that holds the claim."""
        self._begun: dict[str, float] = {}
        """The names that this run has used, each with the time at which its step began."""
        self._attempt_started_s: dict[str, float] = {}
        self._inner_names: dict[str, list[str]] = {}
        """Step -> the names of the steps nested in its last attempt. Its next attempt may reuse them."""
        self._active: set[str] = set()
        """The steps that have begun and not ended, also between their attempts."""
        self._code: dict[str, object] = {}
        """Step -> its function (see `code_of`), for steps that this run has called without a result."""

    # ---- what a subclass provides

    def _check_name(self, name: str) -> None:
        raise NotImplementedError

    def _require_claim(self) -> None:
        """Raise `ConflictError` if the claim is known to be lost."""
        raise NotImplementedError

    async def _find_result(self, name: str) -> StepResult | None:
        raise NotImplementedError

    async def _store_result(
        self, name: str, encoded: bytes, error: str | None, seconds: float | None
    ) -> None:
        """Store a result, or the message of an error with its class. Raises InvalidArgumentError."""
        raise NotImplementedError

    async def _store_attempt(self, name: str, number: int, seconds: float, failure: Failure) -> None:
        raise NotImplementedError

    async def _before_attempt(self, name: str) -> None:
        """Raise if no step may begin any more. This is not called for nested steps."""
        raise NotImplementedError

    def _calling(self, name: str) -> AbstractContextManager[None]:
        """Return a context manager that wraps each call of `step`, on the caller's thread."""
        return nullcontext()

    async def _resume_attempts(self, name: str) -> int:
        """Return how many attempts earlier runs have made. Wait for the rest of the pause after the last."""
        return 0

    async def _pause(self, name: str, attempt: int, pause_s: float) -> None:
        """Wait after a failed attempt."""
        await asyncio.sleep(pause_s)

    def _replay_at_once(self, name: str) -> StepResult | None:
        """Return a step's result if that is at hand, and the step needs nothing else."""
        return None

    def _call_function(self, name: str, function: Callable[[], Any]) -> Any:
        """Call a step's function for one attempt, in the task or on the thread that runs it."""
        return function()

    async def _end_with_error(self, name: str, error: Exception) -> None:
        """Take note that a step is about to raise an error."""

    def _result_of(self, stored: StepResult) -> Any:
        if stored.error == UNSTORABLE:
            self._forget_step(stored.name)  # free the name, as the run that stored the error did
        return stored.result()

    # ---- a step

    async def step(self, name: str, function: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Run a step once: call `function(*args, **kwargs)`, store the result and return it. If the result is
        already stored, return that.

        If the function raises, only the failed attempt is stored (unless `with_options` says more), and the
        step runs again the next time. It also runs again if the worker dies before the result is stored; see
        `raftstate.idempotency_key`.

        If writing the result fails, this raises the store's error. The run keeps the result in memory, and
        writes it when you call the step again or leave the claim's block. Leaving the block waits for running
        steps, except after a cancel, Ctrl-C or SIGTERM. To repeat a step whose result was not plain data,
        give it another name.

        Args:
            name: the step's name, unique within the workflow or job.
            function: a plain function, or in asyncio also a coroutine function. A plain one blocks the event
                loop there; if it is slow, call it with `asyncio.to_thread`.

        Returns:
            The result as restored from the store, as plain data; see "Plain data" in the manual. So a
            dataclass comes back as a dict, whatever the function declares.

        Raises:
            ConflictError: another worker has the workflow or job. The result was not stored.
            InvalidArgumentError: this run has already done a step with that name, or `function` is not
                callable. Or the result can't be saved; then the step does not run again.
            StepFailedError: the step has failed for good; see `with_options`.
        """
        name = plain_name(name)
        if callable(function) and (stored := self._replay_at_once(name)) is not None:
            return stored.value
        with self._calling(name):
            found = await self._begin(name, function)
            if not isinstance(found, StepResult):
                with self._attempting(name, (args, kwargs)):
                    try:
                        with telemetry.trace_step(name, function):
                            result = await self._attempt(name, found, function, args, kwargs)
                            found = await self._end_step(name, result)
                    except Exception as error:
                        await self._end_with_error(name, error)
                        raise
            if asyncio.current_task() is not self.task:
                last_step.set(name)
            return self._result_of(found)

    async def _begin(self, name: str, function: object) -> StepResult | int:
        """Return the stored result. Otherwise begin an attempt, and return how many came before it."""
        stored = await self._begin_step(name, function)
        if stored is not None and stored.error != UNSTORABLE:
            return stored
        # A program that has caught the error of an unstorable result may try another function under the name.
        # So the run's first function gets the stored error, and a different one is called.
        code = code_of(function)
        is_other_function = name in self._code and self._code[name] != code
        self._code[name] = code
        if stored is not None and not is_other_function:
            return stored
        try:
            attempts_made = await self._resume_attempts(name)
            await self._begin_attempt(name)
        except BaseException:
            self._forget_step(name)
            raise
        return attempts_made

    async def _begin_attempt(self, name: str) -> None:
        if name in self._inner_names:
            await self._free_inner_names(name)
        if not self._running.is_in_step(other_than=name):
            await self._before_attempt(name)
        self._require_claim()  # don't start work whose result can't be stored
        self._running.attempts[name] = self.options.timeout_s is not None
        self._attempt_started_s[name] = time.monotonic()

    async def _free_inner_names(self, name: str) -> None:
        """Let a step's next attempt use the names of its inner steps again, once those have ended."""
        end_s = time.monotonic() + FINISH_S
        # A former inner step may be around this one now, and can't end before it.
        around = {each.name for each in open_steps.get() if each.run is self._running}
        while (self._active - around).intersection(self._inner_names[name]) and time.monotonic() < end_s:  # noqa: ASYNC110
            await asyncio.sleep(0.01)  # they may end on threads, which can't set an event of this loop
        for inner in set(self._inner_names.pop(name)) - self._active:
            self._forget_step(inner)

    @block
    def _attempting(self, name: str, arguments: Arguments) -> Generator[None]:
        """Wrap all attempts of a step that has no stored result. This runs on the caller's thread."""
        outer = open_steps.set((*open_steps.get(), OpenStep(self._running, name)))
        self._active.add(name)
        try:
            yield
        except BaseException as error:
            self._forget_step(name)
            after_effects(error)
            raise
        finally:
            self._active.discard(name)
            open_steps.reset(outer)
            self._running.attempts.pop(name, None)
            self._attempt_started_s.pop(name, None)

    async def _attempt(
        self, name: str, attempt: int, function: Callable[..., Any], args: Args, kwargs: dict[str, Any]
    ) -> Any:
        """Call a function, with retries, and return its result. `attempt`: how many came before."""
        function, args = split_to_thread(function, args)
        thread = None
        if args and code_of(function) is TO_THREAD:
            thread = ThreadCall(self._thread_key(name), partial(args[0], *args[1:], **kwargs))
            args = (thread,)
            kwargs = {}
        while True:
            attempt += 1
            limit = asyncio.timeout(self.options.timeout_s)
            try:
                async with limit:
                    if thread is not None:
                        thread.outcome = None
                    result = self._call_function(name, partial(function, *args, **kwargs))
                    return await result if inspect.isawaitable(result) else result
            except asyncio.CancelledError:
                if thread is not None:
                    thread.is_wanted = False
                raise
            except Exception as error:  # noqa: BLE001 - raised again after the last attempt
                if limit.expired() and thread is not None and thread.outcome is not None:
                    if not self.options.keeps_timeouts:
                        self._running.in_background(self._end_late_thread(name, function, thread.outcome))
                    await self._give_up_thread(name, attempt, thread)
                await self._retry(name, attempt, self.options.overdue(name) if limit.expired() else error)

    def _thread_key(self, name: str) -> Hashable:
        """Return a key that is equal for the calls that may take over each other's threads; see `threads`."""
        return object()

    async def _give_up_thread(self, name: str, attempt: int, thread: ThreadCall) -> NoReturn:
        """Raise the error of a timeout. The thread may still be running, so there is no retry."""
        thread.is_wanted = False
        self._running.overdue.append(thread)
        overdue = self.options.overdue(name)
        await (self._next_attempt if self.options.keeps_timeouts else self._note_attempt)(
            name, attempt, overdue
        )
        raise overdue

    async def _end_late_thread(self, name: str, to_thread: Callable[..., Any], outcome: Future[Any]) -> None:
        with suppress(Exception):  # the step has failed already, by its timeout
            await asyncio.shield(asyncio.wrap_future(outcome))
            await self._end_late(name, await to_thread(outcome.result))  # a typed job adds its shape

    async def _retry(self, name: str, attempt: int, error: Exception) -> None:
        """Wait, and begin the next attempt of a failed step. Raise the error if there is no retry."""
        pause_s = await self._next_attempt(name, attempt, error)
        self._running.attempts.pop(name, None)
        await self._pause(name, attempt, pause_s)
        await self._begin_attempt(name)

    async def _next_attempt(self, name: str, attempt: int, error: Exception) -> float:
        """Return how long to wait before retrying a failed step. Raise the error if there is no retry."""
        if (cancel := _cancel_in(error)) is not None:  # from a step within this one
            raise cancel
        if isinstance(error, self.options.keep_errors):
            message = hide_secrets(message_of(error))
            kind = type(error).__qualname__

            async def note_and_store(seconds: float | None) -> StepResult:
                await self._note_attempt(name, attempt, error)
                return await self._store_error(name, message, kind, seconds)

            stored = await self._running.store(name, partial(note_and_store, self._elapsed_s(name)))
            raise stored.failure() from error
        await self._note_attempt(name, attempt, error)
        if (pause_s := self.options.pause_s(attempt, error)) is None:
            raise error
        self._require_claim()
        return pause_s

    async def _note_attempt(self, name: str, attempt: int, error: Exception) -> None:
        """Store a failed attempt. A store error is only logged, so that it doesn't hide the step's error."""
        telemetry.report_failed_attempt(name, attempt, error)
        now_s = time.monotonic()
        seconds = max(0.0, now_s - self._attempt_started_s.get(name, self._begun.get(name, now_s)))
        try:
            await self._store_attempt(name, attempt, seconds, failure_of(error))
        except ConflictError:
            pass  # the claim has ended, and the next write says so
        except RaftstateError as failed:
            log.warning("a failed attempt of step %.200r of %s is not stored: %s", name, self._what, failed)

    def _forget_step(self, name: str) -> None:
        """Allow this run to repeat a failed step."""
        self._begun.pop(name, None)

    def _elapsed_s(self, name: str) -> float | None:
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
        for outer in open_steps.get():
            if outer.run is self._running:
                self._inner_names.setdefault(outer.name, []).append(name)

    async def _begin_step(self, name: str, function: object) -> StepResult | None:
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
            stored = await self._running.store_again(name) or await self._find_result(name)
            if stored is None:
                self._require_claim()  # don't start work whose result can't be stored
        except BaseException:
            self._forget_step(name)
            raise
        return stored

    async def _end_step(self, name: str, result: object) -> StepResult:
        """Store the result of a step, and return it as it will be restored."""
        name = plain_name(name)
        try:
            encoded = codec.encode(result, "result")  # at once, before another task can change it
        except InvalidArgumentError as error:
            storing = partial(self._store_unstorable, name, error, self._elapsed_s(name))
        else:
            storing = partial(self._store_encoded, name, encoded, self._elapsed_s(name))
        stored = await self._running.store(name, storing)
        if stored.error is not None:
            raise stored.failure()
        return stored

    async def _end_late(self, name: str, result: object) -> None:
        """Store what a thread has returned after its timeout, unless the step has begun again."""
        while name in self._active:  # noqa: ASYNC110 - its error comes first, and may end on a thread
            await asyncio.sleep(0.01)
        if name in self._begun:
            return
        try:
            await self._end_step(name, result)
        except RaftstateError as error:
            log.warning("step %.200r of %s has returned after its timeout: %s", name, self._what, error)

    async def _store_encoded(self, name: str, encoded: bytes, seconds: float | None) -> StepResult:
        try:
            await self._store_result(name, encoded, None, seconds)
        except InvalidArgumentError as error:  # too large for the store
            return await self._store_unstorable(name, error, seconds)
        self._code.pop(name, None)
        return self._decode_result(name, encoded)

    def _decode_result(self, name: str, encoded: bytes) -> StepResult:
        return StepResult(name, codec.decode(encoded), None)

    async def _store_unstorable(
        self, name: str, error: InvalidArgumentError, seconds: float | None
    ) -> StepResult:
        """Store that a step has done its work, although its result can't be stored."""
        if self.options.with_checkpoint:  # such a step runs again unless a checkpoint follows
            raise error
        message = (
            f"{error.message.rstrip('.')}. Step {name!r:.200} has done its work, so it does not run again. To"
            f" repeat it, correct its function and {self._TO_REPEAT}"
        )
        return await self._store_error(name, message, UNSTORABLE, seconds)

    async def _store_error(self, name: str, message: str, kind: str, seconds: float | None) -> StepResult:
        await self._store_result(name, codec.encode(message, "result"), kind, seconds)
        return StepResult(name, message, kind)


def _cancel_in(error: BaseException) -> JobCancelledError | None:
    """Return the tidy cancel that an error is, or that a task group has wrapped."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(_cancel_in, error.exceptions)), None)
    return error if isinstance(error, JobCancelledError) else None
