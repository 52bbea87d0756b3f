"""The code that `JobContext` and `AsyncJobContext` share: the state of a run, and the work behind its calls.

A *shape* says how a value of an annotated type is stored and restored; see `codec.shapes`.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from functools import cached_property, partial
from hashlib import blake2b
from typing import Any, Protocol, TypeVar

from raftstate.errors import FailedPreconditionError, InvalidArgumentError, JobCancelledError, RaftstateError
from raftstate.models.base.arguments import check_bytes, check_whole, plain_name, unwrap_partial
from raftstate.models.base.failures import failure_of
from raftstate.models.base.steps.blocks import block
from raftstate.models.base.steps.kept import is_final
from raftstate.models.base.steps.running import RunningSteps
from raftstate.models.base.tuples import pack
from raftstate.models.codec import codec
from raftstate.models.codec.plain import is_saved_alike
from raftstate.models.codec.shapes import Shape, result_shape
from raftstate.models.queue.definition import Definition, Topic
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.run.calls import NO_DEFAULT, QUESTION_BYTES_MAX, Time
from raftstate.models.queue.run.children import Child
from raftstate.models.queue.run.escaping import Escaping, JobCancelled, unwrap_error
from raftstate.models.queue.stored.adding import DATA_BYTES_MAX, in_order
from raftstate.models.queue.stored.wait_keys import StepRow, check_name
from raftstate.models.queue.stored.wait_record import JobLink
from raftstate.models.queue.stream.writer import StreamWriter
from raftstate.models.queue.typed.awaiting import Unawaited
from raftstate.models.queue.typed.set_aside import set_aside_if_fatal
from raftstate.protocol.operations import Put

T = TypeVar("T")

_OWN_KINDS = "token", "reset", "progress", "question", "answered", "retried", "end", "deleted"


def _read_again(shape: Shape, raw: bytes, validated: bytes, what: str) -> Any:
    """Return the value that the first run has made of `raw`, and has stored as `validated`.

    A new validation is better if it gives the same, because it also fills fields that are never stored.
    """
    with suppress(InvalidArgumentError):  # the validator refuses the value now
        value = shape.decode(raw, what)
        if is_saved_alike(value, codec.decode(validated)):
            return value
    return shape.decode(validated, what)


class Clients(Protocol):
    """The source of `job.store`."""

    def get(self, *, is_async: bool) -> object:
        """Return a client for asyncio, or one for threads."""


class TypedRun:
    """One run of a typed job's function. The copies of its context share this.

    A *mistake* is an error in the job's code: a wrong argument of a call, a call that was not awaited, a
    result that can't be stored, or a renamed call with `strict=True`. It must end the try, so it is raised as
    an `Escaping`, which `except Exception` does not catch.
    """

    def __init__(self, job: AsyncJob, clients: Clients) -> None:
        self.clients = clients
        self.unawaited = Unawaited()
        self.failure: Escaping | None = None
        """The error with which the try must end, even if the function catches it."""
        self._run = job._run
        self._run.claim.is_typed = True

    @cached_property
    def writer(self) -> StreamWriter:
        """Writes its events."""
        return StreamWriter(self._run)

    async def read(self, shape: Shape, raw: bytes, what: str, name: str | None = None) -> Any:
        """Return the message of the wait `name`, or the job's data, as the first run got them.

        A value from outside, as from the command, was not checked against its class, so this validates it.
        A validator may decide otherwise in a replay, perhaps because it looks at the clock. So the first run
        stores the validated value, with a checksum of the raw one.
        """
        if not shape.is_unchecked(raw):
            return shape.decode(raw, what)
        run = self._run
        key = (
            run.claim.keys.named(StepRow.VALIDATED, name)
            if name
            else run.claim.keys.of_run(StepRow.VALIDATED)
        )
        checksum = blake2b(raw, digest_size=8).digest()
        row = await run.claim.stored(key)
        if row:
            stored_checksum, validated = codec.decode_row(row.value, tuple[bytes, bytes], what)
            if stored_checksum == checksum:
                return _read_again(shape, raw, validated, what)
        value = shape.decode(raw, what)
        with suppress(InvalidArgumentError):  # the value can't be stored, so each run validates it anew
            put = Put(key, codec.encode_row((checksum, shape.encode(value, "data"))))
            # A wait here would reorder the job's tasks.
            RunningSteps.in_background(run.claim.write_lasting(put))
        return value

    def fail(self, error: Exception) -> Escaping:
        """Return the `Escaping` for a mistake, and remember it as the try's end."""
        self.failure = Escaping(error)
        return self.failure

    def check(self) -> None:
        """Raise before a call if the function has made a mistake."""
        has_mistake = self.unawaited.dropped is not None or self.failure is not None
        # A step that has begun must finish, or a sibling's mistake would make it run twice.
        if has_mistake and not (self._run.has_calls and self._run.calls.steps.is_in_step()):
            self.unawaited.check()  # raises if that was the mistake
            assert self.failure is not None
            raise self.failure

    def escalate(self, error: RaftstateError, method: str | None) -> None:
        """If a call's error is a cancel or a mistake, raise it so that `except Exception` does not catch it.

        `method`: the name of the context's method. None: the code has called the plain job behind it.
        """
        if isinstance(error, JobCancelledError):
            raise JobCancelled(error) from None
        if isinstance(error, InvalidArgumentError | FailedPreconditionError) and self._is_mistake(
            error, method
        ):
            raise self.fail(error) from None

    @block
    def calling(self, method: str | None = None) -> Generator[None]:
        """Return the block around a call; see `check` and `escalate`."""
        self.check()
        try:
            yield
        except RaftstateError as error:
            self.escalate(error, method)
            raise

    def _is_mistake(self, error: RaftstateError, method: str | None) -> bool:
        """Return whether an error comes from a wrong call or result, and not from a failed step or child."""
        if method is None:
            return error.field == "strict"  # a renamed call; see `run/changes/strict.py`
        if not self._run.calls.errors.has_raised(error):  # the call itself was refused
            return True
        # Only these two run a function here, whose result may be one that can't be stored.
        return method in ("step", "stream") and is_final(error)


