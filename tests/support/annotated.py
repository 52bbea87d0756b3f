"""Draws random annotated types, each with a value that must come back equal and of the same classes.

The classes are made as they are drawn. So they can't be pickled, nor be imported by another process.
"""

from __future__ import annotations

import dataclasses
import enum
import importlib.util
import itertools
import types
import typing
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypeVar
from uuid import UUID

import msgspec
import pydantic
from hypothesis import strategies as st
from typing_extensions import TypeAliasType, TypedDict

T = TypeVar("T")


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Mixed(enum.Enum):
    HALF = 0.5
    WORD = "word"


class Access(enum.Flag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass(frozen=True)
class Box(Generic[T]):
    content: T


class Page(pydantic.BaseModel, Generic[T]):
    entries: list[T]


@dataclasses.dataclass
class Tree(Generic[T]):
    leaf: T
    branches: list[Tree[T]]


class Typed(NamedTuple):
    """A type and its values.

    `stored`: the kinds of plain data that hold them; the members of a union must differ in these.
    `is_hashable`: whether a set can hold them.
    """

    hint: Any
    values: st.SearchStrategy[Any]
    stored: frozenset[str]
    is_hashable: bool = False


def _leaf(hint: Any, values: st.SearchStrategy[Any], stored: str) -> Typed:
    return Typed(hint, values, frozenset(stored.split()), is_hashable=True)


_INTS = st.integers(-(2**63), 2**64 - 1)
_ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=5, minutes=30))])
_JSON = st.recursive(
    st.none() | st.booleans() | _INTS | st.text(max_size=3),
    lambda parts: st.lists(parts, max_size=2) | st.dictionaries(st.text(max_size=2), parts, max_size=2),
    max_leaves=4,
)
_KEYS = [
    _leaf(str, st.text(max_size=5), "text"),
    _leaf(int, _INTS, "number"),
    _leaf(UUID, st.uuids(), "uuid"),
    _leaf(Color, st.sampled_from(Color), "text"),
    _leaf(Level, st.sampled_from(Level), "number"),
    _leaf(date, st.dates(), "text"),
    _leaf(Literal["a", "b"], st.sampled_from(["a", "b"]), "text"),
    _leaf(NewType("Key", UUID), st.uuids(), "uuid"),
]
_LEAVES = [
    *_KEYS,
    _leaf(None, st.none(), "null"),
    _leaf(bool, st.booleans(), "bool"),
    _leaf(float, st.floats(allow_nan=False), "number"),
    _leaf(bytes, st.binary(max_size=5), "bytes"),
    _leaf(Decimal, st.decimals(allow_nan=False, allow_infinity=False), "text number"),
    _leaf(datetime, st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=_ZONES), "datetime"),
    _leaf(time, st.times(timezones=_ZONES), "text"),
    _leaf(timedelta, st.timedeltas(timedelta(days=-(10**6)), timedelta(days=10**6)), "text"),
    _leaf(Mixed, st.sampled_from(Mixed), "text number"),
    _leaf(Access, st.integers(0, 3).map(Access), "number"),
    _leaf(Literal[True, 7], st.sampled_from([True, 7]), "bool number"),
    Typed(pydantic.JsonValue, _JSON, frozenset({"null", "bool", "number", "text", "array", "object"})),
]
_ARRAY, _OBJECT = frozenset({"array"}), frozenset({"object"})
_NUMBERS = itertools.count()
"""Makes the names of fields differ among classes, so that a union can tell these apart."""


def _sequence(part: Typed, kind: Any) -> Typed:
    lists = st.lists(part.values, max_size=3)
    if kind is tuple:
        return Typed(tuple[part.hint, ...], lists.map(tuple), _ARRAY, part.is_hashable)
    if kind in (set, frozenset) and part.is_hashable:
        return Typed(kind[part.hint], lists.map(kind), _ARRAY, kind is frozenset)
    return Typed((Sequence if kind is Sequence else list)[part.hint], lists, _ARRAY)


def _tuple(parts: list[Typed]) -> Typed:
    values = st.tuples(*(part.values for part in parts))
    return Typed(tuple[tuple(part.hint for part in parts)], values, _ARRAY, all(p.is_hashable for p in parts))


def _mapping(key: Typed, part: Typed, kind: Any) -> Typed:
    return Typed(kind[key.hint, part.hint], st.dictionaries(key.values, part.values, max_size=3), _OBJECT)


def _union(parts: list[Typed]) -> Typed:
    members: list[Typed] = []
    for part in parts:
        if not any(_are_stored_alike(part, other) for other in members):
            members.append(part)
    return Typed(
        typing.Union[tuple(each.hint for each in members)],  # noqa: UP007 - None has no |
        st.one_of([each.values for each in members]),
        frozenset().union(*(each.stored for each in members)),
        all(each.is_hashable for each in members),
    )


def _loose(part: Typed) -> Typed:
    """Let a union in a model have only one scalar. Pydantic reads a number as a date, and text as bytes."""
    scalars = frozenset({"bool", "number", "text", "bytes", "uuid", "datetime"})
    return part._replace(stored=part.stored | scalars) if part.stored & scalars else part


def _are_stored_alike(one: Typed, other: Typed) -> bool:
    def hides(first: Typed, second: Typed) -> bool:
        return "object" in first.stored and any(each.startswith("class") for each in second.stored)

    return bool(one.stored & other.stored) or hides(one, other) or hides(other, one)


