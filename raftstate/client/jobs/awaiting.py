"""Notices a call of a context that lacks its name or its `await`.

Python only warns of a coroutine that nobody awaits, and takes it for true. So `if job.receive(...)` would
approve everything, and `job.sleep(...)` would not wait.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import Any

from raftstate.errors import InvalidArgumentError
from raftstate.models.queue.waits.escaping import Escaping


def require_name(method: str, name: object) -> None:
    """Raise unless the first argument of a call is its name."""
    if not isinstance(name, str):
        example = {"step": "load, path", "stream": "model, prompt", "sleep": "60", "join": "children"}
        told = f'job.{method}("a name", {example.get(method, "definition, data")})'
        raise Escaping(
            InvalidArgumentError(f"job.{method}() takes a name first, as in {told}; got {name!r:.80}")
        )


class Unawaited:
    """The calls of one run that nobody has awaited yet."""

    def __init__(self) -> None:
        self.open: dict[int, str] = {}
        self.dropped: str | None = None
        """A call that nobody can await any more."""

    def excuse(self) -> None:
        """Take note that a call has raised. The function may then skip those that it has made in advance."""
        self.open.clear()

    def check(self, *, has_returned: bool = False) -> None:
        """Raise if the function has gone on without a call."""
        call = self.dropped or (next(iter(self.open.values()), None) if has_returned else None)
        if call is not None:
            raise _lacks_await(call)


def _lacks_await(call: str) -> Escaping:
    return Escaping(
        InvalidArgumentError(f"{call} was not awaited, so it did nothing; write `await` before it")
    )


class Call(Coroutine[Any, Any, Any]):
    """The coroutine of a context's call. It makes the real one when it is awaited."""

    __slots__ = ("_begin", "_coroutine", "_unawaited", "_what")

    def __init__(
        self, unawaited: Unawaited, what: str, begin: Callable[[], Coroutine[Any, Any, Any]]
    ) -> None:
        self._unawaited = unawaited
        self._what = unawaited.open[id(self)] = what
        self._begin = begin
        self._coroutine: Coroutine[Any, Any, Any] | None = None

    def _begun(self) -> Coroutine[Any, Any, Any]:
        if self._coroutine is None:
            self._unawaited.open.pop(id(self), None)
            self._coroutine = self._begin()
        return self._coroutine

    def send(self, value: Any) -> Any:
        """See `Coroutine.send`."""
        return self._begun().send(value)

    def __next__(self) -> Any:
        return self._begun().send(None)

    def throw(self, *error: Any) -> Any:
        """See `Coroutine.throw`."""
        return self._begun().throw(*error)

    def close(self) -> None:
        """See `Coroutine.close`."""
        self._begun().close()

    def __await__(self) -> Generator[Any, None, Any]:
        return self  # so that a task's chain of frames leads through it

    def __repr__(self) -> str:
        return f"<{self._what}, which needs `await`>"

    def __bool__(self) -> bool:
        raise _lacks_await(self._what)

    def __getitem__(self, _: object) -> Any:
        raise _lacks_await(self._what)

    def __getattr__(self, name: str) -> Any:
        if name.startswith(("_", "cr_", "gi_", "ag_")):  # asyncio and debuggers ask for these
            return getattr(self._coroutine, name)
        raise _lacks_await(self._what)

    def __del__(self) -> None:
        if self._unawaited.open.pop(id(self), None) is not None:
            self._unawaited.dropped = self._unawaited.dropped or self._what
