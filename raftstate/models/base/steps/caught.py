"""Stores an exception that a job's function has caught, and rebuilds it in a later run.

The replay then gets the same class with the same data, and so takes the same branch. An attribute comes back
equal, or reading it raises an error that says why it is missing.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from types import MemberDescriptorType
from typing import Any, NoReturn, get_args

import msgspec
from msgspec.structs import replace

from raftstate.errors import JobCancelledError, JobFailedError
from raftstate.models.base import failures
from raftstate.models.base.failures import Failure, add_note, escape_surrogates, failure_of, path_of, text_of
from raftstate.models.base.steps.exact import PackError, pack, unpack
from raftstate.models.base.steps.http_parts import Headers, HttpPart, StoredHttp, headers_in
from raftstate.models.codec import codec
from raftstate.protocol.effects import after_effects

_BYTES_MAX = 100_000
_DEPTH_MAX = 3
_MESSAGE_MAX = 1_000
_REASON_MAX = 200
_LIMITS = (64_000, 100), (8_000, 100), (1_000, 100), (1_000, 8)
"""The bytes of each error's attributes, and the members of each group. The first pair that fits is used."""
_OLDER_NAMES = {"re:PatternError": "re:error"}
"""Python 3.13 has renamed these, and a worker with an older Python may go on with the job."""
_NOT_LOADED = (
    "The class {} is not loaded in this worker, so `except` misses it. Import it at the top of the job's"
    " module, and without `lazy`."
)
_MISSING = "this {} was stored, and has no attribute {!r} any more ({}). Read it where the error is raised"
_PLAIN_TYPES = type(None), bool, int, float, str, bytes, list, dict

VALIDATION_ERROR = "pydantic_core._pydantic_core:ValidationError"
"""Its stored name. Comparing names saves importing Pydantic."""
_ALL_CHARACTERS_MAX = 8_000
_FIELD_CHARACTERS_MAX = 1_000
_KEY_CHARACTERS_MAX = 100
_PARTS_MAX = 20


