"""`Journal` delivers outcomes, and lets new calls begin. The package's docstring has its rules.

Each call goes through the same stages. `add` registers it, and queues it as new (it has no stored outcome),
loose (it has one, and waits for its entry) or early (it waits for its position in the `former` order). The
caller then waits for its turn. A new call does its work, passes the outcome to `store`, and waits for another
turn. `leave` ends the call.

`_advance` hands out the turns. The `Pacer` calls it whenever the function's tasks have come to rest.
"""

from __future__ import annotations

import heapq
import math
import sys
import time
from collections.abc import Callable, Collection

from raftstate.models.base.change import Change
from raftstate.models.base.steps.running import FINISH_S
from raftstate.models.queue.run import journal
from raftstate.models.queue.run.cancel.check import CancelCheck
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.run.introspection import awaits_race
from raftstate.models.queue.run.journal import decisions
from raftstate.models.queue.run.journal.open_call import Call
from raftstate.models.queue.run.journal.order import OTHER, OWN, Entry, name_in, short_name
from raftstate.models.queue.run.journal.record import Record
from raftstate.models.queue.run.journal.settling import TURNS, Pacer
from raftstate.models.queue.run.journal.writer import Writer
from raftstate.models.queue.run.raised import Caller, Kind, Made, RaisedErrors
from raftstate.models.queue.run.tasks import LINGER_S
from raftstate.models.queue.stored.rows import log
from raftstate.models.queue.timeline.events import TimelineRow

_STEP_POLL_S = 0.05
"""How often early calls look whether a new step has begun to wait."""


