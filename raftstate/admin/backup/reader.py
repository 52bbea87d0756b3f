"""Reads backups: finds the chain for a revision or a time, returns its content, and checks it for damage.

`layout` has the format of chains and their segments.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from operator import attrgetter

import msgspec

from raftstate.admin.backup.catalog import LOCATION_LOST, Catalog, MissingSegmentError
from raftstate.admin.backup.key_file import KeyFile, check_key_file, read_key_file
from raftstate.admin.backup.layout import BackupRecord, Chain, Moment, SavedUsers, Segment, SegmentNote
from raftstate.admin.backup.lease_ends import LeaseEnds
from raftstate.admin.backup.users import newest_users
from raftstate.errors import DataLossError, OutOfRangeError
from raftstate.protocol.wrapped_keys import PREFIX


@dataclass(frozen=True, slots=True)
class Selection:
    """A chain, and the revision up to which a restore reads it.

    `time_ms`: a time at which that revision existed. None: the user asked for a revision, not a time.
    `keys`: the location's key file, which has the current encryption keys. It is emptied if all of them were
    created after the revision. None: there is no key file.
    `users`: the location's newest users and roles. None: it keeps none.
    """

    chain: Chain
    revision: int
    time_ms: int | None = None
    keys: KeyFile | None = None
    users: SavedUsers | None = None

    @property
    def segments(self) -> tuple[SegmentNote, ...]:
        """The segments that the restore needs, in their order."""
        return tuple(segment for segment in self.chain.segments if segment.first <= self.revision)


def select(
    catalog: Catalog, revision: int | None = None, time_ms: int | None = None, *, with_keys: bool = True
) -> Selection:
    """Find the chain from which to restore a revision, or the last revision before a time.

    Without both, select the end of the newest chain. `with_keys`: read the key file, too.

    Raises:
        OutOfRangeError: no chain has it. The message says what can be restored.
        FailedPreconditionError: there is no backup, or a newer raftstate wrote it.
        DataLossError: a file that is needed to decide is damaged, or both copies of the key file are.
    """
    chains = _finished_chains(catalog)
    if time_ms is not None:
        found = _select_time(catalog, chains, time_ms)
    elif revision is None:
        found = Selection(chains[-1], chains[-1].last)
    else:
        found = _select_revision(catalog, chains, revision)
    # After the chains, so that a backup that runs meanwhile can only make the keys newer than the data.
    keys = read_key_file(catalog.files, found.chain) if with_keys else None
    if keys is not None and all(record.create_revision > found.revision for record in keys.records):
        # The store was plain then. With keys, it would refuse its own values.
        keys = msgspec.structs.replace(keys, records=[])
    return replace(found, keys=keys, users=newest_users(chains))


def _finished_chains(catalog: Catalog) -> list[Chain]:
    catalog.cluster_id()
    chains = catalog.chains()
    if not chains:
        raise _nothing_finished(catalog)
    return chains


def _nothing_finished(catalog: Catalog) -> OutOfRangeError:
    return OutOfRangeError(f"no backup in {catalog.files.name} is finished yet")


def _select_revision(
    catalog: Catalog, chains: Sequence[Chain], revision: int, time_ms: int | None = None
) -> Selection:
    """Find the newest chain that has a revision and is not damaged.

    The oldest one is returned unchecked: there is no alternative to it, and the restore checks it anyway.
    """
    candidates = [
        Selection(chain, revision, time_ms)
        for chain in reversed(chains)
        if chain.base_revision <= revision <= chain.last
    ]
    if not candidates:
        held = ", ".join(f"{chain.base_revision:,} to {chain.last:,}" for chain in chains)
        raise OutOfRangeError(f"revision {revision:,} is not in {catalog.files.name}, which has {held}")
    for selection in candidates[:-1]:
        with suppress(DataLossError):
            for _ in read_segments(catalog, selection):
                pass
            return selection
    return candidates[-1]


def _select_time(catalog: Catalog, chains: Sequence[Chain], time_ms: int) -> Selection:
    """Find the last revision that is known to have existed at a time."""
    found: list[Moment] = []
    for chain in reversed(chains):
        try:
            found += [each for each in _moments_near(catalog, chain, time_ms) if each.time_ms <= time_ms]
        except DataLossError:
            # If a newer chain has a revision from before the time, it also has all later ones, so that this
            # chain is not needed.
            if not found:
                raise
    if not found:
        raise OutOfRangeError(
            f"the oldest backup in {catalog.files.name} is of"
            f" {time_text(min(chain.base_time_ms for chain in chains))}; give a later time than"
            f" {time_text(time_ms)}"
        )
    moment = max(found, key=attrgetter("time_ms", "revision"))
    # If the moment ends a chain, a later chain that was skipped may come closer to the time.
    ended = [chain.folder for chain in chains if chain.last == moment.revision]
    for folder, why in catalog.skipped.items():
        if ended and folder > max(ended):
            raise DataLossError(why)
    later = [chain for chain in chains if chain.last > moment.revision]
    if later and time_ms > moment.time_ms:
        following = min(later, key=attrgetter("base_revision"))
        if following.base_revision > moment.revision + 1:
            raise OutOfRangeError(
                f"{catalog.files.name} lacks the changes around {time_text(time_ms)}. Before that, it has"
                f" revision {moment.revision:,} of {time_text(moment.time_ms)}, and after it revision"
                f" {following.base_revision:,} of {time_text(following.base_time_ms)}; give one of them with"
                " --revision"
            )
    return _select_revision(catalog, chains, moment.revision, moment.time_ms)


def _moments_near(catalog: Catalog, chain: Chain, time_ms: int) -> Iterator[Moment]:
    """Yield the times of a chain's revisions, as exactly as needed to find the last one before a time.

    That is the last revision of each segment, and all known revisions of the segments whose time range may
    contain the given time. Only those segments are read.
    """
    before = Moment(chain.base_revision, chain.base_time_ms)
    yield before
    for segment in chain.changes:
        end = Moment(segment.last, segment.time_ms)
        # Skip a segment that lies completely before or after the time. If a segment seems to end before it
        # begins, a clock was wrong, and the segment is read.
        if not (before.time_ms <= end.time_ms <= time_ms or time_ms < before.time_ms <= end.time_ms):
            for _, content in _read_changes(catalog, chain, segment.first - 1, segment.last):
                # After a wrong clock was corrected, the times may include revisions from before the base.
                yield from (
                    each for each in content.times if chain.base_revision <= each.revision <= segment.last
                )
        yield end
        before = end


def time_text(time_ms: int) -> str:
    """Return a time for people, in UTC."""
    return datetime.fromtimestamp(time_ms / 1_000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def read_segments(
    catalog: Catalog,
    selection: Selection,
    read: Callable[[int], None] = lambda size: None,
    leases: LeaseEnds | None = None,
) -> Iterator[Segment]:
    """Yield the segments of a selection, up to its revision. Each segment is checked first.

    Args:
        catalog: the catalog of the location.
        selection: the chain and the revision.
        read: called with the size of each segment's file in bytes.
        leases: gets each segment.

    Raises `DataLossError` if a segment is missing or damaged, or doesn't follow the previous segment.
    """
    for note, segment in _read_checked(catalog, selection):
        read(note.bytes)
        records = segment.records
        if note.last > selection.revision:
            records = [record for record in records if record.mod_revision <= selection.revision]
        if selection.keys is not None and not selection.chain.keys_revision:
            # A chain without a key file may have keys among its rows. They may be forgotten by now.
            records = [record for record in records if not record.key.startswith(PREFIX)]
        segment = msgspec.structs.replace(segment, records=records)
        if leases is not None:
            leases.add(note, segment)
        yield segment


def read_changes_after(
    catalog: Catalog, chain: Chain, revision: int
) -> Iterator[tuple[int, list[BackupRecord]]]:
    """Yield a chain's changes after a revision, segment by segment, each with its last revision.

    Raises as `read_segments`.
    """
    start = next((note.first - 1 for note in chain.changes if note.last > revision), chain.last)
    for note, segment in _read_changes(catalog, chain, start, chain.last):
        yield note.last, [record for record in segment.records if record.mod_revision > revision]


def _read_checked(catalog: Catalog, selection: Selection) -> Iterator[tuple[SegmentNote, Segment]]:
    chain = selection.chain
    previous = b""
    for note in chain.base:
        segment = catalog.read(chain, note)
        previous = _check_base(chain, note, segment.records, previous)
        yield note, segment
    yield from _read_changes(catalog, chain, chain.base_revision, selection.revision)


def _read_changes(
    catalog: Catalog, chain: Chain, done: int, last: int
) -> Iterator[tuple[SegmentNote, Segment]]:
    """Yield the segments with the changes after revision `done`, until one has revision `last`.

    A running backup may merge segments meanwhile, because a reader without the right to write can't stop it.
    Then this goes on with the merged segment from the chain's new list, and skips the changes that it has
    already yielded.
    """
    notes = deque(note for note in chain.changes if note.last > done)
    is_merged = False
    while done < last:
        note = notes.popleft()
        try:
            segment = catalog.read(chain, note)
        except MissingSegmentError:
            current = catalog.current(chain)
            if current is None or current.last < last or note in current.changes:
                raise
            notes = deque(each for each in current.changes if each.last > done)
            is_merged = True
            continue
        _check_changes(chain, note, segment.records, min(done, note.first - 1) if is_merged else done)
        if note.first <= done:
            records = [each for each in segment.records if each.mod_revision > done]
            segment = msgspec.structs.replace(segment, records=records)
        yield note, segment
        done = note.last
        is_merged = False


def _check_base(chain: Chain, note: SegmentNote, records: Sequence[BackupRecord], previous: bytes) -> bytes:
    """Check that a segment's pairs are sorted by key and follow the previous key. Return the last key."""
    for record in records:
        if record.key <= previous or not 0 < record.mod_revision <= chain.base_revision:
            raise DataLossError(f"{chain.path(note)} does not follow the segment before it")
        previous = record.key
    return previous


