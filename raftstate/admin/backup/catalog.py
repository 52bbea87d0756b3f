"""Lists the backups in a location, reads and writes their files, and removes those that are not needed.

A chain's `chain` file lists its segments of a finished chain, and a `begun` file those of an unfinished copy;
see `layout`.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import FIRST_EXCEPTION, wait
from contextlib import AbstractContextManager, suppress
from contextvars import copy_context
from operator import attrgetter
from typing import TypeVar

from msgspec.structs import replace

from raftstate._util.threads import Workers
from raftstate.admin.backup.claims import only_claim
from raftstate.admin.backup.key_file import is_key_file, last_writer, newest_key_file
from raftstate.admin.backup.layout import (
    LOCATION_FILE,
    Chain,
    LocationNote,
    Segment,
    SegmentNote,
    is_chain_folder,
    is_segment,
    kind_of,
    last_revision_of,
    seal,
    unpack,
    unseal,
    writer_of,
)
from raftstate.admin.backup.locations import ArchivedError, Files, RefusedError
from raftstate.admin.backup.proof import location_id_of
from raftstate.admin.backup.reader_pins import has_readers, old_pins, pinned
from raftstate.admin.backup.retention import kept_points
from raftstate.errors import DataLossError, FailedPreconditionError, StorageError, WrongClusterError

T = TypeVar("T")
R = TypeVar("R")

LOCATION_LOST = "The backups there can be restored, but new backups need another location"
_workers = Workers("raftstate-files", 16)
"""Probe or remove many files at a time. In a bucket, doing that one by one for a large chain would take
minutes, in which no changes are stored.
"""


class MissingSegmentError(DataLossError):
    """A chain's list names a segment that doesn't exist. If the list is outdated, it may be merged."""


def _folder_of(path: str) -> str:
    return path.partition("/")[0]


def _written_order(path: str) -> tuple[str, str]:
    """Sort `chain` files by their writers' tokens, and those of one writer by their bases."""
    folder, _, name = path.partition("/")
    return name, folder


def _newest_files(paths: Iterable[str], kind: str) -> list[str]:
    """Return the valid `chain` or `begun` file of each folder in a listing, sorted by folder.

    The listing is sorted, so the last file of a folder has the highest token.
    """
    return list({_folder_of(path): path for path in paths if kind_of(path) == kind}.values())


def _is_leftover(path: str) -> bool:
    """Return whether a backup wrote this file. In a location without lists, such a file is a leftover."""
    return path.startswith(LOCATION_FILE) or is_segment(path) or is_key_file(path)


