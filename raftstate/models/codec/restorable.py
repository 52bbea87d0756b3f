"""Checks a state that is being saved: whether its own classes could restore it. `typed` explains sketches.

So a state that would not come back equal is refused while the program still has it. Classes that `restore`
does not support pass: their programs read plain data.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, get_args, get_origin

import msgspec

from raftstate.models.codec import typed
from raftstate.models.codec.fields import is_record_class
from raftstate.models.codec.hints import UNIONS
from raftstate.models.codec.plain import SavedInstance, UnsupportedError, is_plain
from raftstate.models.codec.pydantic_models import is_simple_model
from raftstate.models.codec.round_trip import ADVICE, compare
from raftstate.models.codec.type_notes import UNKNOWN, Noted, note_of


def check(record: SavedInstance, decode: Callable[[bytes], object]) -> None:
    """Check that an instance can be restored by its own class. Raises UnsupportedError."""
    kind = type(record.value)
    try:
        if certainly_comes_back(record.value, kind):
            return
        saved = decode(msgspec.msgpack.encode(record.saved))
        sketch = typed.sketch_of(
            typed.native_type(kind), Noted(saved, note_of(record.value, saved) or UNKNOWN)
        )
    except TypeError:
        return
    except (msgspec.ValidationError, typed.AmbiguousError) as error:
        raise UnsupportedError(
            f"can't save {record.path}: `restore(type={kind.__name__})` would refuse it: {error}. {ADVICE}"
        ) from None
    compare(record.value, sketch, record.path)


def certainly_comes_back(value: Any, hint: Any) -> bool:
    """Return whether a value certainly comes back equal. This is quick, and False for uncommon types."""
    kind = type(value)
    if kind is hint:
        if (is_model := is_simple_model(value)) or is_record_class(kind):
            for name, each in typed.hints_of(kind).items():
                part = vars(value).get(name, ...) if is_model else getattr(value, name, None)
                if type(part) not in each.direct and not certainly_comes_back(part, each.hint):
                    return False
            return True
        return is_plain(value)
    if hint is Any:
        return is_plain(value)
    origin = get_origin(hint)
    args = get_args(hint)
    if origin in UNIONS:
        members = [each for each in args if each is not type(None)]
        if value is None and len(members) < len(args):
            return True
        return len(members) == 1 and certainly_comes_back(value, members[0])
    if kind is not origin or kind not in (list, dict):
        return False
    if args[-1] in (Any, dict, list):
        return is_plain(value)
    direct = typed.direct_types(args[-1])
    if kind is dict and not {*map(type, value)} <= typed.direct_types(args[0]):
        return False
    parts = value.values() if kind is dict else value
    return all(type(part) in direct or certainly_comes_back(part, args[-1]) for part in parts)
