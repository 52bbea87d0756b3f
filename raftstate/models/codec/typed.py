"""Converts plain data back to the instances that it was saved from.

msgspec converts values and containers. It would drop fields that a class does not have, and it refuses unions
of dataclasses. So classes with fields are read here. In the type that msgspec gets (the "native" type), each
such class is replaced by a "stand-in". msgspec doesn't know that class, and calls our hook with its data.

The hook returns a "sketch": a class and the values of its fields, but no instance yet. `as_type` builds the
instances. `restorable` only compares sketches, and so runs no code of the program's classes. Pydantic's
models are the exception: they validate themselves, so their sketches are instances already.
"""

from __future__ import annotations

import enum
import sys
import types
import typing
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from functools import lru_cache
from typing import Annotated, Any, Literal, NamedTuple, get_args, get_origin
from uuid import UUID

import msgspec

from raftstate.models.codec.datetimes import DATETIMES, to_date_subclass
from raftstate.models.codec.fields import (
    fields_of,
    is_record_class,
    makes_fields,
    new_record,
    saved_fields,
    set_field,
)
from raftstate.models.codec.hints import (
    UNIONS,
    annotations_of,
    bind,
    is_alias,
    is_named_tuple,
    is_typed_dict,
    members_of,
    required_keys,
    unwrap_hint,
)
from raftstate.models.codec.plain import DIRECT, UnsupportedError, encode_plain
from raftstate.models.codec.pydantic_models import fields_of_model, is_model_class, restore_model

AS_THEY_ARE = (bytes, UUID, *DATETIMES)
_DECODED_TYPES = DIRECT.union(AS_THEY_ARE)
"""The types that the codec gives back."""
_JSON = (bool, int, float, str)
"""msgspec supports unions of these, but for instance not of str and datetime."""
_ANY_NUMBER = int | float | bool
"""Python does not mind other numbers in place of an int or a float, so they come back as they were."""


class _StandIn(type):
    """The metaclass of stand-ins. Any object passes `isinstance`, so msgspec accepts the hook's results."""

    hint: Any
    sketch: Callable[[_StandIn, Any], object]
    """Converts saved data."""
    members: list[Hint]
    """The members of a union; empty until the first use, since classes may name themselves."""

    def __instancecheck__(cls, _: object) -> bool:
        return True


class Sketch:
    """An instance that is still to be made. `nested`: the fields that may have sketches in them."""

    __slots__ = ("kind", "nested", "values")

    def __init__(self, kind: Any, values: dict[str, Any], nested: list[str]) -> None:
        self.kind = kind
        self.values = values
        self.nested = nested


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
    return _build(sketch_of(native_type(hint), saved))


def as_hint(saved: object, hint: Hint) -> Any:
    """Convert saved data as the field of a class would be. Raises as `as_type` does."""
    return saved if type(saved) in hint.direct else _build(sketch_of(hint.native, saved))


# ---- sketches and instances


def _build(sketch: Any) -> Any:
    """Return a value with instances in place of sketches."""
    if isinstance(sketch, Sketch):
        values = {**sketch.values, **{name: _build(sketch.values[name]) for name in sketch.nested}}
        return _build_instance(sketch.kind, values)
    if isinstance(sketch, dict):
        for key, value in sketch.items():
            if type(value) not in DIRECT:
                sketch[key] = _build(value)
    elif isinstance(sketch, list):
        sketch[:] = map(_build, sketch)
    elif type(sketch) in (tuple, set, frozenset):
        return type(sketch)(map(_build, sketch))
    return sketch


def _build_instance(kind: Any, values: dict[str, object]) -> object:
    """Make an instance. Fields that its `__post_init__` has changed get their saved values again."""
    if issubclass(kind, tuple):
        return kind(**values)
    try:
        instance = new_record(kind, values)
    except Exception as error:
        error.add_note(f"raised by {kind.__name__}")
        raise
    if makes_fields(kind):
        missing = object()
        for name, value in values.items():
            current = getattr(instance, name, missing)
            if current is not value and (current is missing or not _is_saved_alike(current, value)):
                set_field(instance, name, value)
    return instance


def _is_saved_alike(one: object, other: object) -> bool:
    try:
        return encode_plain(one, "", None) == encode_plain(other, "", None)
    except UnsupportedError:
        return False


# ---- from saved data to sketches


def sketch_of(native: Any, saved: object) -> Any:
    """Convert saved data to a type from `native_type`, with sketches in place of instances."""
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
            return kind.sketch(kind, saved)
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from None  # msgspec adds where it is
    origin = get_origin(kind) or kind
    if isinstance(origin, type) and issubclass(origin, dict) and isinstance(saved, dict):
        return _sketch_dict(origin, get_args(kind), saved)
    return to_date_subclass(kind, saved)


