"""Stores the values of typed jobs and steps as plain data, and restores them by their annotations.

`type_notes` say what the plain data drop. Three checks make sure that a value comes back: `annotation_checks`
looks at the type before there is a value, `round_trip` at each value that is stored, and `typed` at the data
that are read, which another version of the program may have stored.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping
from functools import cached_property, lru_cache
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary
from zoneinfo import ZoneInfoNotFoundError

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.annotation_checks import check_annotation
from raftstate.models.codec.datetimes import is_datetime, zone_of
from raftstate.models.codec.hints import name_of, unwrap_hint
from raftstate.models.codec.input_schemas import input_schema
from raftstate.models.codec.note_bytes import note_in, with_note
from raftstate.models.codec.plain import SavedInstance, UnsupportedError, encode_plain, is_plain
from raftstate.models.codec.pydantic_models import is_model, is_model_class
from raftstate.models.codec.restorable import certainly_comes_back
from raftstate.models.codec.round_trip import compare
from raftstate.models.codec.schemas import from_json
from raftstate.models.codec.signatures import RESULT, annotation_of
from raftstate.models.codec.type_notes import Note, split, with_zones
from raftstate.models.codec.typed import AmbiguousError, as_hint, hint_of
from raftstate.models.codec.unions import check_members


class Shape:
    """How values are stored and come back. This base class takes and returns what `codec` does."""

    has_validators = False
    """Whether `convert` may run the program's own code."""

    def encode(self, value: object, field: str) -> bytes:
        """Return a value as it is stored. Raises InvalidArgumentError if it would not come back."""
        return codec.encode(value, field)

    def convert(self, plain: object, what: str) -> Any:
        """Return decoded data, which may be `Noted`, as their type. InvalidArgumentError names `what`."""
        return split(plain)[0]

    def decode(self, raw: bytes, what: str) -> Any:
        """Return a stored value. Raises as `convert` does, or DataLossError."""
        return self.convert(codec.decode_noted(raw), what)

    def is_unchecked(self, raw: bytes) -> bool:
        """Return whether `decode` depends on validators, because no note says that the value was valid."""
        return False

    def json_schema(self) -> dict[str, Any] | None:
        """Return a JSON Schema for the data that `convert` takes; None: there is none."""
        return None


PLAIN = Shape()


class _Unannotated(Shape):
    """Takes only plain data, since nothing says which class to make of them."""

    def encode(self, value: object, field: str) -> bytes:
        advice = "annotate the function with its type (a lambda can't be annotated, so write a `def`)"
        records: list[SavedInstance] = []
        try:
            raw = encode_plain(value, field, records)
        except UnsupportedError as error:
            raise InvalidArgumentError(f"{error}. Or {advice}", field=field) from None
        except RecursionError:
            return super().encode(value, field)  # it refuses the value, and says why
        for record in records:
            raise InvalidArgumentError(
                f"can't save {record.path}: it is a {type(record.value).__name__}, and would come back as"
                f" plain data. Convert it to a dict, or {advice}",
                field=field,
            )
        return codec.add_zones(value, raw)

    def convert(self, plain: object, what: str) -> Any:
        try:
            return split(with_zones(plain))[0]
        except ZoneInfoNotFoundError as error:
            raise InvalidArgumentError(f"{what} can't be read: {_reason(error)}") from error


_UNANNOTATED = _Unannotated()


class _Annotated(Shape):
    """Takes the values of one type."""

    def __init__(self, hint: Any) -> None:
        self.has_validators = check_annotation(hint)
        self._hint = hint_of(hint)
        self._name = name_of(hint)

    def encode(self, value: object, field: str) -> bytes:
        try:
            raw = codec.encode(value, field, as_fields=True)
        except InvalidArgumentError:
            raise
        except Exception as error:  # a model's serializer may raise anything
            raise InvalidArgumentError(f"can't save {field}: {_reason(error)}", field=field) from error
        if type(value) in self._hint.direct:
            return codec.add_zones(value, raw) if is_datetime(value) and zone_of(value) else raw
        try:
            raw = codec.add_notes(value, raw, self._hint.hint)
            if certainly_comes_back(value, self._hint.hint):
                return raw
            try:
                back = self._convert(codec.decode_noted(raw))
            except AmbiguousError:  # only now do plain data need a note: it says that they are no instance
                raw = with_note(raw, Note(type(value).__name__)) if is_plain(value) else raw
                back = self._convert(codec.decode_noted(raw))
        except Exception as error:  # so may a validator
            raise InvalidArgumentError(
                f"can't save {field}: this {type(value).__name__} would not come back as"
                f" {self._name}: {_reason(error)}. Correct the value, or convert it to another type",
                field=field,
            ) from error
        try:
            compare(value, back, field)
        except UnsupportedError as error:
            raise InvalidArgumentError(str(error), field=field) from None
        return raw

    def convert(self, plain: object, what: str) -> Any:
        if type(plain) in self._hint.direct:
            return plain
        try:
            return self._convert(plain)
        except Exception as error:  # a validator may raise anything
            advice = ". If a class has changed, go back to its earlier form until its jobs have ended"
            why = _reason(error) + (advice if split(plain)[1].name else "")
            raise InvalidArgumentError(f"{what} can't be read as {self._name}: {why}") from error

    def is_unchecked(self, raw: bytes) -> bool:
        return self.has_validators and note_in(raw) is None

    def json_schema(self) -> dict[str, Any] | None:
        return self._schema

    @cached_property
    def _schema(self) -> dict[str, Any] | None:
        return input_schema(self._hint.hint) or None

    def _convert(self, plain: object) -> Any:
        check_members(plain, self._hint.hint)
        try:
            return as_hint(plain, self._hint)
        except msgspec.ValidationError:
            pass  # the data may come from JSON, which has text for datetimes, UUIDs and bytes
        return as_hint(from_json(plain, self._hint.hint), self._hint)


