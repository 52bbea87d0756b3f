"""Converts plain data back to the instances that it was saved from.

msgspec converts values and containers. It would drop fields that a class does not have, and it refuses unions
of dataclasses. So classes with fields are read here. In the type that msgspec gets (the "native" type), each
such class is replaced by a "stand-in". msgspec doesn't know that class, and calls our hook with its data.

The hook returns a "sketch": a class and the values of its fields, but no instance yet. `as_type` builds the
instances. `restorable` only compares sketches, and so runs no code of the program's classes. Pydantic's
models are the exception: they validate themselves, so their sketches are instances already.

So `list[Order]` is read in three steps: `native_type` makes `list[StandIn]`, `sketch_of` makes a list of
sketches, and `_build` makes a list of orders.

Saved data may be `Noted`: they come with a "note", which names the classes that the value and its parts had
when it was stored (see `type_notes`). Each stand-in reads the note of its own value, and passes on those of
the parts. A "hint" is a type annotation, and a "model" is a Pydantic model.
"""

from __future__ import annotations

import enum
import operator
import types
import typing
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Mapping
from copy import copy
from dataclasses import dataclass
from decimal import Decimal
from functools import lru_cache
from typing import Annotated, Any, Literal, NamedTuple, get_args, get_origin
from uuid import UUID

import msgspec

from raftstate.models.codec import fields
from raftstate.models.codec import pydantic_models as models
from raftstate.models.codec.datetimes import DATES, DATETIMES, KeepZone, in_zone, to_date_subclass
from raftstate.models.codec.hints import (
    UNIONS,
    annotations_of,
    bare_name,
    bind,
    is_alias,
    is_named_tuple,
    is_of_library,
    is_typed_dict,
    members_of,
    name_of,
    required_keys,
    unwrap_hint,
)
from raftstate.models.codec.plain import DIRECT, is_api_class, is_saved_alike
from raftstate.models.codec.type_notes import (
    Note,
    Noted,
    note_of,
    split,
    with_noted_parts,
    with_zones,
    without_marks,
)

AS_THEY_ARE = (bytes, UUID, *DATETIMES)
"""The types that the codec decodes itself, so that msgspec need not parse them from strings."""
_DECODED_TYPES = DIRECT.union(AS_THEY_ARE)
"""The types that the codec gives back."""
_JSON = (bool, int, float, str)
"""msgspec supports unions of these, but for instance not of str and datetime."""
_ANY_NUMBER = int | float | bool
"""Python lets an int or a float field hold any of these. Such a value comes back as it was saved."""


class AmbiguousError(Exception):
    """Several members of a union fit saved data. It is no ValueError, so nothing tries another reading."""


class _StandIn(type):
    """The metaclass of stand-ins. Any object passes `isinstance`, so msgspec accepts the hook's results."""

    hint: Any
    """The annotation that it stands for."""
    sketch: Callable[[_StandIn, Any], object]
    """Gets the stand-in and saved data, and returns their sketch."""
    members: list[tuple[str, Hint]]
    """A union's members with their class names. Filled at the first use, since a type may contain itself."""

    def __instancecheck__(cls, _: object) -> bool:
        return True


