"""Reads and sets the fields of "records": instances of msgspec Structs, dataclasses and attrs classes."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple, Optional

import msgspec

from raftstate.models.codec.hints import annotations_of, is_named_tuple

_PRE_INIT_HOOKS = ("__attrs_pre_init__",)
_POST_INIT_HOOKS = ("__post_init__", "__attrs_post_init__")


class Field(NamedTuple):
    """A field of a class.

    `key`: its name in the saved dict. `hint`: its annotation. `default`: returns its default for an instance;
    None: it has no default. `is_required`: whether an instance can't be made without it.
    """

    name: str
    key: str
    hint: Any
    default: Callable[[object], object] | None
    is_required: bool


@lru_cache(maxsize=1_024)
def is_record_class(kind: Any) -> bool:
    """Return whether this is a Struct, a dataclass or an attrs class."""
    return isinstance(kind, type) and (
        issubclass(kind, msgspec.Struct)
        or hasattr(kind, "__dataclass_fields__")
        or hasattr(kind, "__attrs_attrs__")
    )


def is_record(value: object) -> bool:
    """Return whether the value is an instance of a record class."""
    kind: Any = type(value)
    return is_record_class(kind)


@lru_cache(maxsize=1_024)
def fields_of(kind: Any) -> tuple[Field, ...]:
    """Return the fields of a class. Raises TypeError if its instances can't be made from their fields."""
    if issubclass(kind, msgspec.Struct):
        return tuple(
            Field(each.name, each.encode_name, each.type, _default_of_struct(each), each.required)
            for each in msgspec.structs.fields(kind)
        )
    hints = annotations_of(kind)
    if is_named_tuple(kind):  # it fills in its defaults itself
        optional = kind._field_defaults
        return tuple(Field(it, it, hints.get(it, Any), None, it not in optional) for it in kind._fields)
    if any(hint is dataclasses.InitVar or isinstance(hint, dataclasses.InitVar) for hint in hints.values()):
        raise TypeError("`InitVar` fields are not supported")
    is_dataclass = hasattr(kind, "__dataclass_fields__")
    found = []
    for each in dataclasses.fields(kind) if is_dataclass else kind.__attrs_attrs__:
        default = _default_of_dataclass(each) if is_dataclass else _default_of_attrs(each)
        hint = hints.get(each.name, Any)
        # `error: str = None` is common, and Python does not mind.
        if each.default is None:
            hint = Optional[hint]  # noqa: UP045 - a hint may have no |
        found.append(Field(each.name, each.name, hint, default, each.init and default is None))
    return tuple(found)


def _default_of_struct(field: Any) -> Callable[[object], object] | None:
    if field.default_factory is not msgspec.NODEFAULT:
        return lambda _: field.default_factory()
    return None if field.default is msgspec.NODEFAULT else lambda _: field.default


def _default_of_dataclass(field: Any) -> Callable[[object], object] | None:
    if type(field.default).__module__ == "pydantic.fields":  # `Field(...)` in one of Pydantic's dataclasses
        info = field.default
        return None if info.is_required() else lambda _: info.get_default(call_default_factory=True)
    if field.default_factory is not dataclasses.MISSING:
        return lambda _: field.default_factory()
    return None if field.default is dataclasses.MISSING else lambda _: field.default


def _default_of_attrs(field: Any) -> Callable[[object], object] | None:
    default = field.default
    if hasattr(default, "factory"):
        return default.factory if default.takes_self else lambda _: default.factory()
    package = type(field).__module__.rpartition(".")[0]  # "attr", unless a library has its own copy
    return None if default is sys.modules[package].NOTHING else lambda _: default


def fields(record: object) -> Iterator[tuple[str, object]]:
    """Yield the names and values of a record's fields, except those never set."""
    kind: Any = type(record)
    for name in _names(kind):
        try:
            value = getattr(record, name)
        except AttributeError:
            continue
        if value is not msgspec.UNSET:
            yield name, value


def saved_form(record: object, values: dict[str, object]) -> dict[str, object] | list[object]:
    """Return the saved form of a record with these field values.

    A Struct is saved as its class specifies, except for `omit_defaults`, because defaults may change.
    """
    if not isinstance(record, msgspec.Struct):
        return values
    config = record.__struct_config__
    if config.array_like:
        return [*(() if config.tag is None else (config.tag,)), *values.values()]
    named = dict(zip(record.__struct_fields__, record.__struct_encode_fields__, strict=True))
    tag: dict[str, object] = {} if config.tag is None else {str(config.tag_field): config.tag}
    return tag | {named[name]: value for name, value in values.items()}


