"""Puts a job on hold when its replay would go wrong.

A hold is a question on the topic `HELD`. So it needs no status of its own, costs no try, and shows wherever
questions do. Nothing new begins, and the job parks on that question alone, so no timer or child wakes it.

A hold ends in one of two ways. Each worker replays a held job once with its own code, which may succeed after
a rollback; see `worker.held`. Or a person answers the question. The answer is stored, so the job is not held
again for the same reason.

Changed code or changed arguments alone never hold a job. `check_new_call`, `check_lost_class` and
`ask_before_cancel` have three reasons, and `payments` has the fourth.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import scan
from raftstate.models.codec import codec
from raftstate.models.queue.run.journal.delivery import Journal
from raftstate.models.queue.run.journal.open_call import Call
from raftstate.models.queue.run.replay import END
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.stored.rows import log
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stored.wait_record import HELD, Parked, WaitRecord, answers_to
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.models.queue.timeline.history import format_names
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put

_YES_OR_NO = '{"type":"boolean"}'
_NAME_MAX = 200


async def check_new_call(run: JobRun, call: Call) -> None:
    """Hold the job if a new call would repeat work, or follows a stored error whose class is unknown."""
    if (
        call.journal.scope is not None
        and run.calls.hold is not None
        and call.journal.errors.lost_class is None
    ):
        return  # its step has begun, and may finish
    if call.journal.errors.lost_class is not None and not await _gets_cancel(run, call):
        await check_lost_class(run, call.journal, call.name)
    if run.calls.hold is None and await run.calls.fingerprints.is_repeat(call.name):
        question = (
            f"{call.name!r:.80} would repeat a finished call: it has the same function and arguments, and"
            " this replay has given that call's name to other arguments. Name calls after their data, not"
            " their position. If the job goes on, it does that work again"
        )
        await ask(run, f"repeat {call.name}", call.name, question)
    await leave_if_held(run, call)


async def _gets_cancel(run: JobRun, call: Call) -> bool:
    """Return whether a new call will raise a tidy cancel with the scope "call", and so begins nothing."""
    cancels = run.calls.cancels
    is_first = cancels.scope == "call" and not (cancels.is_told or run.calls.tasks.is_shared)
    return is_first and await cancels.look(call)


async def check_lost_class(run: JobRun, journal: Journal, name: str) -> None:
    """Hold the job if a stored error's class is unknown, and the replay then departs from the recorded calls.

    An `except` of the first run may no longer match that error. `name`: the new call, or `END`.
    """
    lost = journal.errors.lost_class
    if lost is not None and not journal.record.is_passed:
        other_way = "ends without the recorded calls" if name == END else f"makes the new call {name!r:.80}"
        question = (
            f"the class {lost:.200} of a stored error is unknown here, and the replay has then gone another"
            " way than the first run. Keep the old name as an alias, or import the class. If the job goes"
            f" on, it {other_way}"
        )
        await ask(run, f"class {lost}", name, question)


async def ask_before_cancel(run: JobRun, call: Call, unreplayed: list[str]) -> bool:
    """Return whether a new call runs although the job is being cancelled. Without an answer, hold the job."""
    question = (
        f"it is being cancelled, and a deploy has put the new call {call.name!r:.80} before the recorded"
        f" {format_names(unreplayed)}. If the call was added, answer true: it runs, and the cancel comes"
        " later. If the recorded calls were removed, answer false: the new call gets the cancel. If one was"
        " renamed, give it its old name"
    )
    answer = await ask(run, f"cancel {call.name}", call.name, question)
    await leave_if_held(run, call)
    return answer


async def leave_if_held(run: JobRun, call: Call) -> None:
    """Suspend the function of a held job. Running steps end first, because a task group would cut them."""
    if (hold := run.calls.hold) is not None:
        if call.journal.scope is None:  # a call within a step would wait for that step
            await run.until_quiet()
        run.suspend(hold)


async def ask(run: JobRun, reason: str, call: str, question: str) -> bool:
    """Return the stored answer for a reason, or put the job on hold."""
    claim = run.claim
    calls = run.calls
    name = f"held: {reason:.{_NAME_MAX}}"
    key = claim.keys.named(StepRow.WAIT, name)
    messages = below(claim.keys.message(HELD))
    async with calls.storing:
        while calls.hold is None:
            # Each pass reads the hold's wait, and returns its answer if it has one. Otherwise it commits the
            # wait: ended if the inbox has an answer, and else open, which puts the job on hold.
            row = await claim.rows.store.get(key)
            wait = WaitRecord("message", name, now_ms(), topic=HELD, schema=_YES_OR_NO)
            wait = wait if row is None else codec.decode_row(row.value, WaitRecord, "a hold")
            answers = set(map(codec.encode, answers_to(name)))
            if wait.value in answers:
                return wait.value == codec.encode(True)
            # Messages that were sent before this question was asked are no answers.
            sent = [each async for each in scan(claim.rows.store, *messages)]
            answer = None if row is None else next((it.value for it in sent if it.value in answers), None)
            wait = replace(wait, question=codec.encode(f"{question[0].upper()}{question[1:]}."))
            wait = wait.unwoken() if answer is None else wait.ended(answer)
            operations: list[Put | Delete] = [Put(key, codec.encode_row(wait))]
            operations += [Delete(messages[0], range_end=sent[-1].key + b"\x00")] if sent else []
            if row is None:
                operations.append(claim.entry(TimelineRow.of_remark("held", call[:_NAME_MAX], question)))
            if await claim.commit(Change((unmoved(key, row),), tuple(operations))) and answer is None:
                calls.hold = Parked((wait,), (where(messages[0], range_end=messages[1]).missing(),))
                calls.journal.close()
                message = "%s is on hold: %s. Roll the deploy back, or send the answer on the topic %r"
                log.error(message, claim.what, question, HELD)
    return False