def _sketch_dict(origin: Any, args: tuple[Any, ...], saved: dict[Any, Any]) -> object:
    """Make a defaultdict, a Counter or the like."""
    value = args[1] if len(args) > 1 else Any  # a Counter has no type for its values
    made = sketch_of(types.GenericAlias(dict, (args[0] if args else Any, value)), saved)
    if not issubclass(origin, defaultdict):
        return origin(made)
    factory = int if value is _ANY_NUMBER else getattr(value, "hint", value)
    factory = get_origin(factory) or factory
    return origin(factory if isinstance(factory, type) and factory is not Any else None, made)


def _with_keys(native: Any, saved: object) -> object:
    """Convert the keys of a dict. msgspec calls no hook for them, and a UUID is saved as text there."""
    if not isinstance(saved, dict):
        return saved
    if native is UUID:
        return {msgspec.convert(key, UUID): part for key, part in saved.items()}
    return {sketch_of(native, key): part for key, part in saved.items()}


def _sketch_class(hint: Any, saved: Any) -> object:
    """Convert to a TypedDict, a named tuple, a model or a class with fields."""
    kind = get_origin(hint) or hint
    if is_model_class(kind):
        return restore_model(kind, saved)
    hints = hints_of(hint)
    if is_named_tuple(kind):
        if not isinstance(saved, list) or not 0 <= len(hints) - len(saved) <= len(kind._field_defaults):
            raise msgspec.ValidationError(f"Expected `array` of length {len(hints)}, got {saved!r:.80}")
        parts = {name: _part(hints[name], part, name) for name, part in zip(hints, saved, strict=False)}
        return Sketch(kind, parts, [*parts])
    if is_typed_dict(kind):
        if not isinstance(saved, dict):
            raise msgspec.ValidationError(f"Expected `object`, got `{type(saved).__name__}`")
        if missing := sorted(required_keys(kind) - saved.keys()):
            raise msgspec.ValidationError(f"Object missing required field `{missing[0]}`")
        return {key: _part(hints[key], each, key) if key in hints else each for key, each in saved.items()}
    found = saved_fields(kind, saved)
    values: dict[str, Any] = {}
    nested = []
    for name, part in found.items():
        if type(part) in hints[name].direct:
            values[name] = part
        elif type(part) in DIRECT:
            values[name] = _part(hints[name], part, name)
        else:
            nested.append(name)
    # Nested values come last: a scalar often shows that the class does not fit, which saves this work.
    for name in nested:
        values[name] = _part(hints[name], found[name], name)
    return Sketch(kind, values, nested)


def _part(hint: Hint, saved: object, key: object) -> object:
    try:
        return saved if type(saved) in hint.direct else sketch_of(hint.native, saved)
    except msgspec.ValidationError as error:
        raise msgspec.ValidationError(f"{error} - at `$.{key}`") from None


def _sketch_choice(hint: Any, saved: object) -> object:
    """Convert to the member of an enum, or the value of a `Literal`, that is saved like this."""
    for choice in _choices(hint):
        if _is_saved_alike(choice, saved):
            return choice
    raise msgspec.ValidationError(f"Invalid enum value {saved!r:.80}")


def _sketch_one_of(union: _StandIn, saved: Any) -> object:
    """Convert to the member of a union that fits best."""

    def distance(member: Hint) -> int:
        kind = get_origin(member.hint) or member.hint
        if type(saved) in member.direct:
            return 0
        if is_record_class(kind) and isinstance(saved, dict | list):
            return 1 + abs(len(fields_of(kind)) - len(saved))  # how many fields were not saved
        if is_model_class(kind) and isinstance(saved, dict):
            return 1 + len(fields_of_model(kind).keys() ^ saved.keys())
        if is_typed_dict(kind) and isinstance(saved, dict):
            return 1 + len(saved.keys() - hints_of(member.hint).keys())
        if isinstance(saved, list) and (kind is tuple or is_named_tuple(kind)):
            return 1 + (0 if kind is tuple else abs(len(kind._fields) - len(saved)))
        return sys.maxsize if kind is Decimal else sys.maxsize - 1  # Decimal takes numbers, too

    if not union.members:
        union.members = [*map(hint_of, members_of(union.hint))]
    errors = []
    for member in sorted(union.members, key=distance):
        if type(saved) in member.direct:
            return saved
        try:
            return sketch_of(member.native, saved)
        except msgspec.ValidationError as error:
            errors.append(str(error))
    raise msgspec.ValidationError("; or: ".join(errors))


# ---- types