class _Layout(NamedTuple):
    """The saved form of a class's instances.

    `names`: the fields' names by their keys. `required`: the keys that must be there. `are_names_keys`:
    whether names and keys are the same. `positions`: the key of each position in a list; None: it is a dict.
    `tag`: its key and value.
    """

    names: dict[Any, str]
    required: frozenset[str]
    are_names_keys: bool
    positions: list[str] | None
    tag: tuple[str, object] | None


@lru_cache(maxsize=1_024)
def _layout_of(kind: Any) -> _Layout:
    names = {field.key: field.name for field in fields_of(kind)}
    required = frozenset(field.key for field in fields_of(kind) if field.is_required)
    positions = None
    tag = None
    if issubclass(kind, msgspec.Struct):
        config = kind.__struct_config__
        tag = None if config.tag is None else (config.tag_field or "type", config.tag)
        if config.array_like:
            positions = [*(() if tag is None else (tag[0],)), *names]
    return _Layout(names, required, all(key == name for key, name in names.items()), positions, tag)


def saved_fields(kind: Any, saved: Any) -> dict[str, Any]:
    """Return the saved form of each field by its name. This is the inverse of `saved_form`.

    Raises:
        ValidationError: this is not the saved form of such a record, or has a field that the class lacks.
    """
    layout = _layout_of(kind)
    if not isinstance(saved, dict if layout.positions is None else list):
        names = {dict: "object", list: "array", type(None): "null"}
        got = names.get(type(saved), type(saved).__name__)
        raise msgspec.ValidationError(f"Expected `{'array' if layout.positions else 'object'}`, got `{got}`")
    if layout.positions is not None:
        positions: list[Any] = [*layout.positions, *range(len(layout.positions), len(saved))]
        saved = dict(zip(positions, saved, strict=False))
    if layout.tag is not None:
        key, tag = layout.tag
        if saved.get(key) != tag:
            raise msgspec.ValidationError(f"Invalid value {saved.get(key)!r:.80}, expected the tag {tag!r}")
        saved = {each: value for each, value in saved.items() if each != key}
    if not saved.keys() <= layout.names.keys():
        unknown = next(key for key in saved if key not in layout.names)
        raise msgspec.ValidationError(f"`{kind.__name__}` has no field {unknown!r:.80}, and would lose it")
    if not layout.required <= saved.keys():
        raise msgspec.ValidationError(
            f"Object missing required field `{min(layout.required - saved.keys())}`"
        )
    return saved if layout.are_names_keys else {layout.names[key]: value for key, value in saved.items()}


def new_record(kind: Any, values: dict[str, object], was_valid: bool) -> Any:
    """Make an instance with these fields, and defaults for others, and run its `__post_init__`.

    `was_valid`: the fields are those of a stored instance, so a check that refuses them now doesn't count.
    """
    if issubclass(kind, msgspec.Struct | tuple):
        return kind(**values)
    record = object.__new__(kind)
    _call_hooks(record, _PRE_INIT_HOOKS)
    for field in fields_of(kind):
        if field.name in values:
            set_field(record, field.name, values[field.name])
        elif field.default is not None:
            set_field(record, field.name, field.default(record))
    with suppress(*((ValueError, AssertionError) if was_valid else ())):
        _call_hooks(record, _POST_INIT_HOOKS)
    return record


def _call_hooks(record: object, names: tuple[str, ...]) -> None:
    for name in names:
        if hasattr(record, name):
            getattr(record, name)()


def makes_fields(kind: type) -> bool:
    """Return whether the class runs code on construction that may change the fields."""
    return any(hasattr(kind, name) for name in _POST_INIT_HOOKS)


def set_field(record: object, name: str, value: object) -> None:
    """Set a field, even on a frozen record."""
    if isinstance(record, msgspec.Struct):
        msgspec.structs.force_setattr(record, name, value)
    else:
        object.__setattr__(record, name, value)


@lru_cache(maxsize=1_024)
def _names(kind: Any) -> tuple[str, ...]:
    if issubclass(kind, msgspec.Struct):
        names: tuple[str, ...] = kind.__struct_fields__
        return names
    if hasattr(kind, "__dataclass_fields__"):
        return tuple(field.name for field in dataclasses.fields(kind))
    return tuple(field.name for field in kind.__attrs_attrs__)
