"""Compares and merges states of workflows, which are plain data: dicts, lists and simple values."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable
from functools import partial
from types import EllipsisType
from typing import Any, Final, Literal, NamedTuple

import msgspec

Path = tuple[str | int | bytes, ...]
"""Dict keys and list positions, from the outermost inwards."""
Pattern = tuple[str | int | bytes | EllipsisType, ...]
"""A path in which `...` stands for any key or position."""

_SHOWN_MAX = 80


class _Missing:
    """Stands for a part that one side does not have."""


_MISSING: Final = _Missing()


class Difference(msgspec.Struct, frozen=True):
    """A changed part of a state. `str()` gives a readable line.

    `old`: None if the part was added. `new`: None if it was removed.
    """

    path: Path
    kind: Literal["added", "removed", "changed"]
    old: Any = None
    new: Any = None

    def __str__(self) -> str:
        sides = {"added": (self.new,), "removed": (self.old,), "changed": (self.old, self.new)}[self.kind]
        sign = {"added": "+", "removed": "-", "changed": "~"}[self.kind]
        return f"{sign} {path_text(self.path)}: {' -> '.join(map(_short_repr, sides))}"


class Undecided(msgspec.Struct, frozen=True):
    """A part of a state that both sides have changed differently, or a number that both have changed alike.
    None: the part does not exist.
    """

    path: Path
    base: Any
    ours: Any
    theirs: Any

    def __str__(self) -> str:
        return (
            f"{path_text(self.path)}: {_short_repr(self.base)} became {_short_repr(self.ours)} here and"
            f" {_short_repr(self.theirs)} there"
        )


def path_text(path: Path) -> str:
    """Return a readable path, such as `files[3].name`."""
    text = ""
    for part in path:
        if isinstance(part, str) and part.isidentifier():
            text += f".{part}" if text else part
        else:
            text += f"[{part!r}]"
    return text or "state"


def differences(old: object, new: object, path: Path = ()) -> list[Difference]:
    """Return the differences between two states, as small parts as possible.

    If list items moved, the difference covers everything between the equal start and the equal end.
    """
    if same(old, new):
        return []
    if isinstance(old, _Missing):
        return [Difference(path, "added", new=new)]
    if isinstance(new, _Missing):
        return [Difference(path, "removed", old=old)]
    found: list[Difference] = []
    if isinstance(old, dict) and isinstance(new, dict):
        for key in {**old, **new}:
            found += differences(old.get(key, _MISSING), new.get(key, _MISSING), (*path, key))
        return found
    if isinstance(old, list) and isinstance(new, list):
        begin = _common_prefix_length(old, new)
        end = min(_common_prefix_length(old[::-1], new[::-1]), min(len(old), len(new)) - begin)
        middles = old[begin : len(old) - end], new[begin : len(new) - end]
        pairs = itertools.zip_longest(*middles, fillvalue=_MISSING)
        for position, (old_item, new_item) in enumerate(pairs, begin):
            found += differences(old_item, new_item, (*path, position))
        return found
    return [Difference(path, "changed", old, new)]


def merge(
    base: object,
    ours: object,
    theirs: object,
    combine: bool = True,
    counters: Iterable[Pattern] = (),
    sets: Iterable[Pattern] = (),
) -> tuple[Any, list[Undecided]]:
    """Return a state with the changes of both sides, and the conflicts. A conflicting part stays as in ours.

    `combine`: join additions to a list, and add up different changes of a number. `counters`: where, and
    below which parts, all changes of a number add up. `sets`: where lists stand for sets.
    """
    undecided: list[Undecided] = []
    rules = _Rules(combine, frozenset(counters), frozenset(sets))
    return _merge(base, ours, theirs, (), undecided, rules), undecided


class _Rules(NamedTuple):
    """The arguments of `merge`, with patterns that begin at the current part."""

    combine: bool
    counters: frozenset[Pattern]
    sets: frozenset[Pattern]

    def below(self, key: object) -> _Rules:
        """Return the rules for a part of the current one."""
        counters = frozenset(each[1:] for each in self.counters if not each or each[0] in (key, ...))
        sets = frozenset(each[1:] for each in self.sets if each and each[0] in (key, ...))
        return _Rules(self.combine, counters, sets)


def _merge(
    base: Any, ours: Any, theirs: Any, path: Path, undecided: list[Undecided], rules: _Rules
) -> object:
    if same(theirs, base):
        return ours
    if same(ours, base):
        return theirs
    # A field that has no value yet is often None. Other changes of it stay a conflict as a whole.
    is_new = isinstance(base, _Missing) or (base is None and (() in rules.counters or same(ours, theirs)))
    if isinstance(ours, dict) and isinstance(theirs, dict) and (is_new or isinstance(base, dict)):
        merged = {}
        for key in {**ours, **theirs}:
            old, our_part, their_part = (
                side.get(key, _MISSING) for side in ({} if is_new else base, ours, theirs)
            )
            merged[key] = _merge(old, our_part, their_part, (*path, key), undecided, rules.below(key))
        return {key: value for key, value in merged.items() if not isinstance(value, _Missing)}
    if isinstance(ours, list) and isinstance(theirs, list) and (is_new or isinstance(base, list)):
        if () in rules.sets:
            return _merge_sets([] if is_new else base, ours, theirs)
        if not is_new and len(base) == len(ours) == len(theirs):
            items = []
            for at, triple in enumerate(zip(base, ours, theirs, strict=True)):
                items.append(_merge(*triple, (*path, at), undecided, rules.below(at)))
            return items
    are_numbers = is_number(ours) and is_number(theirs) and (is_new or is_number(base))
    if are_numbers and () in rules.counters:
        return ours + (theirs - (0 if is_new else base))
    if same(ours, theirs):
        if not are_numbers:  # a number may have been set twice, or added to twice; states don't tell which
            return ours
    elif rules.combine and (combined := _combine(base, ours, theirs)) is not None:
        return combined
    sides = (None if isinstance(side, _Missing) else side for side in (base, ours, theirs))
    undecided.append(Undecided(path, *sides))
    return ours


def _merge_sets(base: list[Any], ours: list[Any], theirs: list[Any]) -> list[Any]:
    """Return the elements that neither side has removed, and those that either has added."""
    old, our_part, their_part = ({repr(each): each for each in side} for side in (base, ours, theirs))
    removed = old.keys() - (our_part.keys() & their_part.keys())
    return [each for name, each in (our_part | their_part).items() if name not in removed]


def _combine(base: Any, ours: Any, theirs: Any) -> object:
    """Return a number or a list with the different changes of both sides; None: they can't be combined."""
    if all(map(is_number, (base, ours, theirs))):
        return ours + (theirs - base)
    base = [] if isinstance(base, _Missing) else base
    if not all(isinstance(side, list) for side in (base, ours, theirs)):
        return None
    if additions(base, ours) is None or additions(base, theirs) is None:
        return None
    return ours + theirs[_common_prefix_length(ours, theirs) :]  # equal additions count once


