"""`Definition`, `Topic` and `Schedule`: how a program declares typed jobs and their messages.

A definition can be used wherever the name of a queue can.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Generic, overload

from typing_extensions import TypeVar

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.arguments import plain_name
from raftstate.models.codec.shapes import Shape, parameter_shape, result_shape, shape_of
from raftstate.models.codec.signatures import signature_of
from raftstate.models.queue.settings import Settings
from raftstate.models.queue.stored.record import Overlap
from raftstate.models.queue.stored.wait_keys import check_name

# With these defaults, a bare `Job` or `Queue` passes a strict type check.
In = TypeVar("In", default=Any)
Out = TypeVar("Out", default=Any)
T = TypeVar("T", default=Any)

_CONTEXTS = {"JobContext", "AsyncJobContext"}
_MISTAKEN_FOR_CONTEXTS = {"Job", "AsyncJob", "str", "int", "float", "bytes", "dict", "list"}


class Topic(Generic[T]):
    """The name of a job's messages, and their type: `APPROVAL = Topic("approval", Approval)`.

    Give it to `Job.send` and to `JobContext.receive`. For a union or a `Literal`, also tell the type checker,
    as in `CHOICE: Topic[Yes | No] = Topic("choice", Yes | No)`.
    """

    @overload
    def __init__(self, name: str, type: type[T]) -> None: ...
    @overload
    def __init__(self: Topic[Any], name: str, type: object) -> None: ...
    def __init__(self, name: str, type: object) -> None:
        check_name(name, "topic")
        self.name = plain_name(name)
        """What the command line and the web UI call it."""
        self._type = type

    def __repr__(self) -> str:
        return f"<topic {self.name!r}>"

    @cached_property
    def _shape(self) -> Shape:
        return shape_of(self._type, f"topic {self.name!r}")


@dataclass(frozen=True)
class Schedule:
    """When a definition's workers add a job, and with which data; see `AsyncQueue.add`.

    `cron` has five fields:

    - minute: 0-59
    - hour: 0-23
    - day: 1-31, or `L` for the last
    - month: 1-12, or `jan` to `dec`
    - weekday: 0-7, or `sun` to `sat`. 1 is Monday, and both 0 and 7 are Sunday. `1#2` is the second Monday.

    A field is `*` for any value, a value, a list (`1,15`), a range from low to high (`1-5`), or steps
    (`*/15`, `9-17/2`). If you give both a day and a weekday, either one is enough. But if one of them begins
    with `*`, as `*/2` does, both must match. There are also `@hourly`, `@daily`, `@weekly` (Sunday),
    `@monthly` and `@yearly`. Of six fields, the first is the second; `add` then logs a warning with the next
    times, because other tools read them differently.

    A step such as `*/15` is not an interval: it restarts with each hour, day, month, year or week. So `*/90`
    in the minutes means every hour, and `*/28` in the days means the 1st and the 29th. `add` warns of a step
    that doesn't divide its field, or exceeds its range. If you mean those times, write a list or a range:
    `1-31/2`.

    Any worker of the queue that knows the zone adds the jobs, even a busy one. A time is *fixed* if neither
    its minute nor its hour begins with `*`. A fixed time that daylight saving skips runs right after the gap,
    and a repeated one runs once.
    """

    cron: str
    data: object = None
    _: KW_ONLY
    zone: str = "UTC"
    owner: str | None = None
    overlap: Overlap = "allow"
    labels: Mapping[str, str] | None = field(default=None, hash=False)


class Definition(Generic[In, Out]):
    """A job's function with its queue's name and settings. `raftstate.job` makes it. It knows no store."""

    def __init__(self, function: Callable[..., Any], settings: Settings, schedule: Schedule | None) -> None:
        self.name = settings.name
        """The name of its queue."""
        self.function = function
        """The function. Another job can call it as a part of itself."""
        self._settings = settings._replace(rules=settings.rules._replace(types=self))
        self._schedule = schedule
        self._parameter = _data_parameter(function)
        self._is_async = _is_async(function)
        self.__module__ = function.__module__
        self.__doc__ = function.__doc__

    def __repr__(self) -> str:
        return f"<definition of job {self.name!r}>"

    def __reduce__(self) -> str | tuple[Any, ...]:
        """Pickle the definition by name for a child process. If it can't be imported, pickle its parts."""
        name = getattr(self.function, "__qualname__", "")
        if getattr(sys.modules.get(self.__module__), name, None) is self:
            return name
        settings = self._settings._replace(rules=self._settings.rules._replace(types=None))
        return Definition, (self.function, settings, None)

    # The module may define the classes further down, so annotations are read on first use.

    @cached_property
    def _data_shape(self) -> Shape:
        what = f"the data of job {self.name!r}"
        if self._parameter is None:
            return shape_of(None, what)
        return parameter_shape(self.function, self._parameter, what)

    @cached_property
    def _result_shape(self) -> Shape:
        return result_shape(self.function, (), f"the result of job {self.name!r}")

    def _checked(self) -> Settings:
        """Return the settings. Raises InvalidArgumentError if the data or the result can't come back."""
        _ = self._data_shape, self._result_shape
        return self._settings

    if not TYPE_CHECKING:  # type checkers should refuse the call

        def __call__(self, *_: object, **__: object) -> None:
            """Say how to run a definition."""
            raise InvalidArgumentError(
                f"job {self.name!r} is a definition, so a worker calls it. Add a job with"
                " store.queue(definition).add(data), or within a job with job.call(name, definition, data)"
            )


def _is_async(function: Callable[..., Any]) -> bool:
    """Return whether a call returns a coroutine. Plain decorators, partials and objects may wrap it."""
    if inspect.iscoroutinefunction(function):
        return True
    if isinstance(function, partial):
        return _is_async(function.func)
    if inspect.isfunction(call := type(function).__call__) and _is_async(call):
        return True
    return hasattr(function, "__wrapped__") and _is_async(function.__wrapped__)


def _check_context(function: Callable[..., Any], signature: inspect.Signature) -> None:
    """Raise InvalidArgumentError if the first parameter is plainly not the context that it will get."""
    first = next(iter(signature.parameters.values()), None)
    if first is None or first.annotation is first.empty:
        return
    wanted = "AsyncJobContext" if _is_async(function) else "JobContext"
    written = str(getattr(first.annotation, "__name__", first.annotation)).rpartition(".")[2]
    if written in (_CONTEXTS | _MISTAKEN_FOR_CONTEXTS) - {wanted}:
        raise InvalidArgumentError(
            f"a job's function gets its context first, so write `job: raftstate.{wanted}`, not"
            f" `{first.name}: {written}`. Its data come second",
            field="function",
        )


def _data_parameter(function: Callable[..., Any]) -> str | None:
    """Return the name of the parameter for a job's data; None: the function takes none."""
    signature = signature_of(function)
    if next(iter(signature.parameters), None) in ("self", "cls"):
        raise InvalidArgumentError(
            "a worker has no instance to call a method on. Make the definition of a bound method, as in"
            " `send = raftstate.job(mailer.send)`",
            field="function",
        )
    _check_context(function, signature)
    for given in (("job", "data"), ("job",)):
        try:
            names = list(signature.bind(*given).arguments)
        except TypeError:
            continue
        return names[-1] if given[1:] else None
    raise InvalidArgumentError(
        f"a job's function takes the job and one argument, as in `def send(job: JobContext, mail: Mail)`; got"
        f" {getattr(function, '__name__', function)}{signature}. Put further arguments into a dataclass",
        field="function",
    )
