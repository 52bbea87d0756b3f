"""The end of a run, after its function has returned or raised. `worker.job_try` calls these in their order.

1. `left_with` notes the function's error.
2. `finish` lets the handlers of a tidy cancel end, and the running steps. See `after_interruption`, too.
3. `close` cancels the function's other tasks, and stores the last results.
4. `conclude` decides how the try has ended, and warns of steps that may not have been undone.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from raftstate.errors import ConflictError, InvalidArgumentError, JobCancelledError
from raftstate.models.base.failures import Failure
from raftstate.models.base.steps.kept import is_final
from raftstate.models.queue.run import warning
from raftstate.models.queue.run.cancel import plain
from raftstate.models.queue.run.changes import payments
from raftstate.models.queue.run.changes.hold import check_lost_class
from raftstate.models.queue.run.claim import Suspended
from raftstate.models.queue.run.escaping import is_cancel, unwrap_error
from raftstate.models.queue.run.failing import end_failed_try, forget_errors
from raftstate.models.queue.run.introspection import names_cancel
from raftstate.models.queue.run.raised import linked_errors
from raftstate.models.queue.run.replay import END
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.run.tasks import LINGER_S
from raftstate.models.queue.stored.failures import encode_error, unstorable_end
from raftstate.models.queue.stored.rows import log
from raftstate.models.queue.stored.wait_record import Again, Ending, Parked, Requeued, Tidied


def left_with(run: JobRun, error: BaseException) -> BaseException:
    """Note what the function has raised, and return the exception that counts."""
    is_abandoned = isinstance(run.ending, Parked) and any(error is each for each in run.calls.tasks.errors)
    if is_abandoned and not _waits_for_handlers(run):
        run.ending = None  # the wait belongs to a task that the function has abandoned
    if isinstance(error, ExceptionGroup) and error.split(JobCancelledError)[1] is None:
        _warn_of_group(run, error)
        return left_with(run, error.exceptions[0])
    run.error = error
    return error


def _warn_of_group(run: JobRun, group: Exception) -> None:
    linked = linked_errors(group)
    errors = run.calls.journal.errors
    first = next((each for each in errors.raised if id(each.error) in linked), None)
    if first is not None and not errors.calls_after(first):
        log.warning(
            "%s has undone nothing after its cancel. A TaskGroup has wrapped that, so `except` misses it;"
            " write `except*`",
            run.claim.what,
        )


async def finish(run: JobRun) -> None:
    """Let the running steps finish after the function has ended."""
    run.has_finished = True
    run.is_cut_by_clock = run.claim.has_wrong_clock
    if not run.has_calls:
        return
    calls = run.calls
    known = len(run.calls.tasks.errors)
    with suppress(ConflictError, Suspended):  # the job was taken, so this try does not count
        is_struck = calls.cancels.scope == "call" and is_cancel(run.error)  # a warning names what is left
        if run.ending is None and calls.journal.is_loaded and not (is_struck or _has_unrelated_error(run)):
            await check_lost_class(run, calls.journal, END)
    if _waits_for_handlers(run) and _is_tidy(run.error):
        await _until_handlers_end(run)
    calls.journal.close()
    has_timeout = run.claim.rules.timeout_s is not None
    await calls.steps.finish(lambda: not run.claim.is_stopped, has_timeout=has_timeout)
    if run.ending is None and run.error is not None:
        await calls.tasks.until_still()
        # A non-retryable error wins even if another task failed first. Otherwise its step would rerun.
        final = next(filter(is_final, calls.tasks.errors_after(run.error, known)), None)
        if final is not None:
            run.late_failure = encode_error(final)
            run.error = final
    with suppress(ConflictError, Suspended):
        await calls.slow.delete_dropped()
        if calls.hold is None and calls.journal.is_loaded:
            would_end = isinstance(run.ending, Tidied) or (run.ending is None and _is_tidy(run.error))
            await payments.settle(run, would_end=would_end)
        if calls.hold is None:
            await _write_pending_reports(run)


def after_interruption(run: JobRun, result: bytes | Failure | Ending) -> bytes | Failure | Ending | None:
    """Return the result if it still counts after the timeout or a stop has interrupted `finish`; else None.

    After a tidy cancel, the interruption may have cut another task's refund short. So the job must run again,
    or end with a warning.
    """
    if not isinstance(outcome_of(run, result), Tidied):
        return result
    return None if run.claim.is_stopped or run.calls.cancels.scope == "job" else result


def _has_unrelated_error(run: JobRun) -> bool:
    """Return whether the function has failed with an error that came from none of its calls. A retry may then
    succeed.
    """
    return run.error is not None and not run.calls.errors.has_caused(run.error)


async def _write_pending_reports(run: JobRun) -> None:
    """Write the log, the labels and the progress that this run has held back, if they are new."""
    calls = run.calls
    has_returned = run.ending is None and run.error is None
    try:
        if has_returned or not await calls.catch_up.is_behind():
            await calls.catch_up.end()
        for each in calls.replay.last_rows() if run.ending is None else ():
            await run.claim.write_report(each)
    except InvalidArgumentError as error:  # the function would have got this, had its write not been held
        if has_returned:
            run.late_failure = encode_error(error)
        else:
            log.warning("a report of %s is not stored: %s", run.claim.what, error)


def _is_tidy(error: BaseException | None) -> bool:
    return error is None or is_cancel(error)


def _waits_for_handlers(run: JobRun) -> bool:
    return run.calls.cancels.scope == "job" and run.calls.handlers.has_landed


async def _until_handlers_end(run: JobRun) -> None:
    """Let the other tasks undo their work, too. `gather` raises the cancel as soon as one has done so."""
    tasks = run.calls.tasks
    handlers = run.calls.handlers
    # A function that has returned has seen the errors so far, as with `gather(return_exceptions=True)`.
    failed = set(filter(handlers.failure_of, handlers.tasks)) if run.error is None else set()
    with tasks.calling(is_in_step=True), tasks.idle():
        while run.may_go_on and any(handlers.undoing(handlers.tasks - {run.task})):  # noqa: ASYNC110
            await asyncio.sleep(LINGER_S / 2)  # sooner than an ordinary wait would park the job
    for task in handlers.tasks.intersection(handlers.told) - failed:
        error = handlers.failure_of(task)
        if run.ending is not None or error is None:
            continue
        error = unwrap_error(error)
        if isinstance(error, Exception):
            # An undo has failed, so the try has.
            run.late_failure = encode_error(error)
            run.error = error


async def close(run: JobRun) -> None:
    """Cancel the function's other tasks, and wait until the results of its steps are stored."""
    run.claim.is_stopped = True
    if run.has_calls:
        run.calls.cancels.cut_short = warning.unfinished_handlers(run)
        run.calls.steps.is_closed = True
        run.calls.journal.close()
        run.calls.slow.close()
        run.calls.shield.close()
        await run.calls.tasks.cancel()
        await run.calls.steps.flush()


