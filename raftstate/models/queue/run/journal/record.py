"""`Record`: the stored `order` of a function's calls, and how far one run has come in it.

This is bookkeeping only. It neither waits nor writes; the `journal` does that.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from raftstate.models.queue.run.journal.former import FormerOrder
from raftstate.models.queue.run.journal.order import CUT, OTHER, OWN, Entry, Order
from raftstate.protocol.operations import Put


class Record:
    """One run's position in an order. Calls are known by their keys; see `Entry`."""

    def __init__(self, order: Order, former: Order) -> None:
        self.order = order
        self._at = 0
        """The index of the next entry to deliver."""
        shared = (at for at, entry in enumerate(order.entries, 1) if OTHER in entry.calls.values())
        self._straight_from = max(shared, default=0)
        """From this index on, no entry lists a call of another task."""
        self._made: set[str] = set()
        """The ordered calls that this run has made."""
        self.unlisted: dict[str, int] = {}
        """The calls that the next new entry will list; see `Entry.calls`."""
        self.cut: set[str] = set()
        """The calls that the entries so far list as CUT."""
        self._skipped: set[str] = set()
        """The calls that this run has given up on after a gap."""
        self._unseen: list[int] = []
        """The entries whose calls were cancelled just before their delivery."""
        self.has_gap = False
        """Whether an entry has lost its outcome in this run."""
        self.former = FormerOrder(former, self._made)

    # ---- what is still to come

    @property
    def next(self) -> Entry | None:
        """The next entry to deliver; None: all are delivered."""
        entries = self.order.entries
        return entries[self._at] if self._at < len(entries) else None

    @property
    def rest(self) -> list[Entry]:
        """The entries that are not delivered."""
        return self.order.entries[self._at :]

    @property
    def is_straight(self) -> bool:
        """Whether the undelivered entries list only calls of the function's own task."""
        return self._at >= self._straight_from

    def missing(self, entry: Entry) -> list[str]:
        """Return the calls that this run must still make before an entry is delivered."""
        return [key for key, how in entry.calls.items() if key not in self._made and how != CUT]

    @property
    def has_lagged(self) -> bool:
        """Whether an earlier run has got further than this one, perhaps into the handler of an error."""
        return any(map(self.missing, self.rest))

    @property
    def is_passed(self) -> bool:
        """Whether this run has made all recorded calls, also of the former order, except removed ones."""
        return not (self.has_lagged or self.former.has_missing)

    def unreplayed(self) -> list[str]:
        """Return the recorded calls with outcomes that this run has not made, except removed ones."""
        late = (each.key for each in self.rest if each.key is not None and each.key not in self._made)
        return [*late, *self.former.unreplayed()]

    @cached_property
    def listed(self) -> set[str]:
        """The calls that the entries of earlier runs list, also former ones."""
        return {key for each in (*self.order.entries, *self.former.order.entries) for key in each.calls}

    def is_new_before_end(self, key: str) -> bool:
        """Return whether the record doesn't know a call, and has calls that this run has not made."""
        return key not in self.listed and not self.is_passed

    def optional_calls(self) -> set[str]:
        """Return the calls that unchanged code need not make. The set grows when the run gives up on more."""
        last = {key: how for entry in self.order.entries for key, how in entry.calls.items()}
        self._skipped.update(key for key, how in last.items() if how == CUT)
        return self._skipped

    # ---- going on

    def note_call(self, key: str, is_own: bool) -> None:
        """Take note that a call is made. `is_own`: by the function's own task."""
        self._made.add(key)
        self.unlisted[key] = OWN if is_own else OTHER

    def note_cut(self, key: str) -> None:
        """Take note that a call has ended without an outcome."""
        self.unlisted[key] = CUT

    def pass_own(self, key: str) -> bool:
        """Take the fast path for straight-line code, and return whether it applies.

        It passes the next entry if that holds only this call and its result, and no later entry lists a call
        of another task.
        """
        entries = self.order.entries
        at = self._at
        if not self._straight_from <= at < len(entries) or entries[at] != (key, {key: OWN}, False):
            return False
        self._at = at + 1
        self._made.add(key)
        return True

    def reach(self, entry: Entry) -> list[str]:
        """Come to the next entry, and return its missing calls."""
        if CUT in entry.calls.values():
            self.cut.update(key for key, how in entry.calls.items() if how == CUT)
        return self.missing(entry)

    def pass_next(self, *, is_unseen: bool = False, is_gap: bool = False) -> None:
        """Pass the next entry. `is_unseen`: its call is over already. `is_gap`: its outcome is gone."""
        for key in self.order.entries[self._at].calls:
            self.unlisted.pop(key, None)
        if is_unseen:
            self._unseen.append(self._at)
        if is_gap:
            self.has_gap = True
            self.order.drop_outcome(self._at)
        self._at += 1

    def append(self, key: str | None, is_error: bool = False) -> int:
        """Add an entry with the unlisted calls and the outcome of this one, if any. Return its index."""
        calls, self.unlisted = self.unlisted, {}
        return self.order.append(key, calls, is_error)

    def give_up(self, is_expected: bool, open_calls: Iterable[str]) -> None:
        """End the order before the next entry. The rest becomes the former order.

        `is_expected`: unchanged code may skip the missing calls, so nothing waits for them.
        """
        rest = self.rest
        if is_expected:
            skipped = dict.fromkeys((key for each in rest for key in self.missing(each)), CUT)
            rest = [it._replace(calls=it.calls | dict.fromkeys(self.missing(it), CUT)) for it in rest]
        else:
            skipped = {}
        listed = Entry(None, {key: CUT for key in open_calls if key not in self.unlisted})
        self.former.prepend([listed, *rest], self.order.entries)
        self.order.truncate(self._at)
        self._straight_from = 0
        self.unlisted |= skipped
        self._skipped.update(skipped)

    def drop_unseen(self) -> None:
        """Drop the outcomes that no caller has got, because an error had cancelled their calls."""
        for index in self._unseen:
            self.order.drop_outcome(index)

    # ---- saving

    def puts(self) -> list[Put]:
        """Return the unsaved pages. The former order comes first, so that a crash loses nothing."""
        return [*self.former.order.puts(), *self.order.puts()]

    def note_saved(self) -> None:
        """Take note that the pages from `puts` are stored."""
        self.order.unsaved.clear()
        self.former.order.unsaved.clear()
