"""Checks before each new call whether the job was cancelled, or one of its ancestors.

The commit of a call's outcome also checks that no cancel has come. If the next call follows at once, it need
not ask the store again. So a step takes only one request.
"""

from __future__ import annotations

import asyncio
import math
import time

from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.store import Row
from raftstate.models.queue import cancelling
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.run.journal.open_call import Call
from raftstate.models.queue.run.raised import Made
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.protocol.compare import Compare

FRESH_S = 0.005
"""For how long after a commit the next call may assume that the job was not cancelled."""
DOUBTS_MAX = 3


class CancelCheck:
    """What one run knows of cancels."""

    is_requested = False
    """Whether `cancel(tidy=True)` was called."""
    is_told = False
    """Whether a call has raised `JobCancelledError`, in this run or an earlier one."""
    seen_s = math.inf
    """When a new call of this run first saw the request, by `time.monotonic`."""
    first_call: str | None = None
    """The call that raised the cancel first, in an earlier run. None once this run has replayed that call."""

    def __init__(self, claim: JobClaim) -> None:
        self._claim = claim
        self.key = claim.keys.of_run(StepRow.CANCELLED)
        """The key of the row that stores which call raised the cancel first."""
        self.scope = claim.rules.cancel_scope
        """The definition's `cancel_scope`, or "job" once the scope was widened; see the package."""
        self._no_request = Change((unmoved(claim.keys.tidy, None),))
        self.raised_in: set[str] = set()
        """The names of the calls that have raised `JobCancelledError` in this run."""
        self.entered: set[str] = set()
        """The steps that have begun after the request, only so that the calls within them get the cancel."""
        self.doubts: list[str] = []
        """Reasons why a handler may not have undone its work in this run; see `warning`."""
        self.cut_short: list[str] = []
        """Further doubts, for the tasks that this run has left unfinished. They count if the job ends now."""
        self._above: list[bytes] = []
        """The rows that a cancel of an ancestor writes."""
        self._fresh_until_s = 0.0
        self._may_have_come = False
        """Whether a commit has failed its `compares` since the store was last asked."""
        self._prompt: object = None
        """The task or thread that has just got an outcome, and has awaited nothing since. Only its next call
        may skip the read of the store.
        """

    @property
    def no_request(self) -> Change:
        """A compare that fails once a tidy cancel is requested. Empty if this run knows of a request."""
        return Change() if self.is_requested else self._no_request

    def unseen_by(self, call: Call) -> Change:
        """Return a compare that fails if there is a request that a call has not seen."""
        return Change() if call.knows_of_cancel else self._no_request

    @property
    def compares(self) -> tuple[Compare, ...]:
        """Compares that fail if this job or an ancestor gets a cancel that this run does not know of."""
        return *self.no_request.compares, *(unmoved(key, None) for key in self._above)

    def note_commit(self, *, has_held: bool) -> None:
        """Take note of whether `compares` have held in a commit. A failure outweighs all other commits."""
        if not has_held:
            self._may_have_come = True
        elif self._above or self._claim.record.parent is None:  # else the ancestors are not known yet
            self._fresh_until_s = time.monotonic() + FRESH_S

    def note_outcome(self, call: Made) -> None:
        """Take note that a call returns a new outcome now."""
        self._prompt = call.caller
        if call.lineage:  # this runs as soon as the task awaits anything
            asyncio.get_running_loop().call_soon(setattr, self, "_prompt", None)

    def doubt(self, text: str) -> None:
        """Add to `doubts`. The first few are enough."""
        if text not in self.doubts and len(self.doubts) < DOUBTS_MAX:
            self.doubts.append(text)

    async def look(self, call: Made) -> bool:
        """Return whether a tidy cancel is requested. Stop the run if an ancestor was cancelled."""
        claim = self._claim
        prompt, self._prompt = self._prompt, None
        if self._may_have_come or prompt is not call.caller or time.monotonic() > self._fresh_until_s:
            self._may_have_come = False
            self._fresh_until_s = 0.0  # other tasks must not rely on it while this one reads
            if claim.record.parent is not None:
                await self._stop_below_cancel()
            self.is_requested = self.is_requested or await claim.rows.store.get(claim.keys.tidy) is not None
        if self.is_requested:
            self.seen_s = min(self.seen_s, time.monotonic())
        return self.is_requested

    async def is_first_or_was_open(self, call: Made, wait: Row | None) -> bool:
        """Return whether a call gets the cancel with the scope "call".

        The first call after the request does. So does each wait that was already open when that call raised
        the cancel, because it might otherwise never end. `wait`: the call's row, if it is a stored wait.
        """
        if not self.is_told:
            return True
        if wait is None or call.name in self.raised_in:
            return False
        told = await self._claim.rows.store.get(self.key)
        return told is not None and wait.create_revision < told.create_revision

    async def _stop_below_cancel(self) -> None:
        is_cancelled, self._above = await cancelling.follow_ancestors(self._claim.rows, self._claim.record)
        self._claim.is_stopped |= is_cancelled
        # A cancel that has reached this job leaves no row above it, and the worker may not have heard of it.
        await self._claim.confirm_claim()
