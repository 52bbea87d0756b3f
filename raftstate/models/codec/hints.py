"""Helpers that read type annotations, which are called *hints* here.

They evaluate annotations that are written as strings, fill in type variables, and remove wrappers such as
`NewType` and `Required`.
"""

from __future__ import annotations

import re
import sys
import types
import typing
from collections.abc import Mapping
from functools import lru_cache
from typing import Annotated, Any, Literal, NewType, TypeVar, Union, get_args, get_origin

import msgspec
from typing_extensions import ReadOnly

from raftstate.models.codec.datetimes import KeepZone

UNIONS = (Union, types.UnionType)
_NAME_MAX = 120
_QUALIFIERS = (typing.Required, typing.NotRequired, ReadOnly, typing.Final, typing.ClassVar)


def resolve(annotation: Any, names: dict[str, Any], local_names: Mapping[str, Any]) -> Any:
    """Return an annotation with its strings evaluated, so that `list["Order"]` becomes `list[Order]`.

    `names` and `local_names` are the globals and locals for that. Raises NameError, or any other error of the
    evaluation.
    """
    holder = types.SimpleNamespace(__annotations__={"hint": annotation})
    return typing.get_type_hints(holder, names, dict(local_names), include_extras=True)["hint"]


def annotations_of(kind: type) -> dict[str, Any]:
    """Return the resolved annotations of a class and its bases. Raises NameError."""
    try:
        return typing.get_type_hints(kind, include_extras=True)
    except NameError:  # a class in a function may name itself
        return typing.get_type_hints(kind, localns={kind.__name__: kind}, include_extras=True)


def is_alias(hint: Any) -> bool:
    """Return whether a `type` statement or `TypeAliasType` made this hint."""
    return type(get_origin(hint) or hint).__name__ == "TypeAliasType"


def is_of_library(hint: Any) -> bool:
    """Return whether a class belongs to an installed package."""
    return "-packages" in str(getattr(sys.modules.get(hint.__module__), "__file__", ""))


def is_typed_dict(kind: Any) -> bool:
    """Return whether this is a TypedDict. `typing.is_typeddict` misses those of `typing_extensions`."""
    return isinstance(kind, type) and issubclass(kind, dict) and hasattr(kind, "__required_keys__")


def is_named_tuple(kind: Any) -> bool:
    """Return whether this is a named tuple, with or without annotations."""
    return isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_fields")


@lru_cache(maxsize=1_024)
def required_keys(kind: Any) -> frozenset[str]:
    """Return the keys that a TypedDict needs.

    Its `__required_keys__` misses `Required` and `NotRequired` in annotations that are strings, as they are
    with `from __future__ import annotations`.
    """
    required = set(kind.__required_keys__)
    for key, hint in annotations_of(kind).items():
        origin = get_origin(hint)
        while origin is Annotated or origin is ReadOnly:
            hint = get_args(hint)[0]
            origin = get_origin(hint)
        if origin is typing.Required:
            required.add(key)
        elif origin is typing.NotRequired:
            required.discard(key)
    return frozenset(required)


def unwrap_hint(hint: Any) -> Any:
    """Return the plain type behind a hint. `Annotated` stays only if we, msgspec or Pydantic act on it."""
    origin = get_origin(hint)
    if origin is Annotated:
        return hint if any(map(_is_rule, hint.__metadata__)) else unwrap_hint(hint.__origin__)
    if origin in _QUALIFIERS:
        return unwrap_hint(get_args(hint)[0])
    if isinstance(hint, NewType):
        return unwrap_hint(hint.__supertype__)
    if is_alias(hint):
        alias = origin or hint
        arguments = dict(zip(alias.__type_params__, get_args(hint), strict=False))
        return unwrap_hint(bind(_value_of(alias), arguments))
    if hint is object or hint is typing.Final or isinstance(hint, TypeVar):
        return Any
    if hint is typing.LiteralString:
        return str
    return type(None) if hint is None else hint


def _is_rule(metadata: object) -> bool:
    """Return whether an argument of `Annotated` affects how a value is checked or converted."""
    return isinstance(metadata, msgspec.Meta | KeepZone) or hasattr(metadata, "__get_pydantic_core_schema__")


@lru_cache(maxsize=1_024)
def _value_of(alias: Any) -> Any:
    """Return the type that an alias stands for, with its strings evaluated."""
    if (alias.__module__, alias.__name__) == ("pydantic.types", "JsonValue"):
        return Any  # it needs no conversion, and a look at each part of a large value takes long
    names = getattr(sys.modules.get(alias.__module__), "__dict__", {})
    variables = {each.__name__: each for each in alias.__type_params__}
    return resolve(alias.__value__, names, {alias.__name__: alias, **variables})


def members_of(hint: Any) -> list[Any]:
    """Return the unwrapped members of a union and of the unions in it. Any other type is its only member."""
    hint = unwrap_hint(hint)
    if get_origin(hint) not in UNIONS:
        return [hint]
    return [member for each in get_args(hint) for member in members_of(each)]


def bind(hint: Any, bound: dict[Any, Any]) -> Any:
    """Return a hint with its type variables filled in: `list[T]` with `{T: int}` gives `list[int]`.

    The keys of `bound` are type variables, `Self`, or generic classes to swap: `Iterable[str]` with
    `{Iterable: list}` gives `list[str]`. A variable without an entry becomes Any. A generic Pydantic model
    stays as it is if none of its variables has an entry.
    """
    if hint is typing.Self or isinstance(hint, TypeVar):
        return bound.get(hint, Any)
    origin = get_origin(hint)
    args = get_args(hint)
    # A generic Pydantic model is a real class, so `get_args` does not show its variables.
    if variables := getattr(hint, "__pydantic_generic_metadata__", {}).get("parameters"):
        return hint[tuple(bind(it, bound) for it in variables)] if bound.keys() & variables else hint
    if origin is Literal or not args:  # the arguments of `Literal` are values, not types
        return hint
    parts = tuple(bind(each, bound) for each in args)
    if origin not in bound and all(part is arg for part, arg in zip(parts, args, strict=True)):
        return hint  # nothing was replaced
    generic: Any = Union if origin in UNIONS else bound.get(origin, origin)
    return generic[parts if len(parts) > 1 else parts[0]]


def bare_name(hint: Any) -> str:
    """Return a class's name without its module and type arguments, as `type_notes` stores it with a value."""
    name: str = getattr(getattr(hint, "__origin__", hint), "__name__", "")
    return "Path" if name in ("PosixPath", "WindowsPath") else name.partition("[")[0]


def name_of(hint: Any) -> str:
    """Return a type as its author wrote it, without the names of modules."""
    if hint is None or hint is type(None):
        return "None"
    text = hint.__name__ if isinstance(hint, type) else repr(hint)
    short = re.sub(r"(?:(?:[A-Za-z_]\w*|<locals>)\.)+(?=\w)", "", text)
    return short if len(short) <= _NAME_MAX else f"{short[:_NAME_MAX]}..."
