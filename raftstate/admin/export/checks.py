"""The checks that an import makes on the lines of all models, before it writes anything."""

from __future__ import annotations

from typing import TypeVar

from raftstate.errors import InvalidArgumentError

T = TypeVar("T")


def require_new(seen: set[T], value: T, what: str) -> None:
    """Add a value to a set. Raises InvalidArgumentError if it is there already."""
    if value in seen:
        raise InvalidArgumentError(f"{what} occurs twice; change or remove one")
    seen.add(value)


def require_size(size_bytes: int, limit_bytes: int, what: str) -> None:
    """Raise InvalidArgumentError if something is too large."""
    if size_bytes > limit_bytes:
        raise InvalidArgumentError(f"{what} takes {size_bytes:,} bytes; the limit is {limit_bytes:,}")


def require_length(text: str | None, limit: int, what: str) -> None:
    """Raise InvalidArgumentError if a text has too many characters."""
    if text is not None and len(text) > limit:
        raise InvalidArgumentError(f"{what} has {len(text):,} characters; the limit is {limit:,}")
