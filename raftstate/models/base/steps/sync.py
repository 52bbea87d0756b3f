"""Runs a step of a sync client on the calling thread. It mirrors `StepRunner.step`, which has the rules."""

from __future__ import annotations

import contextvars
import inspect
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, ParamSpec, TypeVar

from raftstate._util.sync_wrapper import Run
from raftstate.errors import InvalidArgumentError
from raftstate.models.base import telemetry
from raftstate.models.base.arguments import plain_name
from raftstate.models.base.steps.kept import StepResult
from raftstate.models.base.steps.runner import StepRunner
from raftstate.models.base.steps.threads import ThreadCall

P = ParamSpec("P")
T = TypeVar("T")


def run_step(
    steps: StepRunner, run: Run, name: str, function: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs
) -> Any:
    """Run a step once and return its stored result; see `StepRunner.step`."""
    name = plain_name(name)
    run = partial(_run_unwrapping_stop_iteration, run)
    if callable(function) and (stored := steps._replay_at_once(name)) is not None:
        return stored.value
    with steps._calling(name):
        found = run(steps._begin(name, function))
        if not isinstance(found, StepResult):
            with steps._attempting(name, (args, kwargs)):
                try:
                    with telemetry.trace_step(name, function):
                        result = _attempt(steps, run, name, found, partial(function, *args, **kwargs))
                        found = run(steps._end_step(name, _require_plain(name, result)))
                except Exception as error:
                    run(steps._end_with_error(name, error))
                    raise
        return steps._result_of(found)


def _require_plain(name: str, result: object) -> object:
    if inspect.iscoroutine(result):
        result.close()  # nobody awaits it
        raise InvalidArgumentError(
            f"step {name!r} got a coroutine function; only workflows and jobs of `raftstate.connect_async`"
            " take those. Here it must be a plain function",
            field="function",
        )
    return result


def _run_unwrapping_stop_iteration(run: Run, coroutine: Coroutine[Any, Any, T], /) -> T:
    """Run a coroutine that may raise a step's error. Python wraps a StopIteration that leaves one."""
    try:
        return run(coroutine)
    except RuntimeError as error:
        cause = error.__cause__
        if not isinstance(cause, StopIteration) or error.args != ("coroutine raised StopIteration",):
            raise
    raise cause


def _attempt(steps: StepRunner, run: Run, name: str, attempt: int, function: Callable[[], Any]) -> Any:
    """Call a function, with retries, and return its result. `attempt`: how many came before."""
    limit_s = steps.options.timeout_s
    while True:
        attempt += 1
        if limit_s is None:
            outcome = _call(partial(steps._call_function, name, function))
        else:
            thread = ThreadCall(steps._thread_key(name), function)
            outcome = _call_with_timeout(
                limit_s, steps, run, name, partial(steps._call_function, name, thread)
            )
            if outcome.is_late:
                run(steps._give_up_thread(name, attempt, thread))
        if outcome.error is None:
            return outcome.result
        if not isinstance(outcome.error, Exception):
            raise outcome.error
        run(steps._retry(name, attempt, outcome.error))


class _Outcome(NamedTuple):
    result: Any
    error: BaseException | None
    is_late: bool = False


def _call(function: Callable[[], Any]) -> _Outcome:
    try:
        return _Outcome(function(), None)
    except BaseException as error:  # noqa: BLE001 - raised again on the caller's thread
        return _Outcome(None, error)


def _call_with_timeout(
    limit_s: float, steps: StepRunner, run: Run, name: str, function: Callable[[], Any]
) -> _Outcome:
    """Call a function on a thread. If it returns only after the limit, its result is still stored."""
    ended: SimpleQueue[_Outcome] = SimpleQueue()
    should_store_late: SimpleQueue[bool] = SimpleQueue()

    def call() -> None:
        ended.put(outcome := _call(function))
        if should_store_late.get() and outcome.error is None:
            # The job or the client may have ended, and nobody waits for this thread.
            _call(lambda: run(steps._end_late(name, outcome.result)))

    threading.Thread(target=contextvars.copy_context().run, args=(call,), daemon=True).start()
    is_late = False
    try:
        return ended.get(timeout=limit_s)
    except Empty:
        is_late = True
    finally:
        should_store_late.put(is_late and not steps.options.keeps_timeouts)
    return _Outcome(None, None, is_late=True)
