"""Compares a value with the one that came back from its stored form, or with its sketch; see `typed`.

A job's result is refused only after its work is done. So harmless differences pass: a tuple for a list, an
int for a float, the same instant if a class's serializer drops the zone, and plain data in place of the
class that they describe.
"""

from __future__ import annotations

import enum
from collections import defaultdict, deque
from collections.abc import Iterable
from typing import Any

from raftstate.models.codec.datetimes import is_datetime
from raftstate.models.codec.fields import fields, is_record
from raftstate.models.codec.hints import is_named_tuple
from raftstate.models.codec.plain import DIRECT, UnsupportedError, is_plain, try_encode
from raftstate.models.codec.pydantic_models import is_model, values_of
from raftstate.models.codec.typed import Sketch

ADVICE = "Convert it to plain data. If the annotation is your own, let it name all types that may occur"
_LISTS = list, tuple, deque
_Parts = Iterable[tuple[Any, Any, str]]
"""Each part, the part that came back for it, and its path."""


def compare(value: Any, back: Any, path: str) -> None:
    """Raise UnsupportedError if a part of a value did not come back."""
    parts = _parts_to_compare(value, back)
    if parts is None:
        raise UnsupportedError(f"can't save {path}: {_difference(value, back)}")
    for part, other, step in parts:
        if type(part) not in DIRECT or type(other) is not type(part) or part != other:
            compare(part, other, f"{path:.1000}{step}")  # cut, because each level holds one


def _parts_to_compare(value: Any, back: Any) -> _Parts | None:
    """Return the parts that are still to be compared. None: the two differ."""
    if type(value) in (dict, list) and type(back) is type(value) and is_plain(value) and value == back:
        return ()
    if isinstance(value, enum.Enum) and is_plain(back):  # as in a `model_dump()`
        return [(value.value, back, "")]
    if _has_fields(value) or (is_named_tuple(type(value)) and type(back) is Sketch):
        if _class_of(value) is not _class_of(back):
            return None
        mine = _fields(value)
        theirs = _fields(back)
        return ((part, theirs.get(name), f".{name}") for name, part in mine.items())
    if _has_fields(back):
        return () if isinstance(value, dict | list | tuple) or is_plain(value) else None
    if isinstance(value, defaultdict) and isinstance(back, defaultdict) and not _has_factory_of(value, back):
        return None
    if isinstance(value, dict) and isinstance(back, dict) and len(value) == len(back):
        pairs = zip(value.items(), back.items(), strict=True)
        if value.keys() == back.keys():  # Pydantic may change the order
            return ((part, back[key], f"[{key!r}]") for key, part in value.items())
        return ((a, b, f"[{one[0]!r}]") for one, other in pairs for a, b in zip(one, other, strict=True))
    if isinstance(value, set | frozenset) and isinstance(back, set | frozenset):
        if value == back:
            return ()
        value = sorted(value, key=_sort_key)
        back = sorted(back, key=_sort_key)
    if isinstance(value, _LISTS) and isinstance(back, _LISTS) and len(value) == len(back):
        if is_named_tuple(type(value)) and not isinstance(back, tuple):
            return None
        return ((part, back[step], f"[{step}]") for step, part in enumerate(value))
    is_converted = type(back) not in DIRECT and not isinstance(back, dict | list | tuple) and is_plain(value)
    return () if is_converted or _are_equal(value, back) else None


def _has_fields(value: object) -> bool:
    return is_model(value) or (is_record(value) and not isinstance(value, enum.Enum))


def _fields(value: Any) -> dict[str, object]:
    if type(value) is Sketch:
        return value.values
    if is_named_tuple(type(value)):
        return dict(value._asdict())
    return values_of(value) if is_model(value) else dict(fields(value))


def _class_of(value: object) -> Any:
    """Return the class of a value. Pydantic makes a subclass for each use of a generic model."""
    kind = value.kind if type(value) is Sketch else type(value)
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def _sort_key(element: object) -> bytes:
    return try_encode([*_fields(element).values()] if _has_fields(element) else element) or b""


def _are_equal(one: Any, other: Any) -> bool:
    """Return whether two values are equal, or both NaN, or the same instant."""
    try:
        if is_datetime(one) and is_datetime(other):
            # Where clocks were set back, `==` is false for all times of another zone (PEP 495).
            return not one - other
        return bool(one == other or (one != one and other != other))
    except Exception:  # noqa: BLE001 - some NaNs can't be compared
        return repr(one) == repr(other)


def _has_factory_of(value: defaultdict[Any, Any], back: defaultdict[Any, Any]) -> bool:
    """Return whether the one that came back makes the same defaults, as far as one can tell."""
    mine = value.default_factory
    theirs = back.default_factory
    return theirs is mine or (theirs is not None and not isinstance(mine, type))


def _difference(value: object, back: object) -> str:
    name = type(value).__name__
    other = _class_of(back).__name__
    if type(value) is type(back):
        return f"it is {value!r:.80}, and would come back as {back!r:.80}. Convert it to plain data"
    return f"it is a {name}, and would come back as a {other}. {ADVICE}"
