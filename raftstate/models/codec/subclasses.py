"""Converts subclasses of plain types as JSON does. Web frameworks expect that: their own stores use JSON."""

from __future__ import annotations

import enum
import json
import sys
from typing import Any

from raftstate.models.codec.fields import is_record
from raftstate.models.codec.plain import DIRECT, is_plain, plain_scalar


def without_subclasses(value: Any) -> Any:
    """Return a value with plain ones in place of enums, Django's lazy strings, and subclasses of str, int,
    float, dict, list and tuple. Everything else stays as it is.
    """
    try:
        return value if is_plain(value) else _plain(value)
    except RecursionError:
        return value  # it contains itself, and the codec says so


def key_as_text(key: Any) -> Any:
    """Return the key of a dict as JSON writes it. A key that JSON refuses stays as it is."""
    key = _plain(key)
    return json.dumps(key) if key is None or isinstance(key, int | float) else key


def _plain(value: Any) -> Any:
    if type(value) in DIRECT:
        return value
    if isinstance(value, enum.Enum):
        return _plain(value.value)
    django = sys.modules.get("django.utils.functional")
    if django is not None and isinstance(value, django.Promise):
        return _plain(str(value))
    if is_record(value):
        return value
    if isinstance(value, str | int | float):
        return plain_scalar(value)
    if isinstance(value, dict):
        return {_key(key): _plain(each) for key, each in value.items()}
    return [*map(_plain, value)] if isinstance(value, list | tuple) else value


def _key(key: Any) -> Any:
    plain = key if isinstance(key, tuple) else _plain(key)
    if type(plain) is int:
        return plain
    return key_as_text(plain) if type(plain) in DIRECT else key
