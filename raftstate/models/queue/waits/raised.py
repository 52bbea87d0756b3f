"""Tracks the errors that the steps, waits and children of one run have raised.

If the function reaches a wait after an error, it must have caught that error. So the wait stores it, and
later runs get it again, in the same order. If the function dies of an error, `retrying` gets its cause from
here.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass

import msgspec

from raftstate.models.queue.stored.caught import Caught

_TURN_S = 2.0
"""How long a stored error waits for an earlier one. New code may never make the earlier call."""
_UNWIND_TURNS = 20
"""An error takes two turns of the loop to get through each `gather`."""


class Cause(msgspec.Struct, frozen=True, omit_defaults=True):
    """A call whose error has ended a try.

    `number`: that of the error among those of this name; None: no wait would store it. `is_followed`: a step
    or a child came after it. `children`: those of a join.
    """

    name: str
    number: int | None = None
    is_followed: bool = False
    children: tuple[str, ...] = ()


class Causes(msgspec.Struct, frozen=True):
    """The calls whose errors have ended the try that began at `started_ms`."""

    started_ms: int
    causes: list[Cause]


@dataclass(eq=False)
class Raised:
    """An error of a call; see `Cause`. `task`: the caller, unless that is the function's own task."""

    name: str
    error: Exception
    number: int | None
    order: int
    task: asyncio.Task[object] | None
    children: tuple[str, ...] = ()
    is_followed: bool = False

    def to_stored(self, is_held: bool) -> Caught:
        """Return it as it is stored."""
        return msgspec.structs.replace(Caught.of(self.error), order=self.order, is_held=is_held)


_seen_by_task: ContextVar[tuple[Raised, ...]] = ContextVar("raftstate_errors", default=())
"""The errors that the current task has got, or the task that has started it. A handler may start tasks."""


class RaisedErrors:
    """The errors of one run. Threads add to its lists without a lock."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        """How many errors each name has raised that a wait stores."""
        self.unstored: list[Raised] = []
        self._expected: set[int] = set()
        """The orders of the stored errors that this run has not got yet."""
        self._next_raised = asyncio.Event()
        self._errors: list[Raised] = []
        self._unfollowed: list[Raised] = []
        self._last_order = 0

    def expect(self, orders: Collection[int]) -> None:
        """Take note of the errors that earlier runs have stored."""
        self._expected = set(orders) - {0}
        self._last_order = max(orders, default=0)

    async def take_turn(self, order: int, is_shared: bool) -> None:
        """Before a stored error is raised, wait until other tasks have got the errors that came before it."""
        if is_shared and min(self._expected, default=order) < order:
            with suppress(TimeoutError):
                while min(self._expected, default=order) < order:
                    async with asyncio.timeout(_TURN_S):
                        await self._next_raised.wait()
            for _ in range(_UNWIND_TURNS):
                await asyncio.sleep(0)
        self._expected = {each for each in self._expected if each > order}
        self._next_raised.set()
        self._next_raised = asyncio.Event()

    async def wait_for_stored(self) -> None:
        """Before a new step, wait until the stored errors are raised. One may cancel that step, as in the
        first run.
        """
        if self._expected:
            await self.take_turn(max(self._expected) + 1, is_shared=True)

    def add(
        self, name: str, error: Exception, task: asyncio.Task[object] | None, *, is_counted: bool = True
    ) -> Raised:
        """Take note of an error. `is_counted`: it is stored as caught, or will be at the next wait."""
        self._last_order += 1
        raised = Raised(name, error, self.counts[name] if is_counted else None, self._last_order, task)
        self.counts[name] += is_counted
        self._errors.append(raised)
        self._unfollowed.append(raised)
        if task is not None:
            _seen_by_task.set((*(each for each in _seen_by_task.get() if not each.is_followed), raised))
        return raised

    def has(self, error: Exception) -> bool:
        """Return whether a step, a wait or a child has ended with this error."""
        return any(each.error is error for each in reversed(self._errors))

    def note_work(self, alive: Collection[object]) -> None:
        """Mark the earlier errors as followed by a step or a child, except those of sibling tasks that are
        `alive`.
        """
        for each in list(self._unfollowed):
            if each.task not in alive or each in _seen_by_task.get():
                each.is_followed = True
        self._unfollowed = [each for each in self._unfollowed if not each.is_followed]

    def causes_of(self, error: BaseException) -> list[Cause]:
        """Return the calls whose errors have led to this one."""
        chain = {id(each) for each in _chain(error)}
        return [
            Cause(each.name, each.number, each.is_followed, each.children)
            for each in self._errors
            if id(each.error) in chain
        ]


def _chain(error: BaseException) -> Iterator[BaseException]:
    pending, seen = [error], set()
    while pending:
        if id(each := pending.pop()) not in seen:
            seen.add(id(each))
            yield each
            pending += [cause for cause in (each.__cause__, each.__context__) if cause is not None]
            pending += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
