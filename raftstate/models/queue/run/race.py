"""Orders the waits of a run that can all end, so that a late worker does not change the winner of a race.

1. The wait whose message has woken the job goes first. Its sender has seen that no other could end.
2. Messages go in the order in which they were sent.
3. The first message goes before a deadline unless it was sent after it, and before a join unless the children
   had ended earlier. A message that is stored without a time counts as in time.

Waits without a message have no order among themselves. A wait gives way only to one that can end, and only
the first message is compared with deadlines and joins. So waits can never all give way to each other, even if
the clocks are wrong.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from typing import NamedTuple, Protocol

from raftstate.models.base.steps.blocks import block


class Arrival(NamedTuple):
    """When a message came: among the job's messages, in the store, and by its sender's clock (0: unknown)."""

    number: int
    revision: int
    sent_ms: int


class Rival(Protocol):
    """A wait that has begun. `not_woken`: is set unless it is about to take the message that woke the job."""

    not_woken: asyncio.Event

    @property
    def has_stopped(self) -> bool:
        """Whether it is about to raise a tidy cancel, so that it won't end."""

    async def next_arrival(self) -> Arrival | None:
        """Return when the message came that it would take; None: it has none."""

    async def is_due_before(self, message: Arrival) -> bool:
        """Return whether it could end without a message before this one came."""


class Race:
    """The waits of one run that have begun, and have not ended."""

    def __init__(self) -> None:
        self._waits: list[Rival] = []

    @block
    def entered(self, wait: Rival) -> Generator[None]:
        """Count a wait as a rival of the others within the block."""
        self._waits.append(wait)
        try:
            yield
        finally:
            self._waits.remove(wait)
            wait.not_woken.set()

    async def let_woken_go_first(self, wait: Rival) -> None:
        """Return once no other wait is about to take the message that has woken the job."""
        if wait.not_woken.is_set():
            await asyncio.sleep(0)  # lets the waits enter that have got their turn with this one
            for each in list(self._waits):
                await each.not_woken.wait()

    async def is_overtaken(self, wait: Rival) -> bool:
        """Return whether a wait that can end must give way to another one."""
        others = [each for each in self._waits if each is not wait and not each.has_stopped]
        if not others or not wait.not_woken.is_set():
            return False
        own, *theirs = await asyncio.gather(*(each.next_arrival() for each in (wait, *others)))
        first = min(filter(None, (own, *theirs)), default=None)
        if first is None:
            return False
        if own is None:
            return not await wait.is_due_before(first)
        if own != first:
            return True
        idle = [each for each, arrival in zip(others, theirs, strict=True) if arrival is None]
        return any([await each.is_due_before(first) for each in idle])