def is_number(value: Any) -> bool:
    """Return whether changes of a value can be added up. True and NaN are no such numbers."""
    return type(value) is int or (type(value) is float and math.isfinite(value))


def additions(old: list[Any], new: list[Any]) -> list[Any] | None:
    """Return the items that were appended to a list; None: it has changed in another way."""
    return new[len(old) :] if same(old, new[: len(old)]) else None


def same(one: object, other: object) -> bool:
    """Return whether two parts are saved identically: 1 is not True, and NaN is NaN."""
    # Unlike `all`, the operator takes no call of its own; see `nesting`.
    if isinstance(one, dict) and isinstance(other, dict):
        parts = map(partial(dict.get, other), one)  # a session's own `get` returns tracked numbers
        return one.keys() == other.keys() and False not in map(same, one.values(), parts)
    if type(one) is not type(other):
        return False
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and False not in map(same, one, other)
    return one == other or (one != one and other != other)


def _common_prefix_length(one: list[Any], other: list[Any]) -> int:
    """Return how many items at the beginning are equal."""
    return sum(1 for _ in itertools.takewhile(lambda pair: same(*pair), zip(one, other, strict=False)))


def _short_repr(value: object) -> str:
    text = repr(value)
    return text if len(text) <= _SHOWN_MAX else f"{text[: _SHOWN_MAX - 3]}..."
