"""Derives classes for threads from the classes for asyncio.

    class Lease(SyncWrapper[AsyncLease]):
        renew = blocking(AsyncLease.renew)

`Lease.renew` takes the arguments of `AsyncLease.renew`. It runs that method on the event loop of the async
object, and blocks its thread until it is done. Type checkers, editors and `help` show it as a plain method.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import sys
import time
import typing
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from functools import partial, update_wrapper
from types import FunctionType, TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar, cast

from raftstate._util.loop_calls import Outcome, cut_off_error
from raftstate._util.tasks import mark_error_seen
from raftstate.errors import ClosedError, DeadlineError, RaftstateError

A_co = TypeVar("A_co", covariant=True)
A = TypeVar("A")
P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F")
Args = tuple[Any, ...]
Kwargs = dict[str, Any]

CHECK_S = 0.5
"""How often a waiting thread of anyio checks whether its task was cancelled."""
_OF_ASYNCIO = re.compile(r"\b(?:async |await |Async)")


class Run(Protocol):
    """Runs a coroutine on the event loop of the async objects, and blocks until it is done."""

    def __call__(self, coroutine: Coroutine[Any, Any, T], /) -> T:
        """Return what it returns; raise what it raises."""


class SyncWrapper(Generic[A_co]):
    """An object for threads that stands for an async object.

    Args:
        inner: the async object.
        run: runs its coroutines.
    """

    _run: Run

    def __init__(self, inner: A_co, run: Run) -> None:
        self._async = inner
        self._run = run

    def _run_read(self, read: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return self._run(read())


def acquire_or_undo(
    run: Run, acquire: Callable[[], Awaitable[object]], undo: Callable[[], Awaitable[object]]
) -> None:
    """Run `acquire`. If a signal handler raises too late to cancel it, run `undo`, because no block will."""
    is_acquired = False

    async def begin() -> None:
        nonlocal is_acquired
        await acquire()
        is_acquired = True

    async def end() -> None:
        if is_acquired:  # the loop has got the cancel before this, so it can't change any more
            await undo()

    try:
        run(begin())
    except RaftstateError:
        raise
    except BaseException:
        with suppress(RaftstateError):  # the interrupt matters more, and a lease ends by itself
            run(end())
        raise


def calling_back(
    run: Run,
    function: Callable[[A], F],
    work: Callable[[Callable[[A], Awaitable[F]]], Coroutine[Any, Any, T]],
) -> T:
    """Run a coroutine that calls a program's function, and let the function run on this thread.

    There it finds its thread's state, may use the client, and doesn't block the loop. `work`: makes the
    coroutine, and gets a coroutine function that stands for `function`.
    """
    asked: asyncio.Queue[tuple[A, Outcome[F]] | None] = asyncio.Queue()
    tasks: list[asyncio.Task[T]] = []

    async def call(argument: A) -> F:
        outcome: Outcome[F] = Outcome()
        asked.put_nowait((argument, outcome))
        return await outcome

    async def next_call() -> tuple[A, Outcome[F]] | None:
        if not tasks:
            tasks.append(asyncio.create_task(work(call)))
            tasks[0].add_done_callback(mark_error_seen)
            tasks[0].add_done_callback(lambda _: asked.put_nowait(None))
        return await asked.get()

    async def cancel() -> None:
        for task in tasks:
            task.cancel()

    try:
        while (waiting := run(next_call())) is not None:
            argument, outcome = waiting
            try:
                outcome.succeed(function(argument))
            except Exception as error:  # noqa: BLE001 - the coroutine raises it
                outcome.fail(error)
    except BaseException as error:
        with suppress(RaftstateError):  # the client is closed, which has ended the task
            run(cancel())
        if isinstance(error, ClosedError) and tasks:
            raise cut_off_error() from error  # the task may have written
        raise
    if tasks[0].cancelled():
        raise cut_off_error()
    return tasks[0].result()


def repr_of_async(wrapper: SyncWrapper[object]) -> str:
    """Return the `repr` of a wrapper's async object, under the wrapper's name."""
    return repr(wrapper._async).replace("<Async", "<", 1)


def blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
    begun_by: Callable[Concatenate[A, P], Coroutine[Any, Any, T]] | None = None,
) -> Callable[Concatenate[SyncWrapper[A], P], T]:
    """Return a method that runs a coroutine method of the async object.

    `begun_by`: a plain method that does the first part of its work, and returns a coroutine for the rest.
    That part then runs on the caller's thread.
    """
    forward = _forwarding(method, begun_by)

    def call(self: SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        work: Coroutine[Any, Any, T] = forward(self, args, kwargs)
        return self._run(work)

    return _named_like(method, call)


def reading(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[SyncWrapper[A], P], T]:
    """Return a method like `blocking`, for a call that changes nothing. The wrapper may run it twice."""
    forward = _forwarding(method)

    def call(self: SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = self._run_read(lambda: forward(self, args, kwargs))
        return result

    return _named_like(method, call)


def converting(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]], face: Callable[[T], F]
) -> Callable[Concatenate[SyncWrapper[A], P], F]:
    """Return a method like `blocking`, which returns the `face` of the result."""
    forward = _forwarding(method)

    def call(self: SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> F:
        return face(self._run(forward(self, args, kwargs)))

    named = _named_like(method, call)
    named.__annotations__["return"] = (
        face if isinstance(face, type) else typing.get_type_hints(face)["return"]
    )
    return named


def direct(method: Callable[Concatenate[A, P], T]) -> Callable[Concatenate[SyncWrapper[A], P], T]:
    """Return a method that calls a plain method of the async object, on the caller's thread."""
    forward = _forwarding(method)

    def call(self: SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = forward(self, args, kwargs)
        return result

    return _named_like(method, call)


def opening(
    method: Callable[Concatenate[A, P], T], face: Callable[[T, Run], F]
) -> Callable[Concatenate[SyncWrapper[A], P], F]:
    """Return a method that calls a plain method of the async object, and returns the `face` of its result."""
    forward = _forwarding(method)

    def call(self: SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> F:
        return face(forward(self, args, kwargs), self._run)

    named = _named_like(method, call)
    if not isinstance(face, FunctionType):
        named.__annotations__["return"] = face  # the module of `method` does not know its name
    return named


def same_arguments(
    source: Callable[Concatenate[Any, P], object],
) -> Callable[[Callable[Concatenate[A, ...], T]], Callable[Concatenate[A, P], T]]:
    """Return a decorator for a method that forwards `*args` and `**kwargs` to the method `source`.

    Type checkers, editors and `help` then show it with the parameters of `source`, and its own return type.
    A wrong argument raises a `TypeError` that names it, and not `source`.
    """

    def decorate(forwarding: Any) -> Any:
        method = naming_itself(forwarding)
        returned = method.__annotations__["return"]
        method.__signature__ = inspect.signature(source).replace(return_annotation=returned)
        # Annotations are texts, whose names must be looked up in the module of `source`.
        in_source = partial(typing.ForwardRef, module=source.__module__)
        hints = {name: in_source(text) for name, text in source.__annotations__.items()}
        method.__annotations__ = {**hints, "return": returned}
        return method

    return decorate


def _forwarding(
    method: Callable[..., object], target: Callable[..., object] | None = None
) -> Callable[[SyncWrapper[Any], Args, Kwargs], Any]:
    """Return a function that calls `method`, or else `target`, on the async object of a wrapper."""
    name = (target or method).__name__

    def forward(wrapper: SyncWrapper[Any], args: Args, kwargs: Kwargs) -> Any:
        try:
            return getattr(wrapper._async, name)(*args, **kwargs)
        except TypeError as error:
            name_called_method(error, method, (wrapper, *args), kwargs)
            raise

    async def forward_async(wrapper: SyncWrapper[Any], args: Args, kwargs: Kwargs) -> Any:
        try:
            return await getattr(wrapper._async, name)(*args, **kwargs)
        except TypeError as error:
            name_called_method(error, method, (wrapper, *args), kwargs)
            raise

    # A decorator's coroutine takes any arguments, so wrong ones fail only when it is awaited.
    fails_late = target is None and inspect.iscoroutinefunction(method) and hasattr(method, "__wrapped__")
    return forward_async if fails_late else forward


def naming_itself(method: Callable[..., Any]) -> Any:
    """Return `method`, wrapped so that the `TypeError` for wrong arguments names it."""

    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return method(*args, **kwargs)
        except TypeError as error:
            name_called_method(error, call, args, kwargs)
            raise

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        try:
            return await method(*args, **kwargs)
        except TypeError as error:
            name_called_method(error, call_async, args, kwargs)
            raise

    return update_wrapper(call_async if inspect.iscoroutinefunction(method) else call, method)


def name_called_method(error: TypeError, method: Callable[..., object], args: Args, kwargs: Kwargs) -> None:
    """If the arguments don't fit `method`, put its name into the error. Python has named the inner method
    that refused them. `args` begins with the object that the user has called.
    """
    try:
        inspect.signature(method).bind(*args, **kwargs)
    except TypeError:
        called = f"{type(args[0]).__name__}.{method.__name__}()"
        error.args = (re.sub(r"^\S+\(\)", called, str(error)),)


def _named_like(method: Callable[..., object], call: F) -> F:
    """Return `call` with the name, arguments and documentation of a method of an async class."""
    signature = inspect.signature(method)
    returned = _OF_ASYNCIO.sub("", signature.return_annotation)
    assert isinstance(method, FunctionType)
    assert isinstance(call, FunctionType)
    code = call.__code__.replace(co_name=method.__name__)  # for tracebacks
    # Annotations are texts, whose names are looked up in the function's globals.
    named: Any = FunctionType(code, inspect.unwrap(method).__globals__, closure=call.__closure__)
    update_wrapper(named, method)
    del named.__wrapped__  # frameworks would take the method for a coroutine function
    named.__doc__ = _OF_ASYNCIO.sub("", method.__doc__ or "")
    named.__annotations__ = {**method.__annotations__, "return": returned}
    named.__signature__ = signature.replace(return_annotation=returned)
    return cast(F, named)


class SyncIterator(SyncWrapper[AsyncIterator[T]], Iterator[T]):
    """An iterator for threads over an async iterator. If a step raises, the next one continues, if the async
    iterator allows that; a generator would have ended.
    """

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            return self._run(self._step())
        except StopAsyncIteration:
            raise StopIteration from None

    async def _step(self) -> T:
        return await anext(self._async)


class AsyncClosing:
    """A base for async objects that `async with` closes at its end."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Release what the object holds."""
        raise NotImplementedError


C_co = TypeVar("C_co", bound=AsyncClosing, covariant=True)


class UntilClosed(SyncWrapper[C_co]):
    """An object for threads that follows the store until it or its client is closed."""

    def __enter__(self) -> Self:
        acquire_or_undo(self._run, self._async.__aenter__, self._async.close)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Stop following the store, or end a registration; see the `close` of the `Async` class."""
        with suppress(ClosedError):  # it has ended with its client
            self._run(self._async.close())


def until_cancelled(wait: Callable[[float | None], T], timeout_s: float | None = None) -> T:
    """Wait for something. In a thread of anyio, raise its cancellation as soon as there is one.

    Starlette and FastAPI run a plain iterator in one of anyio's 40 threads, and nothing can interrupt a
    thread. So this frees the thread when its reader has left.

    Args:
        wait: waits until a time of `time.monotonic` (None: for ever), and then raises `DeadlineError`.
        timeout_s: None: wait for ever.
    """
    end = None if timeout_s is None else time.monotonic() + timeout_s
    while _check_cancelled() and (end is None or time.monotonic() + CHECK_S < end):
        try:
            return wait(time.monotonic() + CHECK_S)
        except DeadlineError:
            continue
    return wait(end)


def _check_cancelled() -> bool:
    """Return whether this is a thread of anyio. Raises the cancellation of its task."""
    if "anyio" not in sys.modules:
        return False
    try:
        from anyio.from_thread import check_cancelled

        check_cancelled()
    except (ImportError, RuntimeError):  # before anyio 4.1; another thread
        return False
    return True