@dataclass(slots=True)
class Sketch:
    """An instance that is still to be made: its class (`kind`), and the `values` of its fields.

    `nested` names the fields that may have sketches in them. `was_valid` says that the data were saved from
    an instance of this class; see `fields.new_record`.
    """

    kind: Any
    values: dict[str, Any]
    nested: list[str]
    was_valid: bool = False
    __hash__ = object.__hash__  # it may be an element of a set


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
        AmbiguousError: no note says which member of a union it was.
    """
    return _build(sketch_of(native_type(hint), with_zones(saved)))


def as_hint(saved: object, hint: Hint) -> Any:
    """Convert saved data as the field of a class would be. Raises as `as_type` does."""
    return saved if type(saved) in hint.direct else _build(sketch_of(hint.native, with_zones(saved)))


# ---- sketches and instances


def _build(sketch: Any) -> Any:
    """Return a value with instances in place of sketches."""
    if isinstance(sketch, Sketch):
        values = {**sketch.values, **{name: _build(sketch.values[name]) for name in sketch.nested}}
        return _build_instance(sketch.kind, values, sketch.was_valid)
    if isinstance(sketch, dict):
        for key, value in sketch.items():
            if type(value) not in DIRECT:
                sketch[key] = _build(value)
    elif isinstance(sketch, list):
        sketch[:] = map(_build, sketch)
    elif type(sketch) in (tuple, set, frozenset, deque):
        return type(sketch)(map(_build, sketch))
    return sketch


def _build_instance(kind: Any, values: dict[str, object], was_valid: bool) -> object:
    """Make an instance. Fields that its `__post_init__` has changed get their saved values again."""
    saved = _copy(values) if was_valid and fields.makes_fields(kind) else values
    try:
        instance = fields.new_record(kind, values, was_valid)
    except Exception as error:
        error.add_note(f"raised by {kind.__name__}")
        raise
    if fields.makes_fields(kind):
        missing = object()
        for name, value in saved.items():
            current = getattr(instance, name, missing)
            if current is not value and (current is missing or not is_saved_alike(current, value)):
                fields.set_field(instance, name, value)
    return instance


def _copy(value: Any) -> Any:
    """Copy the parts that a validator may change. `deepcopy` would also copy attributes that are no data."""
    if type(value) in (list, tuple, set, deque):
        return type(value)(map(_copy, value))
    if isinstance(value, dict):
        value = copy(value)
        # Not `value.update`, which adds in a `Counter`.
        dict.update(value, {key: _copy(part) for key, part in value.items()})
    elif models.is_model(value):
        value = copy(value)
        vars(value).update(_copy(vars(value)))
    elif fields.is_record(value):
        value = copy(value)
        for name, part in fields.fields(value):
            fields.set_field(value, name, _copy(part))
    return value


# ---- from saved data to sketches


def sketch_of(native: Any, saved: object) -> Any:
    """Convert saved data to a type from `native_type`, with sketches in place of instances."""
    if type(saved) is Noted and not isinstance(native, _StandIn):
        saved = saved.plain
    if type(saved) is native:
        return saved
    try:
        return msgspec.convert(saved, native, builtin_types=AS_THEY_ARE, dec_hook=_hook)
    except msgspec.ValidationError as error:
        # Each nested conversion has appended its own path, the innermost first. Join them into one.
        text, *paths = str(error).split(" - at `$")
        at = "".join(path.removesuffix("`") for path in reversed(paths))
        raise msgspec.ValidationError(f"{text} - at `${at}`" if at else text) from None


def _hook(kind: Any, saved: Any) -> object:
    """Convert data to a type that msgspec doesn't know."""
    if isinstance(kind, _StandIn):
        try:
            return kind.sketch(kind, saved)
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from None  # msgspec adds where it is
    origin = get_origin(kind) or kind
    if is_api_class(origin) and isinstance(saved, dict):
        return origin.construct_from(saved, None)
    if isinstance(origin, type) and issubclass(origin, dict) and isinstance(saved, dict):
        return _sketch_dict(origin, get_args(kind), saved)
    if origin is deque:
        return deque(sketch_of(types.GenericAlias(list, get_args(kind) or Any), saved))
    if models.is_known_to_pydantic(kind) and not issubclass(origin, DATES):  # as `Path`
        return models.adapter(kind).validate_python(saved)
    return to_date_subclass(kind, saved)


def _sketch_dict(origin: Any, args: tuple[Any, ...], saved: dict[Any, Any]) -> object:
    """Make a defaultdict, a Counter or the like."""
    value = args[1] if len(args) > 1 else Any  # a Counter has no type for its values
    made = sketch_of(types.GenericAlias(dict, (args[0] if args else Any, value)), saved)
    if not issubclass(origin, defaultdict):
        return origin(made)
    # The default factory is not saved. Use the class of the values, as `list` for `list[str]`.
    factory = getattr(value, "hint", value)
    factory = int if factory is _ANY_NUMBER else get_origin(factory) or factory
    return origin(factory if isinstance(factory, type) and factory is not Any else None, made)


