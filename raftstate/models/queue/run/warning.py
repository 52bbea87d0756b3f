"""Tells a person which steps "may not have been undone": in the log, in the timeline and on Home.

A handler can undo only the steps that its own run has come to. So the last run of a job or a round names the
steps that it has not replayed:

    the step                                         it is named
    has finished                                     if the function has got an error or a cancel
    was recorded as running                          always
    has only failed, perhaps by a timeout            if the function has got a cancel, and not that error
    is a payment                                     if no call of a handler has followed the cancel
    is a paying child of a `map`                     if the cancel has struck that `map`
    may have begun in a lost try, without a record   see `_unrecorded_steps`

Any run may also have *doubts*: events that may have kept a handler from its work, such as a cancel that
strikes a refund. They are stored, because a replay may not meet them again. They concern all finished steps.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftstate.errors import DataLossError
from raftstate.models.codec import codec
from raftstate.models.queue.run.cancel.check import DOUBTS_MAX
from raftstate.models.queue.run.changes.unreplayed import finished_calls, missed_inner_steps, missed_steps
from raftstate.models.queue.run.escaping import is_cancel
from raftstate.models.queue.run.raised import WORK
from raftstate.models.queue.run.slow_steps import has_timed_out
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.stored.rows import log
from raftstate.models.queue.stored.wait_keys import NAME_LENGTH_MAX, StepRow
from raftstate.models.queue.stored.wait_record import RunningStep, StoredWarning
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.models.queue.timeline.history import NAMES_WARNED, Call, History, format_names
from raftstate.models.queue.timeline.payments import UNHANDLED, standing_payments
from raftstate.protocol.operations import Put

_UNNAMED = "a step of its lost try"

_Finding = tuple[list[str] | None, str]
"""Some steps, and the reason. None stands for a step whose name nobody knows."""


async def warn(run: JobRun, is_last_run: bool, has_failed: bool) -> str:
    """Return the warning of a run that is closed; empty: none. Log and store it if it is new."""
    claim = run.claim
    calls = run.calls
    running = list(calls.slow.interrupted.values()) if is_last_run else []
    has_inner_error = any(journal.scope is not None for journal, _ in calls.errors.raised)
    may_miss = calls.has_earlier_rows and (_has_got_error(run) if is_last_run else has_inner_error)
    has_doubts = calls.last_warning.doubts or calls.cancels.doubts or calls.cancels.is_told
    if not (running or may_miss or has_doubts or (is_last_run and claim.record.has_lost_try)):
        return ""  # most jobs end here, without a request
    try:
        history = await History.read(claim.lasting_rows, claim.record, 0, None)
    except DataLossError as error:
        log.error("%s can't check whether it has replayed all steps: %s", claim.what, error)
        return calls.last_warning.text

    own_doubts = *calls.cancels.doubts, *_doubts_within_steps(run, history)
    doubts = list(dict.fromkeys([*calls.last_warning.doubts, *own_doubts]))[:DOUBTS_MAX]
    findings = [*_doubted_steps(run, history, doubts)]
    if is_last_run:
        findings[:0] = *_recorded_steps(run, history, running, has_failed), *_unrecorded_steps(run, history)
        findings += _failed_steps(run, history)
        if calls.cancels.is_told and not has_failed:
            findings += await _left_payments(run, history)
    text = _format([(names, reason) for names, reason in findings if names != []])
    stored = StoredWarning(doubts, text, _struck_after_loss(run))
    row = Put(claim.keys.of_run(StepRow.WARNING), codec.encode_row(stored))
    if text and text != calls.last_warning.text:
        log_warning(claim.what, text, is_cancelled=calls.cancels.is_told)
        first = next((call.name for call in history.in_order() if call.last("cancel")), "")
        await claim.write_lasting(row, claim.entry(TimelineRow.of_remark("warning", first, text)))
    elif stored.struck_after_loss != calls.last_warning.struck_after_loss:
        await claim.write_lasting(row)
    return text


async def _left_payments(run: JobRun, history: History) -> list[_Finding]:
    """Return the payments from before a cancel that no handler has followed, or could know of."""
    payments = await standing_payments(history, run.claim.lasting_rows, run.claim.record, None)
    unhandled = _unhandled(run, history, payments)
    struck = run.calls.cancels.raised_in
    unknown = [it.name for it in payments if it.map_name in struck and it.name not in unhandled]
    return [(unhandled, UNHANDLED), (unknown, "the cancelled map has returned no results")]


def _unhandled(run: JobRun, history: History, payments: list[Call]) -> list[str]:
    """Return the payments from before a cancel that no step or child of a handler has followed."""
    calls = run.calls
    made = calls.journal.errors.calls
    landed_at = min((it.at for it in calls.journal.errors.raised if is_cancel(it.error)), default=0)
    work = (it for it in made if it.kind in WORK and it.name not in calls.cancels.raised_in)
    work = (it for it in work if history.get(it.name) is not None)  # else the job has ended in its place
    handling = [it for it in work if it.made_at > landed_at and not calls.handlers.is_owed(it)]
    by_name = {each.name: each for each in made}

    def is_handled(name: str) -> bool:
        paid = by_name.get(name)
        if paid is None or paid.caller not in calls.handlers.told or not paid.lineage:
            return bool(handling)
        # Its own task has got the cancel, so the handler of a sibling doesn't count.
        return any(
            paid.caller in it.lineage or not set(it.lineage).difference(paid.lineage) for it in handling
        )

    return [it.name for it in payments if not is_handled([it, *history.outer_steps(it)][-1].name)]


def _struck_after_loss(run: JobRun) -> str:
    """Return `StoredWarning.struck_after_loss`. Only a cancel's first call has an entry in the timeline."""
    calls = run.calls
    struck = sorted(calls.cancels.raised_in & calls.order.after_loss)
    return calls.last_warning.struck_after_loss or next(iter(struck), "")