def _wrapped(part: Typed, how: str) -> Typed:
    hints = {
        "Annotated": lambda: Annotated[part.hint, "a note"],
        "NewType": lambda: NewType("New", part.hint or type(None)),
        "alias": lambda: TypeAliasType("Alias", part.hint),
        "generic alias": lambda: TypeAliasType("Same", Annotated[T, "a note"], type_params=(T,))[part.hint],
    }
    return part._replace(hint=hints[how]())


def _generic(part: Typed, kind: Any) -> Typed:
    stored = frozenset({f"class {kind.__name__}"})
    if kind is Box:
        return Typed(Box[part.hint], part.values.map(Box), stored, part.is_hashable)
    leaves = st.builds(Tree, part.values, st.builds(list))
    return Typed(Tree[part.hint], st.builds(Tree, part.values, st.lists(leaves, max_size=2)), stored)


def _dataclass(hints: dict[str, Any]) -> Any:
    return dataclasses.make_dataclass("Data", [*hints.items()], frozen=True)


def _struct(hints: dict[str, Any]) -> Any:
    return msgspec.defstruct("Struct", [*hints.items()], frozen=True, rename="camel")


def _attrs(hints: dict[str, Any]) -> Any:
    import attrs

    return attrs.frozen(type("Attrs", (), {"__annotations__": hints}))


def _named_tuple(hints: dict[str, Any]) -> Any:
    return NamedTuple("Row", [*hints.items()])


def _typed_dict(hints: dict[str, Any]) -> Any:
    return TypedDict("Entry", {**hints, "absent": NotRequired[int]})


def _model(hints: dict[str, Any]) -> Any:
    config = pydantic.ConfigDict(alias_generator=str.upper)
    body = {"__annotations__": hints, "model_config": config, "__module__": __name__}
    return types.new_class("Model", (pydantic.BaseModel,), exec_body=lambda names: names.update(body))


_FOR_MODELS = [_dataclass, _named_tuple, _typed_dict, _model]
_MAKERS = [*_FOR_MODELS, _struct, *([_attrs] if importlib.util.find_spec("attrs") else [])]


def _class(parts: list[Typed], make: Callable[[dict[str, Any]], Any]) -> Typed:
    number = next(_NUMBERS)
    names = [f"field_{number}_n{place}" for place in range(len(parts))]
    kind = make({name: part.hint for name, part in zip(names, parts, strict=True)})
    # Validation could turn a drawn value into another member of a union.
    new = kind.model_construct if make is _model else kind
    values = st.tuples(*(part.values for part in parts)).map(
        lambda each: new(**dict(zip(names, each, strict=True)))
    )
    stored = _ARRAY if make is _named_tuple else frozenset({f"class {number}"})
    is_hashable = make not in (_model, _typed_dict) and all(part.is_hashable for part in parts)
    return Typed(kind, values, stored, is_hashable)


def _page(part: Typed) -> Typed:
    kind = Page[part.hint]
    values = st.lists(part.values, max_size=2).map(lambda entries: kind.model_construct(entries=entries))
    return Typed(kind, values, frozenset({"class Page"}))


@st.composite
def annotated_types(draw: st.DrawFn, depth: int = 3, in_model: bool = False) -> Typed:
    """Draw a type. `in_model`: draw only what the field of a Pydantic model may be."""
    choices = [
        "leaf",
        "sequence",
        "tuple",
        "mapping",
        "union",
        "union",
        "wrapped",
        "generic",
        "page",
        "class",
        "class",
    ]
    choice = draw(st.sampled_from(choices)) if depth else "leaf"
    if choice == "leaf":
        return draw(st.sampled_from(_LEAVES))
    make = draw(st.sampled_from(_FOR_MODELS if in_model else _MAKERS)) if choice == "class" else None
    inner = annotated_types(depth - 1, in_model or make is _model or choice == "page")
    several = st.lists(inner, min_size=1, max_size=3)
    if make is not None:
        return _class(draw(several), make)
    if choice == "tuple":
        return _tuple(draw(several))
    if choice == "union":
        return _union([*map(_loose, draw(several))] if in_model else draw(several))
    part = draw(inner)
    if choice == "sequence":
        sets = [set, frozenset] if not in_model or part in _LEAVES else []  # Pydantic dumps no set of classes
        return _sequence(part, draw(st.sampled_from([list, Sequence, tuple, *sets])))
    if choice == "mapping":
        return _mapping(draw(st.sampled_from(_KEYS)), part, draw(st.sampled_from([dict, Mapping])))
    if choice == "wrapped":
        return _wrapped(part, draw(st.sampled_from(["Annotated", "NewType", "alias", "generic alias"])))
    return _page(part) if choice == "page" else _generic(part, draw(st.sampled_from([Box, Tree])))


def annotated_values(depth: int = 3) -> st.SearchStrategy[tuple[Any, Any]]:
    """Draw a type and one of its values."""
    return annotated_types(depth).flatmap(lambda typed: st.tuples(st.just(typed.hint), typed.values))


def classes_of(value: Any) -> object:
    """Return the classes of a value and of all its parts, in a form that `==` compares."""
    if isinstance(value, dict):
        parts = [(classes_of(key), classes_of(part)) for key, part in value.items()]
    elif isinstance(value, set | frozenset):
        parts = sorted(repr(classes_of(part)) for part in value)
    elif isinstance(value, list | tuple):
        parts = [*map(classes_of, value)]
    else:
        names = getattr(value, "__match_args__", None) or getattr(type(value), "model_fields", ())
        parts = [classes_of(getattr(value, name)) for name in names]
    return type(value), parts
