"""The dict of a web session. It tracks how each value was set, so that concurrent requests can be merged.

A value that was *changed* has a start: what the request read, or the default that it got in place of that. If
another request has saved the key meanwhile, the change since the start is applied to that value. A value that
was *replaced* has no start, and overwrites. So `session["n"] += 1` adds up, and `session["n"] = 7` does not.

    changed value   with the other request's value
    a number        our difference is added to it, also in a dict at any depth (see `tracked_numbers`)
    a list          if one side has only appended or only removed, that is done to the other's list
    a dict          each key is merged by itself
    another type    ours wins, also if the two types differ

A list's items have no names. So a sum in an item goes to the item of their list that is the same otherwise.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

from typing_extensions import override

from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.diff import additions, is_number, same
from raftstate.models.codec.subclasses import key_as_text, without_subclasses
from raftstate.models.codec.tracked_numbers import (
    Sums,
    Tracked,
    TrackedDict,
    start_over,
    sums_in,
    take_over_defaults,
    tracked,
    tracking,
    tracking_default,
    untracked,
)

KEY_BYTES_MAX = 400
"""With this many, as `key_bytes` counts them, the key of a row is short enough."""
_MISSING: Any = object()


@dataclass(slots=True, eq=False)
class _Start:
    """The value of a key before this request has changed it."""

    raw: bytes
    value: object
    """The object that the request may change in place."""
    was_read: bool = False
    """Whether the request has looked at it. If not, a new value can't have been computed from it."""


class Write(NamedTuple):
    """A request's new value of a key. `raw` None: deleted. `start` None: it overwrites. `is_new`: the start
    is a default. `sums`: the numbers inside it that add up.
    """

    raw: bytes | None
    start: bytes | None = None
    is_new: bool = False
    sums: Sums | None = None

    def apply_to(self, theirs: bytes | None) -> bytes | None:
        """Return what to store if the key now has this value; None: it does not exist."""
        if self.raw is None or self.start is None:  # we have deleted or replaced it
            return self.raw
        if theirs == self.start or (self.is_new and theirs is None):  # nobody else has touched it
            return self.raw
        if self.raw == self.start:  # a default that nobody has changed
            return theirs
        start = codec.decode(self.start)
        ours = codec.decode(self.raw)
        other = _MISSING if theirs is None else codec.decode(theirs)
        merged = _add(start, ours, other) if is_number(ours) else _merge(start, ours, other, self.sums or {})
        return codec.encode(merged, "session")

    def may_follow(self, earlier: Write) -> bool:
        """Return whether the result is the same with and without an earlier write. For a sum, it isn't."""
        after = self.apply_to(earlier.raw)
        if after is None or self.raw is None:
            return after == self.raw
        return same(codec.decode(after), codec.decode(self.raw))


def _merge(start: Any, ours: Any, theirs: Any, sums: Sums) -> Any:
    """Apply our change to their value. What they have deleted does not come back."""
    if same(ours, start):
        return theirs
    kind: Any = type(ours)
    if kind not in (list, dict):
        return ours
    start, theirs = (kind() if side is _MISSING else side for side in (start, theirs))
    if type(start) is not kind or type(theirs) is not kind:
        return ours
    if kind is list:
        # An item that we have added to is merged first, in all three lists. Then it counts as unchanged.
        for at, item_sums in sums.items():
            old_at, their_at = (_find(side, ours, at, item_sums) for side in (start, theirs))
            if old_at is not None and their_at is not None:
                item = _merge(start[old_at], ours[at], theirs[their_at], item_sums)
                start[old_at] = ours[at] = theirs[their_at] = item
        return _merge_lists(start, ours, theirs)
    merged = {}
    for key in theirs | ours:  # a comprehension would take a second call for each level; see `nesting`
        old, our_part, their_part = (side.get(key, _MISSING) for side in (start, ours, theirs))
        below = sums.get(key, {})
        if type(below) is dict:
            merged[key] = _merge(old, our_part, their_part, below)
        elif not below.is_default and (below.number is None or same(below.number, old)):
            merged[key] = _add(old, our_part, their_part)
        elif below.is_default and old is _MISSING and their_part is not _MISSING:
            merged[key] = _add(below.number, our_part, their_part)
        else:  # nobody else has made the number, or we have begun anew, or moved its dict here
            merged[key] = our_part
    return {key: value for key, value in merged.items() if value is not _MISSING}