def of_interrupted(names: list[str]) -> str:
    """Return the warning for steps that were running when a try was lost."""
    return _format([_interrupted(names)])


def of_unreached_cancel(history: History, has_lost_try: bool) -> str:
    """Return the warning for a job that has died before a call could raise its tidy cancel; empty: none."""
    calls = finished_calls(history)
    if not calls:
        return ""
    # A step may be a refund after an error, so this only says what has run.
    steps = format_names([call.name for call in calls if call.last("step")], NAMES_WARNED)
    children = format_names([call.name for call in calls if not call.last("step")], NAMES_WARNED)
    work = f"its work and {_UNNAMED}" if has_lost_try else "its work"
    text = f"{work} may not have been undone: each try has failed before a call could raise the cancel"
    return text + f". Finished steps: {steps}" * bool(steps) + f". Children: {children}" * bool(children)


def log_warning(what: str, text: str, *, is_cancelled: bool = False) -> None:
    """Log the warning of a job."""
    joint = " was cancelled, and" if is_cancelled else ":"
    advice = "Check what is still in effect, and undo only that by hand, unless you retry the job"
    log.warning("%s%s %s. %s", what, joint, text, advice)


def unfinished_handlers(run: JobRun) -> list[str]:
    """Return a doubt for each task that has done work, and has not handled the job's cancel to its end."""
    last_work = {call.caller: call.name for call in run.calls.journal.errors.calls if call.kind in WORK}
    tasks = run.calls.handlers.unfinished(last_work.keys() - {run.task})
    return [f"the task of {last_work[task]!r:.80} has not handled the cancel to its end" for task in tasks]


def _format(findings: list[_Finding]) -> str:
    if not findings:
        return ""
    names = list(dict.fromkeys(name for names, _ in findings for name in names or ()))
    has_unnamed = any(names is None for names, _ in findings)
    steps = " and ".join(filter(None, (format_names(names, NAMES_WARNED), _UNNAMED * has_unnamed)))
    return f"{steps} may not have been undone: {'; '.join(reason for _, reason in findings)}"


def _has_got_error(run: JobRun) -> bool:
    calls = run.calls
    is_handling = any(call.handling is not None for call in calls.journal.errors.calls)
    return bool(calls.errors.raised) or calls.cancels.is_told or is_handling


def _interrupted(names: list[str]) -> _Finding:
    reason = f"a worker was interrupted in {format_names(names)}, and no run has come there again"
    return names, f"{reason} (after a rename, the work may have been done twice)"


