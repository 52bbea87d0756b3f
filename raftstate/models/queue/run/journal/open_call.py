"""`Call`: a call of a job's function, while it waits for its turn in the `journal`."""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import TYPE_CHECKING

from raftstate.models.queue.run.raised import Kind, Made
from raftstate.models.queue.stored.wait_record import Parked

if TYPE_CHECKING:
    from raftstate.models.queue.run.journal.delivery import Journal


class Call(Made):
    """A step, a wait or a child, from when it is made until its caller has its outcome.

    As a context manager, it calls `Journal.leave` at the end of the block, also after an error.
    """

    rank: int | None = None
    """Loose outcomes are delivered by ascending rank. None: the call has no stored outcome."""
    is_error = False
    """Whether its outcome is stored as a caught error."""
    is_counted = True
    """Whether the next call of its name gets another key."""
    is_early = False
    """Whether it waits for its position in the former order."""
    follows_new_outcome = False
    """Whether it was made after an outcome that this run has produced. Then no earlier run has begun it."""
    knows_of_cancel = False
    """Whether it has seen a tidy cancel."""
    is_spared = False
    """Whether a tidy cancel passes over it."""
    has_stopped = False
    """Whether it is about to raise a tidy cancel."""
    has_begun = False
    """Whether it is a step that has passed the check for a cancel."""
    parked: Parked | None = None
    """Its wait, while that is ready to park the job."""
    is_own = False
    """Whether the function's own task or thread has made it."""
    is_ordered = False
    """Whether the journal orders it."""
    is_over = False
    """Whether it was left."""
    must_be_listed = False
    """Whether an entry must list it before it begins."""
    has_turn = False
    """Whether it may begin, or take its outcome."""
    signal: asyncio.Future[None] | None = None
    """Wakes `wait_for_turn`."""
    refusal: BaseException | None = None
    """The error that `wait_for_turn` raises, if the call must not go on."""

    def __init__(self, journal: Journal, name: str, kind: Kind) -> None:
        super().__init__(name, kind)
        self.journal = journal
        self.loop = asyncio.get_running_loop()
        self.key = journal.key_of(name)

    @property
    def is_new_step(self) -> bool:
        """Whether it is a step without an outcome that this run has yet to begin."""
        return self.kind == "step" and self.rank is None and not self.has_begun

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        self.journal.leave(self, is_cut=isinstance(error, asyncio.CancelledError))

    async def wait_for_turn(self) -> None:
        """Wait until the call may begin, or take its outcome."""
        if not self.has_turn:
            self.signal = self.loop.create_future()
            await self.signal
        if self.refusal is not None:
            raise self.refusal

    def give_turn(self, refusal: BaseException | None = None) -> None:
        """Let the caller go on, or raise `refusal` in it."""
        self.has_turn = True
        self.refusal = refusal
        if self.signal is not None and not self.signal.done():
            self.signal.set_result(None)
