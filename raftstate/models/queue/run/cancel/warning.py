"""Tells a person which steps a tidy cancel may not have undone.

A run collects *doubts*: events that may have kept a handler from undoing its work. They are stored, because a
replay may not meet them again. The warning goes to the log and the timeline, and into the job's record when
it ends.
"""

from __future__ import annotations

from raftstate.models.codec import codec
from raftstate.models.queue.run.cancel.check import DOUBTS_MAX
from raftstate.models.queue.run.changes.unreplayed import finished_calls, unreplayed_calls
from raftstate.models.queue.run.raised import WORK
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.stored.rows import log
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.models.queue.stored.wait_record import CancelWarning
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.models.queue.timeline.history import History, format_names
from raftstate.protocol.operations import Put

_NAMES_MAX = 60


async def warn_of_doubts(run: JobRun, is_last_run: bool) -> str:
    """Return the warning for a run that has met the cancel; empty: none. Log and store it if it is new."""
    claim, cancels = run.claim, run.calls.cancels
    if is_last_run:
        await _note_last_doubts(run)
    key = claim.keys.of_run(StepRow.CANCEL_WARNING)
    row = await claim.stored(key)
    old = CancelWarning([], "") if row is None else codec.decode_row(row.value, CancelWarning, "a warning")
    doubts = list(dict.fromkeys([*old.doubts, *cancels.doubts]))[:DOUBTS_MAX]
    if not doubts:
        return ""
    history = await History.read(claim.rows, claim.record, 0, None)
    undoing = {call.name for call in run.calls.journal.errors.calls if call.handling is not None}
    names = [call.name for call in finished_calls(history) if (call.map_name or call.name) not in undoing]
    if not names:
        return ""
    advice = "" if claim.rules.cancel_scope == "job" else '. Define the job with cancel_scope="job"'
    text = f"{format_names(names, _NAMES_MAX)} may not have been undone: {'; '.join(doubts)}{advice}"
    if text != old.text:
        log.warning("%s was cancelled, and %s. Check these steps, and undo them by hand", claim.what, text)
        first = next((call.name for call in history.in_order() if call.last("cancel")), "")
        entry = claim.entry(TimelineRow.of_remark("warning", first, text))
        await claim.write(Put(key, codec.encode_row(CancelWarning(doubts, text))), entry)
    return text


async def _note_last_doubts(run: JobRun) -> None:
    calls = run.calls
    unreplayed = await unreplayed_calls(run)
    if unreplayed:
        calls.cancels.doubt(f"the function has not come to the finished {format_names(unreplayed)}")
    history = await History.read(run.claim.rows, run.claim.record, 0, None)
    for call in finished_calls(history):
        struck = [each.name for each in history.outer_steps(call) if each.name in calls.cancels.raised_in]
        if struck and call.name not in calls.order.began:
            calls.cancels.doubt(f"the cancel has struck {struck[0]!r:.80}, which has finished inner steps")
    last_work = {call.caller: call.name for call in calls.journal.errors.calls if call.kind in WORK}
    for task in calls.handlers.unfinished(last_work.keys() - {run.task}):
        calls.cancels.doubt(f"the task of {last_work[task]!r:.80} has not handled the cancel to its end")
