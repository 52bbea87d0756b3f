"""Logs the calls that a user's coroutine function makes without `await`.

Python's own warning doesn't reach the log, and doesn't say what was lost. The methods are replaced only on
the objects that the function gets, and only while it runs. So other calls cost nothing more.
"""

from __future__ import annotations

import asyncio
import inspect
import weakref
from collections.abc import Callable, Coroutine
from functools import cache, partial, update_wrapper
from types import FunctionType, MethodType
from typing import Any, Self, TypeVar

from raftstate._util.logs import calling_line, hiding_logger, warn_once

T = TypeVar("T")

log = hiding_logger("raftstate.models")

_CHECK = "_await_check"
"""The attribute in which a watched object has its check."""


class _Reporting(partial[Any]):
    """A method's function that reports its calls. `inspect` sees a coroutine function through a `partial`."""

    def __call__(self, target: object, /, *args: Any, **kwargs: Any) -> Any:
        method = MethodType(self.func, target)
        check = vars(target).get(_CHECK)
        return method(*args, **kwargs) if check is None else check.call(method, args, kwargs)


@cache
def _reporting(function: FunctionType) -> Callable[..., Any]:
    """Keep the docstring and the annotations, because frameworks make tools of methods."""
    return update_wrapper(_Reporting(function), function)


def _opens(method: Callable[..., object]) -> bool:
    """Return whether a method's result has calls to await, too."""
    return str(getattr(method, "__annotations__", {}).get("return")).startswith(("Async", "models.Async"))


@cache
def _method_names(kind: type) -> list[str]:
    """Return the public methods of a class that must be awaited, or that may return an object with such."""
    return [
        name
        for name, method in inspect.getmembers(kind, inspect.isfunction)
        if not name.startswith("_")
        and (inspect.iscoroutinefunction(method) or _opens(method) or name == "with_options")
        and name != "result"  # a function may return this wait to its caller
    ]


class AwaitCheck:
    """The block around a user's function.

    Args:
        harm: what a missing `await` leads to, for the log.
        only: check only the methods of this base class; None: all.
        allows_late: whether a call still works if a task begins it after the block.
    """

    def __init__(self, harm: str, only: type | None = None, *, allows_late: bool = False) -> None:
        self._harm = harm
        self._only = only
        self._allows_late = allows_late
        self._watched: list[weakref.ref[object]] = []
        self._calls: list[tuple[Any, str]] = []
        """The coroutines that may not have begun, each with its line."""
        self._is_open = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._is_open = False
        for target in (reference() for reference in self._watched):
            if target is not None:
                for name in (*_method_names(self._only or type(target)), _CHECK):
                    vars(target).pop(name, None)
        if kind is None:  # after an error or a wait, correct code leaves calls behind, too
            kept = [*iter(self._pop_kept, None)]
            if kept and not self._allows_late:
                cancelled = {task.get_coro() for task in asyncio.all_tasks() if task.cancelling()}
                for call, line in reversed(kept):
                    if call not in cancelled:
                        self._warn(call.__name__, line)
        self._calls.clear()

    def watch(self, target: T) -> T:
        """Check the calls of an object, and of the objects that they return. Return the object."""
        kind = type(target)
        if self._is_open and kind.__name__.startswith("Async") and kind.__module__.startswith("raftstate."):
            self._watched.append(weakref.ref(target))
            attributes = vars(target)
            attributes[_CHECK] = self
            for name in _method_names(self._only or kind):
                function = getattr(kind, name)
                if isinstance(function, FunctionType):  # a test may have put a mock there
                    attributes[name] = MethodType(_reporting(function), target)
            self.watch(attributes.get("events"))  # of a workflow
        return target

    def call(self, method: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call a method of a watched object."""
        if not inspect.iscoroutinefunction(method):
            return self.watch(method(*args, **kwargs))
        if _opens(method):
            method(*args, **kwargs).close()  # this runs nothing, but raises for a wrong argument
            call: Any = self._watch_result(partial(method, *args, **kwargs))
            call.__name__ = method.__name__
            call.__qualname__ = method.__qualname__
        else:
            call = method(*args, **kwargs)
        if self._is_open:
            kept = self._pop_kept()  # look now, because a job may wait for months before it returns
            if kept is not None:
                self._calls.append(kept)
            self._calls.append((call, calling_line()))
        return call

    async def _watch_result(self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return self.watch(await call())

    def _pop_kept(self) -> tuple[Any, str] | None:
        """Remove and return the latest call that the program can still begin. Log dropped calls after it."""
        while True:
            try:
                call, line = self._calls.pop()
            except IndexError:  # a step's thread may make calls, too, so a check before would not do
                return None
            if inspect.getcoroutinestate(call) == inspect.CORO_CREATED:
                name = call.__name__
                reference = weakref.ref(call)
                del call
                kept = reference()
                if kept is not None:
                    return kept, line
                self._warn(name, line)

    def _warn(self, name: str, line: str) -> None:
        message = "%s: %s() was not awaited, so %s. Write `await` before it"
        warn_once(log, (line, name), message, line, name, self._harm)
