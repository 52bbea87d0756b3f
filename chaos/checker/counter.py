"""The model `counter`: each operation adds one to a number that begins at 0, or reads it.

This needs no search and takes O(n log n). The reads are ordered by their results. Between two reads, exactly
as many additions happened as the results differ. So additions are assigned to reads one after the other, like
jobs to machines:

1. Each read is placed as late as possible: before its own end and the ends of all later reads, and before
   more additions have ended than it counted. The later it is, the more additions it can choose from.
2. It has counted all additions that had ended by then. Of the others that had begun, it takes those that end
   first until the number is right, because the rest can wait longer.

An addition with an unknown outcome has no end, so it is taken last. `tests/tools/chaos` compares this with a
judge that tries every order.
"""

from __future__ import annotations

import heapq
from typing import ClassVar

from chaos.checker.operations import NEVER, places
from chaos.checker.search import Limits, Outcome
from chaos.checker.verdict import Decision, Window
from chaos.history import Function, HistoryError, Operation


class CounterHistory:
    """The history of one key."""

    FUNCTIONS: ClassVar[frozenset[Function]] = frozenset({"add", "read"})

    def __init__(self, key: str) -> None:
        self._key = key
        self._additions: list[Operation] = []
        self._reads: list[Operation] = []

    def add(self, operation: Operation) -> None:
        """Add an operation, one of FUNCTIONS.

        Raises:
            HistoryError: a counter can't have such a value.
        """
        if operation.f == "add":
            if operation.value != 1 or operation.value is True:
                raise HistoryError(operation.invoke_order, f"an add adds 1, and was {operation.value!r}")
            if operation.outcome != "fail":
                self._additions.append(operation)
        elif operation.outcome == "ok":
            if not (operation.value is None or type(operation.value) is int):
                raise HistoryError(
                    operation.end_order,
                    f"a read of a counter returns a whole number, or null, and was {operation.value!r}",
                )
            self._reads.append(operation)

    def decide(self, limits: Limits) -> Decision:
        """Judge the history of the key. Limits don't matter, since this takes no search."""
        window = self._find_bad()
        return Decision(Outcome.VIOLATION if window else Outcome.VALID, 0, window)

    def explain(self, decision: Decision, limits: Limits, seconds: float | None) -> Window:
        """Return the window that `decide` found."""
        window: Window = decision.found
        return window

    def _find_bad(self) -> Window | None:
        both = places([*self._additions, *self._reads])
        additions = both[: len(self._additions)]
        reads = [
            (read.value or 0, end, invoke, read)
            for read, (invoke, end) in zip(self._reads, both[len(additions) :], strict=True)
        ]
        reads.sort(key=lambda each: each[:2])
        latest = _latest([end for _, end, _, _ in reads])
        by_invoke = sorted((invoke, end, number) for number, (invoke, end) in enumerate(additions))
        by_end = sorted((end, number) for number, (_, end) in enumerate(additions) if end != NEVER)
        counted: set[int] = set()
        waiting: list[tuple[int, int]] = []
        begun = ended = 0
        for (value, _, invoke, read), before in zip(reads, latest, strict=True):
            at = before
            while ended < len(by_end) and by_end[ended][0] < before:
                end, number = by_end[ended]
                if number not in counted and len(counted) >= value:
                    at = end
                    break
                counted.add(number)
                ended += 1
            if at <= invoke:
                return Window(f"this read counted {value}, but more had been added before it began", [read])
            while begun < len(by_invoke) and by_invoke[begun][0] < at:
                _, end, number = by_invoke[begun]
                heapq.heappush(waiting, (end, number))
                begun += 1
            while len(counted) < value and waiting:
                counted.add(heapq.heappop(waiting)[1])
            if len(counted) != value:
                return Window(
                    f"this read counted {value}, but only {len(counted)} can have been added by then", [read]
                )
        return None


def _latest(ends: list[int]) -> list[int]:
    """Return the latest place of each read: before its own end and the ends of all later reads."""
    found, least = [], NEVER
    for end in reversed(ends):
        least = min(least, end)
        found.append(least)
    return found[::-1]
