"""Writes a chain's base, changes and list. The caller must hold the location's lock; see `writer`."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Collection
from copy import copy
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from raftstate._util.threads import to_thread
from raftstate.admin.backup.base_reader import BaseReader
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.key_file_writer import KeyFileWriter
from raftstate.admin.backup.layout import (
    FORMAT_WITH_LONG_KEYS,
    FORMAT_WITH_USERS,
    BackupRecord,
    Chain,
    HistoryMarker,
    LocationNote,
    Segment,
    SegmentNote,
    base_name,
    changes_name,
    pack,
)
from raftstate.admin.backup.lease_ends import HELD_TTL_MS_MAX
from raftstate.admin.backup.locations import Files, run_to_end
from raftstate.admin.backup.pending import PendingChanges, memory_bytes
from raftstate.admin.backup.proof import Markers, count_keys
from raftstate.admin.backup.times import Times
from raftstate.admin.backup.users import UserSaver
from raftstate.client import AsyncClient, AsyncLock
from raftstate.errors import DataLossError, OutOfRangeError
from raftstate.models.base.records import later_ms
from raftstate.server.machine.limits import SHORT_KEY_BYTES_MAX

SEGMENT_BYTES = 16 << 20
"""A segment is complete when its records take this much memory. So several segments fit into memory, and
little is repeated after a lost connection.
"""
_END_SLACK_MS = 1_000
"""A segment with changes records ends this much later, so that the next listing doesn't seem to move them."""


class Progress(NamedTuple):
    """The progress of a full copy: the number and size of the pairs so far, and the total number."""

    keys: int
    bytes: int
    keys_total: int


class Target(NamedTuple):
    """The state that a backup copies: the store at a marker's revision, with its time and number of keys."""

    mark: HistoryMarker
    time_ms: int
    keys: int


def is_full(pending: PendingChanges) -> bool:
    """Return whether the pending changes fill a segment."""
    return pending.bytes >= SEGMENT_BYTES


def _fit_format(chain: Chain, records: list[BackupRecord]) -> Chain:
    """Return a chain in a format that fits these new records."""
    if all(len(record.key) <= SHORT_KEY_BYTES_MAX for record in records):
        return chain
    return replace(chain, format_version=max(chain.format_version, FORMAT_WITH_LONG_KEYS))