def _add(start: Any, ours: Any, theirs: Any) -> Any:
    """Add our difference to their number. If they have deleted it, that counts as 0."""
    if same(ours, start):
        return theirs
    other = 0 if theirs is _MISSING else theirs
    return other + (ours - start) if all(map(is_number, (start, ours, other))) else ours


def _find(items: list[Any], ours: list[Any], at: int, sums: Sums) -> int | None:
    """Return where a list has our item, which may differ only in its sums. None: nowhere, or it's unclear."""
    if at >= len(ours):
        return None  # the session's serializer has changed the list
    if len(items) == len(ours) and _is_alike(items[at], ours[at], sums):
        return at
    found = [position for position, item in enumerate(items) if _is_alike(item, ours[at], sums)]
    is_unique = len(found) == 1 == sum(_is_alike(item, ours[at], sums) for item in ours)
    return found[0] if is_unique else None


def _is_alike(one: Any, other: Any, sums: Sums) -> bool:
    """Return whether two values are the same, apart from these sums."""
    if not sums:
        return same(one, other)
    if type(one) is not type(other) or type(one) not in (dict, list):
        return False
    if type(one) is list:
        one, other = dict(enumerate(one)), dict(enumerate(other))
    for key in one | other:
        below = sums.get(key, {})
        if type(below) is dict and not _is_alike(one.get(key, _MISSING), other.get(key, _MISSING), below):
            return False
    return True


def _merge_lists(start: list[Any], ours: list[Any], theirs: list[Any]) -> list[Any]:
    for one, other in ((ours, theirs), (theirs, ours)):
        added = additions(start, one)
        if added is not None:
            return other + added
    before, our_count, their_count = (Counter(map(codec.encode, side)) for side in (start, ours, theirs))
    # An item that both have removed counts once, as after a double click.
    if _only_removes(start, theirs):
        return _without(ours, (before & our_count) - their_count)
    # If they lack an item that we have removed, they may have edited it. Their list would bring it back.
    if _only_removes(start, ours) and all(their_count[item] >= before[item] for item in before - our_count):
        return _without(theirs, before - our_count)
    return ours


def _only_removes(start: list[Any], new: list[Any]) -> bool:
    rest = iter(start)
    return all(any(same(item, each) for each in rest) for item in new)


def _without(items: list[Any], removed: Counter[bytes]) -> list[Any]:
    """Return a list without some items, which are given encoded. Of equal items, the first ones go."""
    kept = []
    seen = Counter[bytes]()
    for item in items:
        raw = codec.encode(item)
        seen[raw] += 1
        if seen[raw] > removed[raw]:
            kept.append(item)
    return kept


