"""Stores an exception that a job's function has caught, and rebuilds it in a later run.

The replay then gets the same class with the same data, and so takes the same branch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from types import MemberDescriptorType
from typing import Any, NoReturn

import msgspec
from msgspec.structs import replace

from raftstate.errors import JobCancelledError, JobFailedError
from raftstate.models.base.failures import (
    Failure,
    add_note,
    escape_surrogates,
    failure_of,
    loaded_class,
    rebuild_exception,
)
from raftstate.models.codec import codec
from raftstate.models.queue.stored.http_parts import Headers, HttpPart, StoredHttp, headers_in
from raftstate.models.queue.stored.validation_errors import VALIDATION_ERROR, Validation

_ATTRIBUTE_BYTES_MAX, _ALL_BYTES_MAX, _ATTRIBUTES_MAX = 8_000, 24_000, 30
_MEMBERS_MAX, _DEPTH_MAX, _HTTP_PARTS_MAX = 8, 2, 3
_MESSAGE_MAX = 1_000
_WITH_DATA = OSError, ImportError, SyntaxError, UnicodeDecodeError, UnicodeEncodeError
"""Python's own exceptions whose slots hold data that handlers read."""
_OLDER_NAMES = {"re:PatternError": "re:error"}
"""Python 3.13 has renamed these, and a worker with an older Python may go on with the job."""
_NOT_LOADED = (
    "The class {} is not loaded in this worker, so `except` misses it. Import it at the top of the job's"
    " module, and without `lazy`."
)
_PLAIN_TYPES = type(None), bool, int, float, str, bytes, list, dict


class Caught(msgspec.Struct, frozen=True, omit_defaults=True):
    """A stored exception."""

    failure: Failure
    classes: list[str]
    """Its class and its bases."""
    attributes: dict[str, bytes]
    """The attributes that can be encoded, and are small."""
    types: dict[str, str] = {}
    """The classes of the attributes that are no plain data, such as an enum or a Decimal."""
    http: dict[str, HttpPart] = {}
    headers: dict[str, dict[str, str]] = {}
    members: list[Caught] = []
    """The exceptions of a group."""
    cause: Caught | None = None
    order: int = 0
    """Orders the errors for earlier releases, and those that they have stored; 0: it has no place."""
    children: tuple[str, ...] = ()
    """For a join, the first of its children that have failed."""
    validation: Validation | None = None
    group_message: str = ""

    @classmethod
    def of(cls, error: Exception, depth: int = 0) -> Caught:
        """Return what is stored of an exception."""
        caught = cls(failure_of(error), [_path(each) for each in type(error).__mro__], {}, {}, {}, {})
        named = _slot_values(error) | vars(error)
        for name, value in list(named.items())[:_ATTRIBUTES_MAX]:
            with suppress(Exception):  # it is no data, or it refuses to be read
                caught._add_attribute(name, value)
        if VALIDATION_ERROR in caught.classes:
            with suppress(Exception):  # its context refuses to be shown; the replay still gets the class
                caught = replace(caught, validation=Validation.of(error))
        if isinstance(error, ExceptionGroup):
            caught = replace(caught, group_message=escape_surrogates(str(error.message))[:_MESSAGE_MAX])
        if depth:  # the outermost traceback shows them all
            caught = replace(caught, failure=replace(caught.failure, traceback=""))
        if depth == _DEPTH_MAX:
            return caught
        members = error.exceptions[:_MEMBERS_MAX] if isinstance(error, ExceptionGroup) and not depth else ()
        cause = cls.of(error.__cause__, depth + 1) if isinstance(error.__cause__, Exception) else None
        return replace(caught, members=[cls.of(each, _DEPTH_MAX) for each in members], cause=cause)

    @property
    def is_cancel(self) -> bool:
        """Whether it is a tidy cancel."""
        return _path(JobCancelledError) in self.classes

    def _add_attribute(self, name: str, value: object) -> None:
        is_plain = type(value) in _PLAIN_TYPES
        msgspec.msgpack.encode(name)  # what can't be encoded must fail here, where it costs one attribute
        if not is_plain and (part := HttpPart.of(value)) is not None and not _has_fields(value):
            if len(self.http) < _HTTP_PARTS_MAX and msgspec.msgpack.encode(part):
                self.http[name] = part
        elif not is_plain and name in ("headers", "hdrs") and (headers := headers_in(value)) is not None:
            self.headers[name] = headers
        else:
            encoded = codec.encode(value, as_fields=True)
            room = _ALL_BYTES_MAX - sum(map(len, self.attributes.values()))
            if len(encoded) <= min(room, _ATTRIBUTE_BYTES_MAX):
                self.attributes[name] = encoded
                if not is_plain:
                    self.types[name] = _path(type(value))

    def exception(self) -> Exception:
        """Return the exception. If this process has not imported its class, it has the nearest base."""
        text = self.failure.text.partition(": ")[2]
        is_from_child = _path(JobFailedError) in self.classes
        error = rebuild_exception(self.failure)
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
        """Give an exception the stored attributes, and return it."""
        values: dict[str, Any] = {name: self._decode_attribute(name) for name in self.attributes}
        values |= {name: StoredHttp(part) for name, part in self.http.items()}
        values |= {name: Headers(pairs) for name, pairs in self.headers.items()}
        slots = _slots_of(type(error))
        for name, value in values.items():
            if name in slots:
                slots[name].__set__(error, value)
            else:
                vars(error)[name] = value
        if self.cause is not None:
            object.__setattr__(error, "__cause__", self.cause.exception())
        return error

    def _decode_attribute(self, name: str) -> Any:
        module, _, qualified = self.types.get(name, ":").partition(":")
        if (kind := loaded_class(module, qualified)) is not None:
            with suppress(Exception):  # the class has changed, so plain data are all there is
                return codec.decode(self.attributes[name], kind)
        return codec.decode(self.attributes[name])

    def _without_constructor(self, class_for: Callable[[type[Exception]], type[Exception]]) -> Exception:
        """Create an instance of the nearest known class without calling its constructor.

        `class_for` may replace that class by a subclass.
        """
        stand_ins = set(_stand_ins.values())
        # A class that a function defines exists once for each call. The newest comes last.
        known = {_path(each): each for each in _with_subclasses(Exception) if each not in stand_ins}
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
        return Exception(text)

    def _allocate(self, kind: type[Exception]) -> Exception:
        """Return a bare instance. Raises TypeError for a compiled class that needs arguments."""
        if VALIDATION_ERROR in map(_path, kind.__mro__):
            return (self.validation or Validation.from_text(self.failure.text)).create(kind)
        for base in kind.__mro__:
            if issubclass(base, Exception):
                with suppress(Exception):  # its `__new__` needs arguments, so the next base's has to do
                    return base.__new__(kind)
        raise TypeError(f"{kind.__name__} can't be created without arguments")

    def for_replay(self) -> Exception:
        """Return the exception as a later run gets it."""
        error = self.exception()
        add_note(error, f"An earlier run of the job got this error:\n{self.failure.traceback.rstrip()}")
        members = zip(
            self.members, error.exceptions if isinstance(error, ExceptionGroup) else (), strict=False
        )
        for stored, rebuilt in ((self, error), *members):
            path = stored.classes[0]
            if path != _path(type(rebuilt)) and not _renamed(path):
                add_note(error, _NOT_LOADED.format(path))
        return error


