"""The pairs of a mirror. One thread changes them. Other threads never see half of a revision.

Readers take no lock, because a signal handler may wait for the store in the middle of a read. Instead, the
writer publishes a change with one assignment, and only then applies it to the dictionary. Readers lay the
published changes over the dictionary, so they never see it half changed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from raftstate.protocol.limits import Key

Values = dict[bytes, bytes | None]
"""The new values of keys; None: deleted."""


class MirrorSnapshot(Mapping[Key, bytes]):
    """A mirror's pairs at one revision. `Mirror.snapshot` makes it. It never changes."""

    def __init__(self, pairs: dict[bytes, bytes], revision: int) -> None:
        self._pairs = pairs
        self._revision = revision

    @property
    def revision(self) -> int:
        """The store had exactly these pairs under the prefix at this revision."""
        return self._revision

    def __getitem__(self, key: Key) -> bytes:
        return self._pairs[key.encode() if isinstance(key, str) else key]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._pairs)

    def __len__(self) -> int:
        return len(self._pairs)

    def __repr__(self) -> str:
        return f"<MirrorSnapshot keys={len(self)} revision={self._revision}>"


@dataclass(slots=True)
class Change:
    """The changes of one or more revisions, which become visible together. `count`: the number of pairs after
    them.
    """

    values: Values
    count: int
    revision: int
    """The mirror's revision. It also grows when keys outside the prefix change."""
    next: Change | None = None


class Pairs:
    """A key's value is in `latest.values` if that has the key, and else in `applied`."""

    __slots__ = "applied", "latest"

    def __init__(self, pairs: dict[bytes, bytes], revision: int) -> None:
        self.applied = pairs
        self.latest = Change({}, len(pairs), revision)

    def advance(self, values: Values, revision: int) -> None:
        """Move on to a revision. `values`: all changes up to that revision."""
        if not values:
            self.latest.revision = revision
            return
        added = sum((value is not None) - (key in self.applied) for key, value in values.items())
        self._publish(Change(values, self.latest.count + added, revision))
        _apply(values, self.applied)
        self._publish(Change({}, self.latest.count, revision))  # readers can now skip these values

    def _publish(self, change: Change) -> None:
        self.latest.next = change
        self.latest = change

    def list_keys(self) -> list[bytes]:
        """Return all keys. While nothing changes, this is faster than `copy`."""
        change = self.latest
        keys = list(self.applied)
        return keys if change is self.latest and not change.values else list(self.copy()[0])

    def copy(self) -> tuple[dict[bytes, bytes], int]:
        """Return all pairs, and their revision."""
        change = self.latest
        pairs = self.applied.copy()
        last = self.latest
        if change is last and not change.values:
            return pairs, last.revision
        # The copy may hold parts of any change from `change` to `last`.
        _apply(change.values, pairs)
        while change is not last and change.next is not None:
            change = change.next
            _apply(change.values, pairs)
        return pairs, last.revision


def _apply(values: Values, pairs: dict[bytes, bytes]) -> None:
    for key, value in values.items():
        if value is None:
            pairs.pop(key, None)
        else:
            pairs[key] = value