def _recorded_steps(
    run: JobRun, history: History, running: list[RunningStep], has_failed: bool
) -> Iterator[_Finding]:
    # A run that fails in the middle of the stored order has gone no other way. A retry goes on there.
    if _has_got_error(run) and not (has_failed and run.calls.journal.record.has_lagged):
        missed = missed_steps(run, history)
        yield missed, f"the function has not come to the finished {format_names(missed)}"
        if missed and run.claim.record.has_lost_try:
            yield None, "that try may have come further"
    if has_failed or run.calls.cancels.is_told:  # then unchanged code may end before such a step
        running = [step for step in running if not has_timed_out(run.claim.record, step)]
    yield _interrupted(list({step.name: None for step in running if not _is_replayed(run, history, step)}))


def _failed_steps(run: JobRun, history: History) -> Iterator[_Finding]:
    """Yield the steps whose retries a cancel has ended. An attempt may have worked although it has failed."""
    if run.calls.cancels.is_told:
        known = {each.call.name for _, each in run.calls.errors.raised if not is_cancel(each.error)}
        failed = (call for call in history.in_order() if call.last("attempt") and not call.last("step"))
        # A replay skips the inner steps of one that has ended, and the function has got that outcome.
        chains = ((call, *history.outer_steps(call)) for call in failed)
        names = [
            chain[0].name for chain in chains if not any(it.name in known or it.last("step") for it in chain)
        ]
        yield names, f"{format_names(names)} had only failed before the cancel, but may have had an effect"


def _is_replayed(run: JobRun, history: History, step: RunningStep) -> bool:
    """Return whether a run has come to an interrupted step again. A child of its name has another key."""
    call = history.get(step.name)
    is_begun = any(name[:NAME_LENGTH_MAX] == step.name for name in run.calls.order.began)
    return (call is None or call.is_step) and (is_begun or history.has_ended(step))


def _unrecorded_steps(run: JobRun, history: History) -> Iterator[_Finding]:
    """Yield the steps that a lost try may have begun. A step's first half second leaves no record.

    Unchanged code begins that step first in the next try. But a deploy may have put another call there.
    """
    if not run.claim.record.has_lost_try:
        return
    raised = [each for _, each in run.calls.errors.raised]
    cancelled = (each.call.name for each in raised if is_cancel(each.error) and each.call.kind in WORK)
    finished = {call.map_name or call.name for call in finished_calls(history)}
    struck = [name for name in dict.fromkeys(cancelled) if name not in finished]
    if not any(each.entry.precedes_losses for call in history.calls.values() for each in call.written):
        yield struck, f"a lost try may have begun {format_names(struck)} before the cancel"

    first = [call for call in history.in_order() if any(each.entry.follows_loss for each in call.written)]
    names = {call.name for call in first} | run.calls.order.after_loss | {_struck_after_loss(run)}
    failed = [each.call.name for each in raised if each.call.name in names]
    failed += (call.name for call in first if call.last("attempt") and not call.last("step"))
    if failed:
        yield None, f"{failed[0]!r:.80} has raised first after that try, and a deploy may have added it"
    children = [call.name for call in first if call.last("child") and call.is_join]
    yield children, f"a lost try may have begun {format_names(children)}, if that was a step before a deploy"


def _doubts_within_steps(run: JobRun, history: History) -> Iterator[str]:
    """A later run skips the inner steps, so each run looks for those that it has missed."""
    calls = run.calls
    for call in finished_calls(history):
        struck = [each.name for each in history.outer_steps(call) if each.name in calls.cancels.raised_in]
        if struck and call.name not in calls.order.began:
            yield f"the cancel has struck {struck[0]!r:.80}, which has finished inner steps"
    if missed := missed_inner_steps(run, history):
        yield f"after an error, a step has not come to its finished {format_names(missed)}"


def _doubted_steps(run: JobRun, history: History, doubts: list[str]) -> Iterator[_Finding]:
    if doubts:
        undoing = {call.name for call in run.calls.journal.errors.calls if call.handling is not None}
        names = [call.name for call in finished_calls(history) if (call.map_name or call.name) not in undoing]
        lacks_option = run.calls.cancels.is_told and run.claim.rules.cancel_scope != "job"
        yield names, "; ".join(doubts) + '. Define the job without cancel_scope="call"' * lacks_option
