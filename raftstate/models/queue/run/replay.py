"""Keeps a job's function from writing its log, its labels and its progress again when it reruns.

A resumed run is a replay until it passes a wait that was open, or makes a new call (a step, wait or child).
But code outside steps may take a different path, as a polling loop does. So log lines are held back rather
than dropped: if a new call or the function's end comes next, no earlier run has written them.

A retry after a failure does write its log again. But others read its labels and its progress as the job's
present state, which must not go back. So `CatchUp` holds those until the retry has passed its stored calls.
It needs the stored order for that, which a job has only after a wait, a failed call or a second task.

A replay needs no requests, so it would block the event loop, and its worker could not renew its lease. So it
lets the loop turn now and then.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial

import msgspec

from raftstate.models.queue.pacing import BLOCKING_S, let_loop_turn
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.run.journal.delivery import Journal
from raftstate.models.queue.stored.labels import LABELS_ROW
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.protocol.operations import Put

END = "the end of the function"
"""Stands for the open call of a function that runs again although it has returned."""


class Replay:
    """The log and the progress of one run. `resumes_after`: see `JobRecord`."""

    def __init__(self, resumes_after: tuple[str, ...] | None) -> None:
        self.is_on = resumes_after is not None
        self._open = resumes_after or ()
        self._since_call: dict[object, dict[bytes, Put]] = {}
        """For each task, the rows since its last call."""
        self._before_call: dict[object, dict[bytes, Put]] = {}
        """For each task, the rows between its last two calls."""
        self._turn_due_s = time.monotonic() + BLOCKING_S

    def is_turn_due(self) -> bool:
        """Return whether `let_loop_turn` would wait."""
        return time.monotonic() >= self._turn_due_s

    async def let_loop_turn(self) -> None:
        """Let other tasks run, if that is due. The journal must deliver nothing meanwhile."""
        if self.is_turn_due():
            await let_loop_turn()
            self._turn_due_s = time.monotonic() + BLOCKING_S

    def was_open(self, name: str) -> bool:
        """Return whether the last run was left in this call."""
        return name in self._open

    def may_pass(self, name: str) -> bool:
        """Return whether a call may be replayed at once: it was not open, and no turn of the loop is due."""
        return name not in self._open and time.monotonic() < self._turn_due_s

    def hold(self, task: object, row: Put) -> None:
        """Hold a row back."""
        self._since_call.setdefault(task, {})[row.key] = row

    def note_call(self, task: object) -> None:
        """Take note that a task makes a named call."""
        if self._since_call or self._before_call:
            self._before_call[task] = self._since_call.pop(task, {})

    def rows_before(self, task: object, name: str) -> list[Put]:
        """Return the rows that are to be written, because a task has got to this call without a result."""
        rows = self._before_call.pop(task, {})
        return [] if self.was_open(name) else list(rows.values())

    def last_rows(self) -> list[Put]:
        """Return the rows that are to be written, because the function has ended."""
        return list(self._since_call.pop(None, {}).values()) if self.is_on and not self.was_open(END) else []


class CatchUp:
    """Holds back the labels and the progress of a retry, until it has got as far as the earlier try.

    Only their last values are written. `journal`: that of the job's function.
    """

    def __init__(self, claim: JobClaim, journal: Journal) -> None:
        self._claim = claim
        self._journal = journal
        self._is_on = is_retry(claim.record)
        self._has_order: bool | None = None
        """Whether earlier tries have stored calls; None: not known yet."""
        self._labels: dict[str, str | None] = {}
        self._progress: Put | None = None
        self._writing = asyncio.Lock()

    async def is_behind(self) -> bool:
        """Return whether stored calls are still to come."""
        claim = self._claim
        journal = self._journal
        if self._is_on and self._has_order is None and not journal.is_loaded:
            self._has_order = await claim.rows.store.get(claim.keys.of_run(StepRow.ORDER, 0, 0)) is not None
        return self._is_on and (
            journal.record.next is not None if journal.is_loaded else bool(self._has_order)
        )

    async def hold(self, row: Put) -> bool:
        """Hold back a change of labels or the progress, if the run is behind. Return whether it is held."""
        key_in = partial(self._claim.rows.key_in, self._claim.record.id)
        if row.key.startswith(key_in("log")):
            return False
        if not await self.is_behind():
            await self.end()
            return False
        if row.key.startswith(key_in(LABELS_ROW)):
            self._labels |= msgspec.msgpack.decode(row.value)
        else:
            self._progress = row
        return True

    def drop_progress(self) -> None:
        """Forget the held progress, because a later one has been written."""
        self._progress = None

    async def end(self) -> None:
        """Write what is held, and hold no more."""
        claim = self._claim
        self._is_on = False
        if not (self._labels or self._progress or self._writing.locked()):
            return
        async with self._writing:  # later values of other tasks must not overtake these
            labels, self._labels = self._labels, {}
            progress, self._progress = self._progress, None
            if labels:
                key = claim.rows.key_in(claim.record.id, LABELS_ROW)
                await claim.write_report(Put(key, msgspec.msgpack.encode(labels)))
            if progress is not None:
                await claim.write_report(progress)


def is_retry(job: JobRecord) -> bool:
    """Return whether a claimed job runs again after a try that has failed, or was lost or cancelled."""
    return job.resumes_after is None and (job.tries > 1 or bool(job.attempts))