def _with_keys(native: Any, saved: object) -> object:
    """Convert the keys of a dict. msgspec calls no hook for them, and a UUID is saved as text there."""
    if native is None or not isinstance(saved, dict):
        return saved
    if native is UUID:
        return {msgspec.convert(key, UUID): part for key, part in saved.items()}
    return {sketch_of(native, key): part for key, part in saved.items()}


def _sketch_class(hint: Any, saved: Any) -> object:
    """Convert to a TypedDict, a named tuple, a model or a class with fields."""
    kind = get_origin(hint) or hint
    note = split(saved)[1]
    # A library may return a subclass of what it has annotated. One in the same module needs no import.
    if note.name != kind.__name__ and is_of_library(kind):
        for each in kind.__subclasses__():
            if (each.__name__, each.__module__) == (note.name, kind.__module__):
                kind = each
                hint = each
    if models.is_model_class(kind):
        return _restore_model(kind, saved)
    hints = hints_of(hint)
    saved = with_noted_parts(saved)
    if is_named_tuple(kind):
        names = note.detail or list(hints)
        if not isinstance(saved, list) or len(saved) > len(names):
            raise msgspec.ValidationError(f"Expected `array` of length {len(hints)}, got {saved!r:.80}")
        saved = dict(zip(names, saved, strict=False))
    if is_typed_dict(kind):
        if not isinstance(saved, dict):
            raise msgspec.ValidationError(f"Expected `object`, got `{type(saved).__name__}`")
        if missing := sorted(required_keys(kind) - saved.keys()):
            raise msgspec.ValidationError(f"Object missing required field `{missing[0]}`")
        return {key: _part(hints.get(key, _ANY), each, key) for key, each in saved.items()}
    found = fields.saved_fields(kind, saved)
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
    return Sketch(kind, values, nested, note.name == bare_name(kind))


def _restore_model(kind: Any, saved: Any) -> object:
    """Let a Pydantic model validate itself. Then put back each stored field that its validators have changed.

    The validators ran before the value was saved. A second run must not change it again.
    """
    plain, note = split(saved)
    data = {"root": plain} if kind.__pydantic_root_model__ else plain
    if not isinstance(data, dict):
        return models.restore_model(kind, plain)
    parts = models.by_names(kind, with_noted_parts(Noted(data, note)))
    # Three views of the fields: `stored` as read by their types, `plains` as plain data, and `given` as the
    # model gets them. It gets plain data for the fields that were not read, and for its `custom_fields`.
    stored, errors = _read_fields(kind, parts, note)
    plains = {name: split(part)[0] for name, part in parts.items()} if stored or errors else data
    given = plains | {name: stored[name] for name in stored.keys() - models.custom_fields(kind)}
    if note.is_of_class and models.has_validators(kind):
        stored, plains = _copy((stored, plains))  # a validator may change `given` in place
    if note.name == bare_name(kind) or (note.is_of_class and models.is_sdk_class(kind)):
        model: Any = models.restore_valid_model(kind, given, stored)  # what another class took may be invalid
    else:
        model = models.restore_model(kind, given["root"] if kind.__pydantic_root_model__ else given)

    values = vars(model)

    def is_unchanged(name: str) -> bool:
        if name in stored and values[name] is stored[name]:
            return True
        part = parts[name]
        return _has_note(values[name], plains[name], part.note if type(part) is Noted else None)

    # If the model has not made the saved value, put that back, or raise the error of reading it.
    for name in (*errors, *stored) if note.is_of_class else errors:
        if name in values and is_unchanged(name):
            continue
        if name in errors:
            raise errors[name]
        target = values if name in hints_of(kind) else model.__pydantic_extra__
        target[name] = stored[name]
    model.model_fields_set.update(stored)
    model.model_fields_set.difference_update(note.detail)  # the fields that were unset when it was saved
    return model


