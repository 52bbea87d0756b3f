"""Stores the errors of a job's calls, and finds them in a replay."""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import msgspec
from msgspec.structs import replace

from raftstate.errors import DataLossError, JobCancelledError
from raftstate.models.base.change import Change
from raftstate.models.base.records import id_component
from raftstate.models.base.tuples import pack
from raftstate.models.codec.codec import decode_row
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.run.journal.delivery import Journal
from raftstate.models.queue.run.raised import Raised
from raftstate.models.queue.stored.caught import Caught
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.models.queue.stored.wait_record import Causes
from raftstate.protocol.operations import Delete, Put

_FAILED_CHILDREN_MAX = 100
"""How many children a join's stored error names."""


class StoredErrors:
    """The errors of all calls of one run, also of inner ones."""

    has_stored = False
    """Whether earlier runs have stored any."""

    def __init__(self, claim: JobClaim) -> None:
        self._claim = claim
        self.raised: list[tuple[Journal, Raised]] = []
        """The errors that this run has raised, each with its journal."""
        self.failures: dict[str, int] = {}
        """For each call's name, how many tries have failed with an error of that call."""
        self._ranks = count(1)

    async def load(self, journal: Journal) -> None:
        """Read what earlier runs have stored. `journal`: that of the job's function."""
        claim, ranks = self._claim, journal.errors.unasked_ranks
        prefix = claim.keys.of_run(StepRow.ERROR)
        for key, row in (await claim.read_ahead()).items():
            if key.startswith(prefix):
                self.has_stored = True
                with suppress(DataLossError):  # the call that needs this row reports that
                    ranks.add(decode_row(row.value, Caught, "an error").order)
        ranks.discard(0)
        self._ranks = count(max(ranks, default=0) + 1)
        with suppress(DataLossError):  # the next failure replaces the row
            if (causes := await claim.stored(claim.keys.of_run(StepRow.CAUSES))) is not None:
                self.failures = decode_row(causes.value, Causes, "the causes of a job's failure").failures

    def key_of(self, journal: Journal, name: str) -> bytes:
        """Return the key of the row that stores the next error of the calls with this name."""
        key, scope = self._claim.keys.named(StepRow.ERROR, name, journal.errors.counts[name]), journal.scope
        return key if scope is None else key + pack((id_component(scope, "step"),))

    async def find(self, journal: Journal, name: str, is_cancelled: bool) -> Caught | None:
        """Return the stored error of the next call with this name. `is_cancelled`: cancels still apply."""
        if (row := await self._claim.stored(self.key_of(journal, name))) is None:
            return None
        caught = decode_row(row.value, Caught, f"an error of {self._claim.what}")
        journal.errors.unasked_ranks.discard(caught.order)
        if not caught.is_cancel:
            journal.errors.rows.append(row.key)
        elif not is_cancelled:  # `retry` has taken the cancel back
            await self._claim.write(Delete(row.key))
            return None
        return caught

    def prepare(self, journal: Journal, raised: Raised, failed: tuple[str, ...]) -> Change:
        """Return the change that stores a new error. `failed`: the children behind it."""
        name = raised.call.name
        raised.row, raised.number = self.key_of(journal, name), journal.errors.counts[name]
        rank = 0 if journal.scope is not None else next(self._ranks)
        caught = replace(Caught.of(raised.error), order=rank, children=failed[:_FAILED_CHILDREN_MAX])
        if not isinstance(raised.error, JobCancelledError):
            journal.errors.rows.append(raised.row)
        return Change((), (Put(raised.row, msgspec.msgpack.encode(caught)),))

    def note(self, journal: Journal, raised: Raised) -> None:
        """Record that the function gets an error now."""
        journal.errors.counts[raised.call.name] += raised.row is not None
        if not journal.is_closed:
            journal.errors.add(raised)
        self.raised.append((journal, raised))

    def has_raised(self, error: Exception) -> bool:
        """Return whether a step, a wait or a child has ended with this error."""
        return any(each.error is error for _, each in reversed(self.raised))
