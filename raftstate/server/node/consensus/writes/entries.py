"""Groups requests into log entries, and reads the lease clock from entries.

An entry is applied in one transaction, so all its answers are in memory together. An estimate of an answer
comes from an earlier state, maybe a follower's. So an entry is filled by what its answers can be at worst:
the estimate, plus all that was written since, once for each read (`machine.answer_size`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

import msgspec

from raftstate.server.machine.commands.budget import PAIR_MEMORY_BYTES
from raftstate.server.machine.limits import (
    ANSWERS_BYTES_MAX,
    BATCH_ANSWERS_BYTES_MAX,
    BATCH_BYTES_MAX,
    BATCH_COMMANDS_MAX,
    PAIR_OVERHEAD_BYTES_MAX,
)
from raftstate.server.machine.types import Register, plain
from raftstate.server.node.consensus.flow.request import Request
from raftstate.server.raft.types import Entry, EntryType

READING_MAX = 3
"""The most requests in an entry whose answers may have any size. See `ENTRY_ANSWERS_BYTES_MAX`."""
_REQUEST_ANSWERS_BYTES_MAX = BATCH_ANSWERS_BYTES_MAX + ANSWERS_BYTES_MAX
_PAIR_BYTES = PAIR_OVERHEAD_BYTES_MAX + PAIR_MEMORY_BYTES
"""A pair takes at most this much more in an answer than in the write that made it."""
_POSITIONS_KEPT = 1_024
"""An estimate from before so many proposals proves nothing any more."""


class Stamp(msgspec.Struct, array_like=True):
    """The clocks of an envelope. The decoder ignores the rest."""

    lease_clock_ms: int
    wall_clock_ms: int


_stamp_decoder = msgspec.msgpack.Decoder(Stamp)


class EntryFiller:
    """Fills a leader's entries, and remembers how much it has written up to each recent one."""

    def __init__(self) -> None:
        self._term = 0
        self._written_bytes = 0
        self._indexes: list[int] = []
        self._written_before: list[int] = []
        """For each recent proposal: the log's last index before it, and `_written_bytes` then."""

    def fill(self, requests: Sequence[Request], term: int, last_index: int) -> list[list[Request]]:
        """Group requests into the entries after `last_index`, in order: at most 1 MiB and 512 commands each,
        unless one request alone is more. Expected answers count towards the size.

        A registration is the last item of its entry. The entry's index becomes the session's id, so an entry
        can have only one registration.
        """
        if term != self._term:  # other leaders may have written anything
            self._term = term
            self._indexes = []
            self._written_before = []
        elif len(self._indexes) == 2 * _POSITIONS_KEPT:
            del self._indexes[:_POSITIONS_KEPT], self._written_before[:_POSITIONS_KEPT]
        self._indexes.append(last_index)
        self._written_before.append(self._written_bytes)
        groups: list[list[Request]] = []
        group: list[Request] = []
        size = 0
        commands = 0
        worst = 0
        for request in requests:
            pairs = request.commands + request.txn_operations
            self._written_bytes += request.size_bytes + pairs * _PAIR_BYTES
            size_bytes = request.size_bytes + request.answer_bytes
            worst_bytes = self._worst_bytes(request) if request.answer_bytes else 0
            if group and (
                size + size_bytes > BATCH_BYTES_MAX
                or commands + request.commands > BATCH_COMMANDS_MAX
                or worst + worst_bytes > READING_MAX * _REQUEST_ANSWERS_BYTES_MAX
            ):
                groups.append(group)
                group = []
                size = 0
                commands = 0
                worst = 0
            group.append(request)
            size += size_bytes
            commands += request.commands
            worst += worst_bytes
            if request.item is not None and isinstance(plain(request.item), Register):
                groups.append(group)
                group = []
                size = 0
                commands = 0
                worst = 0
        if group:
            groups.append(group)
        return groups

    def _worst_bytes(self, request: Request) -> int:
        """Return the most that the pairs in a request's answer can take, if it is written next."""
        basis = request.basis
        if basis is None or basis.index < self._indexes[0]:
            return _REQUEST_ANSWERS_BYTES_MAX
        since_bytes = self._written_bytes - self._written_before[bisect_right(self._indexes, basis.index) - 1]
        return min(request.answer_bytes + basis.reads * since_bytes, _REQUEST_ANSWERS_BYTES_MAX)


def last_stamp(entries: Sequence[Entry]) -> Stamp | None:
    """Return the last stamp in some entries; None: they have none."""
    for entry in reversed(entries):
        if entry.type is EntryType.NORMAL and entry.data:
            try:
                return _stamp_decoder.decode(entry.data)
            except (msgspec.DecodeError, UnicodeDecodeError):
                continue  # the machine skips such data, too
    return None
