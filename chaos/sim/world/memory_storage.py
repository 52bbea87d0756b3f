"""The Raft log in memory, for the simulation and the tests of the core."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from typing_extensions import override

from raftstate.errors import InvariantError, RaftstateError
from raftstate.server.raft.errors import Compacted, Unavailable
from raftstate.server.raft.storage import Storage, limit_entries
from raftstate.server.raft.types import ConfState, Entry, HardState, Snapshot, SnapshotMetadata


class SnapshotOutOfDate(RaftstateError):  # noqa: N818 - named like the errors of the core
    """A snapshot is not newer than the one that the storage holds."""


class MemoryStorage(Storage):
    """A `Storage` in a list, with the writes that handling a `Ready` needs."""

    def __init__(self) -> None:
        self._hard_state = HardState()
        self._snapshot = Snapshot()
        # The first element is the boundary. Only its index and term are valid.
        self._log = [Entry(index=0, term=0)]

    @override
    def initial_state(self) -> tuple[HardState, ConfState]:
        """The saved hard state and the configuration of the newest snapshot."""
        return self._hard_state, self._snapshot.metadata.conf_state

    @override
    def entries(self, lo: int, hi: int, max_bytes: int) -> list[Entry]:
        boundary = self._log[0].index
        if lo <= boundary:
            raise Compacted(f"entry {lo} is compacted; the first index is {boundary + 1}")
        if hi > self.last_index() + 1:
            raise Unavailable(f"entry {hi - 1} is not in the log; the last index is {self.last_index()}")
        return limit_entries(self._log[lo - boundary : hi - boundary], max_bytes)

    @override
    def term(self, index: int) -> int:
        offset = index - self._log[0].index
        if offset < 0:
            raise Compacted(f"the term of entry {index} is compacted; the boundary is {self._log[0].index}")
        if offset >= len(self._log):
            raise Unavailable(f"entry {index} is not in the log; the last index is {self.last_index()}")
        return self._log[offset].term

    @override
    def first_index(self) -> int:
        return self._log[0].index + 1

    @override
    def last_index(self) -> int:
        return self._log[0].index + len(self._log) - 1

    @override
    def snapshot(self) -> Snapshot:
        """The newest snapshot; an empty one (index 0) if there never was one."""
        return self._snapshot

    def set_hard_state(self, hard_state: HardState) -> None:
        """Save `hard_state`."""
        self._hard_state = hard_state

    def append(self, entries: Sequence[Entry]) -> None:
        """Save `entries`. They replace everything from the first one's index on.

        Those at or before the boundary are left out.

        Raises:
            InvariantError: they would leave a gap.
        """
        boundary = self._log[0].index
        fresh = [entry for entry in entries if entry.index > boundary]
        if not fresh:
            return
        offset = fresh[0].index - boundary
        if offset > len(self._log):
            raise InvariantError(
                f"appending entry {fresh[0].index} would leave a gap: the last index is {self.last_index()}"
            )
        self._log[offset:] = fresh

    def apply_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the whole log by `snapshot`.

        Raises:
            SnapshotOutOfDate: it is not newer than the one held.
        """
        held = self._snapshot.metadata.index
        if held and held >= snapshot.metadata.index:
            raise SnapshotOutOfDate(
                f"snapshot {snapshot.metadata.index} is not newer than the one held ({held})"
            )
        self._snapshot = snapshot
        self._log = [Entry(index=snapshot.metadata.index, term=snapshot.metadata.term)]

    def create_snapshot(self, index: int, conf_state: ConfState | None, data: bytes) -> Snapshot:
        """Make and keep a snapshot as of `index`, an applied entry; the log stays as it is.

        Args:
            index: an index after the current snapshot.
            conf_state: the configuration as of `index`; None: that of the current snapshot.
            data: the state, as the application wants it back.

        Raises:
            SnapshotOutOfDate: the current snapshot is at least as new.
            Unavailable: `index` lies after the last entry.
        """
        if index <= self._snapshot.metadata.index:
            raise SnapshotOutOfDate(
                f"snapshot {index} is not newer than the one held ({self._snapshot.metadata.index})"
            )
        metadata = SnapshotMetadata(
            conf_state=self._snapshot.metadata.conf_state if conf_state is None else conf_state,
            index=index,
            term=self.term(index),
        )
        self._snapshot = msgspec.structs.replace(self._snapshot, data=data, metadata=metadata)
        return self._snapshot

    def compact(self, index: int) -> None:
        """Drop the entries up to and including `index`, which becomes the boundary. It must be applied.

        Raises:
            Compacted: it already lies at or before the boundary.
            Unavailable: it lies after the last entry.
        """
        boundary = self._log[0].index
        if index <= boundary:
            raise Compacted(f"entry {index} is compacted; the boundary is {boundary}")
        if index > self.last_index():
            raise Unavailable(f"entry {index} is not in the log; the last index is {self.last_index()}")
        kept = self._log[index - boundary :]
        kept[0] = Entry(index=kept[0].index, term=kept[0].term)
        self._log = kept