def _read_fields(kind: Any, parts: dict[str, Any], note: Note) -> tuple[dict[str, Any], dict[str, Exception]]:
    """Read the stored fields of a model by their types alone, without its validators.

    Return their values, and the errors of those that don't fit. The model may still know how to read these.
    """
    hints = hints_of(kind)
    custom = models.custom_fields(kind)
    is_sdk = models.is_sdk_class(kind)
    stored = {}
    errors = dict[str, Exception]()
    for name, part in parts.items():
        plain, own = split(part)
        was_stored = bool(own.name) if type(part) is Noted else note.is_of_class
        try:
            if was_stored and is_sdk and name not in note.parts:
                stored[name] = plain  # an SDK keeps what the server has sent, whatever the annotation says
            elif was_stored and name in hints:
                stored[name] = _build(_part(hints[name], part, name))
            elif name in hints and name not in custom and not is_sdk and type(plain) in (dict, list):
                sketch_of(hints[name].native, part)  # for an `AmbiguousError`, where Pydantic would guess
        except (ValueError, TypeError) as error:
            # Pydantic may convert plain data to a field's new type, but it would guess among classes.
            if was_stored and name not in custom and not is_sdk and (own.is_of_class or own.parts):
                errors[name] = error
    return stored, errors


def _has_note(value: object, plain: object, note: Note | None) -> bool:
    """Return whether a value would be stored with this plain form and this note."""
    default = Note(type(plain).__name__)
    return (note_of(value, plain) or default) == without_marks(note or default)


def _part(hint: Hint, saved: object, key: object) -> object:
    """Convert one field to a sketch. An error gets `key` added to its path."""
    try:
        return saved if type(saved) in hint.direct else sketch_of(hint.native, saved)
    except msgspec.ValidationError as error:
        raise msgspec.ValidationError(f"{error} - at `$.{key}`") from None


def _sketch_choice(stand_in: _StandIn, saved: Any) -> object:
    """Convert to the member of an enum, or the value of a `Literal`, that is saved like this."""
    hint = stand_in.hint
    saved = split(saved)[0]
    for choice in _choices(hint):
        if is_saved_alike(choice, saved):
            return choice
    raise msgspec.ValidationError(f"Invalid enum value {saved!r:.80}")


def _sketch_one_of(union: _StandIn, saved: Any) -> object:
    """Convert to the member of a union that the note names, or else to the one that fits.

    Raises ValidationError if none fits, and AmbiguousError if the choice would be a guess.
    """
    if not union.members:  # Decimal comes last, because it takes numbers, too
        members = sorted(members_of(union.hint), key=lambda each: each is Decimal)
        union.members = [(bare_name(each), hint_of(each)) for each in members]
    plain, note = split(saved)
    named = [member for name, member in union.members if note.is_of_class and name == note.name]
    is_scalar = type(plain) not in (dict, list)
    if is_scalar and not note.name and any(type(plain) in member.direct for _, member in union.members):
        return plain
    # Try the members that the note names, or all if it names none of them.
    fits = []
    errors = []
    for member in named or (member for _, member in union.members):
        try:
            fits.append((member, sketch_of(member.native, saved)))
        except (msgspec.ValidationError, TypeError) as error:
            errors.append(str(error))
        except AmbiguousError as error:  # the note may still point to another member
            fits.append((member, error))
    if not fits:
        text = "; or: ".join(errors)
        # `sketch_of` would join the paths of several errors into one.
        raise msgspec.ValidationError(text.replace(" - at", " at") if len(errors) > 1 else text)
    # The first fit will do for a scalar without a note, or if all fits give the same result.
    first = fits[0][1]
    if (is_scalar and not note.name) or all(sketch == first for _, sketch in fits[1:]):
        if type(first) is AmbiguousError:
            raise first
        if note.is_of_class and not named and _is_guess(union, fits[0][0], plain, note.name):
            raise AmbiguousError(f"it was a `{note.name}`. Keep a class of that name in the union")
        return first
    # The results differ. Take the one that would be saved with the same note.
    if note.name:
        for value in (_build(sketch) for _, sketch in fits):
            if _has_note(value, plain, note):
                return value
    names = " and ".join(f"`{name_of(member.hint)}`" for member, _ in fits)
    raise AmbiguousError(
        f"the data fit {names}, and nothing says which they were. Read them with an annotation that only one"
        " of these fits, or give them anew as an instance of their class"
    )


