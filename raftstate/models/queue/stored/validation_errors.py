"""Stores what Pydantic's `ValidationError` reports, so that a replay can raise it again.

That class is compiled: it has no attributes to copy, and can't be created without its list of errors.
The inputs are not stored: the input of a missing field is the whole object, which may hold a password.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any, get_args

import msgspec

VALIDATION_ERROR = "pydantic_core._pydantic_core:ValidationError"
"""Its stored name. Comparing names saves importing Pydantic."""
_ALL_CHARACTERS_MAX, _FIELD_CHARACTERS_MAX = 8_000, 1_000
_KEY_CHARACTERS_MAX, _DEPTH_MAX = 100, 20


class Validation(msgspec.Struct, frozen=True):
    """A stored `ValidationError`. `errors`: as many of its errors as fit, each as JSON."""

    title: str
    errors: list[str]

    @classmethod
    def of(cls, error: Any) -> Validation:
        """Return what is stored of a `ValidationError`."""
        from pydantic_core.core_schema import ErrorType  # the program has imported it already

        stored, room = [], _ALL_CHARACTERS_MAX
        for each in error.errors(include_url=False, include_input=False):
            # The context of a program's own error type may hold the input.
            context = _small_json(each.get("ctx")) if each["type"] in get_args(ErrorType) else None
            stored.append(_encode(each["type"], each["loc"], each["msg"], context))
            room -= len(stored[-1])
            if room < 0:
                break
        return cls(error.title, stored)

    @classmethod
    def from_text(cls, text: str) -> Validation:
        """Return a single error with this text. Earlier releases have stored only the text."""
        return cls("", [_encode("value_error", (), text, None)])

    def create(self, kind: Any) -> Exception:
        """Return an instance of `ValidationError`, or of a subclass, with these errors."""
        from pydantic_core import PydanticCustomError  # the program has imported it, since it has the class

        errors = [
            {
                "type": PydanticCustomError(each["type"], each["msg"], each["ctx"]),
                "loc": tuple(each["loc"]),
                "input": None,
            }
            for each in map(json.loads, self.errors)
        ]
        error: Exception = kind.from_exception_data(self.title, errors)
        return error


def _encode(kind: str, location: tuple[str | int, ...], message: str, context: object) -> str:
    path = [part[:_KEY_CHARACTERS_MAX] if isinstance(part, str) else part for part in location[:_DEPTH_MAX]]
    return json.dumps({"type": kind, "loc": path, "msg": message[:_FIELD_CHARACTERS_MAX], "ctx": context})


def _small_json(value: object) -> object:
    """Return a value as JSON's types, with other objects as text; None: it is large, or has no such form."""
    with suppress(TypeError, ValueError, RecursionError):
        text = json.dumps(value, default=str)
        if len(text) <= _FIELD_CHARACTERS_MAX:
            return json.loads(text)
    return None
