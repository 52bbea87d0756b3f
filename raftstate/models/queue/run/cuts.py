"""Lets a replay cut the steps that an earlier run has cut, as with `asyncio.timeout`.

A step is *cut* if the function cancels it halfway. It has no outcome then, so a replay would run it again,
perhaps after the refund that its handler has made. So a cut is stored before the handler's first call, or
when a stopping worker gives the job back. A replay then waits in that step until the function cuts it again.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any, NamedTuple

from raftstate.models.base.failures import Failure
from raftstate.models.codec import codec
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.run.introspection import errors_held_by
from raftstate.models.queue.run.journal.delivery import Journal
from raftstate.models.queue.run.journal.open_call import Call
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.protocol.operations import Delete, Put

_MARGIN_S = 2.0
"""Extra time in a replay. It reaches the step sooner, so more of the function's timeout is left."""


class _Cut(NamedTuple):
    """After how many seconds a step was cut, and whether a timeout of asyncio has done that."""

    seconds: float
    is_timeout: bool = False


_STORED: Any = list[_Cut] | float
"""A row has a step's cuts, or only the seconds of one."""


class Cuts:
    """The cuts of one run."""

    def __init__(self, claim: JobClaim) -> None:
        self._claim = claim
        self._cuts: dict[str, list[_Cut]] = {}
        """The cuts of each step, in the order of its calls."""
        self._repeated = Counter[str]()
        """How many of them this run has had."""
        self._journals: dict[str, Journal] = {}
        """Where each of these steps was called. Another attempt of its outer step begins anew."""
        self.unstored: dict[str, Call] = {}
        """The steps with new cuts, each with its last call."""

    def note(self, call: Call, seconds: float) -> None:
        """Take note that the function has cut a step."""
        self._cuts.setdefault(call.name, []).append(_Cut(seconds))
        self._repeated[call.name] += 1
        self._journals[call.name] = call.journal
        self.unstored[call.name] = call

    async def store_before(self, call: Call) -> None:
        """Store the cuts that a new call may react to. Calling the same step again is no reaction."""
        held = (call.handling, *(error for task in call.lineage[:-1] for error in errors_held_by(task)))
        is_timeout = any(isinstance(error, TimeoutError) for error in held)
        for name, cut in list(self.unstored.items()):
            if name == call.name:
                del self.unstored[name]  # until it is cut once more
            elif cut.journal is not call.journal:
                continue
            elif is_timeout or cut.caller in call.lineage:
                # A task that goes on, and is no longer being cancelled, has left its timeout's block.
                if is_timeout or not cut.lineage[-1].cancelling():
                    self._cuts[name] = [each._replace(is_timeout=True) for each in self._cuts[name]]
                await self._store(name, *self._attempt_of_payment(name))
            elif call.caller in cut.lineage:  # as the loser of a race, which a replay need not come to
                await self._store(name)

    def _attempt_of_payment(self, name: str) -> tuple[Put, ...]:
        """Return the rows of a failed attempt if a step has got its key, so that it counts as a payment."""
        claim = self._claim
        if name not in claim.payments:
            return ()
        failure = Failure("the job's function has cancelled it halfway")
        entry = TimelineRow("attempt", name, self._cuts[name][-1].seconds, 1, failure)
        return claim.entry(entry), claim.attempt_marker

    async def store_all(self) -> None:
        """Store the new cuts."""
        for name in list(self.unstored):
            await self._store(name)

    async def _store(self, name: str, *more: Put) -> None:
        key = self._claim.keys.named(StepRow.CUT, name)
        cuts = self._cuts[name]
        await self._claim.write(Put(key, codec.encode_row(cuts)) if cuts else Delete(key), *more)
        self.unstored.pop(name, None)

    async def take(self, name: str, journal: Journal) -> _Cut | None:
        """Return how an earlier run has cut the call of this step that is made now; None: it has not."""
        if self._journals.get(name, journal) is not journal:
            del self._cuts[name], self._repeated[name], self._journals[name]
            self.unstored.pop(name, None)
        if name not in self._cuts:
            if (row := await self._claim.stored(self._claim.keys.named(StepRow.CUT, name))) is None:
                return None
            stored = codec.decode_row(row.value, _STORED, "a cancelled step")
            self._cuts[name] = stored if isinstance(stored, list) else [_Cut(stored)]
            self._journals[name] = journal
        if self._repeated[name] == len(self._cuts[name]):
            return None
        self._repeated[name] += 1
        return self._cuts[name][self._repeated[name] - 1]

    async def wait_for(self, name: str, cut: _Cut) -> None:
        """Give the function the time to cut a step again. If it doesn't, the step may run.

        Raises:
            TimeoutError: the function's timeout has not ended by now, as if it began before earlier steps.
        """
        await asyncio.sleep(cut.seconds + _MARGIN_S)
        if cut.is_timeout:
            raise TimeoutError(f"step {name!r:.80} has timed out in an earlier run")
        self._cuts[name].remove(cut)
        self._repeated[name] -= 1
        await self._store(name)