def _slots_of(kind: type[Exception]) -> dict[str, MemberDescriptorType]:
    """Return the slots of a class by name. They hold the attributes that `vars` does not show."""
    return {
        name: member
        for base in reversed(kind.__mro__)
        if base in _WITH_DATA or "__slots__" in vars(base)
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType)
    }


def _slot_values(error: Exception) -> dict[str, object]:
    """Return the values of the slots that are set."""
    values = {}
    for name, slot in _slots_of(type(error)).items():
        with suppress(AttributeError):  # it is not set
            value = slot.__get__(error)
            # Python's own slots read as None if they are not set. Setting them would change the error's text.
            if value is not None or slot.__objclass__ not in _WITH_DATA:
                values[name] = value
    return values


def _has_fields(value: object) -> bool:
    """Return whether a value is a dataclass, struct or Pydantic model, even if it has an HTTP status."""
    markers = "__dataclass_fields__", "__struct_fields__", "model_dump"
    return any(hasattr(type(value), name) for name in markers)


_stand_ins: dict[tuple[type, bool], type[Exception]] = {}


def _stand_in_for(kind: type[Exception], is_from_child: bool) -> type[Exception]:
    """Return a subclass whose instances work without a constructor.

    For the error of another job it is a JobFailedError, too: earlier releases raise that in its place.
    """

    def text(error: Exception) -> str:
        return str(vars(error).get("_stored_text", ""))

    def missing(error: Exception, name: str) -> NoReturn:
        raise AttributeError(f"this {kind.__name__} was stored, and has no attribute {name!r} any more")

    def pickled(error: Exception) -> tuple[type, tuple[str]]:
        return JobFailedError if is_from_child else Exception, (text(error),)

    if (kind, is_from_child) not in _stand_ins:
        bases: tuple[type, ...] = (kind,)
        if is_from_child and not issubclass(kind, JobFailedError):
            bases = (JobFailedError,) if issubclass(JobFailedError, kind) else (kind, JobFailedError)
        names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
        methods = {"__str__": text, "__getattr__": missing, "__reduce__": pickled}
        # From Python 3.14 on, ValueError and its like inherit their constructor, so ours would win.
        methods["__init__"] = bases[0].__init__  # type: ignore[misc]
        _stand_ins[kind, is_from_child] = type(kind.__name__, bases, {**names, **methods})
    return _stand_ins[kind, is_from_child]


def _path(kind: type) -> str:
    """Return the stored name of a class, "module:qualname"."""
    return f"{kind.__module__.replace('__mp_main__', '__main__')}:{kind.__qualname__}"


def _renamed(path: str) -> type[Exception] | None:
    """Return a class that has another name here, as after an upgrade that keeps the old name as an alias."""
    module, _, name = _OLDER_NAMES.get(path, path).partition(":")
    kind = loaded_class(module, name)
    return kind if kind is not None and issubclass(kind, Exception) else None


def _with_subclasses(kind: type[Exception]) -> Iterator[type[Exception]]:
    yield kind
    for each in kind.__subclasses__():
        yield from _with_subclasses(each)
