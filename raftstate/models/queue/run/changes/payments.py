"""Lets a job make no new payment, and not end, while it has a payment that its code has not come to.

Only its own name finds a payment's result and its key, so a renamed one would be made again. Such a payment
is missed. `timeline.payments` says which calls are payments; all others are free to change.

A step is refused when it asks for its key, which is before its request. A child or `again` is refused before
it begins. The run then ends, and `settle` decides: the job is held, or it is replayed once more, because
another task has got further meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from typing import NamedTuple, NoReturn

from raftstate.models.base.change import unmoved
from raftstate.models.base.filters import ms_of
from raftstate.models.base.records import now_ms
from raftstate.models.base.steps.running import open_steps
from raftstate.models.codec import codec
from raftstate.models.queue.run.cancel import plain
from raftstate.models.queue.run.changes import hold
from raftstate.models.queue.run.changes.unreplayed import read_history, unordered_inner_calls
from raftstate.models.queue.run.claim import Suspended
from raftstate.models.queue.run.journal.open_call import Call
from raftstate.models.queue.run.journal.order import name_in, short_name
from raftstate.models.queue.run.replay import END
from raftstate.models.queue.run.slow_steps import has_timed_out
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.stored.wait_keys import NAME_LENGTH_MAX, StepRow
from raftstate.models.queue.stored.wait_record import Parked, Requeued, WaitRecord
from raftstate.models.queue.timeline import history as timeline
from raftstate.models.queue.timeline.payments import child_outcomes, own_steps_in, payments_in
from raftstate.protocol.operations import Put

_PAUSE_MS = 1_000
"""How long a job waits for its next replay if this one has got no further."""


class KeyRefused(Suspended):
    """Leaves a step that has not got its idempotency key."""


class _Payment(NamedTuple):
    """A payment of an earlier run.

    Attributes:
        call: the name by which the function asks for it, which for an item of a `map` is that of the map.
        around: the steps that it runs in. A replay skips it with them.
        is_unfinished: it is a child that has not ended, and may yet turn out to have no payment.
        has_timed_out: the job's timeout has interrupted it.
        wrapped: see `SlowSteps.wrapped`. A run that comes to one of these has got as far as the step had.
    """

    name: str
    call: str
    around: frozenset[str]
    is_step: bool = True
    is_unfinished: bool = False
    has_timed_out: bool = False
    wrapped: frozenset[str] = frozenset()


@dataclass
class Payments:
    """The payments of earlier runs that nobody has answered for, by their names."""

    run: JobRun
    history: timeline.History
    earlier: dict[str, _Payment]
    waived: list[bytes]

    def __post_init__(self) -> None:
        self._left = list(self.earlier.values())
        """Those that may still be missed. Without this, each new step would go through all earlier ones."""

    def missed(self, call: Call | None = None) -> list[str]:
        """Return the missed payments that keep a call from paying; None: the job from ending.

        Threads call this, too.
        """
        payments = list(self._unreached())
        if call is None:
            return [each.name for each in payments]
        own = self.earlier.get(call.name)
        if own is not None and own.is_step:  # a step keeps its key, but a child of its name would get another
            return [] if call.kind == "step" else [own.name]
        if payments and self._may_come_later(call):
            journals = {self.run.calls.journal, call.journal}
            optional = {name_in(key) for each in journals for key in each.record.optional_calls().copy()}
            payments = [
                each for each in payments if call.is_ordered and short_name(each.call) not in optional
            ]
        return [each.name for each in payments if call.name not in each.around]

    def _may_come_later(self, call: Call) -> bool:
        """Return whether a call that runs again may keep other tasks from theirs, as by a semaphore."""
        if not call.is_ordered:
            return any(each.last("attempt") for each in self.history.calls.values())
        return self.run.calls.tasks.is_shared or not call.is_own

    def _unreached(self) -> Iterator[_Payment]:
        calls = self.run.calls
        self._left = left = [it for it in self._left if not self._is_behind(it)]
        if not left:
            return
        began = set(calls.order.began.copy())
        began |= {name[:NAME_LENGTH_MAX] for name in began if len(name) > NAME_LENGTH_MAX}
        left = [it for it in left if it.name not in began]  # an interrupted step's name may be cut
        # Only the calls within a step can tell whether it still comes to its inner steps.
        passed = began - {each.name for each in open_steps.get()}
        listed = {name_in(key) for key in calls.journal.record.listed}
        inner = {
            name for name in unordered_inner_calls(self.history, passed) if short_name(name) not in listed
        }
        for each in left:
            is_given_up = (each.has_timed_out and calls.cancels.is_told) or not each.wrapped.isdisjoint(
                passed
            )
            if each.around.isdisjoint(passed) and each.name not in inner and not is_given_up:
                yield each

    def _is_behind(self, payment: _Payment) -> bool:
        """Return whether this run has come to a payment, or has replayed a finished step around it."""
        began = self.run.calls.order.began
        outer = (self.history.get(name) for name in payment.around if name in began)
        return payment.name in began or payment.call in began or any(it and it.last("step") for it in outer)

    def moved_into(self, step: str, inner: list[str]) -> tuple[str, ...]:
        """Return those of a step's inner calls that are payments from outside of it."""
        return tuple(it for it in inner if it in self.earlier and step not in self.earlier[it].around)