class Caught(msgspec.Struct, frozen=True, omit_defaults=True):
    """A stored exception."""

    failure: Failure
    """Its text keeps the secrets, because a handler may read it. So it must not be shown."""
    classes: list[str]
    """Its class and its bases."""
    attributes: dict[str, bytes]
    """The plain form of each attribute that has one."""
    types: dict[str, str] = {}
    """The classes of the attributes that are no plain data, such as an enum or a Decimal."""
    http: dict[str, HttpPart] = {}
    headers: dict[str, dict[str, str]] = {}
    members: list[Caught] = []
    """The exceptions of a group."""
    cause: Caught | None = None
    order: int = 0
    """Orders the errors that have no entry in the journal; 0: it has no place."""
    children: tuple[str, ...] = ()
    """For a join, the first of its children that have failed."""
    validation: Validation | None = None
    group_message: str = ""
    exact: dict[str, bytes] = {}
    """The attributes that their plain form would change; see `exact`."""
    missing: dict[str, str] = {}
    """For each attribute that is not stored, the reason."""

    @classmethod
    def of(cls, error: Exception) -> Caught:
        """Return what is stored of an exception."""
        for room, members_max in _LIMITS:
            caught = cls._of(error, room, members_max, 0)
            if len(msgspec.msgpack.encode(caught)) <= _BYTES_MAX:
                break
        return caught

    @classmethod
    def _of(cls, error: Exception, room: int, members_max: int, depth: int) -> Caught:
        def inner(other: Exception) -> Caught:
            if depth == _DEPTH_MAX:
                raise ValueError("errors are nested too deeply in it")
            return cls._of(other, room, members_max, depth + 1)

        failure = replace(failure_of(error), text=text_of(error)[:room])
        failure = replace(failure, traceback="") if depth else failure  # the outermost one shows them all
        caught = cls(failure, [*map(path_of, type(error).__mro__)], {})
        caught._add_attributes(error, room, lambda other: msgspec.msgpack.encode(inner(other)))
        if VALIDATION_ERROR in caught.classes:
            with suppress(Exception):  # its context refuses to be shown; the replay still gets the class
                caught = replace(caught, validation=Validation.of(error))
        if isinstance(error, ExceptionGroup):
            caught = replace(caught, group_message=escape_surrogates(str(error.message))[:_MESSAGE_MAX])
        if depth == _DEPTH_MAX:
            return caught
        members = error.exceptions[:members_max] if isinstance(error, ExceptionGroup) else ()
        cause = inner(error.__cause__) if isinstance(error.__cause__, Exception) else None
        return replace(caught, members=[*map(inner, members)], cause=cause)

    @property
    def is_cancel(self) -> bool:
        """Whether it is a tidy cancel."""
        return path_of(JobCancelledError) in self.classes

    def _add_attributes(self, error: Exception, room: int, pack_error: PackError) -> None:
        """Store each attribute, or why it is missing. The small ones get room first."""
        forms = {}
        for name, value in (_slot_values(error) | vars(error)).items():
            if isinstance(name, str) and name.isprintable():
                try:
                    form = _forms_of(name, value, room, pack_error)
                    forms[name] = len(msgspec.msgpack.encode(form)), form
                except Exception as why:  # noqa: BLE001 - it is no data, or it refuses to be read
                    self.missing[name] = text_of(why)[:_REASON_MAX]
        for name, (size, form) in sorted(forms.items(), key=lambda each: each[1][0]):
            room -= size
            for field, stored in (form if room >= 0 else {"missing": "it is too large"}).items():
                getattr(self, field)[name] = stored
        self.missing.update(vars(error).get("_stored_missing", {}))  # as a child's error may have

    def exception(self) -> Exception:
        """Return the exception. If this process has not imported its class, it has the nearest base."""
        text = self.failure.text.partition(": ")[2]
        is_from_child = path_of(JobFailedError) in self.classes
        error = failures.rebuild_exception(self.failure)
        if error is not None and is_from_child == isinstance(error, JobFailedError):
            return self.restore_attributes(error)
        if not is_from_child:
            with suppress(Exception):  # its methods need attributes that are not stored
                error = self.restore_attributes(self._without_constructor(lambda kind: kind))
                if str(error).startswith(text) and not hasattr(error, "no such attribute"):
                    return error
        return self.stand_in(text, is_from_child)

    def stand_in(self, text: str, is_from_child: bool) -> Exception:
        """Rebuild the exception as an instance of a subclass whose `str` is `text`; see `_stand_in_for`."""
        error = self._without_constructor(lambda kind: _stand_in_for(kind, is_from_child))
        self.restore_attributes(error)
        vars(error)["_stored_text"] = text
        return error

    def restore_attributes(self, error: Exception) -> Exception:
        """Give an exception the stored attributes, and return it. If one is missing, return a stand-in."""
        after_effects(error)  # as when its step raised it
        slots = _slots_of(type(error))
        missing = dict(self.missing)
        for name in {**self.attributes, **self.exact, **self.http, **self.headers}:
            try:
                if name in slots:
                    slots[name].__set__(error, self._decode_attribute(name))
                else:
                    vars(error)[name] = self._decode_attribute(name)
            except Exception as why:  # noqa: BLE001 - its class is not loaded here, or has changed
                missing[name] = text_of(why)[:_REASON_MAX]
        if missing and type(error) not in _stand_ins.values():
            return self.stand_in(self.failure.text.partition(": ")[2], isinstance(error, JobFailedError))
        if missing:
            vars(error)["_stored_missing"] = missing
        if self.cause is not None:
            object.__setattr__(error, "__cause__", self.cause.exception())
        return error

    def _decode_attribute(self, name: str) -> Any:
        if name in self.exact:
            packed = msgspec.msgpack.decode(self.exact[name])
            return unpack(packed, lambda raw: codec.decode_row(raw, Caught, "an error").exception())
        if name in self.http:
            return StoredHttp(self.http[name])
        if name in self.headers:
            return Headers(self.headers[name])
        module, _, qualified = self.types.get(name, ":").partition(":")
        if (kind := failures.loaded_class(module, qualified)) is not None:
            with suppress(Exception):  # the class has changed, so plain data are all there is
                return codec.decode(self.attributes[name], kind)
        return codec.decode(self.attributes[name])

    def _without_constructor(self, class_for: Callable[[type[Exception]], type[Exception]]) -> Exception:
        """Create an instance of the nearest known class without calling its constructor.

        `class_for` may replace that class by a subclass.
        """
        stand_ins = set(_stand_ins.values())
        # A class that a function defines exists once for each call. The newest comes last.
        known = {path_of(each): each for each in _with_subclasses(Exception) if each not in stand_ins}
        text = self.failure.text.partition(": ")[2]
        for kind in filter(None, (known.get(path) or _renamed(path) for path in self.classes)):
            with suppress(Exception):  # it wants other arguments, or has no subclasses; so a base is next
                error_class = class_for(kind)
                if issubclass(error_class, ExceptionGroup):
                    members = [each.exception() for each in self.members] or [Exception(text)]
                    message = self.group_message or text.rpartition(" (")[0]
                    return ExceptionGroup.__new__(error_class, message, members)
                error = self._allocate(error_class)
                arguments = codec.decode(self.failure.arguments) if self.failure.arguments else (text,)
                Exception.__init__(error, *arguments)  # a frozen dataclass refuses to set `args`
                return error
        return class_for(Exception)(text)

    def _allocate(self, kind: type[Exception]) -> Exception:
        """Return a bare instance. Raises TypeError for a compiled class that needs arguments."""
        if VALIDATION_ERROR in map(path_of, kind.__mro__):
            return (self.validation or Validation.from_text(self.failure.text)).create(kind)
        for base in kind.__mro__:
            if issubclass(base, Exception):
                with suppress(Exception):  # its `__new__` needs arguments, so the next base's has to do
                    return base.__new__(kind)
        raise TypeError(f"{kind.__name__} can't be created without arguments")

    def lost_classes(self, error: Exception) -> list[str]:
        """Return the stored classes that a rebuilt error or its members don't have."""
        members = zip(
            self.members, error.exceptions if isinstance(error, ExceptionGroup) else (), strict=False
        )
        paths = ((stored.classes[0], path_of(type(rebuilt))) for stored, rebuilt in ((self, error), *members))
        return [path for path, rebuilt in paths if path != rebuilt and not _renamed(path)]

    def for_replay(self) -> Exception:
        """Return the exception as a later run gets it."""
        error = self.exception()
        add_note(error, f"An earlier run of the job got this error:\n{self.failure.traceback.rstrip()}")
        for path in self.lost_classes(error):
            add_note(error, _NOT_LOADED.format(path))
        return error


