"""Records in a job's timeline when its calls began and ended, by the run's counter and not by a clock.

These notes are fields of entries that are written anyway, so they cost no commit. `history` reads them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from raftstate.models.queue.timeline.events import TimelineRow

_NOTE_LENGTH_MAX = 20_000
"""Characters of the names in one note. An entry must fit into a transaction beside a large result."""
ENDS_MAX = 30
"""How many ended waits a note lists. A replay passes all earlier waits, but only the last can be new."""


class CallOrder:
    """The calls of one run. `numbers`: the run's counter."""

    def __init__(self, numbers: Iterator[int]) -> None:
        self._numbers = numbers
        self.began: dict[str, int] = {}
        """All calls that the run has made."""
        self.after_loss: set[str] = set()
        """The calls that came first after a lost try, and that no earlier run has recorded."""
        self._outer: dict[str, str] = {}
        self._joined: dict[str, tuple[str, ...]] = {}
        self._new_steps: dict[str, int] = {}
        """The steps that no entry has named yet. After a crash, only such a note shows them as siblings."""
        self._ends: dict[str, int] = {}
        self._sent_notes: dict[tuple[str, str], TimelineRow] = {}
        """The entries of waits and children that had notes. Their commits may be refused, and made again."""

    def begin(self, name: str, outer: str | None) -> None:
        """Note that a call begins. `outer`: the step that it runs in."""
        self.began.setdefault(name, next(self._numbers))
        if outer is not None:
            self._outer[name] = outer

    def may_run_in(self, name: str, step: str) -> bool:
        """Return whether a call is within a step, or has not been made yet."""
        return name not in self.began or step in self._around(name)

    def _around(self, name: str) -> list[str]:
        """Return the steps that a call runs in, the innermost first."""
        around: list[str] = []
        outer = self._outer.get(name)
        while outer is not None and outer not in around:  # failed steps may be called again within each other
            around.append(outer)
            outer = self._outer.get(outer)
        return around

    def note_new_step(self, name: str) -> None:
        """Note that a step has no stored result."""
        self._new_steps[name] = self.began[name]

    def note_children(self, name: str, children: Iterable[str]) -> None:
        """Note that children begin with a call. Those of a `map` have names of their own."""
        for child in children:
            self.began.setdefault(child, self.began[name])
            if name in self._outer:
                self._outer[child] = self._outer[name]

    def note_join(self, name: str, children: tuple[str, ...]) -> None:
        """Note which children a join waits for, unless they are too many."""
        if len(_names_that_fit(children)) == len(children):
            self._joined[name] = children

    def end_wait(self, name: str) -> None:
        """Note that a wait has returned or raised."""
        self._ends[name] = next(self._numbers)
        if len(self._ends) > ENDS_MAX:
            del self._ends[next(iter(self._ends))]

    def with_notes(self, entry: TimelineRow) -> TimelineRow:
        """Return an entry with the notes since the last one."""
        name = entry.name
        self._new_steps.pop(name, None)
        beside = {each: self._new_steps.pop(each) for each in _names_that_fit(self._new_steps)}
        after, self._ends = self._ends, {}
        if (earlier := self._sent_notes.get((entry.kind, name))) is not None:
            beside = earlier.beside | beside
            after = earlier.after | after
        entry = replace(
            entry,
            began=self.began.get(name),
            outer=self._outer.get(name),
            further_out=tuple(_names_that_fit(self._around(name)[1:])) if name in self._outer else (),
            joined=self._joined.get(name),
            beside=beside,
            after=after,
            follows_loss=name in self.after_loss,
        )
        if entry.kind in ("wait", "child") and (beside or after):
            self._sent_notes[entry.kind, name] = entry
        return entry


def _names_that_fit(names: Iterable[str]) -> list[str]:
    """Return the first names, as many as fit into a note."""
    found = []
    room = _NOTE_LENGTH_MAX
    for name in names:
        room -= len(name)
        if room < 0:
            break
        found.append(name)
    return found