async def conclude(run: JobRun, result: bytes | Failure | Ending | None) -> bytes | Failure | Ending | None:
    """Return the outcome of a run that is closed; None: it has none. A failure prepares a retry."""
    outcome = None if result is None else outcome_of(run, result)
    if run.claim.has_wrong_clock and (run.is_cut_by_clock or not isinstance(outcome, bytes)):
        return Requeued(())
    if not run.has_calls:
        return outcome
    calls = run.calls
    if isinstance(outcome, bytes) and run.should_replay:
        outcome = Requeued((END,))
    elif isinstance(outcome, Failure) and calls.journal.is_loaded:
        failure = outcome
        try:
            outcome = await end_failed_try(run.claim, calls.journal, calls.errors, run.error, failure)
        except InvalidArgumentError as error:  # the failures of its calls can't be counted, so they must end
            outcome = unstorable_end(error, failure)
            with suppress(InvalidArgumentError):  # `retry` then runs the failed calls again
                await forget_errors(calls.journal, run.error)
    elif isinstance(outcome, Parked) and calls.hold is not None:
        follows_loss = run.claim.record.follows_lost_try and not calls.journal.has_new_outcome
        outcome = outcome._replace(follows_loss=follows_loss)
    elif isinstance(outcome, Parked) and _is_idle(run):
        outcome = outcome._replace(is_idle=True)
    if isinstance(outcome, Tidied):
        calls.cancels.doubts += [*calls.cancels.cut_short, *plain.doubts(run)]
    if outcome is not None and _is_last_run(run, outcome):
        for name in (name for name, is_keyless in calls.children.items() if not is_keyless):
            run.claim.note_payment(name)
    if outcome is not None and calls.hold is None and calls.journal.is_loaded:
        run.warning = await warning.warn(run, _is_last_run(run, outcome), isinstance(outcome, Failure))
    for journal in {journal for journal, _ in calls.errors.raised}:
        journal.errors.release()
    return outcome


def _is_idle(run: JobRun) -> bool:
    """Return whether a function has no child, and waits where it has no handler for a cancel."""
    calls = run.calls
    if calls.children or calls.tasks.is_shared:
        return False
    return run.error is not None and not names_cancel(run.error)


def _is_last_run(run: JobRun, outcome: bytes | Failure | Ending) -> bool:
    """Return whether an outcome ends the job, or its round."""
    if isinstance(outcome, Failure):
        return outcome.is_final or run.claim.record.is_last_try(run.claim.rules)
    return isinstance(outcome, bytes | Again | Tidied)


def outcome_of(run: JobRun, result: bytes | Failure | Ending) -> bytes | Failure | Ending:
    """Return how the try has ended, given what the function has returned or raised."""
    if run.has_calls and run.calls.hold is not None:
        return run.calls.hold
    if run.ending is not None:
        if isinstance(result, bytes) and not isinstance(run.ending, Tidied):
            log.warning(
                "%s has returned after a wait had suspended it; don't catch BaseException", run.claim.what
            )
        return run.ending
    ended_by_cancel = isinstance(result, Failure) and result.name == JobCancelledError.__name__
    if run.has_calls and run.calls.cancels.is_told and (ended_by_cancel or isinstance(result, bytes)):
        if _waits_for_handlers(run) and run.late_failure:  # a handler has failed to undo its work
            return run.late_failure
        return Tidied()
    if isinstance(result, Failure) and run.not_before_ms:
        result = replace(result, not_before_ms=run.not_before_ms)
    return run.late_failure or result
