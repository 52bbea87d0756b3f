"""Converts states to plain data that MessagePack can hold, and refuses whatever would not be restored
faithfully.

A *state* is any value that a program saves. A *record* is an instance of a dataclass, an attrs class or a
msgspec Struct. In this package, a model is always Pydantic's. `path` names a part of the state in error
messages.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Iterator
from datetime import datetime, time, timedelta
from itertools import chain
from typing import Any, NamedTuple
from uuid import UUID

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec.datetimes import DATETIMES, is_date, is_datetime, real_date, real_datetime
from raftstate.models.codec.fields import fields, is_record, saved_form
from raftstate.models.codec.nesting import check_levels, levels_max
from raftstate.models.codec.pydantic_models import as_json, dump_model, is_known_to_pydantic, is_model
from raftstate.models.codec.tracked_numbers import Tracked, TrackedDict, untracked

EXT_NAIVE_DATETIME = 1
EXT_UUID = 2
DIRECT = frozenset({type(None), bool, int, float, str, bytes})
"""Types that MessagePack holds unchanged."""
_PLAIN = DIRECT | {dict, list, tuple}
_KEYS = frozenset({str, int, bytes})
_ORDERED = frozenset({str, int, bytes, float})
_ENCODER = msgspec.msgpack.Encoder()
_PARTS_MAX = 10_000_000
"""`is_plain` gives up beyond so many parts, since a state may hold itself."""
_PATH_LENGTH_MAX = 1_000


class UnsupportedError(Exception):
    """Says which part of a state can't be saved, and why."""


class SavedInstance(NamedTuple):
    """An instance of a class with fields, its saved form, and its name in messages."""

    value: object
    saved: object
    path: str


def encode_plain(value: object, path: str, records: list[SavedInstance] | None) -> bytes:
    """Encode a state as MessagePack.

    Args:
        value: the state.
        path: the state's name in messages.
        records: a list that gets the outermost instances of classes with fields. None: the value is in such
            an instance, whose types let `restore` convert the plain data back.

    Raises:
        UnsupportedError: a part of the state can't be saved.
        InvalidArgumentError: the state is nested too deeply.
        RecursionError: Python's stack has ended before that was found, or the state contains itself.
    """
    try:
        if not is_plain(value):
            plain = _to_plain(value, path, records)
            check_levels(plain, path)
            return _ENCODER.encode(plain)
        return _ENCODER.encode(value)
    except OverflowError as error:
        fault = f"{error}; convert it to a str"
    except UnicodeEncodeError as error:
        fault = f"{error.object[:80]!r} is not valid Unicode; save it as bytes"
    raise UnsupportedError(f"can't save {_path_of_fault(value, path, records)}: {fault}")


def try_encode(value: object) -> bytes | None:
    """Encode a value as a field of a class would be. None: it can't be saved."""
    try:
        return encode_plain(value, "", None)
    except (UnsupportedError, InvalidArgumentError):
        return None


def is_saved_alike(one: object, other: object) -> bool:
    """Return whether two values can be saved, and have the same plain form."""
    return (raw := try_encode(one)) is not None and raw == try_encode(other)


def is_api_class(kind: Any) -> bool:
    """Return whether a class is made from the JSON of an API as those of Stripe's SDK are."""
    return hasattr(kind, "construct_from") and hasattr(kind, "to_dict")


def is_plain(value: object) -> bool:
    """Return whether MessagePack can hold a state as it is, and it is not nested too deeply.

    This looks at all parts of one depth together, which takes a fraction of the time that `_to_plain` takes.
    A large state must not stop the event loop for long.
    """
    if type(value) in DIRECT or (type(value) is list and DIRECT.issuperset(map(type, value))):
        return True
    if type(value) is dict and DIRECT.issuperset(map(type, value.values())):
        return _KEYS.issuperset(map(type, value))
    level = [value]
    kinds = {type(value)}
    count = 0
    for _ in range(levels_max.get() + 1):
        if not kinds <= _PLAIN:
            return False
        if kinds <= DIRECT:
            return True
        dicts: list[Any] = [part for part in level if type(part) is dict] if kinds != {dict} else level
        lists: list[Any] = [part for part in level if type(part) in (list, tuple)] if kinds != {dict} else []
        count += sum(map(len, dicts)) + sum(map(len, lists))
        if count > _PARTS_MAX:
            return False
        if not set(map(type, chain.from_iterable(dicts))) <= _KEYS:
            return False
        kinds = {*map(type, _parts_of(dicts, lists))}
        level = [] if kinds <= DIRECT else [*_parts_of(dicts, lists)]
    return False


def _parts_of(dicts: list[dict[Any, Any]], lists: list[Any]) -> Iterator[Any]:
    return chain(chain.from_iterable(map(dict.values, dicts)), chain.from_iterable(lists))