class StepFunction:
    """Wraps a step's function, so that its result is encoded by a shape.

    It takes its name and code from `given`, the user's function, because spans and steps are identified by
    these.
    """

    def __init__(self, function: Callable[..., Any], shape: Shape, given: object) -> None:
        self._function = function
        self._shape = shape
        self.given = given
        given = unwrap_partial(given)
        self.__qualname__ = getattr(given, "__qualname__", type(given).__qualname__)
        self.__code__ = getattr(given, "__code__", None)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Return the result, or a coroutine for it."""
        with _cancel_as_error():
            result = self._function(*args, **kwargs)
        if inspect.isawaitable(result):
            return self._awaited(result)
        return codec.Declared(result, self._shape.encode)

    async def _awaited(self, result: Awaitable[object]) -> codec.Declared:
        with _cancel_as_error():
            return codec.Declared(await result, self._shape.encode)


@block
def _cancel_as_error() -> Generator[None]:
    """Turn `JobCancelled` back into `JobCancelledError` within a step, as it is in a plain job."""
    try:
        yield
    except (JobCancelled, BaseExceptionGroup) as error:
        if isinstance(error, BaseExceptionGroup) and error.subgroup(JobCancelled) is None:
            raise
        raise unwrap_error(error) from None


class BaseContext:
    """The attributes of a context, and the work of its calls."""

    def __init__(self, job: AsyncJob, shared: TypedRun) -> None:
        self._job = job
        self._shared = shared

    def __repr__(self) -> str:
        return f"<the context of {self._job._what}>"

    @property
    def id(self) -> str:
        """The job's id."""
        return self._job.id

    @property
    def queue(self) -> str:
        """The name of its queue."""
        return self._job.queue

    @property
    def owner(self) -> str | None:
        """Whose job it is; None: it has no owner."""
        return self._job.owner

    @property
    def key(self) -> str | None:
        """The key that the job was added with; None: it has none."""
        return self._job.key

    @property
    def parent(self) -> JobLink | None:
        """The job that has started this one; None: it is no child."""
        return self._job.parent

    @property
    def created_at(self) -> datetime:
        """When it was added. This is the same in all its runs."""
        return self._job.created_at

    @property
    def round(self) -> int:
        """The number of its round, from 1; see `AsyncJob.round`."""
        return self._job.round

    @property
    def tries(self) -> int:
        """How often it has begun since its last wait."""
        return self._job.tries

    @property
    def token(self) -> int:
        """A number that grows with each try. Pass it to other systems that the job writes to."""
        return self._job.token

    @property
    def is_stopped(self) -> bool:
        """Whether the job was cancelled, has taken too long, or went back to the queue; see `AsyncJob`."""
        return self._job.is_stopped

    # ---- steps

    def _step_function(
        self, name: str, function: Callable[..., Any], args: tuple[object, ...], named: dict[str, object]
    ) -> StepFunction:
        self._require_function(name, function)
        shape = result_shape(function, args, f"the result of step {name!r:.80}", named)
        return StepFunction(function, shape, function)

    def _require_function(self, name: str, function: object) -> None:
        if isinstance(function, Definition):
            advice = f"run it as a child, with job.call({name!r}, ...)"
            raise self._misuse(f"job {function.name!r} is a definition; {advice}", "function")
        if not callable(function):
            if inspect.iscoroutine(function):
                function.close()
            usage = f"step {name!r} takes a function and then its arguments, as in ({name!r}, load, path)"
            raise self._misuse(f"{usage}; got {function!r:.80}", "function")

    def _misuse(self, message: str, field: str) -> Escaping:
        """Return the error for a wrong argument, which no `except Exception` of the job catches."""
        return self._shared.fail(InvalidArgumentError(message, field=field))

    def _step_result(self, name: str, function: StepFunction, plain: object) -> Any:
        return function._shape.convert(plain, f"the result of step {name!r:.80}")

    # ---- children

    def _children(
        self,
        name: str,
        child: Definition,
        data: Iterable[object],
        at_once: int | None,
        priority: int,
        key: str | None,
    ) -> Iterator[Child]:
        """Yield the children of `map`. With `at_once`, they are spread over that many groups."""
        self._require_definition(child)
        items = in_order(data, "map", "data")
        if at_once is not None:
            check_whole(at_once, "at_once", 1)
        check_name(name, "child")
        job = self._job
        rules = self._job._rules_of(child)
        identity = pack((*job._run.calls.steps.identity, plain_name(name)))
        group_prefix = f"map {blake2b(identity, digest_size=12).hexdigest()}"
        for index, item in enumerate(items):
            group = None if at_once is None else f"{group_prefix} {index % at_once}"
            child_name = f"{plain_name(name)}[{index}]"
            yield job._new_child(child_name, rules, item, 0, priority, group, key)

    def _child(
        self, name: str, child: Definition, data: object, priority: int, group: str | None, key: str | None
    ) -> list[Child]:
        self._require_definition(child)
        return [self._job._new_child(name, self._job._rules_of(child), data, 0, priority, group, key)]

    def _require_definition(self, child: object) -> None:
        if not isinstance(child, Definition):
            expected = "a child must be a definition of @raftstate.job"
            raise self._misuse(f"{expected}, got {child!r:.80}; job.step() calls a function", "child")

    async def _call(
        self, name: str, child: Definition, children: list[Child], timeout: Time | None
    ) -> list[Any]:
        ended = await self._job._call(name, children, timeout)
        return [
            child._result_shape.decode(raw, f"the result of child {it.name!r:.80}")
            async for it, raw in self._job._run.paced(zip(children, ended, strict=True))
        ]

    # ---- messages and events

    async def _receive(
        self, topic: Topic, name: str | None, timeout: Time | None, default: object, question: object
    ) -> Any:
        if not isinstance(topic, Topic):
            message = f'receive takes a topic, such as raftstate.Topic("approval", bool); got {topic!r:.80}'
            raise self._misuse(message, "topic")
        name = topic.name if name is None else name
        writer = self._shared.writer
        shape = topic._shape
        if question is None:
            raw = await self._job._receive(name, topic.name, timeout, None)
        else:
            fields = {"name": plain_name(name), "topic": topic.name, "question": question}
            ask = partial(writer.write, "question", _event_data(fields))
            raw = await self._job._receive(name, topic.name, timeout, question, _schema_of(shape), ask)
            answered = {"name": fields["name"], "timed_out": not isinstance(raw, bytes)}
            await writer.emit("answered", _event_data(answered))
        if isinstance(raw, bytes):
            try:
                return await self._shared.read(shape, raw, f"the message on topic {topic.name!r:.80}", name)
            except InvalidArgumentError as error:  # each try gets this message again
                advice = f"To wait for another one, retry the job with from_step={plain_name(name)!r:.80}"
                if await set_aside_if_fatal(self._job._run, plain_name(name), failure_of(error)):
                    advice = "If no worker can read it, the job's last try sets it aside"
                raise InvalidArgumentError(f"{error.message.rstrip('.')}. {advice}") from error.__cause__
        if default is NO_DEFAULT:
            raise raw.timed_out()
        return default

    async def _emit(self, kind: str, data: object) -> None:
        _check_kind(kind)
        await self._shared.writer.emit(plain_name(kind), _event_data(data))

    async def _progress(self, value: object) -> None:
        job = self._job
        data = _event_data(value)
        last = Put(job._rows.key_in(job.id, "progress"), data)
        if await self._shared.writer.emit("progress", data, last):
            job._run.calls.catch_up.drop_progress()
        else:
            await job._run.report(last)


def _check_kind(kind: str) -> None:
    check_name(kind, "event", "kind")
    if kind in _OWN_KINDS:
        advice = "call job.progress(value)" if kind == "progress" else "choose another one"
        raise InvalidArgumentError(
            f"a job's stream has its own events of the kind {kind!r}; {advice}", field="kind"
        )


def _event_data(data: object) -> bytes:
    """Readers get plain data, so an event may also have enums, sets and Decimals."""
    encoded = codec.encode(data, "the data of an event", as_fields=True)
    check_bytes("the event takes", encoded, DATA_BYTES_MAX // 2, "data")  # progress is stored twice
    return encoded


def _schema_of(shape: Shape) -> str:
    """Return the schema for the web UI. A large one is left out, because a job's record holds it."""
    schema = shape.json_schema()
    text = "" if schema is None else json.dumps(schema, separators=(",", ":"))
    return text if len(text) <= QUESTION_BYTES_MAX else ""
