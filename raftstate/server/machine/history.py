"""Reads the past: a key, a range, or the changes themselves, at a revision. Every row read is verified.

To find a key at revision R, take its index row if that is not newer than R. Otherwise walk back along the
chain of its changes, starting at the first milestone after R (or at the index row if there is none), to the
first change at R or before. Every 16th version and every deletion has a milestone, so the walk takes at most
16 steps. A chain never leads past the creation of its key, because the deletion before it has a milestone of
its own. If a key has no index row and no milestone after R, it did not exist at R.

Compaction at C only deletes rows that no read at C or later needs (see raftstate.server.machine.compaction).
So if such a read can't find a row, the row was lost, and the read raises `DataLossError`.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftstate.errors import DataLossError
from raftstate.server.machine.limits import KEY_BYTES_MAX
from raftstate.server.machine.rows.layout import (
    MILESTONE_REVISION_BYTES,
    MILESTONE_VERSIONS,
    ChangeKind,
    IndexRow,
    KeyChange,
    VanishedError,
    change_key,
    milestone_key,
    milestones_after,
    milestones_start,
    name_key,
    read_change,
    read_change_key,
    read_head,
    read_index,
    read_live_change,
    read_milestone,
    read_milestone_key,
)
from raftstate.server.machine.rows.tables import ReadTables, Table
from raftstate.server.machine.types import Code, Fault, KeyValue

# Looking up a member of an enum costs as much as unpacking a row.
_CHANGES, _INDEX, _MILESTONES = Table.CHANGES, Table.INDEX, Table.MILESTONES
_PUT = ChangeKind.PUT

FIRST_REVISION = 2
"""The first revision of a change. A store begins at revision 1, which has none."""

_ROWS_BEFORE_SEEK = 8
"""Milestones to skip one by one before seeking, because a seek costs about as much."""

FoundRow = tuple[bytes, IndexRow, KeyChange | None]
"""A key, its index row at some revision, and its change if that had to be read."""


def check_revision(revision: int, compacted_revision: int, current_revision: int) -> Fault | None:
    """Return the OUT_OF_RANGE fault for a read at `revision`, or None if it can be read.

    Args:
        revision: the requested revision; 0: the latest, which can always be read.
        compacted_revision: the last compaction's; 0: none.
        current_revision: the latest one.
    """
    if not revision or compacted_revision <= revision <= current_revision:
        return None
    why = "is compacted" if revision < compacted_revision else "lies in the future"
    return Fault(
        Code.OUT_OF_RANGE,
        f"revision {revision} {why}; valid are {compacted_revision or 1} to {current_revision}; leave it out "
        "for the latest",
        "revision",
    )


def find_at(tables: ReadTables, key: bytes, revision: int) -> tuple[int, KeyChange] | None:
    """Return (revision, change) of the put that set `key` to its value at `revision`; None: the key did not
    exist.

    Args:
        tables: all changes up to `revision` must be in them.
        key: a valid one.
        revision: one that `check_revision` lets pass, not 0.

    Raises `DataLossError` when a row is damaged or missing.
    """
    row = tables.get(_INDEX, key)
    live = None
    if row is not None:
        live = read_index(key, row)
        if live[0] <= revision:
            return live[0], read_live_change(tables, key, live)
    begin = _first_milestone(tables, key, revision) or (None if live is None else live[:2])
    found = None if begin is None else _walk_back(tables, key, begin, revision)
    return None if found is None else (found[0], found[2])


def index_rows(tables: ReadTables, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    """Yield the unverified index rows for start <= key < end. `start` may be longer than a key can be."""
    if len(start) > KEY_BYTES_MAX:
        # No key is that long, and LMDB can't seek to anything longer than its limit.
        start = start[:KEY_BYTES_MAX] + b"\x00"
    return tables.scan(_INDEX, start, end)


def rows_at(
    tables: ReadTables, start: bytes, end: bytes | None, revision: int, compacted_revision: int = 0
) -> Iterator[FoundRow]:
    """Yield the index as it was at `revision` (0: the latest) for start <= key < end (None: no end).

    In key order. Values are read only for keys that have changed since. `start` may be longer than a key can
    be. With `compacted_revision`, one milestone is read of each key that has any after it. Older milestones
    that are not swept yet don't affect which other rows are read, so counting those gives the same number on
    all nodes. Raises `DataLossError` if a row is damaged or missing.
    """
    rows = index_rows(tables, start, end)
    if not revision:
        for key, row in rows:
            yield key, read_index(key, row), None
        return
    later = _first_milestones(tables, start, end, revision, compacted_revision)
    ahead = next(later, None)
    for key, row in rows:
        while ahead is not None and ahead[0] < key:
            yield from _as_of(tables, ahead, revision)
            ahead = next(later, None)
        live = read_index(key, row)
        begin = (key, live[0], live[1])
        if ahead is not None and ahead[0] == key:
            begin, ahead = ahead, next(later, None)
        if live[0] > revision:
            yield from _as_of(tables, begin, revision)
        elif begin[1] > live[0]:
            raise DataLossError(
                f"the index says that {name_key(key)} is at revision {live[0]}, but it has a milestone at "
                f"revision {begin[1]}"
            )
        else:
            yield key, live, None
    while ahead is not None:
        yield from _as_of(tables, ahead, revision)
        ahead = next(later, None)


def change_rows(
    tables: ReadTables, revision: int, sub: int, end_revision: int | None = None
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows of CHANGES from (revision, sub) to before `end_revision` (None: all there are).

    The rows are not verified yet, but none is missing: revisions are consecutive, and so are the changes of
    each, from 0. Otherwise raises `DataLossError`.
    """
    expected = max((revision, sub), (FIRST_REVISION, 0))
    end = None if end_revision is None else change_key(end_revision, 0)
    for row_key, row in tables.scan(_CHANGES, change_key(*expected), end):
        expected = check_next(expected, read_change_key(row_key))
        yield row_key, row
    if end_revision is not None and expected < (end_revision, 0):
        check_next(expected, (end_revision, 0))