# ---- before a call


async def guard_step(run: JobRun, call: Call) -> None:
    """Prepare the check that `idempotency_key()` makes in a step that begins now."""
    checks = run.calls.key_checks
    if await plain.has_nothing_to_refund(run, call):
        checks[call.name] = partial(plain.end, run)
    elif await missed_by(run, call):
        checks[call.name] = partial(_check_key, run, call)
    else:
        checks.pop(call.name, None)


def _check_key(run: JobRun, call: Call) -> None:
    if run.calls.payments is not None and (names := run.calls.payments.missed(call)):
        run.calls.refusal = run.calls.refusal or (call.name, names)
        if not call.lineage and run.ending is None:  # a task first lets the others end; see `leave`
            run.ending = Requeued()
        raise KeyRefused


async def guard_call(run: JobRun, call: Call) -> None:
    """Refuse a new child or `again` while a payment is missed."""
    if names := await missed_by(run, call):
        run.calls.refusal = run.calls.refusal or (call.name, names)
        await leave(run, call.name)


async def leave(run: JobRun, name: str) -> NoReturn:
    """In a refused call, suspend the function. Running steps end first, or a task group would cut them."""
    if not run.calls.steps.is_in_step():
        await run.give_back(name, float("inf"))
    run.suspend(Requeued())


async def missed_by(run: JobRun, call: Call | None) -> list[str]:
    """Return `Payments.missed`, once the other tasks have made the calls that they can."""
    calls = run.calls
    if calls.payments is None:
        if await _has_passed_all(run, call):
            return []
        calls.payments = await _load(run)
    if call is not None and calls.payments.missed(call):
        await calls.tasks.until_still()
    return calls.payments.missed(call)


async def _has_passed_all(run: JobRun, call: Call | None) -> bool:
    """Return whether it is certain that nothing is missed. This is the usual case, and takes no request."""
    calls = run.calls
    claim = run.claim
    record = calls.journal.record
    if not (calls.has_earlier_rows or calls.slow.interrupted or claim.record.attempts):
        return True
    if calls.slow.interrupted or claim.record.attempts or calls.has_failed_attempts:
        return False
    is_ordered = call is None or call.is_ordered
    return is_ordered and bool(record.order.entries) and not record.former.order.entries and record.is_passed


async def _load(run: JobRun) -> Payments:
    claim = run.claim
    history = await read_history(run)
    async with run.calls.loading:
        if run.calls.payments is not None:
            return run.calls.payments
        row = await claim.stored(claim.keys.of_run(StepRow.WAIVED))
        waived = [] if row is None else codec.decode_row(row.value, list[bytes], "the answered payments")
        found = [*await _recorded(run, history), *await _interrupted(run, history)]
        answered = set(waived)
        earlier = {each.name: each for each in reversed(found) if _digest(each.name) not in answered}
        run.calls.payments = Payments(run, history, dict(reversed(earlier.items())), waived)
        return run.calls.payments


