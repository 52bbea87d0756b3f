"""Tracks the errors that the steps, waits and children of one run have raised.

A job's function runs again from the top after it has been parked, so its errors matter in two ways:

- Replay. If the function reaches a wait after an error, it must have caught that error. So the wait stores
  the error, and later runs raise the stored errors again, in their original order.
- Retry. If the function fails, `causes_of` finds the calls whose errors led to the failure. `retrying` clears
  their stored errors, except where a step or a child came after the error and may have undone something.

A *call* is a step, a wait or the start of a child, and is identified by its name.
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

_REPLAY_WAIT_S = 2.0
"""How long a replayed error waits for an earlier one. Changed code may never make the earlier call."""
_UNWIND_LOOP_TURNS = 20
"""Turns of the event loop in which an earlier error can propagate. It takes two to pass each `gather`."""


class Cause(msgspec.Struct, frozen=True, omit_defaults=True):
    """A call whose error has ended a try.

    Attributes:
        name: the name of the call.
        number: which error of this call it was, from 0. It is part of the stored error's key. None: waits
            don't store this error, because it came from a nested step or from a step's stored failure.
        is_followed: whether the function went on to a step or a child after the error.
        children: if the call is a join, the names of the children that it waited for.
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
    """An error that a call has raised in this run. The fields not listed here are those of `Cause`.

    Attributes:
        error: the exception.
        order: its position among the errors of all calls, from 1. A replayed error keeps its stored position.
        task: the task that made the call. None: the function's own task, or the function is not async.
    """

    name: str
    error: Exception
    number: int | None
    order: int
    task: asyncio.Task[object] | None
    children: tuple[str, ...] = ()
    is_followed: bool = False

    def to_stored(self, is_held: bool) -> Caught:
        """Return the error in its stored form. See `Caught.is_held` for `is_held`."""
        return msgspec.structs.replace(Caught.of(self.error), order=self.order, is_held=is_held)


_seen_by_task: ContextVar[tuple[Raised, ...]] = ContextVar("raftstate_errors", default=())
"""The errors raised in the current task, and those inherited from the task that started it. Inheriting them
matters because an error handler may run its steps in new tasks.
"""


class RaisedErrors:
    """The errors of one run. Threads add to its lists without a lock."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        """The number of counted errors (see `add`) for each call name, which is also the next `number`."""
        self.unstored: list[Raised] = []
        """The errors that the next wait must store. `JobRun` adds and removes them."""
        self._orders_to_replay: set[int] = set()
        """The `order` of each stored error that this run has yet to replay."""
        self._error_replayed = asyncio.Event()
        """Set and replaced at the end of each `take_turn`, to wake the tasks that wait for their turn."""
        self._errors: list[Raised] = []
        self._unfollowed: list[Raised] = []
        """The errors that no step or child has come after yet."""
        self._last_order = 0

    def expect(self, orders: Collection[int]) -> None:
        """Register the errors that earlier runs have stored, given the `order` of each."""
        self._orders_to_replay = set(orders) - {0}  # earlier releases stored no order, which reads as 0
        self._last_order = max(orders, default=0)

    async def take_turn(self, order: int, is_shared: bool) -> None:
        """Wait until it is a stored error's turn: other tasks must replay the earlier errors first.

        This gives up if no error is replayed for `_REPLAY_WAIT_S`. Either way, errors up to `order` are no
        longer expected afterwards.

        Args:
            order: the stored position of the error that the caller is about to raise.
            is_shared: whether the function makes calls concurrently. If not, this does not wait.
        """
        if is_shared and min(self._orders_to_replay, default=order) < order:
            with suppress(TimeoutError):
                while min(self._orders_to_replay, default=order) < order:
                    async with asyncio.timeout(_REPLAY_WAIT_S):
                        await self._error_replayed.wait()
            for _ in range(_UNWIND_LOOP_TURNS):
                await asyncio.sleep(0)
        self._orders_to_replay = {each for each in self._orders_to_replay if each > order}
        self._error_replayed.set()
        self._error_replayed = asyncio.Event()

    async def wait_for_stored(self) -> None:
        """Wait until all stored errors have been replayed. Call this before a new step.

        One of those errors may cancel the step, as it did in the first run.
        """
        if self._orders_to_replay:
            await self.take_turn(max(self._orders_to_replay) + 1, is_shared=True)

    def add(
        self, name: str, error: Exception, task: asyncio.Task[object] | None, *, is_counted: bool = True
    ) -> Raised:
        """Record an error that the call `name` has raised in `task`, and return the record.

        `is_counted`: whether the error gets a `number`. It needs one if it is stored as caught, or will be at
        the next wait.
        """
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
        """Record that a step or a child is starting, by setting `is_followed` on the earlier errors.

        `alive`: the tasks of the function that are still running. Their errors are left alone, unless the
        current task has raised or inherited them.
        """
        for each in list(self._unfollowed):
            if each.task not in alive or each in _seen_by_task.get():
                each.is_followed = True
        self._unfollowed = [each for each in self._unfollowed if not each.is_followed]

    def causes_of(self, error: BaseException) -> list[Cause]:
        """Return the calls whose errors have led to this one."""
        chain = {id(each) for each in _linked_errors(error)}
        return [
            Cause(each.name, each.number, each.is_followed, each.children)
            for each in self._errors
            if id(each.error) in chain
        ]


def _linked_errors(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and, recursively, its causes, contexts and group members, each once."""
    pending, seen = [error], set()
    while pending:
        if id(each := pending.pop()) not in seen:
            seen.add(id(each))
            yield each
            pending += [cause for cause in (each.__cause__, each.__context__) if cause is not None]
            pending += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
