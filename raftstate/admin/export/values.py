"""Converts plain data to JSON and back, without loss.

What JSON lacks becomes an object with one key: `$bytes` (base64), `$datetime`, `$uuid`, `$float` (nan and
infinities), or `$dict` (pairs, for keys that are not text, and for dicts that look like one of these).
"""

from __future__ import annotations

import math
from base64 import b64decode, b64encode
from collections.abc import Callable
from datetime import datetime
from typing import Any
from uuid import UUID

from raftstate.models.codec import codec
from raftstate.models.codec.datetimes import is_datetime


class Data:
    """A field that holds a program's plain data. `raw`: as `codec` has encoded it."""

    __slots__ = ("raw",)

    def __init__(self, raw: bytes) -> None:
        self.raw = raw


class RowData(Data):
    """A field that holds one of our own rows. The program's data in it are one level deeper."""

    __slots__ = ()


NULL = Data(codec.encode(None))


def data_of(raw: bytes) -> Data:
    """Return encoded data as a field. None is always `NULL`, so that lines can leave it out."""
    return NULL if raw == NULL.raw else Data(raw)


def optional(raw: bytes) -> Data | None:
    """Return data that is stored as empty bytes if there is none."""
    return Data(raw) if raw else None


def raw_of(data: Data | None) -> bytes:
    """Return what was given to `optional`."""
    return b"" if data is None else data.raw


def to_json(value: Any) -> Any:
    """Return plain data as JSON can hold it."""
    if isinstance(value, list | tuple):
        return [to_json(item) for item in value]
    if isinstance(value, dict):
        if all(isinstance(key, str) for key in value) and not _is_tagged(value):
            return {key: to_json(item) for key, item in value.items()}
        return {"$dict": [[to_json(key), to_json(item)] for key, item in value.items()]}
    if isinstance(value, bytes):
        return {"$bytes": b64encode(value).decode()}
    if isinstance(value, float) and not math.isfinite(value):
        return {"$float": str(value)}
    if isinstance(value, UUID):
        return {"$uuid": str(value)}
    return {"$datetime": value.isoformat()} if is_datetime(value) else value


def from_json(value: Any) -> Any:
    """Return what was given to `to_json`. Raises ValueError."""
    if isinstance(value, list):
        return [from_json(item) for item in value]
    if not isinstance(value, dict):
        return value
    if not _is_tagged(value):
        return {key: from_json(item) for key, item in value.items()}
    [(tag, content)] = value.items()
    try:
        return _TAGS[tag](content)
    except (ValueError, TypeError, AttributeError) as error:
        raise ValueError(f"{content!r:.80} is not a valid {tag}: {error}") from None


def _dict_of(pairs: Any) -> dict[Any, Any]:
    if not isinstance(pairs, list) or not all(isinstance(pair, list) for pair in pairs):
        raise ValueError("it must be a list of [key, value]")
    found = {from_json(key): from_json(item) for key, item in pairs}
    if len(found) < len(pairs):
        raise ValueError("it has a key twice")
    return found


def _is_tagged(value: dict[Any, Any]) -> bool:
    return len(value) == 1 and next(iter(value)) in _TAGS


_TAGS: dict[str, Callable[[Any], Any]] = {
    "$bytes": lambda text: b64decode(text, validate=True),
    "$datetime": lambda text: datetime.fromisoformat(text),
    "$dict": _dict_of,
    "$float": float,
    "$uuid": UUID,
}


def same_fields(source: object, *names: str) -> dict[str, Any]:
    """Return the fields that a line and a record have in common."""
    return {name: getattr(source, name) for name in names}
