"""Stores typed values as JSON, which other languages can read and write.

The rules are those of a job's values, but JSON has no place for notes. So a value is read as data from
outside, and is refused unless it comes back equal that way.
"""

from __future__ import annotations

from typing import Any

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.plain import UnsupportedError
from raftstate.models.codec.round_trip import compare
from raftstate.models.codec.shapes import shape_of


class JsonValues:
    """The values of one type. Raises `InvalidArgumentError` if they can't be stored."""

    def __init__(self, hint: Any) -> None:
        self._shape = shape_of(hint, "a value")

    def encode(self, value: object, what: str) -> bytes:
        """Return the JSON of a value. `InvalidArgumentError` names `what`."""
        plain = codec.decode(self._shape.encode(value, what))
        try:
            raw = msgspec.json.encode(plain)
            compare(value, self.decode(raw, "its JSON"), what)
        except UnsupportedError as error:
            raise InvalidArgumentError(str(error), field="value") from None
        except (InvalidArgumentError, TypeError) as error:
            raise InvalidArgumentError(f"can't save {what}: {error}", field="value") from None
        return raw

    def decode(self, raw: bytes, what: str) -> Any:
        """Return the value of some JSON. `InvalidArgumentError` names `what`."""
        try:
            plain = msgspec.json.decode(raw)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise InvalidArgumentError(f"{what} is not JSON: {error}") from None
        return self._shape.convert(plain, what)
