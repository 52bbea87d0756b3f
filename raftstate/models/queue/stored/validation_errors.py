"""Stores what Pydantic's `ValidationError` reports, so that a replay can raise it again.

That class is compiled: it has no attributes to copy, and can't be created without its list of errors.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import msgspec

VALIDATION_ERROR = "pydantic_core._pydantic_core:ValidationError"
"""Its stored name. Comparing names saves importing Pydantic."""
_ALL_CHARACTERS_MAX, _FIELD_CHARACTERS_MAX = 8_000, 1_000


class Validation(msgspec.Struct, frozen=True):
    """A stored `ValidationError`. `errors`: as many of its errors as fit, each as JSON."""

    title: str
    errors: list[str]

    @classmethod
    def of(cls, error: Any) -> Validation:
        """Return what is stored of a `ValidationError`."""
        shows_inputs = "input_value=" in str(error)  # nothing else reveals `hide_input_in_errors`
        stored, room = [], _ALL_CHARACTERS_MAX
        for each in error.errors(include_url=False):
            each["input"] = _small_json(each["input"]) if shows_inputs else None
            each["ctx"] = _small_json(each.get("ctx"))
            each["msg"] = each["msg"][:_FIELD_CHARACTERS_MAX]
            text = json.dumps(each)
            room -= len(text)
            if room < 0:
                break
            stored.append(text)
        return cls(error.title, stored)

    def create(self, kind: Any) -> Exception:
        """Return an instance of `ValidationError`, or of a subclass, with these errors."""
        from pydantic_core import PydanticCustomError  # the program has imported it, since it has the class

        errors = [
            {
                "type": PydanticCustomError(each["type"], each["msg"], each["ctx"]),
                "loc": tuple(each["loc"]),
                "input": each["input"],
            }
            for each in map(json.loads, self.errors)
        ]
        error: Exception = kind.from_exception_data(self.title, errors)
        return error


def _small_json(value: object) -> object:
    """Return a value as JSON's types, with other objects as text; None: it is large, or has no such form."""
    with suppress(TypeError, ValueError, RecursionError):
        text = json.dumps(value, default=str)
        if len(text) <= _FIELD_CHARACTERS_MAX:
            return json.loads(text)
    return None