def _is_guess(union: _StandIn, member: Hint, plain: Any, name: str) -> bool:
    """Return whether it would be a guess to read data that were saved from the class `name` as `member`.

    No member of the union has that name, perhaps after a renaming. It is a guess only if `member` is one of
    several classes in the union. Even then it is none if `member` is a base of the saved class, or if a tag
    identifies it: a `Literal` field, or msgspec's `tag`.
    """
    kinds = [(it, getattr(it.hint, "__origin__", it.hint)) for _, it in union.members]
    classes = [(it, kind) for it, kind in kinds if isinstance(kind, enum.EnumType) or has_fields(kind)]
    own = next((kind for it, kind in classes if it is member), None)
    if own is None or len(classes) < 2 or name in map(bare_name, own.__subclasses__()):
        return False
    return not has_tag(own, [kind for _, kind in classes], plain if type(plain) is dict else ())


def has_tag(own: Any, classes: list[Any], stored_keys: Container[object]) -> bool:
    """Return whether msgspec's `tag`, or a stored `Literal` field, tells a class from the other ones."""
    # A field proves it if it is a `Literal` in several classes, and only this class has its values.
    for key, field in hints_of(own).items() if has_fields(own) else ():
        hints = [hints_of(kind).get(key, _ANY).hint for kind in classes if has_fields(kind)]
        tags = [it for it in hints if get_origin(it) is Literal]
        if key in stored_keys and len(tags) > 1 and tags.count(field.hint) == 1:
            return True
    return getattr(getattr(own, "__struct_config__", None), "tag", None) is not None


def has_fields(kind: Any) -> bool:
    """Return whether this is a record class, a model or a named tuple."""
    return fields.is_record_class(kind) or models.is_model_class(kind) or is_named_tuple(kind)


def _sketch_zoned(_: _StandIn, saved: Any) -> object:
    """Convert a datetime with `KeepZone` to the time zone that its note names, even without an offset."""
    plain, note = split(saved)
    return in_zone(plain, *note.detail) if note.name == "datetime" else sketch_of(DATETIMES[0], plain)


# ---- types


