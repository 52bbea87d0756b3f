"""Numbers that remember where they were read, through `+` and `-`.

A web session must add up `session["n"] += 1` from two requests, but never `session["user_id"] = 7`. Whether
the key was read before doesn't tell them apart: `if session.get("user_id") != 7:` reads it, too. Only the
number itself can tell that it was computed from the old one.
"""

from __future__ import annotations

from typing import Any


class Counted:
    """An int or a float with an `origin`. Sums and differences keep it; all other results are plain."""

    origin: object

    def __add__(self, other: Any) -> Any:
        return counted(uncounted(self) + uncounted(other), self.origin)

    def __radd__(self, other: Any) -> Any:
        return counted(uncounted(other) + uncounted(self), self.origin)

    def __sub__(self, other: Any) -> Any:
        return counted(uncounted(self) - uncounted(other), self.origin)

    def __reduce__(self) -> tuple[Any, ...]:
        number = uncounted(self)
        return type(number), (number,)  # so copies and pickles are plain


class CountedInt(Counted, int):
    """See `Counted`."""


class CountedFloat(Counted, float):
    """See `Counted`."""


_KINDS: dict[type, Any] = {int: CountedInt, float: CountedFloat}


def counted(value: Any, origin: object) -> Any:
    """Return a number with an origin. Anything else, bools included, is returned as it is."""
    kind = _KINDS.get(type(value))
    if kind is None:
        return value
    number = kind(value)
    number.origin = origin
    return number


def uncounted(value: Any) -> Any:
    """Return a number without its origin. Anything else is returned as it is."""
    if isinstance(value, CountedInt):
        return int(value)
    return float(value) if isinstance(value, CountedFloat) else value
