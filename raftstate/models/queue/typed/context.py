"""The context of a typed job whose function is a coroutine function."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterable, Awaitable, Callable, Coroutine, Iterable, Mapping
from datetime import timedelta
from functools import partial, wraps
from typing import Any, Literal, NoReturn, ParamSpec, TypeVar, cast, overload

import raftstate
from raftstate._util.sync_wrapper import same_arguments
from raftstate.errors import RaftstateError
from raftstate.models.base.steps.threads import split_to_thread
from raftstate.models.codec.shapes import PLAIN
from raftstate.models.queue.definition import Definition, Topic
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.run.calls import NO_DEFAULT, Time
from raftstate.models.queue.run.raised import note_task
from raftstate.models.queue.stream.tokens import Tokens
from raftstate.models.queue.typed.at_once import AT_ONCE, NOT_REPLAYED
from raftstate.models.queue.typed.awaiting import Call, require_name
from raftstate.models.queue.typed.base import BaseContext, StepFunction

P = ParamSpec("P")
T = TypeVar("T")
D = TypeVar("D")
In = TypeVar("In")
Out = TypeVar("Out")
F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])

NAMED = frozenset({"step", "stream", "call", "map", "start", "sleep", "join"})


def _call(method: F) -> F:
    """Return a method of the context with its checks; see `awaiting`."""
    kind = method.__name__
    at_once = AT_ONCE.get(kind)

    async def run(self: AsyncJobContext, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        self._shared.check()  # not `calling`, which would take a tenth of a replay's time
        try:
            return await method(self, *args, **kwargs)
        except RaftstateError as error:
            self._shared.escalate(error, kind)
            raise

    def replay(self: AsyncJobContext, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        shared = self._shared
        if at_once is None or shared.failure is not None or shared.unawaited.dropped is not None:
            return NOT_REPLAYED
        return at_once(self._job._steps, args, kwargs)

    @wraps(method)
    def call(self: AsyncJobContext, /, *args: Any, **kwargs: Any) -> Call:
        first = args[0] if args else kwargs.get("name")
        if type(first) is not str and kind in NAMED:
            require_name(kind, first)
        if not self._job._run.is_in_own_task():  # that one is noted already
            note_task()  # under `gather`, another task awaits the call
        return Call(self._shared.unawaited, (kind, first), (self, args, kwargs), run, at_once and replay)

    return cast(F, call)


class AsyncJobContext(BaseContext):
    """What the function of a typed job gets. Results come back as the classes that annotations name.

    A wait leaves the function by a `BaseException`. Later a worker runs the function again from its start,
    and each named call returns its stored result. So put all effects into steps, and give each call its own
    name.

    The calls wait out an outage of the store. After `cancel(tidy=True)`, the next new one raises
    `JobCancelled`.

    A replay gets results and errors in the order of the first run. A stored result or deadline wins over
    arguments that have changed. If you catch a wait's `BaseException`, further calls raise it again, and
    the job waits all the same. `gather(return_exceptions=True)` returns it in its list, so check for it
    there. The calls leave in the same way if the job goes to another worker during an outage.

    A wait of less than a second keeps its worker. Beside a step that runs, a sleep ends on time, and a
    message or a child's end arrives within half a second. The worker can see only the job's own calls. So if
    a task awaits anything else outside a step, the job may be suspended meanwhile, and that task gets no
    further until the wait ends. The exception is the handler of a failed call, which gets up to a minute
    between two calls. When the function has ended and its steps are done, the tasks that have made calls are
    cancelled.

    `except Exception` does not catch the error for a wrongly written call, so no handler mistakes it for a
    failed step. Examples are a wrong type, a missing name or `await`, and a name that is used twice.
    """

    @property
    def store(self) -> raftstate.AsyncClient:
        """A client of the worker's store. Use it in steps, and don't close it."""
        return cast("raftstate.AsyncClient", self._shared.clients.get(is_async=True))

    @same_arguments(AsyncJob.with_options)
    def with_options(self, **options: Any) -> AsyncJobContext:
        """Return this context with other options for `step` and `stream`; see `AsyncJob.with_options`.

        Args:
            timeout: seconds for each attempt of a step; None: no limit.
        """
        return type(self)(self._job.with_options(**options), self._shared)

    # ---- steps

    @overload
    async def step(
        self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    async def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @_call
    async def step(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function once for this job, and return its result. Later runs get the stored result.

        The step runs again if the worker dies before the result is stored; see `raftstate.idempotency_key`.
        It also runs again if its error has failed the try, unless a handler made another call after that
        error.

        After a caught error and a wait, you can call the step again under the same name. Later runs get
        stored errors in the same order, and with:

        - their class, and three levels of `__cause__` and of a group's first 100 members, in 100 kB together.
          `__context__` and an `AttributeError`'s `obj` are None;
        - their attributes, equal and of the same types, the small ones first. One that is no data, or doesn't
          fit into 64 kB, is missing, and reading it raises an `AttributeError` that says why;
        - the first 8 kB of the `errors()` of Pydantic's `ValidationError`. Their `input` is None, because it
          may hold secrets. They have no `url`, and only Pydantic's own types keep their `ctx`, as JSON data;
        - the status, URL, headers and a body of up to 32 kB of an HTTP `response`, as `status_code`,
          `headers`, `text` and `json()`. A request keeps its method and URL, but no headers. URLs are strs.
          Reading a cookie, `Authorization` or a header of over 200 characters raises `LookupError`.

        To run a plain function on a thread, write `await job.step("read", asyncio.to_thread, partial(read,
        path))`. The result keeps its type. Without `functools.partial` it runs too, but pyright refuses it.

        Args:
            name: the step's name. A run may use it once, for a step, a wait or a child.
            function: its return annotation says how the result comes back. Without one, it must return plain
                data. In asyncio, a plain function blocks the event loop; call a slow one with
                `asyncio.to_thread`.
            args: its arguments.
            kwargs: its keyword arguments.
        """
        function, args = split_to_thread(function, args)
        typed = self._step_function(name, function, args, kwargs)
        return self._step_result(name, typed, await self._job.step(name, typed, *args, **kwargs))

    @_call
    async def stream(
        self,
        name: str,
        function: Callable[P, AsyncIterable[object] | Awaitable[AsyncIterable[object]]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> str:
        """Run a step whose function yields text, and return the whole text. Readers of `AsyncJob.events` see
        it grow.

        Each attempt begins with the event "reset". Events of the kind "token" follow, ten a second at most.

        `with_options` applies. Its `timeout` also counts the time that a slow store takes.

        Args:
            name: the step's name.
            function: yields strs, or chunks of a stream of OpenAI, Anthropic or LangChain. Only their text is
                kept.
            args: its arguments.
            kwargs: its keyword arguments.
        """
        self._require_function(name, function)
        reading = StepFunction(partial(self._read_stream, name, function), PLAIN, function)
        text: str = await self._job.step(name, reading, *args, **kwargs)
        return text

    async def _read_stream(
        self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> str:
        tokens = Tokens(self._shared.writer, name)
        parts = None
        await tokens.begin()
        try:
            parts = function(*args, **kwargs)
            parts = await parts if inspect.isawaitable(parts) else parts
            if not isinstance(parts, AsyncIterable):
                expected = f"the function of stream {name!r:.80} must return an async iterator"
                raise self._misuse(f"{expected}, got {parts!r:.80}", "function")
            async for part in parts:
                await tokens.add(part)
            return await tokens.finish()
        finally:
            await tokens.abandon()
            if inspect.isasyncgen(parts):
                await parts.aclose()

    # ---- children

    @_call
    async def call(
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
        """Start a child once, wait for it, and return its result. Meanwhile this job holds no worker.

        The child has this job's owner, and its own definition's retries and limits.

        Args:
            name: the call's name.
            child: its definition. Some worker must serve that.
            data: the argument of its function.
            timeout: how long to wait, as for `sleep`; None: for ever.
            priority, group, key: see `AsyncQueue.add`.

        Raises:
            Exception: what the child has died of; see `AsyncJob.result`.
            WaitTimeoutError: it has not ended in time, and goes on.
        """
        children = self._child(name, child, data, priority, group, key)
        return cast(Out, (await self._call(name, child, children, timeout))[0])

    @_call
    async def map(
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
        """Do what `call` does for many items, in one wait. Return their results, in the order of the items.

        Args:
            name: the call's name. The children are `name[0]`, `name[1]`, and so on.
            child: their definition.
            data: the items. They must come in the same order in each run.
            at_once: the maximum number of children that are under way. With `at_once=10`, the 11th child
                waits for the 1st, the 12th for the 2nd, and so on. None: only workers and the definition's
                limits hold them back.
            timeout: how long to wait for all, as for `sleep`; None: for ever.
            priority, key: see `AsyncQueue.add`.

        Raises:
            Exception: once all have ended, the error of the first item that has no result.
            WaitTimeoutError: they have not ended in time, and go on.
        """
        encoding = self._children(name, child, data, at_once, priority, key)
        children = [each async for each in self._job._run.paced(encoding)]
        return await self._call(name, child, children, timeout)

    @_call
    async def start(
        self,
        name: str,
        child: Definition[In, Out] | str,
        data: In = None,  # type: ignore[assignment]
        *,
        delay: float | timedelta = 0,
        priority: int = 0,
        group: str | None = None,
        key: str | None = None,
    ) -> AsyncJob[In, Out]:
        """Add a child once, and go on without waiting for it; see `join`.

        Args:
            name: the call's name.
            child: its definition, or the name of a plain queue.
            data: the argument of its function.
            delay, priority, group, key: see `AsyncQueue.add`. The group must not be that of this job.
        """
        return await self._job.start(name, child, data, delay=delay, priority=priority, group=group, key=key)

    @overload
    async def join(
        self,
        name: str,
        children: Iterable[AsyncJob[Any, Out]],
        *,
        first: Literal[False] = False,
        timeout: Time | None = None,
    ) -> list[Out]: ...
    @overload
    async def join(
        self,
        name: str,
        children: Iterable[AsyncJob[Any, Out]],
        *,
        first: Literal[True],
        timeout: Time | None = None,
    ) -> Out: ...
    @_call
    async def join(
        self, name: str, children: Iterable[AsyncJob], *, first: bool = False, timeout: Time | None = None
    ) -> Any:
        """Wait for children of `start`, and return their results.

        The parent keeps the results, so the children may expire.

        Args:
            name: the wait's name.
            children: what `start` has returned.
            first: return only the result of the child that ends first.
            timeout: how long to wait for them, as for `sleep`; None: for ever.
        """
        return await self._job.join(name, children, first=first, timeout=timeout)

    # ---- other waits

    @_call
    async def sleep(self, name: str, time: Time) -> None:
        """Go on after some time: seconds, a `timedelta`, or a `datetime` with a time zone."""
        await self._job.sleep(name, time)

    @overload
    async def receive(
        self,
        topic: Topic[T],
        *,
        name: str | None = None,
        timeout: Time | None = None,
        question: object = None,
    ) -> T: ...
    @overload
    async def receive(
        self,
        topic: Topic[T],
        *,
        default: D,
        name: str | None = None,
        timeout: Time | None,
        question: object = None,
    ) -> T | D: ...
    @_call
    async def receive(
        self,
        topic: Topic,
        *,
        default: Any = NO_DEFAULT,
        name: str | None = None,
        timeout: Time | None = None,
        question: object = None,
    ) -> Any:
        """Take the oldest message of a topic, and return it. Wait for one if there is none; see
        `AsyncJob.send`.

        Args:
            topic: the topic.
            default: what to return after the timeout.
            name: the wait's name; None: the topic's. In a loop, give each wait its own. If you rename the
                topic, give its old name here.
            timeout: how long to wait, as for `sleep`; None: for ever.
            question: for a person who is to answer: plain data of up to 10 kB. The web UI and the job's
                stream show it.

        Raises:
            WaitTimeoutError: no message came in time, and there is no `default`.
        """
        return await self._receive(topic, name, timeout, default, question)

    @_call
    async def again(self, data: object = None) -> NoReturn:
        """Leave the function, and begin anew with these data and without steps. Use it for endless loops."""
        await self._job.again(data)

    # ---- events, progress and log

    @_call
    async def emit(self, kind: str, data: object = None) -> None:
        """Add an event to the job's stream; see `AsyncJob.events`. Replays and retries don't add it again.

        A retry recognizes an event by its kind and its data, so take a time or a random number from a step.
        An `emit` within a step comes once for each attempt.

        Args:
            kind: yours to choose. Don't use one that the stream has by itself.
            data: up to 500 kB. Readers get them as plain data.
        """
        await self._emit(kind, data)

    @_call
    async def progress(self, value: object) -> None:
        """Store how far the job has come, such as 0.4, and add that to its stream."""
        await self._progress(value)

    @_call
    async def set_labels(self, labels: Mapping[str, str | None]) -> None:
        """Add or change labels, by which `AsyncQueue.jobs` finds this job. The value None removes a label."""
        await self._job.set_labels(labels)

    @_call
    async def log(self, message: str, *, level: str = "info", type: str = "") -> None:
        """Add a line to the job's log, for operators. The replay after a wait does not add it again."""
        await self._job.log(message, level=level, type=type)