@dataclass(eq=False)
class ChainWriter:
    """Writes one chain at a time. The arguments are those of `Backup`, and so are the errors."""

    _client: AsyncClient
    _catalog: Catalog
    _lock: AsyncLock
    location: LocationNote
    _warn: Callable[[str], None]
    _progress: Callable[[Progress], None]
    _users: UserSaver
    _is_provisional: bool = False

    def __post_init__(self) -> None:
        files = self._catalog.files
        self._segments = SegmentWriter(self._client, files, self._lock)
        self.markers = Markers(self._client, self._lock, files.name)
        self.keys = KeyFileWriter(self._client, files, self.location, self._lock.token, self._confirm)

    def provisional(self) -> ChainWriter:
        """Return a writer for another task. It saves chains as unfinished copies, which no restore sees."""
        other = copy(self)
        other._segments = copy(self._segments)
        other._is_provisional = True
        return other

    async def _confirm(self) -> None:
        """Raise unless the location still belongs to this cluster, and its lock to this process."""
        await to_thread(self._catalog.confirm, self.location)
        await self.markers.confirm()

    async def _with_users(self, chain: Chain) -> Chain:
        users = await self._users.read()
        if users is None:
            return chain
        return replace(chain, format_version=max(chain.format_version, FORMAT_WITH_USERS), users=users)

    async def update_users(self, chain: Chain) -> Chain:
        """Call `save` if users or roles have changed since the chain was saved."""
        return chain if await self._with_users(chain) == chain else await self.save(chain)

    async def save(self, chain: Chain) -> Chain:
        """Write a chain's list, and return it as written. Raises if the location or its lock is lost."""
        chain = await self._with_users(chain)
        await self._confirm()
        await run_to_end(self._catalog.save_begun if self._is_provisional else self._catalog.save, chain)
        return chain

    async def save_begun(self, chain: Chain) -> None:
        """Write the list of an unfinished copy. Raises as `save`."""
        chain = await self._with_users(chain)
        await self._confirm()
        await run_to_end(self._catalog.save_begun, chain)

    async def remove(self, paths: Collection[str]) -> None:
        """Remove files that no list names. Raises if the lock is lost."""
        # If the lock is held now, it was also held when the last list was saved. So the next holder reads
        # that list, which has none of these files. They may even be removed after the lock is lost.
        if paths:
            await self.markers.confirm()
            await run_to_end(self._catalog.remove, paths)

    # ---- the base

    async def take_base(self, target: Target) -> Chain:
        """Continue an unfinished copy, or else copy all pairs as of the target."""
        begun = await to_thread(self._catalog.begun)
        if begun is not None:
            try:
                why = await self._why_not_continued(begun)
                if not why:
                    return await self._continue_base(await self._drop_changes(begun))
            except OutOfRangeError:
                why = "is too old to be continued"
            self._warn(f"the unfinished copy of revision {begun.base_revision:,} {why}; a new one begins")
            await self.remove(await to_thread(self._catalog.files.list, begun.folder))
        new = Chain(
            cluster_id=self.location.cluster_id,
            birth=self.location.birth,
            writer=self._lock.token,
            base_revision=target.mark.revision,
            base_time_ms=target.time_ms,
            mark=target.mark,
            base_keys=target.keys,
        )
        return await self._continue_base(new)

    async def _why_not_continued(self, begun: Chain) -> str:
        """Return why an unfinished copy can't be continued, or "" if it can."""
        unproven = await self.markers.why_unproven(begun)
        unreadable = await to_thread(self._catalog.why_unreadable, begun)
        if unreadable:
            return f"is not whole: {unreadable}"
        if unproven:
            return unproven
        # An erase removes a key from the past, too, and so changes the count.
        if await count_keys(self._client, begun.base_revision) != begun.base_keys:
            return "may hold a key that was erased since"
        return ""

    async def _drop_changes(self, begun: Chain) -> Chain:
        """Remove the changes of an unfinished copy, because they may be damaged or hold an erased value.

        If the cluster still has the base's revision, it also has all changes after it.
        """
        base = replace(begun, changes=(), added_keys=0)
        await self.save_begun(base)
        await self.remove([begun.path(segment) for segment in begun.changes])
        return base

    async def _continue_base(self, chain: Chain) -> Chain:
        """Copy the pairs that are not in the chain's base yet."""
        revision = chain.base_revision
        chain = self.keys.stamp(chain)
        after = bytes.fromhex(chain.base[-1].last_key) if chain.base else b""
        async with BaseReader(self._client, revision, after, SEGMENT_BYTES) as reader:
            while True:
                records = await reader.next_segment()
                if chain.base and not records:
                    break
                segment = await self._segments.base_segment(records, revision)
                name = base_name(len(chain.base), chain.writer)
                note = await self._segments.store(
                    chain, name, segment, revision, revision, chain.base_time_ms
                )
                chain = _fit_format(replace(chain, base=(*chain.base, note)), records)
                if not records:
                    break
                await self.save_begun(chain)
                pair_count = sum(segment.records for segment in chain.base)
                size = sum(segment.content_bytes for segment in chain.base)
                self._progress(Progress(pair_count, size, chain.base_keys))
        return await self._finish_base(chain)

    async def _finish_base(self, chain: Chain) -> Chain:
        """Save a chain whose base is complete. If its number of keys is wrong, remove it and raise."""
        copied = sum(segment.records for segment in chain.base)
        # Count again, because an erase removes a key from the past, too.
        if copied != chain.base_keys and copied != await count_keys(self._client, chain.base_revision):
            await self.remove(await to_thread(self._catalog.files.list, chain.folder))
            raise DataLossError(
                f"the full copy had {copied:,} keys, and the store counts {chain.base_keys:,}, so the copy"
                " was dropped. If that happens again, the store is damaged: restore the last backup"
            )
        return await self.save(replace(chain, base_keys=copied))

    # ---- changes

    async def has_renewals(self, chain: Chain) -> bool:
        """Return whether a chain lacks the end of a lease. Short leases are renewed too often to count."""
        return await self._segments.has_renewals(chain)

    async def store_up_to(self, chain: Chain, mark: HistoryMarker) -> Chain:
        """Add all changes up to a marker to a chain, and return the extended chain.

        Raises `OutOfRangeError` if changes were compacted before they were read.
        """
        if mark.revision <= chain.last:
            return chain
        async with PendingChanges(self._client) as pending:
            return await self.store_pending(chain, mark, pending)

    async def store_pending(self, chain: Chain, mark: HistoryMarker, pending: PendingChanges) -> Chain:
        """Do the same as `store_up_to`, and leave the later changes pending."""
        times = Times(self._client, chain.segments[-1].time_ms)
        await pending.read_after(chain.last)
        while chain.last < mark.revision:
            self._lock.check()
            known = pending.revision
            await pending.settle()
            if pending.revision == known:
                await self.markers.confirm()  # a store that went back may never reach the marker
            if pending.revision >= mark.revision or is_full(pending):
                chain = await self._add_changes(chain, mark, pending, times)
        return chain

    async def _add_changes(
        self, chain: Chain, mark: HistoryMarker, pending: PendingChanges, times: Times
    ) -> Chain:
        """Store the pending changes of all complete revisions up to a marker as a new segment of the chain.

        Previous segments that are less than twice as large are merged into the new one. This keeps the number
        of segments small, and each change is rewritten only a few times, even if changes are stored every
        second.
        """
        last = min(pending.revision, mark.revision)
        if last <= chain.last:
            return chain
        await self.keys.include(pending.keys_revision)
        first = chain.last + 1
        records = pending.take(last)
        if last == mark.revision and not (records and records[-1].value == mark.value.encode()):
            raise DataLossError(f"the store's history has lost changes up to revision {last:,}")
        versions = [each.version for each in records]  # 1: a new key; 0: a deletion
        added_keys = chain.added_keys + versions.count(1) - versions.count(0)
        ttls, ends_ms = await self._segments.leases_of_changes(chain, records)
        moments, time_ms = await times.take(last)
        kept = chain.changes
        # One more record, so that the size is not 0 if the revisions changed nothing.
        size = memory_bytes(sum(len(each.key) + len(each.value) for each in records), len(records) + 1)
        while kept:
            earlier_size = memory_bytes(kept[-1].content_bytes, kept[-1].records)
            if earlier_size >= 2 * size or earlier_size + size > SEGMENT_BYTES:
                break
            earlier = await to_thread(self._catalog.read, chain, kept[-1])
            records = [*earlier.records, *records]
            moments = [*earlier.times, *moments]
            ttls = earlier.leases | ttls
            ends_ms = (earlier.ends_ms or {}) | ends_ms
            first = kept[-1].first
            kept = kept[:-1]
            size += earlier_size
        segment = Segment(records, ttls, moments, ends_ms)
        note = await self._segments.store(
            chain, changes_name(last, chain.writer), segment, first, last, time_ms
        )
        self._segments.note_ends(chain, note, ends_ms)
        stored = self.keys.stamp(replace(chain, changes=(*kept, note), mark=mark, added_keys=added_keys))
        stored = await self.save(_fit_format(stored, records))
        await self.remove([chain.path(segment) for segment in chain.changes[len(kept) :]])
        return stored


