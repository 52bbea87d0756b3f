"""The context of a typed job whose function is a plain one."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from functools import partial, wraps
from typing import Any, Literal, NoReturn, TypeVar, cast, overload

import raftstate
from raftstate._util.sync_wrapper import same_arguments
from raftstate.models.codec.shapes import PLAIN
from raftstate.models.queue.definition import Definition, Topic
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.run.calls import NO_DEFAULT, Time
from raftstate.models.queue.stream.tokens import Tokens
from raftstate.models.queue.sync import Job
from raftstate.models.queue.typed.awaiting import require_name
from raftstate.models.queue.typed.base import BaseContext, StepFunction, TypedRun
from raftstate.models.queue.typed.context import NAMED, D, In, Out, P, T

F = TypeVar("F", bound=Callable[..., Any])


def _call(method: F) -> F:
    """Return a method of the context with its checks."""
    kind = method.__name__

    @wraps(method)
    def call(self: JobContext, /, *args: Any, **kwargs: Any) -> Any:
        if kind in NAMED:
            require_name(kind, args[0] if args else kwargs.get("name"))
        with self._shared.calling(kind):
            return method(self, *args, **kwargs)

    return cast(F, call)


class JobContext(BaseContext):
    """What the plain function of a typed job gets; see `AsyncJobContext`."""

    def __init__(self, job: Job, shared: TypedRun) -> None:
        super().__init__(job._async, shared)
        self._sync = job
        self._run = job._run

    @property
    def store(self) -> raftstate.Client:
        """A client of the worker's store. Use it in steps, and don't close it."""
        return cast("raftstate.Client", self._shared.clients.get(is_async=False))

    @same_arguments(AsyncJob.with_options)
    def with_options(self, **options: Any) -> JobContext:
        """Return this context with other options, as `AsyncJobContext.with_options` does."""
        return type(self)(self._sync.with_options(**options), self._shared)

    # ---- steps

    @_call
    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function once for this job, as `AsyncJobContext.step` does."""
        self._require_plain(name, function)
        typed = self._step_function(name, function, args, kwargs)
        return cast(T, self._step_result(name, typed, self._sync.step(name, typed, *args, **kwargs)))

    @_call
    def stream(
        self, name: str, function: Callable[P, Iterable[object]], /, *args: P.args, **kwargs: P.kwargs
    ) -> str:
        """Run a step whose function yields text, as `AsyncJobContext.stream` does."""
        self._require_function(name, function)
        self._require_plain(name, function)
        reading = StepFunction(partial(self._read_stream, name, function), PLAIN, function)
        return cast(str, self._sync.step(name, reading, *args, **kwargs))

    def _require_plain(self, name: str, function: object) -> None:
        if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
            message = f"step {name!r:.80} got an async function; define the job with `async def`, too"
            raise self._misuse(message, "function")

    def _read_stream(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> str:
        tokens = Tokens(self._shared.writer, name)
        parts = None
        self._run(tokens.begin())
        try:
            parts = function(*args, **kwargs)
            if not isinstance(parts, Iterable):
                message = f"the function of stream {name!r:.80} must return an iterator, got {parts!r:.80}"
                raise self._misuse(message, "function")
            for part in parts:
                self._run(tokens.add(part))
            return self._run(tokens.finish())
        finally:
            self._run(tokens.abandon())
            if inspect.isgenerator(parts):
                parts.close()

    # ---- children

    @_call
    def call(
        self,
        name: str,
        child: Definition[In, Out],
        data: In = None,  # type: ignore[assignment]
        *,
        timeout: Time | None = None,
        priority: int = 0,
        group: str | None = None,
        key: str | None = None,
    ) -> Out:
        """Start a child once and wait for it, as `AsyncJobContext.call` does."""
        children = self._child(name, child, data, priority, group, key)
        return cast(Out, self._run(self._call(name, child, children, timeout))[0])

    @_call
    def map(
        self,
        name: str,
        child: Definition[In, Out],
        data: Iterable[In],
        *,
        at_once: int | None = None,
        timeout: Time | None = None,
        priority: int = 0,
        key: str | None = None,
    ) -> list[Out]:
        """Start a child for each item and wait for all, as `AsyncJobContext.map` does."""
        children = list(self._children(name, child, data, at_once, priority, key))
        return self._run(self._call(name, child, children, timeout))

    @_call
    def start(
        self,
        name: str,
        child: Definition[In, Out] | str,
        data: In = None,  # type: ignore[assignment]
        *,
        delay: float | timedelta = 0,
        priority: int = 0,
        group: str | None = None,
        key: str | None = None,
    ) -> Job[In, Out]:
        """Add a child once, without waiting for it, as `AsyncJobContext.start` does."""
        return self._sync.start(name, child, data, delay=delay, priority=priority, group=group, key=key)

    @overload
    def join(
        self,
        name: str,
        children: Iterable[Job[Any, Out]],
        *,
        first: Literal[False] = False,
        timeout: Time | None = None,
    ) -> list[Out]: ...
    @overload
    def join(
        self,
        name: str,
        children: Iterable[Job[Any, Out]],
        *,
        first: Literal[True],
        timeout: Time | None = None,
    ) -> Out: ...
    @_call
    def join(
        self, name: str, children: Iterable[Job], *, first: bool = False, timeout: Time | None = None
    ) -> Any:
        """Wait for children of `start`, as `AsyncJobContext.join` does."""
        return self._sync.join(name, children, first=first, timeout=timeout)

    # ---- other waits

    @_call
    def sleep(self, name: str, time: Time) -> None:
        """Go on after some time, as `AsyncJobContext.sleep` does."""
        self._sync.sleep(name, time)

    @overload
    def receive(
        self,
        topic: Topic[T],
        *,
        name: str | None = None,
        timeout: Time | None = None,
        question: object = None,
    ) -> T: ...
    @overload
    def receive(
        self,
        topic: Topic[T],
        *,
        default: D,
        name: str | None = None,
        timeout: Time | None,
        question: object = None,
    ) -> T | D: ...
    @_call
    def receive(
        self,
        topic: Topic,
        *,
        default: Any = NO_DEFAULT,
        name: str | None = None,
        timeout: Time | None = None,
        question: object = None,
    ) -> Any:
        """Take the oldest message of a topic, as `AsyncJobContext.receive` does."""
        return self._run(self._receive(topic, name, timeout, default, question))

    @_call
    def again(self, data: object = None) -> NoReturn:
        """Begin anew with these data, as `AsyncJobContext.again` does."""
        self._sync.again(data)

    # ---- events, progress and log

    @_call
    def emit(self, kind: str, data: object = None) -> None:
        """Add an event to the job's stream, as `AsyncJobContext.emit` does."""
        self._run(self._emit(kind, data))

    @_call
    def progress(self, value: object) -> None:
        """Store how far the job has come, as `AsyncJobContext.progress` does."""
        self._run(self._progress(value))

    @_call
    def set_labels(self, labels: Mapping[str, str | None]) -> None:
        """Add or change the job's labels, as `AsyncJobContext.set_labels` does."""
        self._sync.set_labels(labels)

    @_call
    def log(self, message: str, *, level: str = "info", type: str = "") -> None:
        """Add a line to the job's log, as `AsyncJobContext.log` does."""
        self._sync.log(message, level=level, type=type)
