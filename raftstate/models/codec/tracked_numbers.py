"""Numbers that remember where they were read, through `+` and `-`.

A web session must add up `session["n"] += 1` from two requests, but never `session["user_id"] = 7`. Whether
the key was read before doesn't tell them apart: `if session.get("user_id") != 7:` reads it, too. Only the
number itself can know that it was computed from the old one.
"""

from __future__ import annotations

from typing import Any


class Tracked:
    """An int or a float with an `origin`. Sums and differences keep it; all other results are plain."""

    origin: object

    def __add__(self, other: Any) -> Any:
        return tracked(untracked(self) + untracked(other), self.origin)

    def __radd__(self, other: Any) -> Any:
        return tracked(untracked(other) + untracked(self), self.origin)

    def __sub__(self, other: Any) -> Any:
        return tracked(untracked(self) - untracked(other), self.origin)

    def __reduce__(self) -> tuple[Any, ...]:
        number = untracked(self)
        return type(number), (number,)  # so copies and pickles are plain


class TrackedInt(Tracked, int):
    """See `Tracked`."""


class TrackedFloat(Tracked, float):
    """See `Tracked`."""


_KINDS: dict[type, Any] = {int: TrackedInt, float: TrackedFloat}


def tracked(value: Any, origin: object) -> Any:
    """Return a number with an origin. Anything else, bools included, is returned as it is."""
    kind = _KINDS.get(type(value))
    if kind is None:
        return value
    number = kind(value)
    number.origin = origin
    return number


def untracked(value: Any) -> Any:
    """Return a number without its origin. Anything else is returned as it is."""
    if isinstance(value, TrackedInt):
        return int(value)
    return float(value) if isinstance(value, TrackedFloat) else value
