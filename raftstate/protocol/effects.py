"""Keeps `RaftstateError.definite` true to the whole call, if that makes several writes.

A node's refusal is about one request. So such a call runs in a `WholeCall` block, and the client counts its
writes there.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from functools import wraps
from types import TracebackType
from typing import Any, ParamSpec, TypeVar

from raftstate.errors import RaftstateError

E = TypeVar("E", bound=BaseException)
P = ParamSpec("P")
T = TypeVar("T")

_current: ContextVar[WholeCall | None] = ContextVar("raftstate_whole_call", default=None)


class WholeCall:
    """A block whose error is not definite if it, or a task that it starts, may have written."""

    def __init__(self, *, has_effect: bool = False) -> None:
        self.writes = int(has_effect)
        """How many of its writes are applied, or may be."""

    def __enter__(self) -> None:
        self._token = _current.set(self)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is GeneratorExit:
            return  # the garbage collector closes the call, in the context of another one
        _current.reset(self._token)
        if self.writes:
            count_writes(self.writes)
            if error is not None:
                after_effects(error)


def whole_call(function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorate a function whose whole body is a `WholeCall` block."""

    @wraps(function)
    async def call(*arguments: P.args, **named: P.kwargs) -> T:
        with WholeCall():
            return await function(*arguments, **named)

    return call


def count_writes(number: int) -> None:
    """Tell the current block, if any, of writes that were sent; negative: they have had no effect."""
    call = _current.get()
    if call is not None:
        call.writes += number


def after_effects(error: E) -> E:
    """Return an error, marked as that of a call that may have done some of its work."""
    if isinstance(error, RaftstateError):
        error.outcome = "unknown"
    return error


def without_effects(error: E) -> E:
    """Return an error, marked as that of a call that has changed nothing."""
    if isinstance(error, RaftstateError):
        error.outcome = "not_applied"
    return error
