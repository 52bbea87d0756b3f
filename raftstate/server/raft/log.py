"""The complete log of a node: the durable entries in the storage, and the unstable ones after them.

May live here: reading and comparing entries by index, and the three pointers into the log. Their order is
always

      boundary <= applied <= applying <= committed <= last index

`committed`: known to be on a quorum. `applying`: handed to the application. `applied`: reported back by the
application. The entries in between are limited in size, so that a slow application does not fill the memory.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from raftstate.errors import InvariantError
from raftstate.server.raft.errors import Compacted, Damaged, Unavailable
from raftstate.server.raft.storage import NO_LIMIT, Storage, entries_bytes, limit_entries, next_readable_term
from raftstate.server.raft.types import Entry, Snapshot
from raftstate.server.raft.unstable import Unstable


class EntryId(msgspec.Struct, frozen=True, gc=False):
    """An entry's index and term. Entries with the same id are identical, and so are all entries before
    them.
    """

    index: int
    term: int


class RaftLog:
    """The log of one node.

    Args:
        storage: its durable part.
        max_applying_bytes: how many bytes of entries may be handed to the application and not yet applied.
    """

    __slots__ = (
        "_applying_bytes",
        "_max_applying_bytes",
        "applied",
        "applies_unstable",
        "applying",
        "applying_paused",
        "committed",
        "readable_to",
        "storage",
        "unstable",
    )

    def __init__(self, storage: Storage, max_applying_bytes: int = NO_LIMIT) -> None:
        boundary = storage.first_index() - 1
        self.storage = storage
        self.unstable = Unstable(storage.last_index() + 1)
        self.committed = boundary
        self.applying = boundary
        self.applied = boundary
        self.readable_to = NO_LIMIT
        """No entry after this index is handed out to be applied. The application sets it while the storage
        can't read the next entry.
        """
        self.applies_unstable = False
        """Whether committed entries are handed out before they are durable here. They are durable on a
        quorum. The application must not make its state durable beyond its own log.

        Only a leader may set this, and it ends with the role. A leader's storage is a prefix of its log,
        because its own vote was written after all replacements. A follower's storage may still have another
        entry at an applied index.
        """
        self._max_applying_bytes = max_applying_bytes
        self._applying_bytes = 0
        self.applying_paused = False
        """Whether no more entries are handed out until the application has applied some."""

    @property
    def is_stuck(self) -> bool:
        """Whether the storage can't read an uncommitted entry. Unless other nodes have that entry, nothing
        after it can be sent or committed.
        """
        return self.committed <= self.readable_to < NO_LIMIT

    # -- reading

    def first_index(self) -> int:
        """The index after the boundary."""
        snapshot = self.unstable.snapshot
        return self.storage.first_index() if snapshot is None else snapshot.metadata.index + 1

    def last_index(self) -> int:
        """The index of the last entry; the boundary if there is none."""
        return self.unstable.offset + len(self.unstable.entries) - 1

    def last_entry_id(self) -> EntryId:
        """Index and term of the last entry, or of the boundary."""
        index = self.last_index()
        return EntryId(index, self.term(index))

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`, which may be the boundary.

        Raises:
            Compacted: `index` lies before the boundary.
            Unavailable: `index` lies after the last entry.
        """
        unstable = self.unstable
        if index < unstable.offset and unstable.snapshot is None:
            return self.storage.term(index)
        term = unstable.term(index)
        if term is not None:
            return term
        if index < unstable.offset:
            raise Compacted(
                f"the term of entry {index} is compacted; the first index is {self.first_index()}"
            )
        raise Unavailable(f"entry {index} is not in the log; the last index is {self.last_index()}")

    def term_or_zero(self, index: int) -> int:
        """The term of the entry at `index`, or 0, which no entry has, if the log does not know it."""
        try:
            return self.term(index)
        except (Compacted, Unavailable):
            return 0

    def match_term(self, index: int, term: int) -> bool:
        """Whether the log contains the entry with this index and term, or has it as its boundary."""
        try:
            return self.term(index) == term
        except (Compacted, Unavailable):
            return False

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Whether a log that ends with this entry is at least as up to date as this one (Raft paper,
        5.4.1).
        """
        last = self.last_entry_id()
        return term > last.term or (term == last.term and index >= last.index)

    def entries_from(self, lo: int, max_bytes: int) -> list[Entry]:
        """Return the entries from `lo` to the end of the log, cut as `slice` does; none if there are none."""
        last = self.last_index()
        return self.slice(lo, last + 1, max_bytes) if lo <= last else []

    def slice(self, lo: int, hi: int, max_bytes: int) -> list[Entry]:
        """Return the entries from `lo` up to, not including, `hi`.

        Args:
            lo: an index after the boundary.
            hi: at most the last index + 1.
            max_bytes: how many bytes of entries to return; the first one is returned whatever its size.

        Returns:
            A list that belongs to the caller.

        Raises:
            Compacted: the log no longer holds `lo`.
            InvariantError: the range extends beyond the last entry.
        """
        if lo > hi or hi > self.last_index() + 1:
            raise InvariantError(
                f"entries [{lo}, {hi}) are out of range: the last index is {self.last_index()}"
            )
        offset = self.unstable.offset
        if lo >= offset:
            return limit_entries(self.unstable.slice(lo, hi), max_bytes)
        if lo < self.first_index():
            raise Compacted(f"entry {lo} is compacted; the first index is {self.first_index()}")
        if lo == hi:
            return []
        cut = min(hi, offset)
        stable = self.storage.entries(lo, cut, max_bytes)
        if cut == hi or len(stable) < cut - lo:
            return stable
        room = max_bytes if max_bytes >= NO_LIMIT else max_bytes - entries_bytes(stable)
        if room <= 0:
            return stable
        rest = limit_entries(self.unstable.slice(cut, hi), room)
        # `limit_entries` always returns at least one entry, which may be one too many here.
        if len(rest) == 1 and entries_bytes(rest) > room:
            return stable
        stable.extend(rest)
        return stable

    def scan(self, lo: int, hi: int) -> Iterator[Entry]:
        """The entries from `lo` up to, not including, `hi`, read in pages of the applying limit."""
        while lo < hi:
            page = self.slice(lo, hi, self._max_applying_bytes)
            if not page:
                raise InvariantError(f"the storage returned none of the entries [{lo}, {hi})")
            yield from page
            lo += len(page)

    def snapshot(self) -> Snapshot:
        """The newest snapshot, whether it is durable or not. Raises `SnapshotTemporarilyUnavailable`."""
        return self.storage.snapshot() if self.unstable.snapshot is None else self.unstable.snapshot

    # -- appending

    def append(self, entries: list[Entry]) -> int:
        """Replace everything from the first index of `entries` (not empty) on by these entries.

        Returns:
            The last index.

        Raises:
            InvariantError: this would replace a committed entry or leave a gap.
        """
        if entries[0].index <= self.committed:
            raise InvariantError(
                f"entry {entries[0].index} would replace a committed one: committed is {self.committed}"
            )
        self.unstable.truncate_and_append(entries)
        return entries[-1].index

    def maybe_append(self, index: int, term: int, entries: list[Entry], committed: int) -> int | None:
        """Append a leader's `entries`, which come after the entry (`index`, `term`), and adopt its commit
        index.

        Only a conflicting suffix is replaced, so a late or repeated message without new entries changes
        nothing. The commit index only advances over entries that this message has checked.

        Returns:
            The last index known to match the leader's log. None, with nothing changed: (`index`, `term`) is
            not in this log.

        Raises:
            InvariantError: the entries contradict a committed one.
        """
        if not self.match_term(index, term):
            return None
        conflict = self._find_conflict(entries)
        if conflict:
            if conflict <= self.committed:
                raise InvariantError(
                    f"entry {conflict} conflicts with a committed one: committed is {self.committed}"
                )
            offset = conflict - index - 1
            self.append(entries[offset:] if offset else entries)
        last = index + len(entries)
        self.commit_to(min(committed, last))
        return last

    def _find_conflict(self, entries: list[Entry]) -> int:
        """Return the index of the first of `entries` that this log does not contain; 0: it contains all of
        them.

        An unreadable entry is judged by the first readable one after it. If that one is the leader's, so is
        everything before it (Raft paper, 5.3). If not, it was never committed, and it is replaced together
        with any unreadable entries that are not known to be committed. After the last of `entries`, only the
        term of the next entry is known. If it is lower than theirs, this log does not contain them, because
        terms never decrease along a log.

        Raises:
            Damaged: an entry can't be read, and neither can any entry after it that this message covers.
        """
        last = self.last_index()
        unread: Damaged | None = None
        unread_from = 0
        for entry in entries:
            try:
                held = entry.index <= last and self.match_term(entry.index, entry.term)
            except Damaged as error:
                if unread is None:
                    unread = error
                    unread_from = entry.index
                continue
            if not held:
                # The last entry is readable, so this one really contradicts. It does not just lie beyond the
                # end.
                from_ = entry.index if unread is None else max(unread_from, self.committed + 1)
                return min(from_, entry.index)
            unread = None
        if unread is None:
            return 0
        if entries[-1].term > next_readable_term(self.term, entries[-1].index + 1):
            return min(entries[-1].index, max(unread_from, self.committed + 1))
        raise unread

    def find_conflict_by_term(self, index: int, term: int) -> EntryId:
        """Guess where this log and another one begin to agree, given one entry id of the other log.

        Terms never decrease along a log. So the other log can't contain entries of ours, up to that index,
        with a higher term. However many there are, skipping them takes one round trip.

        Returns:
            The last entry at or before `index` with a term of at most `term`. Term 0 means that this log does
            not know the term.
        """
        for guess in range(index, 0, -1):
            our_term = self.term_or_zero(guess)
            if our_term <= term:
                return EntryId(guess, our_term)
        return EntryId(0, 0)

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log by `snapshot`, which lies ahead of the commit index."""
        self.committed = snapshot.metadata.index
        self.unstable.restore(snapshot)

    # -- committing and applying

    def commit_to(self, index: int) -> None:
        """Raise the commit index to `index`; a lower one is ignored.

        Raises:
            InvariantError: the log ends before `index`.
        """
        if index <= self.committed:
            return
        last = self.last_index()
        if index > last:
            raise InvariantError(
                f"told to commit {index}, but the last index is {last}: part of the log was lost, or this is "
                "an old copy of it; replace this node (`raftstate member replace`)"
            )
        self.committed = index

    def maybe_commit(self, index: int, term: int) -> bool:
        """Commit up to `index`, if the entry there is of `term`, the leader's own (Raft paper, 5.4.2).

        Returns:
            Whether the commit index moved.
        """
        try:
            matches = bool(term) and index > self.committed and self.match_term(index, term)
        except Damaged:
            return False  # a later entry, or this one once repaired, will commit it
        if matches:
            self.commit_to(index)
        return matches

    def has_next_or_in_progress_snapshot(self) -> bool:
        """Whether there is a snapshot that is not known to be durable."""
        return self.unstable.snapshot is not None

    def has_next_committed(self) -> bool:
        """Whether `take_committed` would return something."""
        return self.applying < self._max_appliable()

    def take_committed(self) -> list[Entry]:
        """Return the committed entries to apply next, within the byte limit. They count as handed out now."""
        last = self._max_appliable()
        if last <= self.applying:
            return []
        room = self._max_applying_bytes - self._applying_bytes
        if room <= 0:
            raise InvariantError(
                f"{self._applying_bytes} bytes are being applied, the limit is {self._max_applying_bytes}"
            )
        entries = self.slice(self.applying + 1, last + 1, room)
        self.applying = entries[-1].index
        # Fewer entries than requested means that the next one was over the limit. Then wait for an
        # acknowledgement, even if a byte is left.
        if self._max_applying_bytes < NO_LIMIT:
            self._applying_bytes += entries_bytes(entries)
            self.applying_paused = self._applying_bytes >= self._max_applying_bytes or self.applying < last
        return entries

    def applied_to(self, index: int, entries: list[Entry]) -> None:
        """Record that everything up to `index` is applied. `entries` are those of the acknowledged hand-out.

        Raises:
            InvariantError: `index` is below the applied index or above the commit index.
        """
        if not self.applied <= index <= self.committed:
            raise InvariantError(
                f"applied {index} is out of range: applied was {self.applied}, committed is {self.committed}"
            )
        self.applied = index
        self.applying = max(self.applying, index)
        if self._max_applying_bytes < NO_LIMIT:
            are_all = bool(entries) and entries[-1].index == self.applying
            self._applying_bytes = 0 if are_all else max(0, self._applying_bytes - entries_bytes(entries))
            self.applying_paused = self._applying_bytes >= self._max_applying_bytes

    def _max_appliable(self) -> int:
        # Nothing after a snapshot is applied until the snapshot is installed.
        if self.applying_paused or self.unstable.snapshot is not None:
            return self.applying
        stable = self.committed if self.applies_unstable else min(self.committed, self.unstable.offset - 1)
        return min(stable, self.readable_to)
