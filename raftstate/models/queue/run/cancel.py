"""Tells a run whether a tidy cancel is due, and stops it if a job above it was cancelled.

The commit of a step's result also compares that no cancel has come. If the next call follows at once, it need
not ask again. So a step takes one request.
"""

from __future__ import annotations

import asyncio
import time

from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.store import Row
from raftstate.models.queue import cancelling
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.run.raised import Made
from raftstate.protocol.compare import Compare

FRESH_S = 0.005
"""For how long a commit vouches that the job was not cancelled."""


class CancelCheck:
    """What one run knows of cancels."""

    is_requested = False
    """Whether `cancel(tidy=True)` was called."""
    is_told = False
    """Whether this run or an earlier one has got `JobCancelledError`."""
    first_call: str | None = None
    """The call that has raised it in an earlier run, until this run comes to that call."""

    def __init__(self, run: JobClaim) -> None:
        self._run = run
        self.key = run.keys.of_run("step cancelled")
        self._no_request = Change((unmoved(run.keys.tidy, None),))
        self.raised_in: set[str] = set()
        self._above: list[bytes] = []
        """The rows that a cancel of an ancestor writes."""
        self._fresh_until_s = 0.0
        self._prompt: object = None
        """The caller that has awaited nothing since its last outcome."""

    @property
    def no_request(self) -> Change:
        """Compares that hold until a tidy cancel is requested, unless that is known."""
        return Change() if self.is_requested else self._no_request

    @property
    def compares(self) -> tuple[Compare, ...]:
        """Compares that hold while there is nothing new to learn."""
        return *self.no_request.compares, *(unmoved(key, None) for key in self._above)

    def note_none(self) -> None:
        """Take note that a commit has just confirmed `compares`."""
        self._fresh_until_s = time.monotonic() + FRESH_S

    def note_outcome(self, call: Made) -> None:
        """Take note that a call returns a new outcome now."""
        self._prompt = call.caller
        if call.lineage:  # this runs as soon as the task awaits anything
            asyncio.get_running_loop().call_soon(setattr, self, "_prompt", None)

    async def is_due(self, call: Made, wait: Row | None = None) -> bool:
        """Return whether a new call must raise `JobCancelledError`. `wait`: the row of its wait.

        The first call does. So does each wait that was open then, because it might never end.
        """
        run, prompt, self._prompt = self._run, self._prompt, None
        if prompt is not call.caller or time.monotonic() > self._fresh_until_s:
            if run.record.parent is not None:
                await self._stop_below_cancel()
            self.is_requested = self.is_requested or await run.rows.store.get(run.keys.tidy) is not None
        if not self.is_told:
            return self.is_requested
        if wait is None or call.name in self.raised_in:
            return False
        told = await run.rows.store.get(self.key)
        return told is not None and wait.create_revision < told.create_revision

    async def _stop_below_cancel(self) -> None:
        is_cancelled, self._above = await cancelling.follow_ancestors(self._run.rows, self._run.record)
        self._run.is_stopped |= is_cancelled
        self._run.require_claim()