def _path_of_fault(value: object, path: str, records: list[SavedInstance] | None) -> str:
    """Return the path of the part that MessagePack can't hold."""
    records = None if is_record(value) or is_model(value) else records
    for inner_path, part in _parts(value, path):
        try:
            _ENCODER.encode(_to_plain(part, inner_path, records))
        except (OverflowError, UnicodeEncodeError):
            return _path_of_fault(part, inner_path, records)
    return path


def _parts(value: object, path: str) -> Iterator[tuple[str, object]]:
    if isinstance(value, dict):
        yield from ((_path_to(path, key), part) for key, part in value.items())
    elif isinstance(value, list | tuple):
        yield from ((_path_to(path, position), part) for position, part in enumerate(value))
    elif is_record(value):
        yield from ((f"{path}.{name}", part) for name, part in fields(value))
    elif is_model(value):
        yield from ((f"{path}.{name}", part) for name, part in vars(value).items() if type(part) in _PLAIN)


def _to_plain(value: object, path: str, records: list[SavedInstance] | None) -> object:
    """Convert a value to types that MessagePack holds. A value that needs no change is returned as it is."""
    kind = type(value)
    if kind in DIRECT:
        return value
    if kind is dict or kind is TrackedDict:
        return _plain_dict(value, path, records)  # type: ignore[arg-type]
    if kind is list or kind is tuple:
        return _plain_list(value, path, records)  # type: ignore[arg-type]
    if isinstance(value, Tracked):
        return untracked(value)
    if is_datetime(value):
        return _plain_datetime(value, path)
    if isinstance(value, UUID):
        return msgspec.msgpack.Ext(EXT_UUID, value.bytes)
    if is_record(value) and not isinstance(value, enum.Enum):
        saved = _plain_record(value, path)
    elif is_model(value):
        saved = _plain_model(value, path)
    else:
        return _plain_other(value, path, records)
    if records is not None:
        records.append(SavedInstance(value, saved, path))
    return saved


def _plain_other(value: object, path: str, records: list[SavedInstance] | None) -> object:
    if isinstance(value, enum.Enum):
        return _to_plain(value.value, path, records)
    # Without its defaults, a defaultdict or a Counter would fail only after a restore.
    if isinstance(value, dict) and (records is None or not hasattr(value, "__missing__")):
        return _plain_dict(dict(value.items()), path, records)
    if isinstance(value, list):
        return _plain_list(value, path, records)
    if isinstance(value, str | int | float):
        return plain_scalar(value)
    if records is None:
        return _plain_in_record(value, path)
    raise _unsupported(value, path)


