"""Decides which calls raise a tidy cancel, and when. The package's docstring has the rules.

`check_cancel` takes a new call through these questions. The first answer counts.

    no cancel is requested, or it has passed over this call       the call goes on
    a plain job has swallowed the cancel                          the job ends; see `plain`
    recorded calls are still to come, with the scope "job"        the job is held; see `_meet_deploy`
    its task has got the cancel; with "call", any task has        the call goes on, unless it is an older wait
    it is a step that an interrupted run may have begun           the call goes on
    it is work in an error's handler or in a step, with "job"     the call goes on; see `_passes_over`
    otherwise                                                     it raises, once all tasks have stopped
"""

from __future__ import annotations

import asyncio
import time

from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.steps.running import FINISH_S
from raftstate.models.base.store import Row
from raftstate.models.codec import codec
from raftstate.models.queue.run import outcomes
from raftstate.models.queue.run.cancel import plain
from raftstate.models.queue.run.changes import hold, payments
from raftstate.models.queue.run.changes.unreplayed import finished_calls, read_history, unreplayed_calls
from raftstate.models.queue.run.claim import Suspended
from raftstate.models.queue.run.journal.open_call import Call
from raftstate.models.queue.run.raised import WORK, Raised
from raftstate.models.queue.run.slow_steps import has_timed_out
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.run.tasks import LINGER_S
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.models.queue.stored.wait_record import Requeued, merge_waits
from raftstate.models.queue.timeline.events import TimelineRow, running_steps
from raftstate.protocol.operations import Put


async def check_cancel(run: JobRun, call: Call, wait: Row | None = None) -> None:
    """Raise `JobCancelledError` in a new call, if that is due. `wait`: the row of its wait."""
    while await is_due(run, call, wait):
        await raise_cancel(run, call)


async def is_due(run: JobRun, call: Call, wait: Row | None = None) -> bool:
    """Return whether a new call must raise `JobCancelledError`. This may put the job on hold instead.

    `wait`: its row, if it is a stored wait.
    """
    call.knows_of_cancel = await run.calls.cancels.look(call)
    if not call.knows_of_cancel or call.is_spared:
        return False
    if plain.has_swallowed(run, call):
        await run.until_quiet()  # the handlers of other tasks end first
        plain.end(run)
    await _meet_deploy(run, call)
    if call.is_spared or not await _is_owed(run, call, wait):
        return False
    # An interrupted step must finish, so that its handler can undo it. The cancel lands after it.
    if call.kind == "step" and wait is None and await _may_have_begun(run, [call]):
        await _widen_scope(run)
        await hold.check_new_call(run, call)  # that has counted on the cancel to stop this call
        return False
    if run.calls.cancels.scope == "call" and not run.calls.cancels.is_told:
        # The cancel must not land before another task's interrupted step has widened it.
        steps = [each for each in run.calls.journal.open_calls if each.is_new_step and each is not call]
        if steps and await _may_have_begun(run, steps):
            await _widen_scope(run)
    call.is_spared = run.calls.cancels.scope == "job" and await _passes_over(run, call)
    return not call.is_spared


async def _is_owed(run: JobRun, call: Call, wait: Row | None) -> bool:
    """Return whether the cancel has yet to reach a call. Threads get it as with the scope "call"."""
    handlers = run.calls.handlers
    is_first_or_in_task = bool(call.lineage) or not handlers.has_landed
    if run.calls.cancels.scope == "job" and call.is_ordered and is_first_or_in_task:
        return handlers.is_owed(call) and not (call.kind in WORK and _would_go_on(run, call))
    return await run.calls.cancels.is_first_or_was_open(call, wait)


def _would_go_on(run: JobRun, call: Call) -> bool:
    """Return whether a call gets the cancel only because the scope was widened from "call" to "job".

    The job's author expects such a call to go on, so it may belong to a refund. Steps and children therefore
    do go on. A wait might never end, so it gets the cancel, and a warning says so.
    """
    calls = run.calls
    if run.claim.rules.cancel_scope == "job" or not calls.handlers.is_later(call):
        return False
    return not run.has_finished and not calls.shield.protects(call.lineage)


async def _meet_deploy(run: JobRun, call: Call) -> None:
    """Handle a new call that a deploy has put before recorded calls.

    If the new call raised the cancel, the function would never reach the handlers of the recorded calls, and
    their work would not be undone. With the scope "job", the job is held, and a person decides. With "call",
    the cancel lands all the same, and a warning names the new call.
    """
    calls = run.calls
    is_whole = run.claim.rules.cancel_scope == "job"
    # A replay may have given another task its stored cancel, while this one has yet to come to its own.
    if not call.is_ordered or (calls.handlers.has_landed and not (is_whole and calls.handlers.is_owed(call))):
        return
    is_known = call.journal.record.former.position_of(call.key) > 0
    if not is_whole:
        await calls.journal.let_record_go_first(call)
    if is_known or (is_whole and _runs_in_spared_step(run, call)):
        return
    unreplayed = await unreplayed_calls(run)
    # An interrupted payment has no position in the order. A listed wait was open beside it, and is not new.
    is_old_wait = call.kind not in WORK and call.key in call.journal.record.listed
    if is_whole and not unreplayed and not is_old_wait:
        unreplayed = await payments.missed_by(run, call)
    if not unreplayed:
        return
    if not is_whole:
        calls.cancels.doubt(f"a deploy has put {call.name!r:.80} before recorded calls")
        await _let_older_waits_go_first(run, call)
    elif await hold.ask_before_cancel(run, call, unreplayed):
        call.is_spared = True
        calls.cancels.entered.add(call.name)


