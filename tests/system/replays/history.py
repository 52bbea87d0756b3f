"""What the runs of one job have seen and done, and the checks of that.

A *scope* is the job's function, or the function of a step with inner steps. Each has its own order of events.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

FUNCTION = ""
"""The name of the outermost scope."""


class Event(NamedTuple):
    """The outcome of a call, or the end of a construct. `argument`: the shared state that went into it."""

    name: str
    outcome: int | str
    argument: int

    def __str__(self) -> str:
        return f"{self.name}({self.argument}) -> {self.outcome}"


@dataclass
class Scope:
    """What the runs of a scope have seen so far.

    `errors`: the calls that have raised, each with the count of `History.failures` when it was last seen.
    """

    events: list[Event] = field(default_factory=list)
    errors: dict[str, int] = field(default_factory=dict)


class History:
    """The record of one job, which outlasts its workers."""

    def __init__(self) -> None:
        self.scopes: dict[str, Scope] = defaultdict(Scope)
        self.stored: set[str] = set()
        """The steps whose results the store has confirmed."""
        self.undone: set[str] = set()
        """The calls whose errors' handlers have had an effect."""
        self.left_behind: set[str] = set()
        """The calls that tasks of an ended step have made. Their names rest on results in no stored order."""
        self.attempts: Counter[str] = Counter()
        self.readers: dict[int, str] = {}
        """For each message, the wait that has returned it."""
        self.failures = 0
        self.is_cancelled = False
        """How often a scope has failed, or the job was retried. Only then may an error be forgotten."""
        self.figures: Counter[str] = Counter()
        self.problem: tuple[str, str] | None = None
        """The kind and the text of the first violation."""
        self.trace: list[str] = []
        self._began_s = time.monotonic()

    def note(self, text: str) -> None:
        if self.problem is None:
            self.trace.append(f"{time.monotonic() - self._began_s:7.3f} s  {text}")

    def fail(self, kind: str, text: str) -> None:
        self.note(f"VIOLATION {kind}: {text}")
        self.problem = self.problem or (kind, text)

    def see(self, scope_name: str, position: int, event: Event) -> None:
        """Check an event against the one that earlier runs have seen in this position."""
        scope = self.scopes[scope_name]
        is_replayed = position < len(scope.events)
        self.note(f"    {'again' if is_replayed else 'sees '} {event}")
        if not is_replayed:
            scope.events.append(event)
        elif scope.events[position] == event:
            self.figures["events replayed"] += 1
        else:
            self.fail("order", f"{event}, where an earlier run saw {scope.events[position]}")
        if event.outcome == "error":
            scope.errors[event.name] = self.failures

    def compare_errors(self, scope_name: str, stored: Collection[str]) -> None:
        """Find the errors of a scope that are no longer stored. From the first one on, a run may differ."""
        scope = self.scopes[scope_name]
        for name in [name for name in scope.errors if name not in stored]:
            self.note(f"    the error of {name} is forgotten")
            self.figures["errors forgotten"] += 1
            if name in self.undone:
                self.fail("forgotten", f"the error of {name} is gone, though its handler has had an effect")
            if scope.errors.pop(name) == self.failures:
                self.fail("unstored", f"the error of {name} is gone, though no try has failed since")
            names = [event.name for event in scope.events]
            if name in names:
                del scope.events[names.index(name) :]

    def begin_step(self, name: str, handled: Collection[str]) -> int:
        """Check a step that begins in the handlers of some errors. Return the number of its attempt."""
        self.note(f"    begins {name}" + (f", to undo {', '.join(handled)}" if handled else ""))
        statement = _statement_of(name)
        if name in self.stored:
            self.fail("repeat", f"{name} runs again, though its result is stored")
        elif not self.figures["errors forgotten"] and statement in map(_statement_of, self.stored):
            self.fail("repeat", f"{name} has a stored result under another name")
        self.undone.update(handled)
        self.attempts[statement] += 1
        return self.attempts[statement]

    def is_true_warning(self, text: str) -> bool:
        """Return whether a warning says that no replay has come to a step in `left_behind`."""
        return any(f"has not come to its finished {name!r}" in text for name in self.left_behind)

    def read(self, name: str, message: int) -> None:
        first = self.readers.setdefault(message, name)
        if first != name:
            self.fail("message twice", f"{first} and {name} have both got message {message}")


def _statement_of(name: str) -> str:
    """Return a call's name without the part that depends on earlier results."""
    return name.rpartition("/")[0]
