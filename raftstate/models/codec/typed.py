"""Converts plain data back to the instances that it was saved from.

msgspec converts values and containers. It would drop fields that a class does not have, and it refuses unions
of dataclasses. So classes with fields are read here: in the types of their containers, a stand-in takes their
place, and msgspec hands over what it finds there.

This gives sketches first: which class, with which fields. `as_type` makes instances of them. `restorable`
only compares them, and runs no code of the program's classes. Pydantic's models are the exception: they
validate themselves, so their sketches are instances already.
"""

from __future__ import annotations

import sys
import types
import typing
from collections import defaultdict
from collections.abc import Callable
from functools import lru_cache
from typing import Annotated, Any, Literal, NamedTuple, TypeVar, Union, get_args, get_origin
from uuid import UUID

import msgspec

from raftstate.models.codec.datetimes import DATETIMES, like
from raftstate.models.codec.fields import (
    fields_of,
    is_record_class,
    makes_fields,
    new_record,
    saved_fields,
    set_field,
)
from raftstate.models.codec.plain import DIRECT, UnsupportedError, encode_plain
from raftstate.models.codec.pydantic_models import fields_of_model, is_model_class, validated

AS_THEY_ARE = (bytes, UUID, *DATETIMES)
_READ = DIRECT.union(AS_THEY_ARE)
"""The types that the codec gives back."""
_JSON = (bool, int, float, str)
"""msgspec supports unions of these, but for instance not of str and datetime."""
UNIONS = (Union, types.UnionType)
_QUALIFIERS = (typing.Required, typing.NotRequired, typing.Final, typing.ClassVar)


class _StandIn(type):
    """The class of all stand-ins. msgspec takes any object for an instance of one."""

    hint: Any
    members: list[Hint]
    """Of a union; empty: not looked at yet, since classes may name themselves."""

    def __instancecheck__(cls, _: object) -> bool:
        return True


class Sketch:
    """An instance that is still to be made. `unmade`: the fields that may have sketches in them."""

    __slots__ = ("kind", "unmade", "values")

    def __init__(self, kind: Any, values: dict[str, Any], unmade: list[str]) -> None:
        self.kind = kind
        self.values = values
        self.unmade = unmade


class Hint(NamedTuple):
    """The type of a field.

    `hint`: its annotation. `native`: the type for msgspec. `direct`: the types of values that need no
    conversion.
    """

    hint: Any
    native: Any
    direct: frozenset[Any]


def as_type(saved: object, hint: Any) -> Any:
    """Convert saved data to an instance of a type, with the saved fields.

    Raises:
        msgspec.ValidationError: the data does not fit the type, or has fields that it lacks.
        TypeError: the type is not supported.
    """
    return _made(sketch_of(native_type(hint), saved))


# ---- sketches and instances


def _made(sketch: Any) -> Any:
    """Return a value with instances in place of sketches."""
    if isinstance(sketch, Sketch):
        values = {**sketch.values, **{name: _made(sketch.values[name]) for name in sketch.unmade}}
        return _instance(sketch.kind, values)
    if isinstance(sketch, dict):
        for key, value in sketch.items():
            if type(value) not in DIRECT:
                sketch[key] = _made(value)
    elif isinstance(sketch, list):
        sketch[:] = map(_made, sketch)
    elif type(sketch) in (tuple, set, frozenset):
        return type(sketch)(map(_made, sketch))
    return sketch


def _instance(kind: Any, values: dict[str, object]) -> object:
    """Make an instance. Fields that its `__post_init__` has changed get their saved values again."""
    if issubclass(kind, tuple):
        return kind(**values)
    made = new_record(kind, values)
    if makes_fields(kind):
        missing = object()
        for name, value in values.items():
            now = getattr(made, name, missing)
            if now is not value and (now is missing or not _is_saved_alike(now, value)):
                set_field(made, name, value)
    return made


def _is_saved_alike(one: object, other: object) -> bool:
    try:
        return encode_plain(one, "", None) == encode_plain(other, "", None)
    except UnsupportedError:
        return False


# ---- from saved data to sketches


def sketch_of(native: Any, saved: object) -> Any:
    """Convert saved data to a type from `_native`, with sketches in place of instances."""
    if type(saved) is native:
        return saved
    try:
        return msgspec.convert(saved, native, builtin_types=AS_THEY_ARE, dec_hook=_hook)
    except msgspec.ValidationError as error:
        text, *paths = str(error).split(" - at `$")  # one of each level, the innermost first
        at = "".join(path.removesuffix("`") for path in reversed(paths))
        raise msgspec.ValidationError(f"{text} - at `${at}`" if at else text) from None


def _hook(kind: Any, saved: Any) -> object:
    """Convert what msgspec leaves to us."""
    if isinstance(kind, _StandIn):
        try:
            is_union = get_origin(kind.hint) in UNIONS
            return _sketch_one_of(kind, saved) if is_union else _sketch_own(kind.hint, saved)
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from None  # msgspec adds where it is
    origin = get_origin(kind) or kind
    if isinstance(origin, type) and issubclass(origin, dict) and isinstance(saved, dict):
        return _sketch_dict(origin, get_args(kind), saved)
    return like(kind, saved)


def _sketch_dict(origin: Any, args: tuple[Any, ...], saved: dict[Any, Any]) -> object:
    """Make a defaultdict, a Counter or the like."""
    value = args[1] if len(args) > 1 else Any  # a Counter has no type for its values
    made = sketch_of(types.GenericAlias(dict, (args[0] if args else Any, value)), saved)
    if not issubclass(origin, defaultdict):
        return origin(made)
    factory = getattr(value, "hint", value)
    factory = get_origin(factory) or factory
    return origin(factory if isinstance(factory, type) and factory is not Any else None, made)


