"""Numbers that remember where they were read, through `+` and `-`.

A web session must add up `session["n"] += 1` from two requests, but never `session["user_id"] = 7`. Whether
the key was read before doesn't tell them apart: `if session.get("user_id") != 7:` reads it, too. Only the
number itself can know that it was computed from the old one.

The dicts inside a session do the same for their own numbers. They hold plain ones, and only `[]`, `get` and
`setdefault` hand out tracked ones, so code that serializes such a dict sees no difference.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

from typing_extensions import override


class Tracked:
    """An int or a float with `origins`. A sum has those of both terms, and a difference those of the first.
    All other results are plain.
    """

    origins: frozenset[object]

    def __add__(self, other: Any) -> Any:
        others = other.origins if isinstance(other, Tracked) else ()
        return tracked(untracked(self) + untracked(other), *self.origins, *others)

    def __radd__(self, other: Any) -> Any:
        return tracked(untracked(other) + untracked(self), *self.origins)

    def __sub__(self, other: Any) -> Any:
        return tracked(untracked(self) - untracked(other), *self.origins)

    def __reduce__(self) -> tuple[Any, ...]:
        number = untracked(self)
        return type(number), (number,)  # so copies and pickles are plain


class TrackedInt(Tracked, int):
    """An int that knows which stored numbers it was computed from."""


class TrackedFloat(Tracked, float):
    """A float that knows which stored numbers it was computed from."""


_KINDS: dict[type, Any] = {int: TrackedInt, float: TrackedFloat}


def tracked(value: Any, *origins: object) -> Any:
    """Return a number with origins. Anything else, bools included, is returned as it is."""
    kind = _KINDS.get(type(value))
    if kind is None:
        return value
    number = kind(value)
    number.origins = frozenset(origins)
    return number


def untracked(value: Any) -> Any:
    """Return a number without its origins. Anything else is returned as it is."""
    if isinstance(value, TrackedInt):
        return int(value)
    return float(value) if isinstance(value, TrackedFloat) else value


class Start(NamedTuple):
    """The number that was added to; None: the one last saved. `is_default`: it stood in for a missing one."""

    number: float | None = None
    is_default: bool = False


@dataclass(slots=True, eq=False)
class _Origin:
    start: Start
    has_sum: bool = False
    """Whether a number with this origin was assigned to its key."""


class TrackedDict(dict[Any, Any]):
    """A dict that knows which of its numbers were only changed by `+` and `-`."""

    __slots__ = ("_origins", "_replaced")

    def __init__(self, *others: Any, **values: Any) -> None:
        super().__init__(*others, **values)
        self._origins: dict[Any, _Origin | None] = {}
        """None: the key's value was replaced."""
        self._replaced: tuple[dict[Any, Any], dict[Any, Any]] | None = None
        """The program's dict in whose place this one stands, and what was last taken over from it."""

    def _take_over(self) -> None:
        """Copy what the program has changed in the dict that this one has replaced, if any."""
        if self._replaced is not None and any(self._replaced):
            default, taken = self._replaced
            self._replaced = None  # the changes below come here again
            for key in taken.keys() - default.keys():
                self.pop(key, None)
            self.update({key: each for key, each in default.items() if taken.get(key, self) is not each})
            self._replaced = default, dict(default)

    def __contains__(self, key: object) -> bool:
        self._take_over()
        return super().__contains__(key)

    def __delitem__(self, key: Any) -> None:
        self._take_over()
        super().__delitem__(key)

    @override
    def pop(self, key: Any, /, *default: Any) -> Any:
        self._take_over()
        return super().pop(key, *default)

    @override
    def clear(self) -> None:
        self._take_over()
        super().clear()

    def __getitem__(self, key: Any) -> Any:
        self._take_over()
        value = super().__getitem__(key)
        origin = self._origins.setdefault(key, _Origin(Start(value))) if type(value) in _KINDS else None
        return value if origin is None else tracked(value, origin)

    def __setitem__(self, key: Any, value: Any) -> None:
        self._take_over()
        origin = self._origins.get(key)
        if origin is not None and isinstance(value, Tracked) and origin in value.origins:
            origin.has_sum = True
        elif type(value) in _KINDS and not value and key not in self:  # as in `if key not in d: d[key] = 0`
            self._origins[key] = _Origin(Start(value, is_default=True), has_sum=True)
        else:
            self._origins[key] = None
        super().__setitem__(key, untracked(value))

    @override
    def get(self, key: Any, default: Any = None, /) -> Any:
        if key in self:
            return self[key]
        if type(default) in _KINDS:
            self._origins[key] = _Origin(Start(default, is_default=True))
            return tracked(default, self._origins[key])
        return tracking_default(default)

    @override
    def setdefault(self, key: Any, default: Any = None, /) -> Any:
        if key not in self:
            self[key] = self.get(key, default)
        return self[key]

    @override
    def update(self, *others: Any, **values: Any) -> None:
        for key, value in dict(*others, **values).items():
            self[key] = value

    def __ior__(self, other: Any) -> Self:  # type: ignore[misc]
        self.update(other)
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (), None, None, iter(self.items())  # so copies and pickles are plain


Sums = dict[Any, Any]
"""Where a value has numbers that were only added to, by keys and positions. Each entry is the `Sums` of that
part, or a number's `Start`.
"""


def tracking_default(default: Any) -> Any:
    """Return the value to use for a missing one. An empty dict is replaced by one that tracks its numbers."""
    if type(default) is not dict or default:
        return default
    tracking = TrackedDict()
    tracking._replaced = default, {}
    return tracking


def take_over_defaults(value: Any) -> None:
    """Copy what a program has put into its own defaults to the dicts that `tracking_default` has made."""
    for part in _tracked_dicts(value):
        part._take_over()


def tracking(value: Any) -> Any:
    """Return a decoded value with a `TrackedDict` for each dict. Its lists are changed in place."""
    top = [value]
    containers: list[Any] = [top]
    while containers:
        container = containers.pop()
        for key, part in _parts(container):
            if type(part) is dict:
                containers.append(TrackedDict(part))
                store: Any = list.__setitem__ if type(container) is list else dict.__setitem__
                store(container, key, containers[-1])
            elif type(part) is list:
                containers.append(part)
    return top[0]


def sums_in(value: Any) -> Sums:
    """Return the `Sums` of a value that doesn't hold itself."""
    sums: Sums = {}
    for key, part in _parts(value):
        if isinstance(part, dict | list):
            if below := sums_in(part):
                sums[key] = below
        elif type(value) is TrackedDict and (origin := value._origins.get(key)) and origin.has_sum:
            sums[key] = origin.start
    return sums


def start_over(value: Any) -> None:
    """Note that a value was saved: each number is now a start, even one that was new or replaced."""
    for part in _tracked_dicts(value):
        part._origins = {key: origin for key, origin in part._origins.items() if origin is not None}
        for origin in filter(None, part._origins.values()):
            origin.start = Start()


def _tracked_dicts(value: Any) -> Iterator[TrackedDict]:
    parts = [value]
    seen: set[int] = set()  # it may hold itself
    while parts:
        part = parts.pop()
        if id(part) in seen:
            continue
        seen.add(id(part))
        if type(part) is TrackedDict:
            yield part
        parts += [each for _, each in _parts(part) if isinstance(each, dict | list)]


def _parts(value: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(value, dict):
        return value.items()
    return enumerate(value) if isinstance(value, list) else ()
