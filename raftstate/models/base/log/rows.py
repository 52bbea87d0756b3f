"""`LogHead`, which says where a log's entries are stored; `log` has the key layout.

Each log appends to its own branch. A fork also *reads* (includes) the start of its ancestors' branches. Logs
that are related by forking form a *family*.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import msgspec

from raftstate.models.base.tuples import Element, pack
from raftstate.models.codec.codec import encode_row

OPEN = (1 << 63) - 1
"""The last position of a branch that can still grow."""
BRANCH_RANDOM_BYTES = 8


def family_prefix(prefix: tuple[Element, ...]) -> bytes:
    """Return how the names of a model's new families begin, so that a right can cover that model's alone.

    The model is the first word of a log's prefix. Older families are named by their random bytes only.
    """
    return f"{str(prefix[0]).partition(' ')[0]}/".encode()


class Span(NamedTuple):
    """A run of entries in a branch, from first to last."""

    branch: bytes
    first: int
    last: int


class LogHead(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Says which entries belong to a log, and which branches hold them.

    `label`: see `Log`. `first`, `length`: the positions of its first and last entry. `branch`:
    the branch that it writes to. `past`: the branches that it reads before its own, each with its last
    position.
    """

    label: bytes
    first: int
    length: int
    branch: bytes
    past: tuple[tuple[bytes, int], ...] = ()

    @property
    def branches(self) -> tuple[tuple[bytes, int], ...]:
        """All branches that it reads, each with its last position."""
        return (*self.past, (self.branch, OPEN))

    @property
    def family(self) -> bytes:
        """The name of the log's family of forks, which is its first branch."""
        return self.past[0][0] if self.past else self.branch

    @property
    def inherited_length(self) -> int:
        """The last position that it reads from the branches of other logs; 0: it is no fork."""
        return self.past[-1][1] if self.past else 0

    def key(self, *elements: Element) -> bytes:
        """Return a key that belongs to the family."""
        return pack(("log", self.family, *elements))

    def reads(self) -> tuple[bytes, bytes]:
        """Return the key and value of the row that shows the family which entries this log reads.

        It covers all future entries of its own branch, too.
        """
        return self.key("reads", self.branch), encode_row(msgspec.structs.replace(self, length=OPEN))

    def spans(self, first: int = 1, last: int = OPEN) -> Iterator[Span]:
        """Yield the spans that hold the entries from one position to another, in order."""
        begin = max(first, self.first)
        last = min(last, self.length)
        for branch, end in self.branches:
            if begin <= min(end, last):
                yield Span(branch, begin, min(end, last))
            begin = max(begin, end + 1)

    def interval(self, span: Span) -> tuple[bytes, bytes]:
        """Return [start, end) for the keys of a span's entries."""
        return self.key("entry", span.branch, span.first), self.key("entry", span.branch, span.last + 1)

    def past_until(self, position: int) -> tuple[tuple[bytes, int], ...]:
        """Return `past` for a fork that reads up to a position."""
        begins = (0, *(end for _, end in self.past))
        return tuple(
            (branch, min(end, position))
            for begin, (branch, end) in zip(begins, self.branches, strict=True)
            if begin < position
        )


def unread(span: Span, readers: Iterable[LogHead]) -> Iterator[Span]:
    """Yield the parts of a span that none of these logs includes."""
    read = sorted(each for reader in readers for each in reader.spans() if each.branch == span.branch)
    begin = span.first
    for _, first, last in read:
        if begin < first and begin <= span.last:
            yield Span(span.branch, begin, min(first - 1, span.last))
        begin = max(begin, last + 1)
    if begin <= span.last:
        yield Span(span.branch, begin, span.last)


def overlap(one: LogHead, other: LogHead) -> bool:
    """Return whether two logs share an entry."""
    return any(list(unread(span, [other])) != [span] for span in one.spans())
