"""Lets committed entries wait on a follower while nobody needs them, so that many share a transaction.

The core hands out the first entries as usual, and keeps all later ones until the wait ends. So a write costs
such a follower little more than its log, and the entries are applied as one batch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raftstate.server.node.consensus.lag import LagMeter
from raftstate.server.node.environment import LAZY_S, Clock, Timer
from raftstate.server.raft.errors import Damaged
from raftstate.server.raft.rawnode import RawNode
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import Entry, EntryType

ARRIVED_BYTES_MAX = 128 << 10
"""The wait ends when this much has arrived in it. More would hardly fit into the same transaction."""


class Deferral:
    """Decides when one node's committed entries go to `apply`.

    Args:
        is_needed: returns whether a read, a write or a watch on this node needs committed entries at once.
        guard: see `Driver.guard`. The timer ends the wait through it.
        handle_damage: see `Driver.handle_damage`.
    """

    def __init__(
        self,
        raw: RawNode,
        clock: Clock,
        lag: LagMeter,
        *,
        apply: Callable[[list[Entry]], None],
        is_needed: Callable[[], bool],
        guard: Callable[[Callable[[], None]], None],
        handle_damage: Callable[[Damaged], None],
    ) -> None:
        self._raw = raw
        self._clock = clock
        self._lag = lag
        self._apply = apply
        self._is_needed = is_needed
        self._guard = guard
        self._handle_damage = handle_damage
        self._first: list[Entry] = []
        """The entries that the core handed out before the wait."""
        self._timer: Timer | None = None
        self._due_ns = 0
        self._arrived_bytes = 0
        self._change_index = raw.raft.raft_log.last_index()
        """No later entry of the log changes the members."""

    def note_write(self, entries: Sequence[Entry]) -> None:
        """Take note of a write to the log, and end the wait if that is due. Each change of the commit index
        or the term is a write, too.
        """
        for entry in entries:
            self._arrived_bytes += len(entry.data)
            if entry.type is not EntryType.NORMAL:
                self._change_index = max(self._change_index, entry.index)
        if self._first and (self._arrived_bytes >= ARRIVED_BYTES_MAX or self._is_awaited(self._first)):
            self.end()

    def take(self, entries: list[Entry]) -> None:
        """Apply the entries that the core has handed out, or begin to wait."""
        if self._is_awaited(entries):
            self._lag.note_due()
            self._apply(entries)
            return
        lazy_ns = int(LAZY_S * 1e9)
        self._lag.note_due(in_ns=lazy_ns)
        self._first = entries
        self._arrived_bytes = 0
        self._due_ns = self._clock.monotonic_ns() + lazy_ns
        self._raw.keeps_committed = True
        self._timer = self._clock.call_later(LAZY_S, lambda: self._guard(self.end))

    def end(self) -> None:
        """Apply the entries that wait, if there are any."""
        if self._timer is None:
            return
        self._timer.cancel()
        self._timer = None
        entries, self._first = self._first, []
        self._raw.keeps_committed = False
        self._lag.note_due(in_ns=min(0, self._due_ns - self._clock.monotonic_ns()))
        try:
            entries = entries + self._raw.take_committed()
        except Damaged as error:  # the next turn gets the entries before the damage
            self._handle_damage(error)
        self._apply(entries)

    def holds(self, index: int, applied_index: int) -> bool:
        """Return whether only this wait keeps an entry from being applied."""
        raft_log = self._raw.raft.raft_log
        return (
            bool(self._first)
            and self._first[0].index == applied_index + 1
            and index <= min(raft_log.committed, raft_log.unstable.offset - 1, raft_log.readable_to)
        )

    def _is_awaited(self, first: list[Entry]) -> bool:
        raft = self._raw.raft
        return (
            raft.state is not Role.FOLLOWER
            # A node with a change of the members still to be applied refuses to take leadership over.
            or first[0].index <= self._change_index
            or raft.raft_log.applying_paused  # waiting would bring no more entries
            or self._is_needed()
        )