class Contents(dict[str, Any]):
    """A dict that knows what a request has done to it.

    The session classes drive it: `_fill` loads it, `_writes` returns the changes to save, and `_note_saved`
    follows each save. These names are private because users get this dict.

    As with JSON, a key that is a number is stored as text, and the next request finds it as that.
    """

    def __init__(self, convert: Callable[[Any], Any] = without_subclasses) -> None:
        super().__init__()
        self._convert = convert
        """Turns each value into the one to store."""
        self._is_open = False
        self._saved: dict[str, bytes] = {}
        self._starts: dict[str, _Start] = {}

    def __getitem__(self, key: str) -> Any:
        self._check_open()
        value = super().__getitem__(key)
        start = self._starts.get(key)
        if start is None:
            return value
        start.was_read = True
        return tracked(value, start)

    def __setitem__(self, key: str, value: Any) -> None:
        self._check_open()
        _check_key(key_as_text(key))
        start = self._starts.get(key)
        if start is None or not _comes_from(value, start):
            self._starts.pop(key, None)
            if _is_empty(value):  # as in `if "cart" not in session: session["cart"] = []`
                self._begin_with(key, untracked(value))
        super().__setitem__(key, untracked(value))

    @override
    def get(self, key: str, default: Any = None, /) -> Any:
        """Return the value of a key, or the default if there is none."""
        self._check_open()
        if key in self:
            return self[key]
        default = tracking_default(default)
        # Such a default is a start, as in `session["n"] = session.get("n", 0) + 1`.
        start = self._begin_with(key, default) if is_number(default) or _is_empty(default) else None
        return default if start is None else tracked(default, start)

    @override
    def setdefault(self, key: str, default: Any = None, /) -> Any:
        """Set a key unless it has a value, and return the value."""
        if key not in self:
            default = tracking_default(default)
            self[key] = default
            self._begin_with(key, untracked(default))
        return self[key]

    @override
    def update(self, *others: Any, **values: Any) -> None:
        """Set several keys."""
        for key, value in dict(*others, **values).items():
            self[key] = value

    def __ior__(self, other: Any) -> Self:  # type: ignore[override,misc]
        self.update(other)
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)  # a copy or a pickle has only the values

    def _check_open(self) -> None:
        if not self._is_open:
            raise not_open()

    def _begin_with(self, key: str, default: Any) -> _Start | None:
        """Make a default the start of a key, unless the request has deleted or replaced a stored value."""
        if key in self._saved or not isinstance(key, str):
            return None
        start = _Start(self._encode(key, default), default, was_read=True)
        self._starts[key] = start
        return start

    def _encode(self, key: str, value: Any) -> bytes:
        return codec.encode(self._convert(value), f"session[{key!r}]")

    def _fill(self, rows: dict[str, bytes]) -> None:
        """Replace everything by stored values."""
        values = {key: tracking(codec.decode(raw)) for key, raw in rows.items()}
        super().clear()
        super().update(values)
        self._starts = {key: _Start(raw, values[key]) for key, raw in rows.items()}
        self._saved = rows
        self._is_open = True

    def _forget_saved(self, *, keeps_values: bool) -> None:
        """Count all values as new. Without `keeps_values`, drop stored ones that were not replaced."""
        if not keeps_values:
            replaced = {key for key, write in self._writes().items() if write.start is None}
            for key in self._saved.keys() - replaced:
                super().pop(key, None)
        self._saved = {}
        self._starts = {}

    def _writes(self) -> dict[str, Write]:
        """Return what has changed. Raises InvalidArgumentError if a value can't be stored."""
        values = {key_as_text(key): value for key, value in self.items()}
        take_over_defaults(values)
        writes = {key: Write(None) for key in self._saved if key not in values}
        for key, value in values.items():
            raw = self._encode(key, value)
            start = self._starts.get(key)
            if super().get(key, _MISSING) is not value:  # `session[1] = x` has replaced the key "1"
                start = None
            if raw != self._saved.get(key):
                is_new = key not in self._saved
                writes[key] = Write(raw, start.raw, is_new, sums_in(value)) if start else Write(raw)
        return writes

    def _note_saved(self, writes: dict[str, Write]) -> None:
        """Start over from these writes. The dict keeps its own values, without those of other requests."""
        for key, write in writes.items():
            if write.raw is None:
                self._saved.pop(key, None)
                self._starts.pop(key, None)
            else:
                self._saved[key] = write.raw
                self._starts[key] = _Start(write.raw, super().get(key))
                start_over(super().get(key))


def not_open() -> FailedPreconditionError:
    """Return the error for a session that was not read yet."""
    return FailedPreconditionError(
        "the session was not read yet; use it as `with store.session(id) as session:`"
    )


def _comes_from(value: Any, start: _Start) -> bool:
    """Return whether an assigned value is a change of the start, and so is merged. Otherwise it overwrites.

    A change is a number that was computed from the start, the same list or dict, or a list that extends it.
    """
    if isinstance(value, Tracked):
        return start in value.origins
    if value is start.value:
        return isinstance(value, list | dict)
    if not start.was_read or type(value) is not list or type(start.value) is not list:
        return False
    return additions(codec.decode(start.raw), value) is not None  # as in `session["cart"] + ["book"]`


def _is_empty(value: Any) -> bool:
    return type(value) in (list, dict, TrackedDict, int, float) and not value


def key_bytes(key: str) -> int:
    """Return the size of a key in its row's key, where a zero takes two bytes."""
    return len(key.encode()) + key.count("\0")


def _check_key(key: object) -> None:
    try:
        fits = isinstance(key, str) and key_bytes(key) <= KEY_BYTES_MAX
    except UnicodeEncodeError:
        fits = False
    if not fits:
        raise InvalidArgumentError(
            f"a key of a session must be a number, or a str of up to {KEY_BYTES_MAX} bytes in UTF-8,"
            f" got {key!r:.80}",
            field="key",
        )