# ---- the segments of a chain, which are its data files; `layout` has the format


@dataclass(eq=False)
class SegmentWriter:
    """Writes segments for the holder of a location's lock. Each task needs its own."""

    _client: AsyncClient
    _files: Files
    _lock: AsyncLock
    _ttls: dict[int, int] = field(default_factory=dict)
    """The times to live of leases, in ms, by their ids."""
    _ends_ms: dict[int, int] = field(default_factory=dict)
    """When the leases of the last listing end, by their ids."""
    _recorded: tuple[SegmentNote | None, dict[int, int]] = field(default_factory=lambda: (None, {}))
    """The last segment with changes that this has written, and the ends that its chain has up to there."""
    _base_revision: int = 0
    """The last base for which the leases were listed."""

    async def store(
        self, chain: Chain, name: str, segment: Segment, first: int, last: int, time_ms: int
    ) -> SegmentNote:
        """Write a segment, and return its entry for the chain's list. See `SegmentNote` for the arguments."""
        self._lock.check()
        records = segment.records

        def write() -> SegmentNote:
            file = pack(segment)
            self._files.write(f"{chain.folder}/{name}", file)
            return SegmentNote(
                name=name,
                first=first,
                last=last,
                records=len(records),
                bytes=len(file),
                content_bytes=sum(len(record.key) + len(record.value) for record in records),
                sha256=hashlib.sha256(file).hexdigest(),
                time_ms=time_ms,
                last_key=records[-1].key.hex() if records else "",
            )

        return await run_to_end(write)

    async def base_segment(self, records: list[BackupRecord], revision: int) -> Segment:
        """Return a segment of the base of a revision, with its leases."""
        lease_ids = {record.lease for record in records} - {0}
        if lease_ids and revision != self._base_revision:
            await self._list_leases(lease_ids)
            self._base_revision = revision
        ttls = self._ttls_of(lease_ids)
        return Segment(records, ttls, ends_ms={id: self._ends_ms.get(id, 0) for id in ttls})

    async def leases_of_changes(
        self, chain: Chain, records: list[BackupRecord]
    ) -> tuple[dict[int, int], dict[int, int]]:
        """Return `leases` and `ends_ms` for a chain's next segment."""
        lease_ids = {record.lease for record in records}
        await self._list_leases(lease_ids)
        return self._ttls_of(lease_ids), self._moved_ends(chain)

    async def has_renewals(self, chain: Chain) -> bool:
        """Return whether a chain lacks the end of a lease that was renewed."""
        await self._list_leases(self._ttls.keys())
        return any(self._ttls[id] > HELD_TTL_MS_MAX for id in self._moved_ends(chain))

    def note_ends(self, chain: Chain, note: SegmentNote, ends_ms: dict[int, int]) -> None:
        """Remember the ends in a chain's next segment."""
        recorded = self._recorded_in(chain) | ends_ms
        self._recorded = note, {id: recorded[id] for id in self._ends_ms}

    def _recorded_in(self, chain: Chain) -> dict[int, int]:
        note, ends_ms = self._recorded
        return ends_ms if note == chain.segments[-1] else {}

    def _moved_ends(self, chain: Chain) -> dict[int, int]:
        recorded = self._recorded_in(chain)
        return {id: end + _END_SLACK_MS for id, end in self._ends_ms.items() if end > recorded.get(id, 0)}

    def _ttls_of(self, lease_ids: set[int]) -> dict[int, int]:
        """Leases that ended before this could read them are left out."""
        return {id: self._ttls[id] for id in sorted(lease_ids) if id in self._ttls}

    async def _list_leases(self, kept_ids: Collection[int]) -> None:
        leases = await self._client.leases()
        now_ms = later_ms(self._client)
        present = {lease.id: round(lease.ttl_s * 1_000) for lease in leases}
        self._ttls = {id: ttl for id, ttl in self._ttls.items() if id in kept_ids} | present
        self._ends_ms = {lease.id: now_ms + math.ceil(lease.remaining_s * 1_000) for lease in leases}