def plain_scalar(value: object) -> str | int | float:
    """Return the plain value of a subclass of str, int or float. Raises TypeError."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int | float):
        return int(value) if isinstance(value, int) else float(value)
    raise TypeError(f"a {type(value).__name__} can't be stored here")


def _plain_list(
    value: list[object] | tuple[object, ...], path: str, records: list[SavedInstance] | None
) -> object:
    if DIRECT.issuperset(map(type, value)):
        return value
    plain = [*value]
    for position, item in enumerate(value):
        if type(item) not in DIRECT:
            plain[position] = _CONVERTERS.get(type(item), _to_plain)(item, _path_to(path, position), records)
    return plain


def _plain_dict(value: dict[object, object], path: str, records: list[SavedInstance] | None) -> object:
    bad_types = set(map(type, value)) - _KEYS
    if bad_types and (records is None or all(issubclass(kind, str | int | enum.Enum) for kind in bad_types)):
        value = _with_plain_keys(value, path)
        bad_types = set(map(type, value)) - _KEYS
    if bad_types:
        names = ", ".join(sorted(kind.__name__ for kind in bad_types))
        raise UnsupportedError(
            f"can't save {path}: it has keys of type {names}; str, int and bytes are allowed, so convert"
            " them to str"
        )
    if DIRECT.issuperset(map(type, value.values())):
        return value
    plain = {**value}
    for key, item in value.items():
        if type(item) not in DIRECT:
            plain[key] = _CONVERTERS.get(type(item), _to_plain)(item, _path_to(path, key), records)
    return plain


_CONVERTERS: dict[type, Callable[..., object]] = {
    dict: _plain_dict,
    TrackedDict: _plain_dict,
    list: _plain_list,
    tuple: _plain_list,
}
"""These call each other directly, so that a level takes one call; see `nesting`."""


def _path_to(path: str, key: object) -> str:
    """Return the path of a part. It is cut short, because each level holds one."""
    return f"{path}[{key!r:.200}]" if len(path) < _PATH_LENGTH_MAX else f"{path[:_PATH_LENGTH_MAX]}..."


def _with_plain_keys(value: dict[object, object], path: str) -> dict[object, object]:
    keys: dict[object, object] = {}
    for key in value:
        plain = str(key) if isinstance(key, UUID) else _to_plain(key, f"{path}[{key!r}]", None)
        if type(plain) not in _KEYS:
            return value
        if plain in keys:
            raise UnsupportedError(
                f"can't save {path}: its keys {keys[plain]!r} and {key!r} would both be {plain!r}; convert"
                " them to str that differ"
            )
        keys[plain] = key
    return {plain: value[key] for plain, key in keys.items()}


def _plain_datetime(value: datetime, path: str) -> object:
    try:
        real = real_datetime(value)
    except ValueError as error:
        raise _unsupported(value, path, str(error)) from None
    if real.utcoffset() is not None:
        return real
    text = real.replace(tzinfo=None).isoformat()
    return msgspec.msgpack.Ext(EXT_NAIVE_DATETIME, b"%d%b" % (real.fold, text.encode()))


def _plain_record(value: object, path: str) -> object:
    if isinstance(value, dict | list | tuple | set | frozenset | str | bytes | int | float):
        raise _unsupported(value, path, "it has both fields and a content of its own; convert it to a dict")
    values = {
        name: item if type(item) in DIRECT else _to_plain(item, f"{path}.{name}", None)
        for name, item in fields(value)
    }
    if isinstance(value, msgspec.Struct) and value.__struct_config__.array_like:
        unset = [name for name in value.__struct_fields__ if name not in values]
        if unset:  # a later key would replace it when restored
            raise _unsupported(
                value, path, f"it is saved as a list, which needs its field {unset[0]!r}; set it"
            )
    return saved_form(value, values)


def _plain_model(value: object, path: str) -> object:
    try:
        dump = dump_model(value)
    except ValueError as error:
        raise _unsupported(value, path, str(error)) from None
    return dump if is_plain(dump) else _to_plain(dump, path, None)


def _plain_in_record(value: object, path: str) -> object:
    """Convert a value that only its field's type can restore."""
    kind: Any = type(value)
    if isinstance(value, tuple | deque):
        return _plain_list([*value], path, None)
    if is_api_class(kind):
        return _to_plain(kind.to_dict(value), path, None)
    if isinstance(value, set | frozenset):
        return _plain_set(value, path)
    if is_date(value):
        return real_date(value).isoformat()
    if isinstance(value, time) and (value.utcoffset() or timedelta()) % timedelta(minutes=1):
        raise _unsupported(value, path, "its offset has seconds; convert it to a str")
    try:
        return msgspec.to_builtins(value)
    except TypeError:
        if not is_known_to_pydantic(kind):
            raise _unsupported(value, path) from None
    return _to_plain(as_json(value), path, None)


def _plain_set(value: set[object] | frozenset[object], path: str) -> list[object]:
    """Return the elements in an order that depends on nothing but the elements."""
    kinds = set(map(type, value))
    if len(kinds) == 1 and kinds <= _ORDERED:
        return sorted(value)  # type: ignore[type-var]
    elements = [_to_plain(item, path, None) for item in value]
    encoded = {_ENCODER.encode(element): element for element in elements}
    if len(encoded) < len(elements):
        raise UnsupportedError(
            f"can't save {path}: elements of this set would come back as one; convert them to str that differ"
        )
    return [encoded[key] for key in sorted(encoded)]


def _unsupported(value: object, path: str, advice: str | None = None) -> UnsupportedError:
    kind = type(value)
    return UnsupportedError(
        f"can't save {path}: it is a {kind.__module__}.{kind.__qualname__}; {advice or _advice(value)}"
    )


def _advice(value: object) -> str:
    if isinstance(value, set | frozenset):
        return "save a sorted list"
    if isinstance(value, bytearray | memoryview):
        return "save bytes"
    if hasattr(value, "__next__") or hasattr(value, "__anext__"):
        return "save a list of its items. To show a model's answer as it comes, use `job.stream`"
    for method in ("model_dump", "to_dict", "tolist"):  # classes of SDKs; numpy arrays and numbers
        if hasattr(value, method):
            return f"save its {method}()"
    return "convert it to a dict, list or str (dataclasses and msgspec Structs are taken as they are)"


def _from_extension(code: int, data: memoryview) -> object:
    read = _EXTENSIONS.get(code)
    if read is None:
        raise ValueError(f"extension type {code} is unknown to this version")
    return read(bytes(data))


def _naive_datetime(raw: bytes) -> datetime:
    [kind] = DATETIMES
    return kind.fromisoformat(raw[1:].decode()).replace(fold=int(raw[:1]))


_EXTENSIONS: dict[int, Callable[[bytes], object]] = {
    EXT_NAIVE_DATETIME: _naive_datetime,
    EXT_UUID: lambda raw: UUID(bytes=raw),
}
DECODER = msgspec.msgpack.Decoder(ext_hook=_from_extension)
"""Decodes what `encode_plain` has written."""
