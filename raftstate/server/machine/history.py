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
from itertools import islice

from raftstate.errors import DataLossError
from raftstate.server.machine.limits import KEY_BYTES_MAX
from raftstate.server.machine.rows.layout import (
    MILESTONE_REVISION_BYTES,
    MILESTONE_VERSIONS,
    REVISION,
    SUB,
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
from raftstate.server.machine.rows.tables import ReadTables, Table, TwoWayTables
from raftstate.server.machine.types import Code, Fault, KeyValue

# Looking up a member of an enum costs as much as unpacking a row.
_CHANGES = Table.CHANGES
_INDEX = Table.INDEX
_MILESTONES = Table.MILESTONES
_PUT = ChangeKind.PUT

FIRST_REVISION = 2
"""The first revision of a change. A store begins at revision 1, which has none."""

_NO_MILESTONE = (None, None)

_ROWS_BEFORE_SEEK = 8
"""Milestones to skip one by one before seeking, because a seek costs about as much."""
_WINDOW_ROWS_MAX = 64
"""The largest window of `rows_back_at`. Its four seeks then cost little for each row."""

Position = tuple[int, int]
"""(revision, sub) of a change."""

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
        if live[REVISION] <= revision:
            return live[REVISION], read_live_change(tables, key, live)
    begin = _first_milestone(tables, key, revision)
    if begin is None and live is not None:
        begin = live[REVISION], live[SUB]
    found = None if begin is None else _walk_back(tables, key, begin, revision)
    if found is None:
        return None
    change_revision, _, change = found
    return change_revision, change


def short_bound(bound: bytes) -> bytes:
    """Return a bound with the same keys before it, but at most one byte longer than a key can be."""
    return bound if len(bound) <= KEY_BYTES_MAX else bound[:KEY_BYTES_MAX] + b"\x00"


def index_rows(tables: ReadTables, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    """Yield the unverified index rows for start <= key < end. `start` may be longer than a key can be."""
    return tables.scan(_INDEX, short_bound(start), end)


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
    milestones = _first_milestones(tables, start, end, revision, compacted_revision)
    # Merge the index with the milestones, which also lead to the keys that were deleted since.
    milestone_of, milestone = next(milestones, _NO_MILESTONE)
    for key, row in rows:
        begin = None
        while begin is None and milestone_of is not None and milestone_of <= key:
            if milestone_of == key:
                begin = milestone
            elif milestone is not None:
                yield from _row_at(tables, milestone_of, milestone, revision)
            milestone_of, milestone = next(milestones, _NO_MILESTONE)
        live = read_index(key, row)
        if live[REVISION] > revision:
            yield from _row_at(tables, key, begin or (live[REVISION], live[SUB]), revision)
        elif begin is not None:
            raise DataLossError(
                f"the index says that {name_key(key)} is at revision {live[REVISION]}, but it has a "
                f"milestone at revision {begin[REVISION]}"
            )
        else:
            yield key, live, None
    while milestone_of is not None:
        if milestone is not None:
            yield from _row_at(tables, milestone_of, milestone, revision)
        milestone_of, milestone = next(milestones, _NO_MILESTONE)


def rows_back_at(tables: TwoWayTables, start: bytes, end: bytes | None, revision: int) -> Iterator[FoundRow]:
    """Yield the rows of `rows_at` in descending order, without their changes.

    The past is read in windows, from the last to the first, so that only `rows_at` has to know how to find
    it. They begin small, because the caller may want just one key.
    """
    start = short_bound(start)
    end = end and short_bound(end)
    if not revision:
        for key, row in tables.scan_back(_INDEX, start, end):
            yield key, read_index(key, row), None
        return
    rows = 2
    while end is None or start < end:
        first = _window_start(tables, start, end, rows)
        if end is not None and first >= end:
            raise DataLossError(f"rows are out of order: {name_key(first)} lies before {name_key(end)}")
        # The values of a whole window could take too much memory.
        yield from reversed([(key, live, None) for key, live, _ in rows_at(tables, first, end, revision)])
        end = first
        rows = min(2 * rows, _WINDOW_ROWS_MAX)


def _window_start(tables: TwoWayTables, start: bytes, end: bytes | None, rows: int) -> bytes:
    """Go back from `end` by this many index rows or milestones, or to `start`. Return the nearest key."""
    for key, row in islice(tables.scan_back(_INDEX, start, end), rows - 1, rows):
        read_index(key, row)  # verifies the key
        start = key
    milestones = tables.scan_back(_MILESTONES, milestones_start(start), end and milestones_start(end))
    for row_key, row in islice(milestones, rows - 1, rows):
        read_milestone(row_key, row)
        start = read_milestone_key(row_key)
    return start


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


def check_next(expected: Position, at: Position) -> Position:
    """Check that no change is missing between two changes that were read one after the other.

    Args:
        expected: what this returned for the first one.
        at: (revision, sub) of the second one, or of the first that would come after a range.

    Returns the earliest (revision, sub) that the next change can have.

    Raises `VanishedError` if there must have been another one in between.
    """
    # The number of changes in a revision is not stored. After each change, the next revision may begin.
    revision, sub = at
    expected_revision, expected_sub = expected
    if at == expected or (expected_sub and at == (expected_revision + 1, 0)):
        return revision, sub + 1
    raise VanishedError(
        f"no change was found from {name_position(expected)} to before {name_position(at)}, where there must "
        "be one"
    )


def name_position(at: Position) -> str:
    """Return a change's position for messages, such as "17.0"."""
    revision, sub = at
    return f"{revision}.{sub}"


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
    if found is None:
        return None
    previous_revision, _, previous = found
    return key_value(previous, previous_revision)


def key_value(change: KeyChange, revision: int) -> KeyValue:
    """Return the pair that a put at `revision` made."""
    return KeyValue(change.key, change.value, change.create_revision, revision, change.version, change.lease)


# -- from a later change back


def _row_at(tables: ReadTables, key: bytes, begin: Position, revision: int) -> Iterator[FoundRow]:
    """Yield the row of a key as of `revision`, if any. `begin`: a later change of the key."""
    found = _walk_back(tables, key, begin, revision)
    if found is not None:
        change_revision, sub, change = found
        live = (change_revision, sub, change.create_revision, change.version, change.lease, change.checksum)
        yield key, live, change


def _walk_back(
    tables: ReadTables, key: bytes, begin: Position, revision: int
) -> tuple[int, int, KeyChange] | None:
    """Follow the changes of `key` back from `begin` to the first one at `revision` or before.

    Returns (revision, sub, change) of it, or None when the key was not there or that value is erased.
    """
    at = begin
    for _ in range(MILESTONE_VERSIONS + 1):
        row_key = change_key(*at)
        row = chained_row(tables, key, at, row_key)
        if at[REVISION] <= revision:
            change = read_change(row_key, row)
            check_key(at, key, change.key)
            return (*at, change) if change.kind is _PUT else None
        (_, _, _, _, version, _, previous_revision, previous_sub), found = read_head(row_key, row)
        check_key(at, key, found)
        if version == 1:
            return None
        at = (previous_revision, previous_sub)
    raise DataLossError(
        f"{name_key(key)} has more than {MILESTONE_VERSIONS} changes from {name_position(begin)} back to "
        f"revision {revision}, and no milestone"
    )


def chained_row(tables: ReadTables, key: bytes, at: Position, row_key: bytes) -> bytes:
    """Return the row of the change `at`, to which the chain of `key` leads. Raises `DataLossError`."""
    row = tables.get(_CHANGES, row_key)
    if row is None:
        raise DataLossError(
            f"change {name_position(at)} of {name_key(key)} is missing, and it is not compacted"
        )
    return row


def check_key(at: Position, key: bytes, found: bytes) -> None:
    """Raise `DataLossError` unless the key `found` in the change `at` is `key`."""
    if found != key:
        raise DataLossError(
            f"change {name_position(at)} should be of {name_key(key)}, and is of {name_key(found)}"
        )


def _first_milestone(tables: ReadTables, key: bytes, revision: int) -> Position | None:
    """Return (revision, sub) of the first milestone of `key` after `revision`."""
    start = milestone_key(key, revision + 1)
    for row_key, row in tables.scan(_MILESTONES, start, milestones_after(start, None)):
        milestone_revision, sub, _, _ = read_milestone(row_key, row)
        return milestone_revision, sub
    return None


def _first_milestones(
    tables: ReadTables, start: bytes, end: bytes | None, revision: int, compacted_revision: int
) -> Iterator[tuple[bytes, Position | None]]:
    """Yield each key that has a milestone after `revision`, in order, with the position of the first one.

    Every few rows, it also yields the key that it has reached, with None. So the caller can stop there.
    Otherwise each page of a scan would search all milestones up to the end of the range.

    Other milestones are skipped unverified, because they don't matter. Those of one key take at most three
    seeks: to the first after `compacted_revision`, to the first after `revision`, and beyond the last.
    """
    compacted = compacted_revision.to_bytes(MILESTONE_REVISION_BYTES, "big")
    after = revision.to_bytes(MILESTONE_REVISION_BYTES, "big")
    seek: bytes | None = milestones_start(start)
    end_key = None if end is None else milestone_key(end, 0)
    # The row key without its revision: of the milestone yielded last, and of the last one that was sampled.
    # Every 8th row is sampled. Two samples in a row of the same key mean that a seek is worth it.
    yielded = b""
    sampled = b""
    while seek is not None:
        rows = tables.scan(_MILESTONES, seek, end_key)
        seek = None
        passed = 0
        for row_key, row in rows:
            if row_key[-MILESTONE_REVISION_BYTES:] > after:
                key_part = row_key[:-MILESTONE_REVISION_BYTES]
                if key_part != yielded:
                    yielded = key_part
                    key = read_milestone_key(row_key)
                    milestone_revision, sub, _, _ = read_milestone(row_key, row)
                    yield key, (milestone_revision, sub)
            passed += 1
            if passed == _ROWS_BEFORE_SEEK:
                passed = 0
                key_part = row_key[:-MILESTONE_REVISION_BYTES]
                if key_part == sampled:
                    if key_part == yielded:
                        seek = milestones_after(row_key, None)
                    elif row_key[-MILESTONE_REVISION_BYTES:] > compacted:
                        seek = milestones_after(row_key, revision)
                    else:
                        seek = milestones_after(row_key, compacted_revision)
                    break
                sampled = key_part
                if key_part != yielded:
                    read_milestone(row_key, row)  # a damaged key could make the caller miss milestones
                    yield read_milestone_key(row_key), None