def _forms_of(name: str, value: object, room: int, pack_error: PackError) -> dict[str, object]:
    """Return the entries of an attribute, by the fields of `Caught`. Raises if it would come back changed."""
    forms: dict[str, object] = {}
    is_plain = type(value) in _PLAIN_TYPES
    if not is_plain and name in ("headers", "hdrs") and (headers := headers_in(value)) is not None:
        forms["headers"] = headers
    elif name != "args":  # the `Failure` has those
        with suppress(Exception):  # it has no plain form
            forms["attributes"] = codec.encode(value, as_fields=True)
            forms |= {} if is_plain else {"types": path_of(type(value))}
    if not forms and (part := HttpPart.of(value, room // 2)) is not None:
        forms["http"] = part
    with suppress(Exception) if "http" in forms or "headers" in forms else nullcontext():  # these stand in
        if (packed := msgspec.msgpack.encode(pack(value, pack_error))) != forms.get("attributes"):
            forms["exact"] = packed
    return forms


def _slots_of(kind: type[Exception]) -> dict[str, Any]:
    """Return the slots of a class by name. They hold the attributes that `vars` does not show."""
    return {"args": BaseException.args} | {
        name: member
        for base in reversed(kind.__mro__)
        if base not in (BaseException, BaseExceptionGroup)
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType) and member is not AttributeError.obj  # may hold secrets
    }


def _slot_values(error: Exception) -> dict[str, object]:
    """Return the values of the slots that are set."""
    values = {}
    for name, slot in _slots_of(type(error)).items():
        with suppress(AttributeError):  # it is not set
            value = slot.__get__(error)
            # Python's own slots read as None if they are not set. Setting them would change the error's text.
            if value is not None or "__slots__" in vars(slot.__objclass__):
                values[name] = value
    return values


_stand_ins: dict[tuple[type, bool], type[Exception]] = {}


def _stand_in_for(kind: type[Exception], is_from_child: bool) -> type[Exception]:
    """Return a subclass whose instances work without a constructor.

    For the error of another job it is a JobFailedError, too, so that a handler of either class catches it.
    """

    def text(error: Exception) -> str:
        return str(vars(error).get("_stored_text", ""))

    def read(error: Exception, name: str) -> object:
        values = object.__getattribute__(error, "__dict__")
        if name in values.get("_stored_missing", ()) and name not in values:
            missing(error, name)  # or a default of the class would pass for the value
        return kind.__getattribute__(error, name)

    def missing(error: Exception, name: str) -> NoReturn:
        why = vars(error).get("_stored_missing", {}).get(name, "it is not among the stored attributes")
        raise AttributeError(_MISSING.format(kind.__name__, name, why))

    def pickled(error: Exception) -> tuple[Callable[[Caught], Exception], tuple[Caught]]:
        return Caught.exception, (Caught.of(error),)

    if (kind, is_from_child) not in _stand_ins:
        bases: tuple[type, ...] = (kind,)
        if is_from_child and not issubclass(kind, JobFailedError):
            bases = (JobFailedError,) if issubclass(JobFailedError, kind) else (kind, JobFailedError)
        names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
        methods = {"__str__": text, "__getattribute__": read, "__getattr__": missing, "__reduce__": pickled}
        # From Python 3.14 on, ValueError and its like inherit their constructor, so ours would win.
        methods["__init__"] = bases[0].__init__  # type: ignore[misc]
        _stand_ins[kind, is_from_child] = type(kind.__name__, bases, {**names, **methods})
    return _stand_ins[kind, is_from_child]


def _renamed(path: str) -> type[Exception] | None:
    """Return a class that has another name here, as after an upgrade that keeps the old name as an alias."""
    module, _, name = _OLDER_NAMES.get(path, path).partition(":")
    kind = failures.loaded_class(module, name)
    return kind if kind is not None and issubclass(kind, Exception) else None


def _with_subclasses(kind: type[Exception]) -> Iterator[type[Exception]]:
    yield kind
    for each in kind.__subclasses__():
        yield from _with_subclasses(each)


# ---- Pydantic's `ValidationError`
#
# That class is compiled: it has no attributes to copy, and can't be created without its list of errors.
# The inputs are not stored: the input of a missing field is the whole object, which may hold a password.


class Validation(msgspec.Struct, frozen=True):
    """A stored `ValidationError`. `errors`: as many of its errors as fit, each as JSON."""

    title: str
    errors: list[str]

    @classmethod
    def of(cls, error: Any) -> Validation:
        """Return what is stored of a `ValidationError`."""
        from pydantic_core.core_schema import ErrorType  # the program has imported it already

        stored = []
        room = _ALL_CHARACTERS_MAX
        for each in error.errors(include_url=False, include_input=False):
            # The context of a program's own error type may hold the input.
            context = _small_json(each.get("ctx")) if each["type"] in get_args(ErrorType) else None
            stored.append(_encode(each["type"], each["loc"], each["msg"], context))
            room -= len(stored[-1])
            if room < 0:
                break
        return cls(error.title, stored)

    @classmethod
    def from_text(cls, text: str) -> Validation:
        """Return a single error with this text, for a stored error that has nothing else."""
        return cls("", [_encode("value_error", (), text, None)])

    def create(self, kind: Any) -> Exception:
        """Return an instance of `ValidationError`, or of a subclass, with these errors."""
        from pydantic_core import PydanticCustomError  # the program has imported it, since it has the class

        errors = [
            {
                "type": PydanticCustomError(each["type"], each["msg"], each["ctx"]),
                "loc": tuple(each["loc"]),
                "input": None,
            }
            for each in map(json.loads, self.errors)
        ]
        error: Exception = kind.from_exception_data(self.title, errors)
        return error


def _encode(kind: str, location: tuple[str | int, ...], message: str, context: object) -> str:
    path = [part[:_KEY_CHARACTERS_MAX] if isinstance(part, str) else part for part in location[:_PARTS_MAX]]
    return json.dumps({"type": kind, "loc": path, "msg": message[:_FIELD_CHARACTERS_MAX], "ctx": context})


def _small_json(value: object) -> object:
    """Return a value as JSON's types, with other objects as text; None: it is large, or has no such form."""
    with suppress(TypeError, ValueError, RecursionError):
        text = json.dumps(value, default=str)
        if len(text) <= _FIELD_CHARACTERS_MAX:
            return json.loads(text)
    return None
