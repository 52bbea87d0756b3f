"""The values of Django's cache without pickle: each comes back as it was given, or is refused.

A value is stored as plain data. If that loses a type, a note is stored with it:

    ["safe", None]              a SafeString, which a template doesn't escape again
    ["zone", [name, offset]]    a datetime in a time zone
    ["named", [offset, name]]   a datetime with a fixed offset that has a name
    ["tuple", notes]            a tuple; `notes` has those of its items, by position
    ["parts", notes]            a list or a dict with parts that have notes
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from django.utils.safestring import SafeString

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.datetimes import DATETIMES, in_zone, is_datetime
from raftstate.models.codec.plain import DIRECT
from raftstate.models.codec.tracked_numbers import Tracked, TrackedDict


def encode(value: object) -> tuple[bytes, bytes]:
    """Return a value's plain form and its note, which may be empty. Raises `InvalidArgumentError`."""
    try:
        plain = codec.encode(value, "value")  # first, because it refuses a value that holds itself
        note = _note_of(value, "value")
    except InvalidArgumentError as error:
        raise InvalidArgumentError(
            f'{error}. Or give the cache "OPTIONS": {{"SERIALIZER": "pickle"}}', field="value"
        ) from None
    return plain, b"" if note is None else codec.encode_row(note)


def decode(plain: bytes, note: bytes) -> Any:
    """Return the value that `encode` was given."""
    value = codec.decode(plain)
    return _restored(value, *codec.decode(note)) if note else value


def _note_of(value: Any, path: str) -> tuple[str, Any] | None:
    kind = dict if type(value) is TrackedDict else type(value)
    if kind in DIRECT or kind is UUID or isinstance(value, Tracked):  # a session's numbers pass for plain
        return None
    if kind is SafeString:
        return "safe", None
    if kind in DATETIMES or (is_datetime(value) and kind.__module__ == "freezegun.api"):  # a test's clock
        return _note_of_time(value, path)
    if kind not in (dict, list, tuple):
        raise _refusal(path, f"a {kind.__name__}")
    notes = {}
    for key, part in value.items() if kind is dict else enumerate(value):
        if type(key) not in (str, int, bytes):
            raise _refusal(path, f"a key that is a {type(key).__name__}")
        note = None if type(part) in DIRECT else _note_of(part, f"{path}[{key!r}]")
        if note is not None:
            notes[key] = note
    if kind is tuple:
        return "tuple", notes
    return ("parts", notes) if notes else None


def _note_of_time(value: datetime, path: str) -> tuple[str, list[str]] | None:
    zone = value.tzinfo
    offset = value.utcoffset()
    if offset is None or zone is UTC:
        return None
    offset_s = str(offset.total_seconds())
    if isinstance(zone, timezone):
        name = zone.tzname(None)
        return ("zone", [offset_s]) if name == timezone(offset).tzname(None) else ("named", [offset_s, name])
    if isinstance(zone, ZoneInfo) and zone.key:
        return "zone", [zone.key, offset_s]
    raise _refusal(path, f"a time zone that is a {type(zone).__name__}")


def _refusal(path: str, what: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"can't cache {path}: {what} would not come back as one; use plain data")


def _restored(value: Any, kind: str, detail: Any) -> Any:
    if kind == "safe":
        return SafeString(value)
    if kind == "zone":
        return in_zone(value, *detail)
    if kind == "named":
        offset_s, name = detail
        return value.astimezone(timezone(timedelta(seconds=float(offset_s)), name))
    for key, note in detail.items():
        value[key] = _restored(value[key], *note)
    return tuple(value) if kind == "tuple" else value
