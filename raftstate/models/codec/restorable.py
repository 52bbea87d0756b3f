"""Checks a state that is being saved: whether its own classes could restore it. `typed` explains sketches.

So a state that would not come back equal is refused while the program still has it. Classes that `restore`
does not support pass: their programs read plain data.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from typing import Any, get_args, get_origin
from uuid import UUID

import msgspec

from raftstate.models.codec.datetimes import is_datetime
from raftstate.models.codec.fields import is_record_class
from raftstate.models.codec.hints import UNIONS
from raftstate.models.codec.notes import UNKNOWN, Noted, note_of
from raftstate.models.codec.plain import SavedInstance, UnsupportedError, is_plain
from raftstate.models.codec.pydantic_models import is_model, values_of
from raftstate.models.codec.typed import (
    AmbiguousError,
    Sketch,
    direct_types,
    hints_of,
    native_type,
    sketch_of,
)

_ADVICE = "Save a dict. In a class of your own, you can annotate the field with all types that it may have"


def check(record: SavedInstance, decode: Callable[[bytes], object]) -> None:
    """Check that an instance can be restored by its own class. Raises UnsupportedError."""
    kind = type(record.value)
    try:
        if _certainly_comes_back(record.value, kind):
            return
        saved = decode(msgspec.msgpack.encode(record.saved))
        sketch = sketch_of(native_type(kind), Noted(saved, note_of(record.value, saved) or UNKNOWN))
    except TypeError:
        return
    except (msgspec.ValidationError, AmbiguousError) as error:
        raise UnsupportedError(
            f"can't save {record.path}: `restore(type={kind.__name__})` would refuse it: {error}. {_ADVICE}"
        ) from None
    _compare(record.value, sketch, record.path)


def _certainly_comes_back(value: Any, hint: Any) -> bool:
    """Return whether a value certainly comes back equal. This is quick, and False for uncommon types."""
    kind = type(value)
    if kind is hint:
        if is_record_class(kind):
            for name, each in hints_of(kind).items():
                part = getattr(value, name, None)
                if type(part) not in each.direct and not _certainly_comes_back(part, each.hint):
                    return False
            return True
        return is_plain(value)
    if hint is Any:
        return is_plain(value)
    origin, args = get_origin(hint), get_args(hint)
    if origin in UNIONS:
        members = [each for each in args if each is not type(None)]
        if value is None and len(members) < len(args):
            return True
        return len(members) == 1 and _certainly_comes_back(value, members[0])
    if kind is not origin or kind not in (list, dict):
        return False
    if args[-1] in (Any, dict, list):
        return is_plain(value)
    direct = direct_types(args[-1])
    if kind is dict and not {*map(type, value)} <= direct_types(args[0]):
        return False
    parts = value.values() if kind is dict else value
    return all(type(part) in direct or _certainly_comes_back(part, args[-1]) for part in parts)


def _compare(value: Any, sketch: Any, path: str) -> None:
    """Raise UnsupportedError if a part of a value would not come back equal."""
    parts: Iterable[tuple[Any, Any, str]] | None = None
    if isinstance(sketch, Sketch):
        if type(value) is sketch.kind:
            parts = ((getattr(value, name), part, f".{name}") for name, part in sketch.values.items())
    elif is_model(sketch):
        if type(value) is type(sketch):
            back = values_of(sketch)
            parts = ((part, back.get(name), f".{name}") for name, part in values_of(value).items())
    elif isinstance(value, dict) and isinstance(sketch, dict):
        has_uuids = all(key in sketch for key in value if isinstance(key, UUID))
        if len(value) == len(sketch) and has_uuids and _has_factory_of(value, sketch):
            parts = (
                (value[key], part, f"[{key!r}]") for key, part in zip(value, sketch.values(), strict=True)
            )
    elif isinstance(value, list | tuple | deque) and isinstance(sketch, list | tuple | deque):
        if len(value) == len(sketch):
            parts = ((value[place], part, f"[{place}]") for place, part in enumerate(sketch))
    elif isinstance(value, set | frozenset) and isinstance(sketch, set | frozenset):
        kinds = {each.kind if isinstance(each, Sketch) else None for each in sketch}
        parts = () if len(value) == len(sketch) and kinds == {*map(type, value)} else None
    elif are_equal(value, sketch):
        return
    if parts is None:
        if isinstance(sketch, Sketch):
            shown = f"a {sketch.kind.__name__}"
        else:
            shown = f"a {type(sketch).__name__}" if is_model(sketch) else f"{sketch!r:.80}"
        raise UnsupportedError(
            f"can't save {path}: it is a {type(value).__name__}, and would come back as {shown}. {_ADVICE}"
        )
    for part, other, place in parts:
        if not are_equal(part, other) or isinstance(part, defaultdict):
            _compare(part, other, path + place)


def are_equal(one: Any, other: Any) -> bool:
    """Return whether two values are equal, or both NaN, or the same instant."""
    try:
        if is_datetime(one) and is_datetime(other):
            # Where clocks were set back, `==` is false for all times of another zone (PEP 495).
            return not one - other
        return bool(one == other or (one != one and other != other))
    except Exception:  # noqa: BLE001 - some NaNs can't be compared, nor some instances with their sketches
        return repr(one) == repr(other)


def _has_factory_of(value: object, other: object) -> bool:
    """Return whether the other one makes the same defaults, as far as one can tell."""
    if not isinstance(value, defaultdict) or not isinstance(other, defaultdict):
        return True
    factory = value.default_factory
    return other.default_factory is factory or (
        other.default_factory is not None and not isinstance(factory, type)
    )
