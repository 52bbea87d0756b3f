"""Detects two mistakes in a typed job: a call such as `job.step(...)` without a name, or without `await`.

Python only warns about a coroutine that is never awaited, and treats it as true. So `if job.receive(...)`
would approve everything, and `job.sleep(...)` would not wait.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import Any, Self

from typing_extensions import override

from raftstate.errors import InvalidArgumentError
from raftstate.models.queue.definition import Topic
from raftstate.models.queue.run.escaping import Escaping
from raftstate.models.queue.run.introspection import is_called_for_task_repr
from raftstate.models.queue.typed.at_once import NOT_REPLAYED


def require_name(method: str, name: object) -> None:
    """Raise unless the first argument of a call is its name."""
    if not isinstance(name, str):
        example = {"step": "load, path", "stream": "model, prompt", "sleep": "60", "join": "children"}
        usage = f'job.{method}("a name", {example.get(method, "definition, data")})'
        raise Escaping(
            InvalidArgumentError(f"job.{method}() takes a name first, as in {usage}; got {name!r:.80}")
        )


Named = tuple[str, object]
"""A call in messages: its method and its first argument."""


def _describe(call: Named) -> str:
    method, first = call
    return f"job.{method}({first!r:.80})" if isinstance(first, str | Topic) else f"job.{method}()"


class Unawaited:
    """The calls of one run that nobody has awaited yet."""

    def __init__(self) -> None:
        self.open: dict[int, Named] = {}
        self.dropped: Named | None = None
        """A call that nobody can await any more."""

    def check(self, *, has_returned: bool = False) -> None:
        """Raise if the job's function has dropped a call, or has returned without awaiting one."""
        call = self.dropped or (next(iter(self.open.values()), None) if has_returned else None)
        if call is not None:
            raise _missing_await(call)


def _missing_await(call: Named) -> Escaping:
    return Escaping(
        InvalidArgumentError(f"{_describe(call)} was not awaited, so it did nothing; write `await` before it")
    )


def _returning(result: Any) -> Generator[Any, None, Any]:
    yield from ()
    return result


class Call(Coroutine[Any, Any, Any]):
    """The awaitable that a context's method returns. It raises if it is used like a result.

    The real coroutine is created only when this is awaited, and `replay` has no result; see `at_once`.
    Both functions get the arguments in `given`.
    """

    __slots__ = ("_coroutine", "_create", "_given", "_has_begun", "_replay", "_unawaited", "_what")

    def __init__(
        self,
        unawaited: Unawaited,
        what: Named,
        given: tuple[Any, ...],
        create: Callable[..., Coroutine[Any, Any, Any]],
        replay: Callable[..., Any] | None,
    ) -> None:
        self._given = given
        self._replay = replay
        self._unawaited = unawaited
        self._what = what
        unawaited.open[id(self)] = what
        self._create = create
        self._coroutine: Coroutine[Any, Any, Any] | None = None
        self._has_begun = False

    def _get_coroutine(self) -> Coroutine[Any, Any, Any]:
        if self._coroutine is None:
            self._coroutine = self._create(*self._given)
        return self._coroutine

    def _mark_awaited(self) -> Coroutine[Any, Any, Any]:
        if not self._has_begun:
            self._has_begun = True
            self._unawaited.open.pop(id(self), None)
        return self._get_coroutine()

    def _resume(self, method: Callable[..., Any], *args: Any) -> Any:
        try:
            return method(*args)
        except StopIteration:
            raise
        except BaseException:
            # After an error or a cancel, even correct code may leave calls unawaited, as behind a semaphore.
            self._unawaited.open.clear()
            raise

    @override
    def send(self, value: Any) -> Any:
        return self._resume(self._mark_awaited().send, value)

    def __next__(self) -> Any:
        return self._resume(self._mark_awaited().send, None)

    @override
    def throw(self, *error: Any) -> Any:
        return self._resume(self._mark_awaited().throw, *error)

    @override
    def close(self) -> None:
        self._mark_awaited().close()

    def __await__(self) -> Generator[Any, None, Any]:
        if self._replay is not None and self._coroutine is None and not self._has_begun:
            self._has_begun = True
            self._unawaited.open.pop(id(self), None)
            if (result := self._replay(*self._given)) is not NOT_REPLAYED:
                return _returning(result)
        _ = self._mark_awaited()
        return self  # so that a task's chain of frames leads through it

    def __iter__(self) -> Self:
        if not self._has_begun:  # a loop over the result, and not `yield from call.__await__()`
            raise _missing_await(self._what)
        return self

    def __repr__(self) -> str:
        return f"<{_describe(self._what)}, which needs `await`>"

    def __bool__(self) -> bool:
        if is_called_for_task_repr():
            return True  # newer versions of Python ask this for the `repr` of a task
        raise _missing_await(self._what)

    def __getitem__(self, _: object) -> Any:
        raise _missing_await(self._what)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("cr_"):  # anyio asks whether a task has begun before it cancels that
            return getattr(self._get_coroutine(), name)
        if name.startswith(("_", "gi_", "ag_")):  # asyncio and debuggers ask for these
            return getattr(self._coroutine, name)
        raise _missing_await(self._what)

    def __del__(self) -> None:
        if self._has_begun:
            return
        if self._coroutine is not None:
            self._coroutine.close()  # or Python would warn of it, too
        if self._unawaited.open.pop(id(self), None) is not None:
            self._unawaited.dropped = self._unawaited.dropped or self._what