async def _recorded(run: JobRun, history: timeline.History) -> list[_Payment]:
    claim = run.claim
    ended = await child_outcomes(history, claim.rows, claim.record, None)
    homes: dict[str, list[timeline.Call]] = {}
    for step in history.calls.values():
        for name in (name for each in step.written for name in each.entry.contains):
            homes.setdefault(name, []).extend((step, *history.outer_steps(step)))
    return [
        _Payment(
            call.name,
            call.map_name or call.name,
            _names_around(call, [*history.outer_steps(call), *homes.get(call.name, ())]),
            is_step=call.is_step,
            is_unfinished=call.last("child") is not None and call.key_name not in ended,
        )
        for call in await payments_in(history, claim.rows, claim.record, None)
        if not all(each.entry.is_stray for each in call.written)
    ]


def _names_around(call: timeline.Call, steps: list[timeline.Call]) -> frozenset[str]:
    further = (name for each in call.written for name in each.entry.further_out)
    return frozenset((*(step.name for step in steps), *further))


async def _interrupted(run: JobRun, history: timeline.History) -> list[_Payment]:
    """Return the steps that were running when a try ended. They may have asked for their keys since."""
    claim = run.claim
    steps = [step for step in run.calls.slow.interrupted.values() if not history.has_ended(step)]
    if history.retried is not None:  # a retry from a step has judged the older ones
        steps = [step for step in steps if ms_of(step.since) >= history.retried.run[1]]
    names = [step.name for step in steps]
    own = await own_steps_in(history, claim.rows, claim.record, None, names) if steps else ()
    return [
        _Payment(
            step.name,
            step.name,
            frozenset(run.calls.slow.around.get(step.name, ())),
            has_timed_out=has_timed_out(claim.record, step),
            wrapped=frozenset(run.calls.slow.wrapped.get(step.name, ())),
        )
        for step in steps
        if step.name not in own
    ]


def _digest(name: str) -> bytes:
    return blake2b(name.encode(errors="surrogatepass"), digest_size=8).digest()


# ---- after the function and its steps


async def settle(run: JobRun, *, would_end: bool) -> None:
    """Hold the job if a call was refused, or if it would end although a payment is missed."""
    calls = run.calls
    if calls.refusal is None:
        if would_end and (names := await missed_by(run, None)):
            await _ask(run, names, END)
        return
    call, names = calls.refusal
    names = [name for name in names if name == call or name not in calls.order.began]
    run.ending = Requeued(tuple(calls.open_waits))
    if calls.journal.has_new_outcome and calls.tasks.is_shared:
        return
    if names:
        await _ask(run, names, call)
    else:
        run.ending = run.ending._replace(not_before_ms=now_ms() + _PAUSE_MS)


async def _ask(run: JobRun, names: list[str], call: str) -> None:
    claim = run.claim
    payments = run.calls.payments
    assert payments is not None
    question = (
        f"this code has not come to {timeline.format_names(names)}, which may have used an idempotency key."
        " If that was renamed, give it its old name. If the job goes on, "
    ) + ("it ends" if call == END else f"{call!r:.80} runs, and a payment in it has a key of its own")
    reason = f"payment {names[0]:.80}" + (f" and {len(names) - 1:,} more" if names[1:] else "")
    if await hold.ask(run, reason, call, question):
        waived = codec.encode_row([*payments.waived, *map(_digest, names)])
        await claim.write(Put(claim.keys.of_run(StepRow.WAIVED), waived))
    elif (held := run.calls.hold) is not None and all(payments.earlier[it].is_unfinished for it in names):
        # If they end without a payment, nobody need answer.
        wait = WaitRecord("children", names[-1], now_ms(), child=names[-1])
        is_running = unmoved(claim.keys.named(StepRow.CHILD_OUTCOME, names[-1]), None)
        run.calls.hold = Parked((*held.waits, wait), (*held.unchanged, is_running))