class _WithTools(_Annotated):
    """Takes the answer to a request whose tools have classes; see `parse_arguments`."""

    def __init__(self, shape: _Annotated, classes: dict[str, Any]) -> None:
        vars(self).update(vars(shape))
        self._classes = classes

    def _convert(self, plain: object) -> Any:
        answer = super()._convert(plain)
        parse_arguments(answer, self._classes)
        return answer


def _reason(error: Exception) -> str:
    if isinstance(error, msgspec.ValidationError | AmbiguousError):
        return str(error)
    return ", ".join([f"{type(error).__name__}: {error}", *getattr(error, "__notes__", ())])


class _Key:
    """A hint as the key of a cache. Some hints can't be hashed, and `int | str` equals `str | int`."""

    def __init__(self, hint: Any) -> None:
        self.hint = hint
        self._text = repr(hint)

    def __hash__(self) -> int:
        return hash(self._text)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Key) and self._text == other._text and bool(self.hint == other.hint)


def shape_of(hint: Any, what: str) -> Shape:
    """Return the shape of a type. Raises InvalidArgumentError if its values can't come back."""
    try:
        return _shape(_Key(hint))
    except (UnsupportedError, NameError, TypeError, RecursionError) as error:
        raise InvalidArgumentError(f"{what} can't be stored as `{name_of(hint)}`: {error}") from None


@lru_cache(maxsize=1_024)
def _shape(key: _Key) -> Shape:
    if unwrap_hint(key.hint) is Any:
        return _UNANNOTATED
    return _Annotated(key.hint)


_results: WeakKeyDictionary[Callable[..., object], Shape] = WeakKeyDictionary()


def result_shape(
    function: Callable[..., object],
    args: tuple[object, ...],
    what: str,
    named: Mapping[str, object] | None = None,
) -> Shape:
    """Return the shape of what a call returns, once it is awaited. Raises as `shape_of` does."""
    # A replay asks for each step. Only a class among the arguments can change a plain function's shape.
    is_fixed = type(function) is FunctionType and not named
    for each in args:
        is_fixed = is_fixed and not isinstance(each, type)
    if is_fixed and (known := _results.get(function)) is not None:
        return known
    shape = _shape_in(function, RESULT, args, named or {}, what)
    if is_fixed and inspect.unwrap(function) is not asyncio.to_thread:
        _results[function] = shape
    if named and isinstance(shape, _Annotated) and (classes := tool_classes(named)):
        return _WithTools(shape, classes)
    return shape


def parameter_shape(function: Callable[..., object], name: str, what: str) -> Shape:
    """Return the shape of a function's parameter. Raises as `shape_of` does."""
    return _shape_in(function, name, (), {}, what)


def _shape_in(
    function: Callable[..., object],
    name: str,
    args: tuple[object, ...],
    named: Mapping[str, object],
    what: str,
) -> Shape:
    try:
        return shape_of(annotation_of(function, name, args, named), what)
    except UnsupportedError as error:
        raise InvalidArgumentError(f"the type of {what} is unknown: {error}") from None


# ---- `parsed_arguments` in answers of the `parse` methods of OpenAI's SDK
#
# The SDK annotates that field as `object`. Only the request's `pydantic_function_tool` knows its class.


def tool_classes(named: Mapping[str, object]) -> dict[str, Any]:
    """Return the classes of the tools among a call's named arguments, by the names of the tools."""
    tools = named.get("tools")
    found: dict[str, Any] = {}
    for tool in tools if isinstance(tools, list | tuple) else ():
        if isinstance(tool, dict):
            found |= tool_classes(tool)  # a namespace has further tools
            function = tool.get("function", tool)
            kind = getattr(function, "model", None)
            if isinstance(function, dict) and isinstance(kind, type) and is_model_class(kind):
                found[function["name"]] = kind
    return found


def parse_arguments(value: Any, classes: dict[str, Any]) -> None:
    """Give each call within an answer an instance of its tool's class, as the SDK has made it."""
    if isinstance(value, list):
        for each in value:
            parse_arguments(each, classes)
    elif is_model(value):
        fields = vars(value)
        if fields.get("parsed_arguments") is not None and fields.get("name") in classes:
            fields["parsed_arguments"] = classes[fields["name"]].model_validate_json(fields["arguments"])
        else:
            parse_arguments(list(fields.values()), classes)