def _sketch_own(hint: Any, saved: Any) -> object:
    """Convert to what a stand-in stands for: a TypedDict, or a class with fields."""
    kind = get_origin(hint) or hint
    if is_model_class(kind):
        return validated(kind, saved)
    hints = hints_of(hint)
    if _is_named_tuple(kind):
        if not isinstance(saved, list) or len(saved) > len(hints):
            raise msgspec.ValidationError(f"Expected `array` of length {len(hints)}, got {saved!r:.80}")
        parts = {
            name: _part(hints[name].native, part, name) for name, part in zip(hints, saved, strict=False)
        }
        return Sketch(kind, parts, [*parts])
    if typing.is_typeddict(kind):
        if not isinstance(saved, dict):
            raise msgspec.ValidationError(f"Expected `object`, got `{type(saved).__name__}`")
        if missing := sorted(kind.__required_keys__ - saved.keys()):
            raise msgspec.ValidationError(f"Object missing required field `{missing[0]}`")
        return {
            key: _part(hints[key].native, each, key) if key in hints else each for key, each in saved.items()
        }
    found = saved_fields(kind, saved)
    values: dict[str, Any] = {}
    later = []
    for name, part in found.items():
        if type(part) in hints[name].direct:
            values[name] = part
        elif type(part) in DIRECT:
            values[name] = _part(hints[name].native, part, name)
        else:
            later.append(name)
    # Plain values came first, since they often tell that a class does not fit. That saves the rest.
    for name in later:
        values[name] = _part(hints[name].native, found[name], name)
    return Sketch(kind, values, later)


def _part(native: Any, saved: object, key: object) -> object:
    try:
        return sketch_of(native, saved)
    except msgspec.ValidationError as error:
        raise msgspec.ValidationError(f"{error} - at `$.{key}`") from None


def _sketch_one_of(union: _StandIn, saved: Any) -> object:
    """Convert to the member of a union that fits best."""

    def distance(member: Hint) -> int:
        kind = get_origin(member.hint) or member.hint
        if type(saved) in member.direct:
            return 0
        if is_record_class(kind) and isinstance(saved, dict | list):
            return 1 + abs(len(fields_of(kind)) - len(saved))  # how many fields were not saved
        if is_model_class(kind) and isinstance(saved, dict):
            return 1 + abs(len(fields_of_model(kind)) - len(saved))
        return sys.maxsize

    if not union.members:
        union.members = [Hint(each, native_type(each), direct_types(each)) for each in get_args(union.hint)]
    errors = []
    for member in sorted(union.members, key=distance):
        try:
            return sketch_of(member.native, saved)
        except msgspec.ValidationError as error:
            errors.append(str(error))
    raise msgspec.ValidationError("; or: ".join(errors))


# ---- types


def native_type(hint: Any) -> Any:
    """Return the type for msgspec: stand-ins replace classes with fields, and unions that have one."""
    origin, args = get_origin(hint), get_args(hint)
    if origin in _QUALIFIERS:
        return native_type(args[0])
    kind = origin or hint
    if is_record_class(kind) or is_model_class(kind) or typing.is_typeddict(kind) or _is_named_tuple(kind):
        return _StandIn("StandIn", (), {"hint": hint, "members": []})
    if not args or origin in (Literal, Callable):
        return hint
    if origin is Annotated:
        native = native_type(args[0])
        return hint if native is args[0] else native
    if origin in UNIONS:
        members = [each for each in args if each is not type(None)]
        is_known = all(each in _JSON for each in members) or (
            len(members) == 1 and native_type(members[0]) is members[0]
        )
        return hint if is_known else _StandIn("StandIn", (), {"hint": hint, "members": []})
    parts = tuple(map(native_type, args))
    if all(part is arg for part, arg in zip(parts, args, strict=True)):
        return hint
    return origin[parts]


@lru_cache(maxsize=1_024)
def hints_of(hint: Any) -> dict[str, Hint]:
    """Return the types of a class's fields."""
    kind = get_origin(hint) or hint
    bound = dict(zip(getattr(kind, "__parameters__", ()), get_args(hint), strict=False))
    try:
        if typing.is_typeddict(kind) or _is_named_tuple(kind):
            hints = typing.get_type_hints(kind, include_extras=True)
        else:
            hints = {field.name: field.hint for field in fields_of(kind)}
    except NameError as error:
        raise TypeError(
            f"{error}. Classes that annotations name must stand in a module, not in a function"
        ) from None
    bound_hints = {name: _bind(each, bound) for name, each in hints.items()}
    return {name: Hint(each, native_type(each), direct_types(each)) for name, each in bound_hints.items()}


def direct_types(hint: Any) -> frozenset[Any]:
    """Return the types of saved values that need no conversion to this type."""
    if get_origin(hint) in UNIONS:
        members = {each: direct_types(each) for each in get_args(hint)}
        if all(members.values()):
            return frozenset().union(*members.values())
        # Other values may be meant for the member that needs a conversion.
        return members.get(type(None), frozenset())
    if hint is Any:
        return DIRECT
    if hint in (int, float):  # Python does not mind other numbers there, so they come back as they were
        return frozenset({bool, int, float})
    return frozenset({hint}) & _READ if isinstance(hint, type) else frozenset()


def _bind(hint: Any, bound: dict[Any, Any]) -> Any:
    """Replace the variables of a generic class by its arguments."""
    if isinstance(hint, TypeVar):
        return bound.get(hint, Any)
    variables = () if isinstance(hint, type) else getattr(hint, "__parameters__", ())
    return hint[tuple(bound.get(each, Any) for each in variables)] if variables else hint


def _is_named_tuple(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "__annotations__")
