"""The `journal`'s only writer: it commits new outcomes together with their entries, one commit at a time."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from raftstate.models.base.change import Change, batches
from raftstate.models.queue.run.cancel.check import CancelCheck
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.run.introspection import Task
from raftstate.models.queue.run.journal.decisions import OUTCOME_BYTES_MAX, batch_length, size_of
from raftstate.models.queue.run.journal.open_call import Call
from raftstate.models.queue.run.journal.record import Record
from raftstate.protocol.operations import Delete, Put

_ROWS_MAX = 20
"""The most rows in one commit, besides its outcomes."""
_ROW_BYTES_MAX = 200_000
"""The most bytes in those rows."""


class _Ended(NamedTuple):
    """An outcome that waits for its commit. A change with compares ends a wait."""

    call: Call
    change: Change
    is_stored: asyncio.Future[bool]


class Writer:
    """Writes for one journal.

    Args:
        claim: the job.
        cancels: learns from each commit that the job was not cancelled.
        record: gets the entries.
        on_written: is called after each commit, with its error if that has reached no caller.
    """

    def __init__(
        self,
        claim: JobClaim,
        cancels: CancelCheck,
        record: Record,
        on_written: Callable[[BaseException | None], None],
    ) -> None:
        self._claim = claim
        self._cancels = cancels
        self._record = record
        self._on_written = on_written
        self.has_order = bool(record.order.entries)
        """Whether the store has a part of the order. From then on, each outcome gets an entry."""
        self.ended: deque[_Ended] = deque()
        self.notes: list[Put] = []
        """Rows for the job's timeline, which the next commit stores."""
        self.task: Task | None = None
        """The commit that is under way."""
        self._began_s = 0.0
        self._is_closed = False

    @property
    def writing_for_s(self) -> float:
        """For how long the present commit has been under way; 0: there is none."""
        return 0 if self.task is None else time.monotonic() - self._began_s

    def add(self, call: Call, change: Change) -> asyncio.Future[bool]:
        """Queue an outcome. The future says whether it is stored; False: a compare has failed."""
        ended = _Ended(call, change, call.loop.create_future())
        self.ended.append(ended)
        return ended.is_stored

    def close(self) -> None:
        """Write no more entries, and end no more waits: the function is gone, and must take no message."""
        self._is_closed = True
        for each in self.ended:
            if each.change.compares and not each.is_stored.done():
                each.is_stored.set_result(False)

    def write_outcomes(self) -> None:
        """Begin the commit of the next wait, or of all other outcomes that are ready."""
        batch: list[_Ended] = []
        while self.ended and not batch:
            count = batch_length(each.change for each in self.ended)
            taken = [self.ended.popleft() for _ in range(count)]
            batch = [each for each in taken if not each.is_stored.done()]  # else its wait was cancelled
        if batch:
            self._begin(batch)

    def write_order(self) -> None:
        """Begin a commit without outcomes."""
        self._begin([])

    def _begin(self, batch: list[_Ended]) -> None:
        self.task = asyncio.create_task(self._write(batch), name="raftstate-step")
        self._began_s = time.monotonic()

    async def _write(self, batch: list[_Ended]) -> None:
        """Commit a batch of outcomes with their entries, and tell their callers whether they are stored."""
        batch = [each for each in batch if not each.is_stored.done()]
        calls = [each.call for each in batch if not (self._is_closed or each.call.is_over)]
        indexes = [self._record.append(call.key, call.is_error) for call in calls]
        is_stored = False
        failure = None
        try:
            is_stored = await self._write_with_order(sum((each.change for each in batch), Change()))
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - the callers raise it
            failure = error
        for call, index in zip(calls, indexes, strict=True):
            if is_stored:
                call.rank = 0
            else:
                self._record.order.drop_outcome(index)
        for each in batch:
            if each.is_stored.done():
                continue
            if failure:
                each.is_stored.set_exception(failure)
            else:
                each.is_stored.set_result(is_stored)
        self.task = None
        self._on_written(None if batch else failure)

    async def _write_with_order(self, change: Change) -> bool:
        """Commit a change with the unsaved pages of the order. Pages that don't fit are written before it."""
        if self._is_closed:
            return not change.operations or await self.commit(change)
        pages = list(batches([*self.notes, *self._record.puts()], _ROWS_MAX, _ROW_BYTES_MAX, size_of))
        is_large = size_of(change) > OUTCOME_BYTES_MAX  # it may just fit by itself
        last = pages.pop() if pages and not is_large else []
        for rows in pages:
            await self._claim.write_lasting(*rows)
        is_stored = await self.commit(change + Change((), tuple(last)))
        if is_stored:
            self.has_order = True
            self.notes.clear()
            self._record.note_saved()
        return is_stored

    async def commit(self, change: Change) -> bool:
        """Commit a change without an entry. Return False if a compare has failed, and it is not stored."""
        claim = self._claim
        if change.compares:  # it writes the key that it compares first
            no_cancel = self._cancels.compares
            if no_cancel:
                has_held = await claim.commit(change + Change(no_cancel))
                self._cancels.note_commit(has_held=has_held)
                if has_held:
                    return True
            if await claim.commit(change):
                return True
            own = next(each for each in change.operations if each.key == change.compares[0].key)
            row = await claim.rows.store.get(own.key)
            return row is not None and row.value == own.value  # then only the answer was lost
        has_held = await claim.write_lasting(*change.operations, hoping=self._cancels.compares)
        self._cancels.note_commit(has_held=has_held)
        claim.require_claim()
        return True

    async def flush(self) -> None:
        """Wait until no commit is under way."""
        while self.task is not None:
            await asyncio.wait([self.task])

    async def write_rows(self, operations: Sequence[Put | Delete]) -> None:
        """Apply operations in their order, in few commits."""
        for batch in batches(operations, _ROWS_MAX, _ROW_BYTES_MAX, size_of):
            await self._claim.write_lasting(*batch)
