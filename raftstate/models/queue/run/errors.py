"""Stores the errors of a job's calls, and finds them in a replay.

An error is stored under its call's name and its *scope*, the step that the call runs in. A deploy may move a
call into a step or out of one. Its error then moves with it, as its result would.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from itertools import count

import msgspec
from msgspec.structs import replace

from raftstate.errors import DataLossError, JobCancelledError
from raftstate.models.base.change import Change
from raftstate.models.base.records import id_component
from raftstate.models.base.scan import scan
from raftstate.models.base.steps.caught import Caught
from raftstate.models.base.steps.running import open_steps
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import Element, pack, unpack
from raftstate.models.codec.codec import decode_row
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.run.journal.delivery import Journal
from raftstate.models.queue.run.raised import Raised, linked_errors
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stored.wait_record import Causes
from raftstate.models.queue.timeline.history import History
from raftstate.protocol.operations import Delete, Put

_FAILED_CHILDREN_MAX = 100
"""How many children a join's stored error names."""


class StoredErrors:
    """The errors of all calls of one run, also of inner ones."""

    has_stored = False
    """Whether earlier runs have stored any."""
    _history: History | None = None

    def __init__(self, claim: JobClaim) -> None:
        self._claim = claim
        self.raised: list[tuple[Journal, Raised]] = []
        """The errors that this run has raised, each with its journal."""
        self.failures: dict[str, int] = {}
        """For each call's name, how many tries have failed with an error of that call."""
        self._ranks = count(1)
        self._untaken: dict[tuple[Element, ...], dict[Element | None, Row]] = defaultdict(dict)
        """The errors of earlier runs that no call has got yet: by name and number, and then by scope."""

    async def load(self, journal: Journal) -> None:
        """Read what earlier runs have stored. `journal`: that of the job's function."""
        claim = self._claim
        ranks = journal.errors.unasked_ranks
        prefix = claim.keys.of_run(StepRow.ERROR)
        ahead = await claim.read_ahead()
        rows = [row for key, row in ahead.items() if key.startswith(prefix)]
        if ahead and not claim.cached:  # the job's rows are too large to be read ahead
            with suppress(DataLossError):  # the call that needs a row reports that
                rows = [row async for row in scan(claim.rows.store, *below(prefix))]
        for row in rows:
            self.has_stored = True
            name, number, *scope = unpack(row.key[len(prefix) :])
            self._untaken[name, number][scope[0] if scope else None] = row
            with suppress(DataLossError):
                ranks.add(decode_row(row.value, Caught, "an error").order)
        ranks.discard(0)
        self._ranks = count(max(ranks, default=0) + 1)
        with suppress(DataLossError):  # the next failure replaces the row
            causes = await claim.stored(claim.keys.of_run(StepRow.CAUSES))
            if causes is not None:
                self.failures = decode_row(causes.value, Causes, "the causes of a job's failure").failures

    def key_of(self, journal: Journal, name: str) -> bytes:
        """Return the key of the row that stores the next error of the calls with this name."""
        key = self._claim.keys.named(StepRow.ERROR, name, journal.errors.counts[name])
        scope = journal.scope
        return key if scope is None else key + pack((_part(scope),))

    async def find(self, journal: Journal, name: str, is_cancelled: bool, top: Journal) -> Caught | None:
        """Return the stored error of the next call with this name.

        `is_cancelled`: tidy cancels still apply. `top`: the journal of the job's function.
        """
        key = self.key_of(journal, name)
        row = await self._claim.stored(key)
        if not self.has_stored and row is None:
            return None
        by_scope = self._untaken.get((_part(name), journal.errors.counts[name]), {})
        by_scope.pop(journal.scope and _part(journal.scope), None)  # this call takes its own scope's error
        if row is not None:
            value = row.value
        else:
            moved = await self._take_moved_error(name, by_scope, top)
            if moved is None:
                return None
            value = moved
            await self._claim.write(Put(key, value))  # the old row stays for a rollback
        caught = decode_row(value, Caught, f"an error of {self._claim.what}")
        journal.errors.unasked_ranks.discard(caught.order)
        if not caught.is_cancel:
            journal.errors.rows.append(key)
        elif not is_cancelled:  # `retry` has taken the cancel back
            await self._claim.write(Delete(key))
            return None
        return caught

    async def _take_moved_error(
        self, name: str, by_scope: dict[Element | None, Row], top: Journal
    ) -> bytes | None:
        """Return the encoded error that a call has stored elsewhere, before a deploy moved the call."""
        old_scopes = [scope for scope in by_scope if self._has_moved_from(scope, top)]
        if old_scopes:
            return by_scope.pop(old_scopes[0]).value
        if top.record.is_new_before_end(top.key_of(name)):
            return await self._passed_to_outer_step(name)
        return None

    def _has_moved_from(self, scope: Element | None, top: Journal) -> bool:
        """Return whether the current call is the one that has stored an error in another scope.

        The other explanation is unchanged code that uses the name a second time, after the error. But in that
        case, the replay has already passed the scope of the first use.
        """
        claim = self._claim
        if scope is None or any(_part(each.name) == scope for each in open_steps.get()):
            return True
        if any(_part(name) == scope for name in claim.call_order.began):
            return False
        has_ended = claim.keys.of_run(StepRow.RESULT, scope) in claim.cached or self._untaken.get((scope, 0))
        return not (has_ended and top.record.is_passed)

    async def _passed_to_outer_step(self, name: str) -> bytes | None:
        """Return the error of a step that has failed within a step that this code no longer has.

        Only the removed outer step has stored that error, and the timeline shows where it came from.
        """
        claim = self._claim
        if self._history is None:
            self._history = await History.read(claim.rows, claim.record, 0, None)
        call = self._history.get(name)
        attempt = None if call is None or call.last("step") else call.last("attempt")
        failure = None if attempt is None else attempt.entry.failure
        if call is None or failure is None:
            return None
        for step in self._history.outer_steps(call):
            scopes = {} if step.name in claim.call_order.began else self._untaken.get((step.key_name, 0), {})
            for scope, row in scopes.items():
                outer = decode_row(row.value, Caught, f"an error of {claim.what}")
                for caught in (outer, outer.cause):
                    if caught is not None and caught.failure.name == failure.name:
                        del scopes[scope]
                        return msgspec.msgpack.encode(replace(caught, order=outer.order))
        return None

    def prepare(self, journal: Journal, raised: Raised, failed: tuple[str, ...]) -> Change:
        """Return the change that stores a new error. `failed`: the children behind it."""
        name = raised.call.name
        raised.row = self.key_of(journal, name)
        raised.number = journal.errors.counts[name]
        rank = 0 if journal.scope is not None else next(self._ranks)
        caught = replace(Caught.of(raised.error), order=rank, children=failed[:_FAILED_CHILDREN_MAX])
        if not isinstance(raised.error, JobCancelledError):
            journal.errors.rows.append(raised.row)
        return Change((), (Put(raised.row, msgspec.msgpack.encode(caught)),))

    def note(self, journal: Journal, raised: Raised) -> None:
        """Record that the function gets an error now."""
        journal.errors.counts[raised.call.name] += 0 if raised.row is None else 1
        if not journal.is_closed:
            journal.errors.add(raised)
        self.raised.append((journal, raised))

    def has_caused(self, error: BaseException) -> bool:
        """Return whether an error is that of a call, or has one as its cause or in its group."""
        linked = linked_errors(error)
        return any(id(each.error) in linked for _, each in reversed(self.raised))

    def has_raised(self, error: Exception) -> bool:
        """Return whether a step, a wait or a child has ended with this error."""
        return any(each.error is error for _, each in reversed(self.raised))


def _part(name: str) -> Element:
    return id_component(name, "step")
