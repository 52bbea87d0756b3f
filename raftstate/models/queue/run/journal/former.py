"""`FormerOrder`: the entries that were still to come when a replay left the stored order.

They are stored apart, and the order goes on from that point with what the new code does. So a replay never
destroys the record, however often it fails or waits before it has passed the former entries.

A recorded call is early while entries before its own still miss calls. The missing calls may come after a new
call, or the deploy may have removed them. A missing call whose outcome was recorded later, such as the loser
of a race, holds up no earlier entry. The `journal` decides when to stop waiting for them.

An example: the first run made "a" and "b". A deploy removes "a", and adds "x" before "b".

1. The function calls "x", while the next entry lists "a". The order ends there, and both entries become the
   former order. They don't know "x", so that runs, and gets the next entry of the order.
2. The function calls "b". That is early, because the entry before its own misses "a".
3. No other call is open, so "a" can't come any more. Its entry now lists it as CUT, which means removed here.
4. "b" returns its stored result, and gets the entry after that of "x".
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from raftstate.models.queue.run.journal.order import CUT, Entry, Order


class FormerOrder:
    """The former entries of one scope, and how far this run has come in them. `made`: this run's calls."""

    def __init__(self, order: Order, made: Container[str]) -> None:
        self.order = order
        self._made = made
        self._index()

    def _index(self) -> None:
        entries = self.order.entries
        self.reached = 0
        """How many entries this run has passed."""
        self._overtaken_at = len(entries)
        self._positions = {key: len(entries) for each in entries for key in each.calls}
        self._positions |= {each.key: at for at, each in reversed([*enumerate(entries, 1)]) if each.key}
        self._needs: list[dict[str, int]] = [{} for _ in entries]
        """The calls that each entry waits for. One with an outcome counts only at that outcome's entry."""
        for at, entry in enumerate(entries):
            for key, how in entry.calls.items():
                needed_at = at if self.rank_of(key) is None else max(at, self._positions[key] - 1)
                if how != CUT:
                    self._needs[needed_at][key] = how

    def position_of(self, key: str) -> int:
        """Return how many entries must be passed before a call goes on; 0: they don't know the call.

        A call without an outcome was open at the end, or was cancelled, so it comes after all of them.
        """
        return self._positions.get(key, 0)

    def rank_of(self, key: str) -> int | None:
        """Return the rank of a call's outcome, which is below that of all loose ones; None: it has none."""
        entries = self.order.entries
        position = self.position_of(key)
        return position - len(entries) - 1 if position and entries[position - 1].key == key else None

    def _missing(self, entries: Iterable[Entry]) -> Iterator[tuple[str, int]]:
        for entry in entries:
            yield from (each for each in entry.calls.items() if each[1] != CUT and each[0] not in self._made)

    def _awaited(self, start: int, end: int) -> Iterator[tuple[str, int]]:
        needs = (each for entry in self._needs[start:end] for each in entry.items())
        return (each for each in needs if each[0] not in self._made)

    @property
    def has_missing(self) -> bool:
        """Whether this run has yet to make recorded calls that don't count as removed."""
        return any(self._missing(self.order.entries))

    def unreplayed(self) -> list[str]:
        """Return the recorded calls with outcomes that this run has not made, except removed ones."""
        return [key for key, _ in self._missing(self.order.entries) if self.rank_of(key) is not None]

    def makers_of_missing(self, position: int) -> set[int]:
        """Return who has yet to make a call before a position: OWN, OTHER, or both."""
        return {how for _, how in self._awaited(self.reached, position)}

    # ---- going on

    def advance(self, position: int) -> bool:
        """Pass the entries that miss no call, up to a position. Return whether that is reached."""
        while self.reached < position and not any(self._awaited(self.reached, self.reached + 1)):
            self.reached += 1
        return self.reached >= position

    def remove_missing(self, position: int) -> None:
        """Take the missing calls before a position as removed. Later runs don't wait for them either."""
        missing = {key for key, _ in self._awaited(self.reached, position)}
        for at, entry in enumerate(self.order.entries[:position]):
            self._needs[at] = {key: how for key, how in self._needs[at].items() if key not in missing}
            if removed := dict.fromkeys(missing & entry.calls.keys(), CUT):
                self.order.replace(at, entry._replace(calls=entry.calls | removed))

    def overtake(self, position: int) -> None:
        """Pass the entries before a position, although their missing calls may come after a new wait."""
        self._overtaken_at = min(self._overtaken_at, self.reached)
        self.reached = position

    def rewind(self) -> None:
        """Go back to the entries that were overtaken, because a new wait has ended."""
        self.reached = min(self.reached, self._overtaken_at)
        self._overtaken_at = len(self.order.entries)

    def prepend(self, entries: list[Entry], order: list[Entry]) -> None:
        """Put new former entries before the existing ones, after yet another deploy.

        The existing entries lose the calls and outcomes that the whole `order` has, too. A removed call keeps
        its position after the outcome that came before it, because the code makes it again after a rollback.
        """
        old = self.order.entries
        listed = {key for each in order for key in each.calls}
        removed = {key for each in old for key, how in each.calls.items() if how == CUT} - listed
        delivered = {each.key for each in order}
        positions = {each.key: at for at, each in enumerate(entries, 1)}
        # One group for each new entry, one before them, and one at the end for the old entries.
        # `position` is the group of the latest outcome so far, which a removed call joins.
        groups = [[], *([each] for each in entries), []]
        position = 0
        for key, calls, is_error in old:
            calls = {each: how for each, how in calls.items() if how != CUT and each not in listed}
            if key is None or key in delivered:
                position = positions.get(key, position) if key else position
                groups[-1].append(Entry(None, calls))
            elif key in removed:
                groups[position].append(Entry(key, {key: CUT}, is_error))
                groups[-1].append(Entry(None, calls))
            else:
                position = len(groups) - 1
                groups[-1].append(Entry(key, calls, is_error))
        self.order.replace_all([each for group in groups for each in group if each.key or each.calls])
        self._index()