def _map(function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Call a function for many items at a time. After a failure, begin no more, and wait for the others."""
    # The context tells a throttled request that the backup was cancelled.
    calls = [_workers.submit(copy_context().run, function, item) for item in items]
    try:
        wait(calls, return_when=FIRST_EXCEPTION)
    finally:
        begun = [call for call in calls if not call.cancel()]
    wait(begun)
    return [call.result() for call in begun]


class Catalog:
    """The chains in a location.

    If a chain's `chain` file is damaged or archived, the chain is skipped, and its files stay. If the newest
    chain has lost that file, it is skipped, too, and the next backup removes its files.

    Args:
        files: the files of the location.
        warn: called once for each such chain. None: if it may be the newest chain, `DataLossError` is raised.

    Attributes:
        skipped: why the last call of `chains` skipped a chain, by the chain's folder.
        doubts: that call's warnings about folders without a list. Each is an unfinished copy, or has lost it.
        has_chain: whether that call found a chain, or one was saved since. None: there was no call yet.
    """

    def __init__(self, files: Files, warn: Callable[[str], None] | None = None) -> None:
        self.files = files
        self.skipped: dict[str, str] = {}
        self.doubts: list[str] = []
        self.has_chain: bool | None = None
        self._warn = warn
        self._warned: set[str] = set()

    # ---- the location

    def location(self) -> LocationNote:
        """Return the ids of the location and of its cluster.

        Raises:
            FailedPreconditionError: there are no backups, or a newer raftstate wrote them.
            DataLossError: `backup.json` is damaged, archived or missing.
        """
        file = self.files.read(LOCATION_FILE)
        if file is None:
            if any(map(kind_of, self.files.list())):
                raise DataLossError(f"{self.files.name}/{LOCATION_FILE} is missing")
            raise FailedPreconditionError(f"there is no backup in {self.files.name}")
        return unseal(f"{self.files.name}/{LOCATION_FILE}", file, LocationNote)

    def cluster_id(self) -> int:
        """Return the id of the cluster whose backups these are.

        If `backup.json` is damaged or missing, the id is taken from a chain. Without a chain, this raises as
        `location` does.
        """
        try:
            return self.location().cluster_id
        except DataLossError:
            chains = self.chains()
            if not chains:
                raise
            return chains[0].cluster_id

    def birth(self) -> int:
        """Return the founding id of the cluster whose backups these are; 0: none is recorded."""
        with suppress(DataLossError):
            birth = self.location().birth
            if birth:
                return birth
        recovered = self.recovered_location()  # the file is lost, or a bucket forbids replacing it
        return 0 if recovered is None else recovered.birth

    def claim(self, cluster_id: int, birth: int = 0) -> LocationNote:
        """Check that the location belongs to a cluster, and return its ids. An empty location is assigned to
        it.

        A location without a founding id accepts any. `renew` then records it.

        Raises:
            WrongClusterError: the location holds backups of another cluster.
            FailedPreconditionError: the location holds other files, or backups of a newer raftstate.
            DataLossError: `backup.json` is lost, and no chain has its ids. The lock on the location is named
                after the id in that file, so another backup may be writing there.
        """
        if self._is_empty():
            with only_claim(self.files):
                if self._is_empty():
                    self._assign(cluster_id, birth)
        try:
            location = self.location()  # another process may have created the file first
        except DataLossError as error:
            recovered = self.recovered_location()
            if recovered is None:
                raise DataLossError(f"{error.message}. {LOCATION_LOST}") from error
            location = recovered
        own = LocationNote(id=location.id, cluster_id=cluster_id, birth=birth)
        self._require_cluster(replace(location, birth=location.birth or self.birth()), own)
        return own

    def _assign(self, cluster_id: int, birth: int) -> None:
        """Give an empty location to a cluster. A key file may be left from backups that have expired."""
        has_keys = bool(last_writer(self.files))
        if has_keys and newest_key_file(self.files, cluster_id) is None:
            raise WrongClusterError(
                f"{self.files.name} holds encryption keys of another cluster, or damaged ones; give another"
                " location"
            )
        # The keys may be those of another founding id, which the backup has yet to check.
        new = LocationNote(id=secrets.token_hex(8), cluster_id=cluster_id, birth=0 if has_keys else birth)
        if not self.files.create(LOCATION_FILE, seal(new)):
            return
        # A slow write may outlast its claim, and replace the file of another backup. If so, put that back.
        earlier = self.recovered_location()
        if earlier is not None:
            self.files.write(LOCATION_FILE, seal(earlier))

    def _is_empty(self) -> bool:
        """Return whether there is neither `backup.json` nor a chain. Raises if there are foreign files."""
        try:
            if self.files.read(LOCATION_FILE) is not None:
                return False
        except ArchivedError:
            return False
        sizes = self.files.sizes("")
        if any(map(kind_of, sizes)):
            return False
        # Services for buckets store an empty file for a folder that was made in their web console.
        others = [path for path in sizes if sizes[path] and not _is_leftover(path)]
        if others:
            raise FailedPreconditionError(
                f"{self.files.name} holds other files ({', '.join(others[:3])}); give an empty location, or"
                " one that does not exist yet"
            )
        return True

    def recovered_location(self) -> LocationNote | None:
        """Return what `backup.json` had, from the newest chain with a marker. None: there is none."""
        for chain in (*reversed(self.chains()), self.begun()):
            if chain is not None and chain.mark is not None:
                return LocationNote(
                    id=location_id_of(chain.mark), cluster_id=chain.cluster_id, birth=chain.birth
                )
        return None

    def _require_cluster(self, found: LocationNote, own: LocationNote) -> None:
        if found.cluster_id != own.cluster_id:
            raise WrongClusterError(
                f"{self.files.name} holds backups of cluster {found.cluster_id:016x}, and this is cluster"
                f" {own.cluster_id:016x}; give another location. A cluster made by restore or recover is a"
                " new one"
            )
        if found.birth not in (0, own.birth):
            raise WrongClusterError(
                f"{self.files.name} holds backups of another cluster with the same id: one of the two has"
                " begun anew from the same settings. Give another location, and keep this one. If this"
                " cluster has lost its data, `raftstate restore` brings them back from there"
            )

    def confirm(self, location: LocationNote) -> None:
        """Check that nobody else has claimed the location since `claim`, as after all its files expired.

        Raises `WrongClusterError`, or `FailedPreconditionError` if it was a backup of the same cluster.
        """
        try:
            file = self.files.read(LOCATION_FILE)
            found = (
                location if file is None else unseal(f"{self.files.name}/{LOCATION_FILE}", file, LocationNote)
            )
        except DataLossError:  # `renew` writes the file again
            return
        self._require_cluster(found, location)
        if found.id != location.id:
            raise FailedPreconditionError(
                f"another backup has begun anew in {self.files.name}; run only one backup into a location"
            )

    def renew(self, location: LocationNote, warn: Callable[[str], None]) -> None:
        """Write `backup.json` again, so that a bucket doesn't expire or archive it. Raises as `confirm`."""
        self.confirm(location)
        try:
            self.files.write(LOCATION_FILE, seal(location))
        except RefusedError as error:
            warn(
                f"{error.message}. Until then, keep {LOCATION_FILE} out of rules that expire or archive files"
            )

    # ---- chains

    def chains(self, unreadable: str = "") -> list[Chain]:
        """Return all finished chains, sorted by their last revision.

        Sorting by base would be wrong. If a full copy is interrupted and continued by a later backup, its
        base is older than changes that other chains got meanwhile.

        Args:
            unreadable: a file that the previous attempt found in the listing, but could not read.

        Raises:
            DataLossError: the `chain` file that was written last is lost or damaged, and there is no `warn`.
            StorageError: the location failed, or lists the file `unreadable` again.
        """
        listing = self.files.list()
        paths = _newest_files(listing, "chain")
        found = []
        skipped = {}
        for path in paths:
            try:
                chain = self._read_list(path)
            except DataLossError as error:
                advice = f"Move {_folder_of(path)} away to go on with the other backups in this location"
                message = f"{error.message}. {advice}"
                if self._warn is None and path == max(paths, key=_written_order):
                    raise DataLossError(message) from error
                skipped[_folder_of(path)] = message
                continue
            if chain is None:  # removed meanwhile, or replaced by the next holder of the lock: list again
                if path == unreadable:
                    raise StorageError(
                        f"{self.files.name} lists {path}, but does not have it: its listing is out of date."
                        " Try again in a minute"
                    )
                return self.chains(unreadable=path)
            found.append(chain)
        lost, self.doubts = self._judge_unlisted(listing, found)
        if lost and self._warn is None:
            raise DataLossError(lost[max(lost)])
        skipped = skipped | lost
        self.skipped = skipped
        for folder, message in skipped.items():
            self._warn_once(folder, message)
        self.has_chain = bool(found)
        return sorted(found, key=attrgetter("last"))

    def _warn_once(self, path: str, message: str) -> None:
        if self._warn is not None and path not in self._warned:
            self._warned.add(path)
            self._warn(message)

    def _judge_unlisted(self, listing: list[str], chains: list[Chain]) -> tuple[dict[str, str], list[str]]:
        """Look at the folders that have no `chain` file, but later revisions than all chains.

        Returns a message for each folder that has lost that file, and warnings of those that may have.
        """
        last = max((chain.last for chain in chains), default=0)
        writer = max((chain.writer for chain in chains), default=0)
        # A backup saves the newest list under its own token before it removes the files of earlier ones.
        later = (path for path in filter(is_segment, listing) if writer_of(path) >= writer)
        folders = {_folder_of(path) for path in later if last_revision_of(path) > last}
        lost = {}
        doubts = []
        for folder in sorted(folders - set(map(_folder_of, _newest_files(listing, "chain")))):
            paths = self.files.list(folder)  # again, because a listing can miss a list that is being replaced
            begun = _newest_files(paths, "begun")
            if not paths or _newest_files(paths, "chain") or any(map(self._lacks_keys, begun)):
                continue
            found = f"{self.files.name}/{folder} has no list of its files (chain-*.json)"
            # A copy gets a list before it gets changes, and a removal begins with the base.
            has_base_start = any("/base-00000" in path for path in paths)
            has_changes = any("/changes" in path for path in paths)
            if not begun and has_base_start and has_changes:
                lost[folder] = (
                    f"{found}, so the newest backup can't be restored. Move {folder} away to go on with the"
                    " other backups in this location. The next backup removes that folder"
                )
            else:
                doubts.append(
                    f"{found}, and is left out. It is a copy that is under way or was interrupted, or the"
                    " newest backup has lost its list"
                )
        return lost, doubts

    def _lacks_keys(self, path: str) -> bool:
        """Return whether a `begun` file proves that its copy was never finished."""
        try:
            begun = self._read_list(path)
        except DataLossError:
            return False
        return begun is not None and sum(segment.records for segment in begun.base) < begun.base_keys

    def current(self, chain: Chain) -> Chain | None:
        """Return the list that a chain has now; None: the chain was removed. Raises as `chains`."""
        return next((each for each in self.chains() if each.folder == chain.folder), None)

    def begun(self) -> Chain | None:
        """Return the newest unfinished copy that can be continued, because all its stored segments are there.

        A copy that began before a finished one was given up. It is still here if a reader kept it from being
        removed, and it may hold an erased value.
        """
        finished = max(map(_folder_of, _newest_files(self.files.list(), "chain")), default="")
        for path in reversed(_newest_files(self.files.list(), "begun")):
            with suppress(DataLossError):  # a damaged one can't be continued
                chain = None if _folder_of(path) <= finished else self._read_list(path)
                if chain is not None and not self.incomplete_segments(chain):
                    return chain
        return None

    def _read_list(self, path: str) -> Chain | None:
        file = self.files.read(path)
        return None if file is None else unseal(f"{self.files.name}/{path}", file, Chain)

    def save(self, chain: Chain) -> None:
        """Write the list of a chain's segments. From then on, the chain can be restored."""
        self.files.write(chain.file("chain"), seal(chain))
        self.has_chain = True

    def save_begun(self, chain: Chain) -> None:
        """Write the list of the segments that an unfinished copy has so far."""
        self.files.write(chain.file("begun"), seal(chain))

    def read(self, chain: Chain, note: SegmentNote) -> Segment:
        """Return the content of a segment. Raises `DataLossError` if it is missing, archived or damaged."""
        path = chain.path(note)
        file = self.files.read(path)
        if file is None:
            raise MissingSegmentError(f"{self.files.name}/{path} is missing")
        return unpack(f"{self.files.name}/{path}", note, file)

    def incomplete_segments(self, chain: Chain) -> list[str]:
        """Return the paths of a chain's segments that are missing or have the wrong size. This reads none."""
        sizes = self.files.sizes(chain.folder)
        return [
            chain.path(segment)
            for segment in chain.segments
            if sizes.get(chain.path(segment)) != segment.bytes
        ]

    def why_unreadable(self, chain: Chain) -> str:
        """Probe each segment of a chain, and return why one can't be read now. Empty: all can be read."""

        def probe(segment: SegmentNote) -> str:
            path = chain.path(segment)
            try:
                return "" if self.files.probe(path) else f"{self.files.name}/{path} is missing"
            except DataLossError as error:
                return error.message

        problems = {
            segment: why
            for segment, why in zip(chain.segments, _map(probe, chain.segments), strict=True)
            if why
        }
        if not problems:
            return ""
        listed = set((self.current(chain) or chain).segments)  # a running backup may have merged some
        return next((why for segment, why in problems.items() if segment in listed), "")

    # ---- removal

    def unreferenced(self, begun: Chain | None) -> list[str]:
        """Return the files that neither a chain nor the given unfinished copy needs."""
        # Listed first, so that files of another process that are written meanwhile are not returned.
        paths = self.files.list()
        needed = {LOCATION_FILE}
        chains = self.chains()
        for chain in chains:
            needed |= {chain.file("chain"), *map(chain.path, chain.segments)}
        listed = set(map(_folder_of, _newest_files(self.files.list(), "chain")))
        damaged = listed - {each.folder for each in chains}
        if begun is not None:
            needed |= {begun.file("begun"), *map(begun.path, begun.segments)}
        ours = (path for path in paths if is_chain_folder(_folder_of(path)) or path.startswith(LOCATION_FILE))
        return [path for path in ours if path not in needed and _folder_of(path) not in damaged]

    def remove(self, paths: Collection[str]) -> None:
        """Remove files that no chain lists any more. If there are readers, leave this to a later backup.

        A reader that still uses an old list of a chain set its pin before it read that list, so the pin is
        seen here.
        """
        if paths and not has_readers(self.files):
            _map(self.files.remove, paths)

    def prune(self, keep: int, warn: Callable[[str], None], every_s: float = 0) -> list[Chain]:
        """Remove the chains that the newest restore points don't need, and return them.

        The newest chain always stays, and so does the newest that can be read now. While there are readers,
        nothing is removed, and `warn` is called.

        Args:
            keep: how many restore points to keep. Those of a chain with missing or truncated segments are not
                counted.
            warn: called with a message for the user.
            every_s: see `kept_points`.
        """
        chains = self.chains()
        whole = [chain for chain in chains if not self.incomplete_segments(chain)]
        points = [point for chain in whole for point in chain.points]
        kept = {point.revision for point in kept_points(points, keep, every_s)}
        old = [chain for chain in chains[:-1] if kept.isdisjoint(point.revision for point in chain.points)]
        readable = (chain for chain in reversed(whole) if not self.why_unreadable(chain))
        spared = next(readable, None) if old else None
        removed = []
        for chain in (each for each in old if each is not spared):
            if not self._remove(chain):
                warn(
                    f"old backups in {self.files.name} were not removed: a restore or `backup verify` is"
                    " reading there, or was killed less than a day ago. A later backup with --keep removes"
                    " them"
                )
                break
            removed.append(chain)
        return removed

    def _remove(self, chain: Chain) -> bool:
        """Remove a chain, unless there are readers. Return whether it was removed."""
        if has_readers(self.files):
            return False
        # All `chain` files first. If only the newest was removed, an older one would become valid, and list
        # segments that no longer exist.
        for path in self.files.list(chain.folder):
            if kind_of(path) == "chain":
                self.files.remove(path)
        # A reader that began since the first check may have read the list already.
        if has_readers(self.files):
            self.save(chain)
            return False
        _map(self.files.remove, self.files.list(chain.folder))
        return True

    def remove_old_pins(self) -> None:
        """Remove readers' pins that no longer count. They may be another user's, so a refusal only warns."""
        for path in old_pins(self.files):
            try:
                self.files.remove(path)
            except RefusedError as error:
                advice = "A killed restore or `backup verify` has left it; delete it"
                self._warn_once(path, f"{error.message}. {advice}")

    def reading(self) -> AbstractContextManager[bool]:
        """Keep backups from removing chains within this context.

        Yields False if this user can't write to the location. Then chains may be removed.
        """
        return pinned(self.files)