def check_next(expected: tuple[int, int], at: tuple[int, int]) -> tuple[int, int]:
    """Check that no change is missing between two changes that were read one after the other.

    Args:
        expected: what this returned for the first one.
        at: (revision, sub) of the second one, or of the first that would come after a range.

    Returns the earliest (revision, sub) that the next change can have.

    Raises `VanishedError` if there must have been another one in between.
    """
    # The number of changes in a revision is not stored. After each change, the next revision may begin.
    if at == expected or (at == (expected[0] + 1, 0) and expected[1]):
        return at[0], at[1] + 1
    raise VanishedError(
        f"no change was found from {expected[0]}.{expected[1]} to before {at[0]}.{at[1]}, where there must "
        "be one"
    )


def previous_pair(
    tables: ReadTables, revision: int, change: KeyChange, compacted_revision: int
) -> KeyValue | None:
    """Return the pair that `change`, made at `revision`, has replaced or deleted.

    Args:
        tables: where to look.
        revision: that of `change`.
        change: the change that replaced or deleted the pair.
        compacted_revision: the compacted revision of `tables`.

    Returns:
        None if there was no pair, or if it is erased or compacted. It is compacted for changes at
        `compacted_revision` or earlier.

    Raises `DataLossError` when it is damaged or missing.
    """
    if revision <= compacted_revision or change.version == 1:
        return None
    found = _walk_back(tables, change.key, (change.previous_revision, change.previous_sub), revision - 1)
    return None if found is None else key_value(found[2], found[0])


def key_value(change: KeyChange, revision: int) -> KeyValue:
    """Return the pair that a put at `revision` made."""
    return KeyValue(change.key, change.value, change.create_revision, revision, change.version, change.lease)


# -- from a later change back


def _as_of(tables: ReadTables, begin: tuple[bytes, int, int], revision: int) -> Iterator[FoundRow]:
    """Yield the row of a key as of `revision`, if any; `begin`: (key, revision, sub) of a later change."""
    key, *at = begin
    found = _walk_back(tables, key, (at[0], at[1]), revision)
    if found is not None:
        own, sub, change = found
        yield (
            key,
            (own, sub, change.create_revision, change.version, change.lease, change.checksum),
            change,
        )