def native_type(hint: Any) -> Any:
    """Return the type for msgspec: stand-ins replace classes with fields, and whatever it can't convert.

    msgspec must never see a class with fields or an alias. If such a type names itself, and several threads
    first convert it at once, msgspec 0.22 can crash the process.
    """
    if is_alias(hint):
        return _stand_in(hint, _sketch_one_of)
    hint = unwrap_hint(hint)
    origin, args = get_origin(hint), get_args(hint)
    kind = origin or hint
    if origin is Literal or (isinstance(kind, enum.EnumType) and not issubclass(kind, enum.Flag)):
        values = {type(each if origin else each.value) for each in _choices(hint)}
        is_supported = values <= {int, str, type(None)} if origin else values in ({int}, {str})
        return hint if is_supported else _stand_in(hint, lambda _, saved: _sketch_choice(hint, saved))
    if is_record_class(kind) or is_model_class(kind) or is_typed_dict(kind) or is_named_tuple(kind):
        return _stand_in(hint, lambda _, saved: _sketch_class(hint, saved))
    if not args or origin is Callable:
        return hint
    if origin is Annotated:
        native = native_type(args[0])
        return hint if native is args[0] else native
    if origin in UNIONS:
        members = [each for each in args if each is not type(None)]
        is_supported = all(each in _JSON for each in members) or (
            len(members) == 1 and native_type(members[0]) is members[0]
        )
        return hint if is_supported else _stand_in(hint, _sketch_one_of)
    parts = [_ANY_NUMBER if unwrap_hint(each) is int else native_type(each) for each in args]
    if isinstance(origin, type) and issubclass(origin, Mapping):
        parts[0] = native_type(unwrap_hint(args[0]))
        if parts[0] is UUID or isinstance(parts[0], _StandIn):
            with_any_keys = types.GenericAlias(origin, (Any, *parts[1:]))
            return _stand_in(hint, lambda _, saved: sketch_of(with_any_keys, _with_keys(parts[0], saved)))
    if all(part is arg for part, arg in zip(parts, args, strict=True)):
        return hint
    return origin[tuple(parts)]


def _stand_in(hint: Any, sketch: Callable[[_StandIn, Any], object]) -> _StandIn:
    return _StandIn("StandIn", (), {"hint": hint, "sketch": sketch, "members": []})


def _choices(hint: Any) -> Any:
    return get_args(hint) or hint


def hint_of(hint: Any) -> Hint:
    """Return all that a conversion needs to know of a type."""
    return Hint(hint, native_type(hint), direct_types(hint))


def hints_of(hint: Any) -> dict[str, Hint]:
    """Return the types of a class's fields."""
    try:
        hash(hint)
    except TypeError:  # as `Page[Annotated[int, []]]`
        return _hints_of.__wrapped__(hint)
    return _hints_of(hint)


@lru_cache(maxsize=1_024)
def _hints_of(hint: Any) -> dict[str, Hint]:
    try:
        return {name: hint_of(each) for name, each in _bound_fields(hint, get_origin(hint) or hint).items()}
    except NameError as error:
        raise TypeError(
            f"{error}. Classes that annotations name must stand in a module, not in a function or under"
            " `if TYPE_CHECKING`"
        ) from None


def _bound_fields(hint: Any, own: Any) -> dict[str, Any]:
    """Return the annotations of a class's fields, with the type arguments of the class and its bases."""
    kind = get_origin(hint) or hint
    bound = {typing.Self: own, **dict(zip(getattr(kind, "__parameters__", ()), get_args(hint), strict=False))}
    if is_typed_dict(kind):
        bound[Iterable] = list  # the SDKs of language models annotate the lists in their messages so
    declared = _annotations(kind)
    found = {name: bind(each, bound) for name, each in declared.items()}
    for base in vars(kind).get("__orig_bases__", kind.__bases__):
        origin = get_origin(base) or base
        if hasattr(origin, "__orig_bases__") and (is_record_class(origin) or is_typed_dict(origin)):
            inherited, in_base = _bound_fields(bind(base, bound), own), _annotations(origin)
            found |= {name: each for name, each in inherited.items() if in_base[name] == declared.get(name)}
    return found


def _annotations(kind: Any) -> dict[str, Any]:
    if is_named_tuple(kind):
        hints = annotations_of(kind)
        return {name: hints.get(name, Any) for name in kind._fields}
    return annotations_of(kind) if is_typed_dict(kind) else {each.name: each.hint for each in fields_of(kind)}


def direct_types(hint: Any) -> frozenset[Any]:
    """Return the types of saved values that need no conversion to this type."""
    hint = unwrap_hint(hint)
    if get_origin(hint) in UNIONS:
        members = [*map(direct_types, members_of(hint))]
        if all(members):
            return frozenset().union(*members)
        # Other values may be meant for the member that needs a conversion.
        return frozenset().union(*members) & {type(None)}
    if hint is Any:
        return DIRECT
    if hint in (int, float):
        return frozenset(get_args(_ANY_NUMBER))
    return frozenset({hint}) & _DECODED_TYPES if isinstance(hint, type) else frozenset()
