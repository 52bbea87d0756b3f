"""Finds the parts of a state that a merge treats as counters or as sets."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from types import EllipsisType

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec.diff import Pattern
from raftstate.models.codec.note_bytes import note_in
from raftstate.models.codec.type_notes import UNKNOWN, Note


def check_patterns(given: Iterable[str | Pattern], field: str) -> list[Pattern]:
    """Return a caller's keys and paths as patterns. Raises `InvalidArgumentError`."""
    if isinstance(given, Iterable) and not isinstance(given, str | bytes):
        patterns = [(each,) if isinstance(each, str) else each for each in given]
        if all(map(_is_pattern, patterns)):
            return patterns
    raise InvalidArgumentError(
        f'{field} must be a list of keys or paths, as in ["tokens", ("agents", ..., "calls")],'
        f" got {given!r:.80}",
        field=field,
    )


def _is_pattern(value: object) -> bool:
    return isinstance(value, tuple) and all(
        isinstance(key, str | int | bytes | EllipsisType) for key in value
    )


def saved_sets(state: bytes) -> Iterator[Pattern]:
    """Yield where an encoded state had sets. They are saved as lists, so only its notes tell."""
    notes: list[tuple[Pattern, Note]] = [((), note_in(state) or UNKNOWN)]
    while notes:
        pattern, note = notes.pop()
        if note.name in ("set", "frozenset"):
            yield pattern
        notes += [((*pattern, ... if key is None else key), part) for key, part in note.parts.items()]