def _walk_back(
    tables: ReadTables, key: bytes, begin: tuple[int, int], revision: int
) -> tuple[int, int, KeyChange] | None:
    """Follow the changes of `key` back from `begin` to the first one at `revision` or before.

    Returns (revision, sub, change) of it, or None when the key was not there or that value is erased.
    """
    at = begin
    for _ in range(MILESTONE_VERSIONS + 1):
        row_key = change_key(*at)
        row = chained_row(tables, key, at, row_key)
        if at[0] <= revision:
            change = read_change(row_key, row)
            check_key(at, key, change.key)
            return (*at, change) if change.kind is _PUT else None
        (_, _, _, _, version, _, previous_revision, previous_sub), found = read_head(row_key, row)
        check_key(at, key, found)
        if version == 1:
            return None
        at = (previous_revision, previous_sub)
    raise DataLossError(
        f"{name_key(key)} has more than {MILESTONE_VERSIONS} changes from {begin[0]}.{begin[1]} back to "
        f"revision {revision}, and no milestone"
    )


def chained_row(tables: ReadTables, key: bytes, at: tuple[int, int], row_key: bytes) -> bytes:
    """Return the row of the change `at`, to which the chain of `key` leads. Raises `DataLossError`."""
    row = tables.get(_CHANGES, row_key)
    if row is None:
        raise DataLossError(f"change {at[0]}.{at[1]} of {name_key(key)} is missing, and it is not compacted")
    return row


def check_key(at: tuple[int, int], key: bytes, found: bytes) -> None:
    """Raise `DataLossError` unless the key `found` in the change `at` is `key`."""
    if found != key:
        raise DataLossError(
            f"change {at[0]}.{at[1]} should be of {name_key(key)}, and is of {name_key(found)}"
        )


def _first_milestone(tables: ReadTables, key: bytes, revision: int) -> tuple[int, int] | None:
    """Return (revision, sub) of the first milestone of `key` after `revision`."""
    start = milestone_key(key, revision + 1)
    for row_key, row in tables.scan(_MILESTONES, start, milestones_after(start, None)):
        return read_milestone(row_key, row)[:2]
    return None


def _first_milestones(
    tables: ReadTables, start: bytes, end: bytes | None, revision: int, compacted_revision: int
) -> Iterator[tuple[bytes, int, int]]:
    """Yield (key, revision, sub) of the first milestone after `revision` of each key that has one, in order.

    Other milestones are skipped unverified, because they don't matter. Those of one key take at most three
    seeks: to the first after `compacted_revision`, to the first after `revision`, and beyond the last.
    """
    compacted = compacted_revision.to_bytes(MILESTONE_REVISION_BYTES, "big")
    after = revision.to_bytes(MILESTONE_REVISION_BYTES, "big")
    seek: bytes | None = milestones_start(start)
    end_key = None if end is None else milestone_key(end, 0)
    found = mark = b""  # the key whose milestone was yielded last, and the key at the last mark
    while seek is not None:
        rows = tables.scan(_MILESTONES, seek, end_key)
        seek, passed = None, 0
        for row_key, row in rows:
            if row_key[-MILESTONE_REVISION_BYTES:] > after:
                own = row_key[:-MILESTONE_REVISION_BYTES]
                if own != found:
                    found = own
                    yield (read_milestone_key(row_key), *read_milestone(row_key, row)[:2])
            passed += 1
            if passed == _ROWS_BEFORE_SEEK:
                passed = 0
                own = row_key[:-MILESTONE_REVISION_BYTES]
                if own == mark:
                    if own == found:
                        seek = milestones_after(row_key, None)
                    elif row_key[-MILESTONE_REVISION_BYTES:] > compacted:
                        seek = milestones_after(row_key, revision)
                    else:
                        seek = milestones_after(row_key, compacted_revision)
                    break
                mark = own
