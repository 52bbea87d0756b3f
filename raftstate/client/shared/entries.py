"""Converts between the names and values of a typed mapping, and its keys and their JSON."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

from raftstate._util.logs import hiding_logger, warn_once
from raftstate.errors import InvalidArgumentError
from raftstate.protocol import limits
from raftstate.protocol.limits import Key

T = TypeVar("T")

log = hiding_logger("raftstate.client")


class Entries(Generic[T]):
    """The entries of one mapping. Raises `InvalidArgumentError` if the type's values can't be stored."""

    def __init__(self, prefix: Key, type: Any) -> None:
        from raftstate.models.codec.json_values import JsonValues  # the codec takes long to load

        self.prefix = limits.encode_key(prefix, "prefix")
        self.span = limits.prefix_interval(self.prefix)
        self._values = JsonValues(type)

    def key_of(self, name: str) -> bytes:
        """Return the key of a name. Raises `InvalidArgumentError`."""
        return limits.encode_key(self.prefix + self.suffix_of(name), "name")

    def suffix_of(self, name: str) -> bytes:
        """Return the key of a name without the prefix. Raises `InvalidArgumentError`."""
        if not isinstance(name, str):
            raise InvalidArgumentError(f"name must be a str, got {type(name).__name__}", field="name")
        try:
            return name.encode(errors="surrogateescape")
        except UnicodeEncodeError as error:
            raise InvalidArgumentError(
                f"name must be text that UTF-8 can hold: {error}", field="name"
            ) from None

    def name_of(self, key: bytes) -> str:
        """Return the name in a key. Even a key that is no UTF-8 has one, by which it can be deleted."""
        return key[len(self.prefix) :].decode(errors="surrogateescape")

    def encode(self, key: bytes, value: T) -> bytes:
        """Return the JSON of a value. Raises `InvalidArgumentError`."""
        return limits.encode_value(self._values.encode(value, _describe(key)))

    def decode(self, key: bytes, raw: bytes) -> T:
        """Return the value that a key holds. Raises `InvalidArgumentError`."""
        value: T = self._values.decode(raw, _describe(key))
        return value

    def is_frozen(self, value: T) -> bool:
        """Return whether readers may share a result of `decode`, because it can't change."""
        return self._values.is_frozen(value)

    @contextmanager
    def skipping_invalid(self) -> Iterator[None]:
        """Return a block that logs the error of `decode`, so that one value doesn't end a list."""
        try:
            yield
        except InvalidArgumentError as error:
            warn_once(log, error.message, "a list leaves out a value: %s", error.message)


def _describe(key: bytes) -> str:
    return f"the value of {key!r:.200}"