async def _let_older_waits_go_first(run: JobRun, call: Call) -> None:
    """Wait for the waits that were made before this call.

    With the scope "call", the first call gets the cancel. That may be an older wait which the journal has
    held back.
    """
    cancels = run.calls.cancels
    made = call.journal.open_calls
    older = [each for each in made if each.made_at < call.made_at and each.kind in ("sleep", "message")]
    while cancels.scope == "call" and not cancels.is_told and not all(each.is_over for each in older):
        await _pause(run)


def _runs_in_spared_step(run: JobRun, call: Call) -> bool:
    """Return whether a call is within a step that was running when the cancel came, and has time left."""
    cancels = run.calls.cancels
    scope = call.journal.scope
    return scope is not None and scope not in cancels.entered and time.monotonic() < cancels.seen_s + FINISH_S


async def _passes_over(run: JobRun, call: Call) -> bool:
    """Return whether a call goes on, although its task has yet to get the cancel."""
    if call.kind in WORK and (call.journal.errors.is_in_handler(call) or _runs_in_spared_step(run, call)):
        return True
    if call.kind != "step" or call.waits:
        return False
    # A step with finished inner steps runs again, so that the cancel reaches their handlers.
    history = await read_history(run)
    outer = (step.name for each in finished_calls(history) for step in history.outer_steps(each))
    if call.name not in outer:
        return False
    run.calls.cancels.entered.add(call.name)
    return True


async def _may_have_begun(run: JobRun, steps: list[Call]) -> bool:
    """Return whether an earlier run may have been interrupted in one of these steps. It must then finish."""
    job = run.claim.record
    names = {each.name for each in steps}
    # With the scope "job", all tasks had stopped before the cancel was stored.
    had_stopped = run.claim.rules.cancel_scope == "job" and run.calls.cancels.is_told
    if job.follows_lost_try and not had_stopped and not all(each.follows_new_outcome for each in steps):
        return True
    # A slow step has left a row, as when its worker's `grace` was over. One that has timed out is over.
    running = await running_steps(run.claim.rows, job, None)
    return any(step.name in names and not has_timed_out(job, step) for step in running.values())


async def _widen_scope(run: JobRun) -> None:
    """Let the cancel reach all tasks. Otherwise another task would end the job while this step does work."""
    if run.calls.cancels.scope != "job":
        run.calls.cancels.scope = "job"
        await run.claim.write(Put(run.claim.keys.of_run(StepRow.CANCEL_SCOPE), codec.encode("job")))


async def raise_cancel(run: JobRun, call: Call) -> None:
    """End a call with `JobCancelledError`. Return if another call has just become the first to do so."""
    calls = run.calls
    claim = run.claim
    cancels = calls.cancels
    error = outcomes.cancel_error(run)
    await run.end_replay(call.name)
    if call.journal.scope is None:
        if cancels.scope == "job" and call.lineage:
            await _until_all_tasks_stop(run, call)
        await run.require_function()
    outcomes.doubt_if_in_handler(run, call)
    if cancels.scope == "job" and _would_go_on(run, call):
        cancels.doubt(f"the cancel has also struck the later {call.name!r:.80}")
    if cancels.is_told:
        await outcomes.fail_call(run, call, Raised(call, error), Change())
        raise error
    entry = TimelineRow("cancel", call.name, precedes_losses=not claim.record.has_lost_try)
    puts = Put(cancels.key, codec.encode(call.name)), claim.entry(entry)
    if not await call.journal.store(call, Change((unmoved(cancels.key, None),), puts)):
        cancels.is_told = await claim.rows.store.get(cancels.key) is not None
        return
    cancels.is_told = True
    await outcomes.end_call(run, call, Change())
    raise outcomes.note_error(run, call.journal, Raised(call, error))


async def _until_all_tasks_stop(run: JobRun, call: Call) -> None:
    """Wait until each open call is about to raise the cancel, so that handlers see all finished work.

    If only waits are left that the cancel doesn't end, such as those for children, this parks the job.
    """
    calls = run.calls
    journal = call.journal
    cancels = run.calls.cancels
    call.has_stopped = True
    seen = None
    journal.stop_deferring()
    while calls.tasks.is_shared and not cancels.is_told and time.monotonic() < cancels.seen_s + FINISH_S:
        if seen == calls.tasks.changes:  # no task has begun or ended a call during the last pause
            going = [each for each in journal.open_calls if not each.has_stopped]
            parked = {it.parked.waits[0].name: it.parked for it in going if it.parked and it.knows_of_cancel}
            if not going:
                break
            if calls.refused and all(each.name in calls.refused or each.parked for each in going):
                run.suspend(Requeued())  # the worker is stopping, and these steps wait until all is quiet
            if len(parked) == len(going):
                run.suspend(merge_waits(parked, calls.pauses))
        seen = calls.tasks.changes
        await _pause(run)
    # A task's handler may cancel the tasks that it has started, so those come first.
    while any(it.has_stopped and call.caller in it.lineage[:-1] for it in journal.open_calls):
        await _pause(run)


async def _pause(run: JobRun) -> None:
    await asyncio.sleep(LINGER_S)
    await run.require_function()
    if run.ending is not None:
        raise Suspended
    if run.calls.hold is not None:
        run.suspend(run.calls.hold)
