"""Stores values as plain data, and brings them back as their annotations say."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.typed import as_type


class Shape:
    """How values are stored and come back. This base class takes and returns what `codec` does."""

    def encode(self, value: object, field: str) -> bytes:
        """Return a value as it is stored. Raises InvalidArgumentError if it would not come back."""
        return codec.encode(value, field)

    def convert(self, plain: object, what: str) -> Any:
        """Return decoded data as their type. Raises InvalidArgumentError, which names `what` and the field."""
        return plain

    def decode(self, raw: bytes, what: str) -> Any:
        """Return a stored value. Raises as `convert` does, or DataLossError."""
        return self.convert(codec.decode(raw), what)

    def json_schema(self) -> dict[str, Any] | None:
        """Return a JSON Schema for the data that `convert` takes; None: there is none."""
        return None


PLAIN = Shape()


class _Annotated(Shape):
    def __init__(self, hint: Any) -> None:
        self._hint = hint

    def encode(self, value: object, field: str) -> bytes:
        raw = codec.encode(value, field, as_fields=True)
        self.decode(raw, field)
        return raw

    def convert(self, plain: object, what: str) -> Any:
        try:
            return as_type(plain, self._hint)
        except msgspec.ValidationError as error:
            raise InvalidArgumentError(f"{what} can't be read as {self._hint}: {error}") from None


def shape_of(hint: Any, what: str) -> Shape:
    """Return the shape of a type. Raises InvalidArgumentError if its values can't come back."""
    return _shape(hint)


@lru_cache(maxsize=1_024)
def _shape(hint: Any) -> Shape:
    return _Annotated(hint)


def result_shape(function: Callable[..., object], args: tuple[object, ...], what: str) -> Shape:
    """Return the shape of what a call returns, once it is awaited. Raises as `shape_of` does."""
    return shape_of(
        typing.get_type_hints(function).get("return", Any) if inspect.isroutine(function) else Any, what
    )


def parameter_shape(function: Callable[..., object], name: str, what: str) -> Shape:
    """Return the shape of a function's parameter. Raises as `shape_of` does."""
    return shape_of(typing.get_type_hints(function).get(name, Any), what)
