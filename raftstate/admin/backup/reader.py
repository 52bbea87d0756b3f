"""Reads backups: finds the chain for a revision or a time, returns its content, and checks it for damage.

A *place* is the folder or bucket with the backups. A *chain* is a full copy of the store, its *base*, plus
the changes after it, stored in files called *parts*. `layout` has the format.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from operator import attrgetter

import msgspec

from raftstate.admin.backup.catalog import PLACE_LOST, Catalog
from raftstate.admin.backup.key_file import KeyFile, check_key_file, read_key_file
from raftstate.admin.backup.layout import BackupRecord, Chain, Moment, Part, PartNote
from raftstate.errors import DataLossError, OutOfRangeError
from raftstate.protocol.wrapped_keys import PREFIX


@dataclass(frozen=True, slots=True)
class Selection:
    """A chain, and the revision up to which a restore reads it.

    `time_ms`: a time at which that revision existed. None: the user asked for a revision, not a time.
    `keys`: the place's key file, which has the current encryption keys. It is emptied if all of them were
    created after the revision. None: there is no key file.
    """

    chain: Chain
    revision: int
    time_ms: int | None = None
    keys: KeyFile | None = None

    @property
    def parts(self) -> tuple[PartNote, ...]:
        """The parts that the restore needs, in their order."""
        return tuple(part for part in self.chain.parts if part.first <= self.revision)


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
    return replace(found, keys=keys)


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
            for _ in read_parts(catalog, selection):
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
    return _select_revision(catalog, chains, moment.revision, moment.time_ms)


def _moments_near(catalog: Catalog, chain: Chain, time_ms: int) -> Iterator[Moment]:
    """Yield the times of a chain's revisions, as exactly as needed to find the last one before a time.

    That is the last revision of each part, and all known revisions of the parts whose time range may contain
    the given time. Only those parts are read.
    """
    before = Moment(chain.base_revision, chain.base_time_ms)
    yield before
    for part in chain.changes:
        end = Moment(part.last, part.time_ms)
        # Skip a part that lies completely before or after the time. If a part seems to end before it begins,
        # a clock was wrong, and the part is read.
        if not (before.time_ms <= end.time_ms <= time_ms or time_ms < before.time_ms <= end.time_ms):
            times = catalog.read(chain, part).times
            # After a wrong clock was corrected, the times may include revisions from before the base.
            yield from (moment for moment in times if moment.revision >= chain.base_revision)
        yield end
        before = end


def time_text(time_ms: int) -> str:
    """Return a time for people, in UTC."""
    return datetime.fromtimestamp(time_ms / 1_000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def read_parts(
    catalog: Catalog, selection: Selection, read: Callable[[int], None] = lambda size: None
) -> Iterator[Part]:
    """Yield the parts of a selection, up to its revision. Each part is checked first.

    Args:
        catalog: the catalog of the place.
        selection: the chain and the revision.
        read: called with the size of each part's file in bytes.

    Raises `DataLossError` if a part is missing or damaged, or doesn't follow the previous part.
    """
    chain, previous = selection.chain, b""
    done = chain.base_revision
    for number, note in enumerate(selection.parts):
        part = catalog.read(chain, note)
        if number < len(chain.base):
            previous = _check_base(chain, note, part.records, previous)
        else:
            _check_changes(chain, note, part.records, done)
            done = note.last
        read(note.bytes)
        records = part.records
        if note.last > selection.revision:
            records = [record for record in records if record.mod_revision <= selection.revision]
        if selection.keys is not None and not chain.keys_revision:
            # An earlier release has copied keys like other rows. They may be forgotten by now.
            records = [record for record in records if not record.key.startswith(PREFIX)]
        yield Part(records, part.leases, part.times)


def _check_base(chain: Chain, note: PartNote, records: Sequence[BackupRecord], previous: bytes) -> bytes:
    """Check that the pairs of a part are sorted by key and follow the previous key. Return the last key."""
    for record in records:
        if record.key <= previous or not 0 < record.mod_revision <= chain.base_revision:
            raise DataLossError(f"{chain.path(note)} does not follow the part before it")
        previous = record.key
    return previous


def _check_changes(chain: Chain, note: PartNote, records: Sequence[BackupRecord], done: int) -> None:
    """Check that the changes of a part are in order, and begin after `done`, the last revision before it."""
    at = note.first
    if note.first != done + 1:
        raise DataLossError(f"the changes of revisions {done + 1:,} to {note.first - 1:,} are missing")
    for record in records:
        if not at <= record.mod_revision <= note.last:
            raise DataLossError(f"{chain.path(note)} has changes in the wrong order")
        at = record.mod_revision


def verify(catalog: Catalog) -> tuple[list[Chain], list[str]]:
    """Read and check all backups. Return the chains whose lists are readable, and a message for each problem.

    Raises:
        FailedPreconditionError: there is no backup.
        OutOfRangeError: there is only an unfinished backup.
        StorageError: the place failed.
    """
    problems: list[str] = []
    catalog = Catalog(catalog.files, problems.append)
    try:
        catalog.place()  # if there is no backup, raise before `reading` writes to the place
    except DataLossError as error:
        problems.append(f"{error.message}. {PLACE_LOST}")
    with catalog.reading():
        chains = catalog.chains()
        if not chains and not problems:
            raise _nothing_finished(catalog)
        for chain in chains:
            good_parts = 0
            try:
                for _ in read_parts(catalog, Selection(chain, chain.last)):
                    good_parts += 1
            except DataLossError as error:
                last_good = chain.parts[good_parts - 1].last if good_parts >= len(chain.base) else 0
                restorable = f"{chain.base_revision:,} to {last_good:,}" if last_good else "none"
                problems.append(
                    f"{error.message}. Of revisions {chain.base_revision:,} to {chain.last:,} these can be"
                    f" restored: {restorable}"
                )
        problems += check_key_file(catalog.files, chains)
    return chains, problems