def native_type(hint: Any) -> Any:
    """Return the type for msgspec: stand-ins replace classes with fields, and whatever it can't convert.

    msgspec must never see a class with fields or an alias. If such a type names itself, and several threads
    first convert it at once, msgspec 0.22 can crash the process.
    """
    if is_alias(hint):
        return _stand_in(hint, _sketch_one_of)
    hint = unwrap_hint(hint)
    origin = get_origin(hint)
    args = get_args(hint)
    kind = origin or hint
    # msgspec takes literals of ints, strings and None, and enums of only ints or only strings.
    if origin is Literal or (isinstance(kind, enum.EnumType) and not issubclass(kind, enum.Flag)):
        values = {type(each if origin else each.value) for each in _choices(hint)}
        is_supported = values <= {int, str, type(None)} if origin else values in ({int}, {str})
        return hint if is_supported else _stand_in(hint, _sketch_choice)
    if has_fields(kind) or is_typed_dict(kind):
        return _stand_in(hint, lambda _, saved: _sketch_class(hint, saved))
    # A type such as Pydantic's `FutureDate` only adds a check. Its values are plain dates or datetimes.
    if getattr(hint, "__module__", "") == "pydantic.types" and bare_name(hint).endswith(("Date", "Datetime")):
        return (DATES if bare_name(hint).endswith("Date") else DATETIMES)[0]
    if not args or origin is Callable or is_api_class(kind):
        return hint
    if origin is Annotated and any(isinstance(each, KeepZone) for each in args):
        return _stand_in(hint, _sketch_zoned)
    if origin is Annotated:
        native = native_type(args[0])
        return hint if native is args[0] else native
    if origin in UNIONS:
        members = [each for each in args if each is not type(None)]
        is_supported = all(each in _JSON for each in members) or (
            len(members) == 1 and native_type(members[0]) is members[0]
        )
        return hint if is_supported else _stand_in(hint, _sketch_one_of)
    # The rest are generics such as lists and dicts. They need a stand-in if a type argument has one, or if
    # their keys are UUIDs.
    parts = [_ANY_NUMBER if unwrap_hint(each) is int else native_type(each) for each in args]
    is_mapping = isinstance(origin, type) and issubclass(origin, Mapping)
    key = native_type(unwrap_hint(args[0])) if is_mapping else None
    if not any(isinstance(each, _StandIn) for each in (key, *parts)) and key is not UUID:
        parts[0] = key or parts[0]
        return hint if all(map(operator.is_, parts, args)) else origin[tuple(parts)]
    # Each part may have a note, and only a stand-in can take that.
    parts = [each if each is ... or isinstance(each, _StandIn) else _wrap(each) for each in parts]
    native = types.GenericAlias(origin, (Any, *parts[1:]) if is_mapping else tuple(parts))
    return _stand_in(hint, lambda _, saved: sketch_of(native, _with_keys(key, with_noted_parts(saved))))


def _wrap(native: Any) -> _StandIn:
    """Return a stand-in for a type that msgspec knows. It takes the note off the data first."""
    return _stand_in(native, lambda _, saved: sketch_of(native, saved))


def _stand_in(hint: Any, sketch: Callable[[_StandIn, Any], object]) -> _StandIn:
    return _StandIn("StandIn", (), {"hint": hint, "sketch": sketch, "members": []})


def _choices(hint: Any) -> Any:
    """Return the values of a `Literal`, or an enum class, which iterates over its members."""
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
    if models.is_model_class(get_origin(hint) or hint):
        hint.model_rebuild(raise_errors=False)  # one that names a later class is not complete before its use
        return {name: hint_of(each.rebuild_annotation()) for name, each in hint.model_fields.items()}
    try:
        return {name: hint_of(each) for name, each in _bound_fields(hint, get_origin(hint) or hint).items()}
    except NameError as error:
        raise TypeError(
            f"{error}. Classes that annotations name must stand in a module, not in a function or under"
            " `if TYPE_CHECKING`"
        ) from None


def _bound_fields(hint: Any, own: Any) -> dict[str, Any]:
    """Return the annotations of a class's fields, with the type arguments of the class and its bases filled
    in.

    `own` is the class that `Self` stands for.
    """
    kind = get_origin(hint) or hint
    bound = {typing.Self: own, **dict(zip(getattr(kind, "__parameters__", ()), get_args(hint), strict=False))}
    if is_typed_dict(kind):
        bound[Iterable] = list  # the SDKs of language models annotate the lists in their messages so
    declared = _annotations(kind)
    found = {name: bind(each, bound) for name, each in declared.items()}
    for base in vars(kind).get("__orig_bases__", kind.__bases__):
        origin = get_origin(base) or base
        if hasattr(origin, "__orig_bases__") and (fields.is_record_class(origin) or is_typed_dict(origin)):
            inherited = _bound_fields(bind(base, bound), own)
            in_base = _annotations(origin)
            found |= {name: each for name, each in inherited.items() if in_base[name] == declared.get(name)}
    return found


def _annotations(kind: Any) -> dict[str, Any]:
    if is_typed_dict(kind):
        return annotations_of(kind)
    return {each.name: each.hint for each in fields.fields_of(kind)}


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


_ANY = hint_of(Any)