def _check_changes(chain: Chain, note: SegmentNote, records: Sequence[BackupRecord], done: int) -> None:
    """Check that a segment's changes are in order, and begin after `done`, the last revision before it."""
    at = note.first
    if note.first != done + 1:
        raise DataLossError(f"the changes of revisions {done + 1:,} to {note.first - 1:,} are missing")
    for record in records:
        if not at <= record.mod_revision <= note.last:
            raise DataLossError(f"{chain.path(note)} has changes in the wrong order")
        at = record.mod_revision


def verify(
    catalog: Catalog,
    *,
    warn: Callable[[str], None] = lambda what: None,
    damaged: Callable[[Chain], None] = lambda chain: None,
) -> tuple[list[Chain], list[str]]:
    """Read and check all backups. Return the chains whose lists are readable, and a message for each problem.

    Args:
        catalog: the catalog of the location.
        warn: called for each folder that may have lost its list, or may be an unfinished copy.
        damaged: called with each returned chain that has a problem.

    Raises:
        FailedPreconditionError: there is no backup.
        OutOfRangeError: there is only an unfinished backup.
        StorageError: the location failed.
    """
    problems: list[str] = []
    catalog = Catalog(catalog.files, problems.append)
    try:
        catalog.location()  # if there is no backup, raise before `reading` writes to the location
    except DataLossError as error:
        outlook = "The next backup writes it again" if catalog.recovered_location() else LOCATION_LOST
        problems.append(f"{error.message}. {outlook}")
    with catalog.reading():
        chains = catalog.chains()
        for doubt in catalog.doubts:
            warn(doubt)
        if not chains and not problems:
            raise _nothing_finished(catalog)
        for chain in tuple(chains):
            problem = _find_problem(catalog, chain)
            if problem and catalog.current(chain) is None:  # removed meanwhile, as by --keep
                chains.remove(chain)
            elif problem:
                problems.append(problem)
                damaged(chain)
        if not chains and not problems:
            return verify(catalog, warn=warn, damaged=damaged)  # newer chains have replaced all of them
        problems += check_key_file(catalog.files, chains)
    return chains, problems


def _find_problem(catalog: Catalog, chain: Chain) -> str:
    """Read a whole chain. Return what is wrong, and what can still be restored. Empty: all is well."""
    last_good = 0
    try:
        for count, (note, _) in enumerate(_read_checked(catalog, Selection(chain, chain.last)), 1):
            last_good = note.last if count >= len(chain.base) else 0
    except DataLossError as error:
        restorable = f"{chain.base_revision:,} to {last_good:,}" if last_good else "none"
        return (
            f"{error.message}. Of revisions {chain.base_revision:,} to {chain.last:,} these can be restored:"
            f" {restorable}"
        )
    return ""