class Journal:
    """The calls of a job's function, or of one attempt of a step. All methods run on the event loop.

    Args:
        claim: the job.
        cancels: see `Writer`.
        scope: the name of the step; None: the job's function.
        main: the task or thread of that function.
        timeout_s: its timeout, which must leave time after the wait for a listed call.
    """

    record: Record
    writer: Writer
    """These two exist once it `is_loaded`."""
    is_loaded = False
    is_closed = False
    has_failed = False
    _has_changed = False
    has_new_outcome = False
    """Whether it has delivered an outcome that this run has produced. The journal of a step also counts those
    from before that step.
    """
    deferred = 0
    """How many early calls wait until a new wait has ended. They don't keep the job from parking."""
    _may_defer = True
    _early_since_s = math.inf
    check: Callable[[Collection[Call]], Exception | None] | None = None
    """Returns why some new calls must not begin, for `strict=True`."""

    def __init__(
        self,
        claim: JobClaim,
        cancels: CancelCheck,
        scope: str | None,
        main: Caller | None,
        timeout_s: float | None,
    ) -> None:
        self._timeout_s = min(journal.CALL_TIMEOUT_S, math.inf if timeout_s is None else timeout_s / 4)
        self._claim = claim
        self._cancels = cancels
        self.scope = scope
        self._main = main
        self.errors = RaisedErrors(main)
        self.pacer = Pacer(self._advance, self._resume)
        self._outcomes: dict[str, int] = {}
        """How many outcomes each name has had."""
        self._open: dict[str, Call] = {}
        """The ordered calls that were made and are not over, by their keys."""
        self._new: dict[str, Call] = {}
        """The open calls that have no stored outcome, and have not begun."""
        self._loose: list[tuple[int, int, Call]] = []
        """A heap of the open calls with stored outcomes, as (rank, time of the call, call)."""
        self._early: list[tuple[int, int, Call]] = []
        """A heap of open calls that wait for the former order to reach them, as (position, time, call)."""
        self._delivering: Call | None = None
        """The call that was given its outcome, and has not left yet."""
        self._others: set[Caller] = set()
        """The running tasks, other than the main one, that have made a call."""

    def load(self, record: Record) -> None:
        """Take the stored order."""
        self.record = record
        self.is_loaded = True
        self.writer = Writer(self._claim, self._cancels, record, self._go_on_after_commit)
        if self.is_closed:
            self.writer.close()

    # ---- for the callers

    @property
    def open_calls(self) -> Collection[Call]:
        """The ordered calls that were made and are not over."""
        return self._open.values()

    def key_of(self, name: str) -> str:
        """Return the key of the next call with this name; see `Entry`."""
        return f"{self._outcomes.get(name, 0)} {short_name(name)}"

    def pass_entry(self, name: str, kind: Kind, caller: Caller | None) -> bool:
        """Deliver a stored result at once, if straight-line code asks for the next entry. Return if it did.

        This does what `add` and `leave` would do, in a fraction of their time.
        """
        is_busy = self._open or self._others or self.pacer.turns or self.is_closed
        count = self._outcomes.get(name, 0)
        if is_busy or caller is not self._main or not self.record.pass_own(f"{count} {short_name(name)}"):
            return False
        self._outcomes[name] = count + 1
        if self.errors.raised or sys.exception() is not None:
            call = Made(name, kind, caller)
            self.errors.note_call(call)
            self.errors.note_end(call)
        return True

    def add(self, call: Call, rank: int | None) -> None:
        """Register a call that the function has just made. `rank`: see `Call`."""
        call.rank = rank
        call.is_own = call.caller is self._main
        call.follows_new_outcome = self.has_new_outcome
        if not self.is_closed:
            self.errors.note_call(call)
        if self.is_closed or not (call.is_own or call.lineage):
            call.has_turn = True
            return
        call.is_ordered = True
        self._open[call.key] = call
        call.must_be_listed = self.errors.may_undo(call)
        self.record.note_call(call.key, call.is_own)
        if not call.is_own and call.caller not in self._others:
            self._others.add(call.caller)
            call.lineage[-1].add_done_callback(self._others.discard)
        self._enqueue(call)
        self._wake()

    def _enqueue(self, call: Call) -> None:
        former = self.record.former
        position = former.position_of(call.key)
        # With `strict=True`, new calls must come after all recorded ones anyway.
        call.is_early = position > former.reached and self._may_defer and self.check is None
        if call.is_early:
            heapq.heappush(self._early, (position, call.made_at, call))
        elif call.rank is None:
            self._new[call.key] = call
        else:
            self._add_loose(call, former.rank_of(call.key) or call.rank)

    def _add_loose(self, call: Call, rank: int) -> None:
        call.rank = rank
        heapq.heappush(self._loose, (rank, call.made_at, call))

    async def store(self, call: Call, change: Change) -> bool:
        """Store the outcome of a call, which then waits for its turn. Return False if a compare has failed.

        An empty change says that the outcome is stored already.
        """
        is_unordered = self.is_closed or call.is_over or not call.is_ordered
        needs_order = self.writer.has_order or call.is_error or change.compares or not self._is_alone()
        if change.operations and (is_unordered or not needs_order):
            if not await self.writer.commit(change):
                return False
            change = Change()
        if self.is_closed or call.is_over or not call.is_ordered:
            call.rank = 0
            return True
        call.has_turn = False
        if self._early:
            self.pacer.stop_waiting()
        if not change.operations:
            self._add_loose(call, 0)
            self.pacer.tick_soon()
            return True
        is_stored = self.writer.add(call, change)
        self.pacer.tick_soon()
        return await is_stored

    def leave(self, call: Call, *, is_cut: bool = False) -> None:
        """End a call, with or without its outcome. `is_cut`: its task was cancelled."""
        if call.is_over:
            return
        call.is_over = True
        call.is_cut = is_cut
        if call.rank is not None and call.is_counted and not is_cut:
            self._outcomes[call.name] = self._outcomes.get(call.name, 0) + 1
        if self.is_closed:
            return
        self.errors.note_end(call)
        if call.is_ordered and self._open.get(call.key) is call:
            del self._open[call.key]
            self._new.pop(call.key, None)
            if is_cut or call.rank is None:
                self.record.note_cut(call.key)
            if call.waits:
                self.record.former.rewind()
        if self._delivering is call:
            self._delivering = None
            self.pacer.note_delivery()
        self._wake()

    def stop_deferring(self) -> None:
        """Let the early calls go on, and all later ones."""
        early = sorted(self._early)
        self._early = []
        self._may_defer = False
        for _, _, call in early:
            if not (call.is_over or call.has_turn):
                self._enqueue(call)
        if early:
            self._resume()

    async def let_record_go_first(self, call: Call) -> None:
        """Replay all that can be replayed before a new call goes on."""
        if self._early and not self.is_closed and call.journal is self:
            call.has_turn = False
            self._new[call.key] = call
        self.stop_deferring()
        await call.wait_for_turn()

    def close(self) -> None:
        """Take note that the function has ended. Its open calls go on in any order."""
        self.is_closed = True
        self.deferred = 0
        self.pacer.stop_waiting()
        if self.is_loaded:
            self.writer.close()
            for call in self._open.values():
                call.give_turn()
            self._go_on_after_commit(None)

    # ---- delivering

    def _is_alone(self) -> bool:
        """Return whether only the main task makes calls, both now and in the entries still to deliver."""
        return not self._others and self.record.is_straight

    def _wake(self) -> None:
        """Go on, once the function's tasks have reacted to what has happened."""
        self.pacer.stop_waiting()
        self.deferred = 0
        if not self._is_alone():
            self.pacer.turns = TURNS
        self.pacer.tick_soon()

    def _resume(self) -> None:
        if self._open and not self.is_closed:
            self._wake()

    def _go_on_after_commit(self, failure: BaseException | None) -> None:
        if failure is not None:  # the order that the new calls need is not stored
            self._release_new(failure)
        if not self.is_closed:
            self.pacer.tick_soon()
        elif self.writer.task is None:
            self.writer.write_outcomes()

    def _advance(self) -> bool:
        """Take the first of the steps below that applies. Return False if the journal must wait."""
        if self.is_closed or self._delivering or self.writer.task or not (self._open or self.writer.ended):
            return False

        # 1. Recorded entries come first.
        if (entry := self.record.next) is not None:
            return self._deliver_entry(entry)

        # 2. An early call goes on once the former order has reached its position.
        for heap in (self._loose, self._early):  # drop the calls that no longer wait
            while heap and (heap[0][2].is_over or heap[0][2].has_turn):
                heapq.heappop(heap)
        is_former_due = bool(self._loose) and self._loose[0][0] < 0  # see `FormerOrder.rank_of`
        if self._early and not is_former_due and self.record.former.advance(self._early[0][0]):
            self._early_since_s = math.inf
            self._enqueue(heapq.heappop(self._early)[2])
            return True

        # 3. If no call can get a turn, commit the new outcomes.
        if not (self._loose or self._new):
            self.writer.write_outcomes()
            return bool(self._early) and self.writer.task is None and self._wait_for_former_calls()

        # 4. A stored error with a lower rank must go first, so give its task time to make that call.
        rank = self._loose[0][0] if self._loose else sys.maxsize
        unasked = self.errors.unasked_ranks
        if unasked and not self._is_alone() and min(unasked) < rank and self.record.is_passed:
            return self.pacer.wait(journal.GAP_TIMEOUT_S, unasked.clear)

        # 5. A loose outcome gets an entry, which the next pass delivers.
        if self._loose:
            call = self._loose[0][2]
            self.record.append(call.key, call.is_error)
            may_be_refused = self._has_changed and self.check is not None  # then the old order must stay
            if not self._is_alone() and not may_be_refused:
                self.writer.write_order()
            return True

        # 6. All stored outcomes are delivered, so new calls may begin.
        return self._begin_new()

    def _deliver_entry(self, entry: Entry) -> bool:
        """Deliver the next entry, and return True. Return False if it must wait for a listed call."""
        if missing := self.record.reach(entry):
            return self._wait_for_calls(entry, missing[0])
        if entry.key is None:
            self.record.pass_next()
        elif (call := self._open.get(entry.key)) is None:
            self.record.pass_next(is_unseen=True)
        elif call.rank is None or call.is_error != entry.is_error:
            self.record.pass_next(is_gap=True)
        else:
            self.record.pass_next()
            self._delivering = call
            call.give_turn()
        return True

    def _wait_for_calls(self, entry: Entry, missing: str) -> bool:
        """Wait for the missing calls of an entry. If they don't come, the rest becomes the former order."""
        is_inner = self.scope is not None
        absence = decisions.judge_absence(self.record, entry, self._open.values(), self._new, is_inner)
        is_expected = absence.is_expected and self.errors.lost_class is None

        def give_up() -> None:
            self.record.give_up(is_expected, self._open)
            self._new = {}
            self._loose = []
            self._early = []
            for call in self._open.values():
                self._enqueue(call)
            if not is_expected:
                name = name_in(missing)
                self._has_changed = True
                message = "%s has not come to its call %r in the recorded position, so its code has changed"
                log.warning(message, self._claim.what, name)
                self.writer.notes.append(self._claim.entry(TimelineRow.of_change(name)))

        timeout_s = min(journal.GAP_TIMEOUT_S, self._timeout_s) if absence.is_expected else self._timeout_s
        return self.pacer.wait(LINGER_S if absence.is_certain else timeout_s, give_up)

    def _wait_for_former_calls(self) -> bool:
        """Wait for the missing calls before the first early one, or go on without them. Return False."""
        former = self.record.former
        position = self._early[0][0]
        now_s = time.monotonic()
        others = [it for it in self._open.values() if not it.is_early]
        makers = former.makers_of_missing(position)
        is_race = bool(others) and awaits_race(self._main, {each.caller for each in self._open.values()})
        self._early_since_s = min(self._early_since_s, now_s)
        verdict = decisions.judge_early(
            others, is_race, OWN in makers, now_s > self._early_since_s + FINISH_S
        )
        if verdict == "stay":
            return self.pacer.wait(_STEP_POLL_S, lambda: None)
        if verdict == "stay and park":
            self.deferred = len(self._open) - len(others)
            return False
        go_on = former.overtake if verdict == "overtake" else former.remove_missing
        return self.pacer.wait(LINGER_S if self._others or OTHER in makers else 0, lambda: go_on(position))

    def _begin_new(self) -> bool:
        """Let the new calls begin or refuse them. If a later run would need the order, store that first."""
        new = self._new.values()
        record = self.record
        writer = self.writer
        refusal = None if self.check is None else self.check(new)
        if refusal is not None and not self._has_changed:
            seconds = LINGER_S if self._is_alone() else self._timeout_s
            return self.pacer.wait(seconds, lambda: setattr(self, "_has_changed", True))
        is_shared = not self._is_alone()
        if refusal is None and (
            writer.notes or decisions.must_save_order(record, new, is_shared, writer.has_order)
        ):
            if record.unlisted:
                record.append(None)
            writer.write_order()
        else:
            self._release_new(refusal)
        return True

    def _release_new(self, refusal: BaseException | None) -> None:
        for call in self._new.values():
            call.give_turn(refusal)
        self._new.clear()
