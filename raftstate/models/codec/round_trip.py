"""Compares a value with the one that came back from its stored form.

A job's result is refused only after its work is done. So harmless differences pass: a tuple for a list, an
int for a float, the same instant in UTC, and plain data in place of the class that they describe.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import is_dataclass
from functools import lru_cache
from typing import Any, get_args, get_origin

from raftstate.models.codec.fields import fields, is_record, makes_fields
from raftstate.models.codec.hints import is_named_tuple
from raftstate.models.codec.plain import DIRECT, UnsupportedError, encode_plain, is_plain
from raftstate.models.codec.pydantic_models import has_own_code, is_model, is_model_class, values_of
from raftstate.models.codec.restorable import are_equal
from raftstate.models.codec.typed import direct_types, hints_of, hints_of_model

_Parts = Iterable[tuple[Any, Any, str]]
"""Each part, the part that came back for it, and its place."""


def is_flat(value: Any) -> bool:
    """Return whether a dataclass or a model holds only simple values of its fields' types, or lists of them.

    Most do. They certainly come back, so a job need not pay for trying that.
    """
    kind: Any = type(value)
    types = _flat_types(kind)
    if types is None or getattr(value, "__pydantic_extra__", None):
        return False
    for name, direct, of_items in types:
        part = vars(value).get(name, ...) if is_model_class(kind) else getattr(value, name, ...)
        if type(part) not in direct and not (
            type(part) is list and of_items and of_items.issuperset(map(type, part))
        ):
            return False
    return True


@lru_cache(maxsize=1_024)
def _flat_types(kind: Any) -> list[tuple[str, frozenset[Any], frozenset[Any]]] | None:
    """Return each field with its simple types, and those of its items. None: it is neither, or runs
    code.
    """
    if makes_fields(kind) or not (is_dataclass(kind) or (is_model_class(kind) and not has_own_code(kind))):
        return None
    found = []
    for name, each in (hints_of_model if is_model_class(kind) else hints_of)(kind).items():
        items = get_args(each.hint) if get_origin(each.hint) is list else ()
        found.append((name, each.direct & DIRECT, DIRECT & direct_types(items[0]) if items else frozenset()))
    return found


def compare(value: Any, back: Any, path: str) -> None:
    """Raise UnsupportedError if a part of a value did not come back."""
    parts = _parts_to_compare(value, back)
    if parts is None:
        raise UnsupportedError(f"can't save {path}: {_difference(value, back)}")
    for part, other, place in parts:
        if type(part) not in DIRECT or type(other) is not type(part) or part != other:
            compare(part, other, path + place)


def _parts_to_compare(value: Any, back: Any) -> _Parts | None:
    """Return the parts that are still to be compared. None: the two differ."""
    if type(value) in (dict, list) and type(back) is type(value) and is_plain(value) and value == back:
        return ()
    if isinstance(value, enum.Enum) and is_plain(back):  # as in a `model_dump()`
        return [(value.value, back, "")]
    if _has_fields(value):
        if type(value) is not type(back) and _class_of(value) is not _class_of(back):
            return None
        mine, theirs = _fields(value), _fields(back)
        return ((part, theirs.get(name), f".{name}") for name, part in mine.items())
    if _has_fields(back):
        return () if isinstance(value, dict | list | tuple) or is_plain(value) else None
    if isinstance(value, dict) and isinstance(back, dict) and len(value) == len(back):
        pairs = zip(value.items(), back.items(), strict=True)
        if value.keys() == back.keys():  # Pydantic may change the order
            return ((part, back[key], f"[{key!r}]") for key, part in value.items())
        return ((a, b, f"[{one[0]!r}]") for one, other in pairs for a, b in zip(one, other, strict=True))
    if isinstance(value, set | frozenset) and isinstance(back, set | frozenset):
        if value == back:
            return ()
        value, back = sorted(value, key=_sort_key), sorted(back, key=_sort_key)
    if isinstance(value, list | tuple) and isinstance(back, list | tuple) and len(value) == len(back):
        if is_named_tuple(type(value)) and not isinstance(back, tuple):
            return None
        return ((part, back[place], f"[{place}]") for place, part in enumerate(value))
    is_converted = type(back) not in DIRECT and not isinstance(back, dict | list | tuple) and is_plain(value)
    return () if is_converted or are_equal(value, back) else None


def _has_fields(value: object) -> bool:
    return is_model(value) or (is_record(value) and not isinstance(value, enum.Enum))


def _fields(value: object) -> dict[str, object]:
    return values_of(value) if is_model(value) else dict(fields(value))


def _class_of(value: object) -> object:
    """Return the class of a value. Pydantic makes a subclass for each use of a generic model."""
    return getattr(type(value), "__pydantic_generic_metadata__", {}).get("origin") or type(value)


def _sort_key(element: object) -> bytes:
    return encode_plain(element, "", None)


def _difference(value: object, back: object) -> str:
    name, other = type(value).__name__, type(back).__name__
    if type(value) is type(back):
        return f"it is {value!r:.80}, and would come back as {back!r:.80}. Convert it to plain data"
    advice = f"Convert it to plain data. If the annotation is your own, you can name {name} in it"
    return f"it is a {name}, and would come back as a {other}. {advice}"
