"""Keeps a plain job from swallowing its tidy cancel, which is an ordinary exception there.

A function that names `JobCancelledError` knows what it has caught, and may go on like a typed job. But
`except Exception` may be a refund as well as a fallback or a loop that skips errors. Then:

- Only the calls within that handler run. The next one after it ends the job.
- It gets no idempotency key if the job has no payment to undo.
- If it pays, and doesn't raise the cancel again, the job warns.
"""

from __future__ import annotations

from typing import NoReturn

from raftstate.models.queue.run.changes.unreplayed import read_history
from raftstate.models.queue.run.claim import Suspended
from raftstate.models.queue.run.escaping import is_cancel
from raftstate.models.queue.run.introspection import names_cancel
from raftstate.models.queue.run.journal.open_call import Call
from raftstate.models.queue.run.raised import Made
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.stored.wait_record import Tidied
from raftstate.models.queue.timeline.payments import payments_in


def _follows_unnamed_catch(run: JobRun, call: Made) -> bool:
    """Return whether a call's task has got the cancel, which no function on its way has named."""
    calls = run.calls
    if run.claim.is_typed or not calls.handlers.is_later(call) or calls.handlers.is_owed(call):
        return False
    cancels = (each.error for _, each in calls.errors.raised if is_cancel(each.error))
    return not any(map(names_cancel, cancels))


def has_swallowed(run: JobRun, call: Call) -> bool:
    """Return whether a new call comes after such a handler."""
    is_in_handler = call.journal.scope is not None or call.journal.errors.is_in_handler(call)
    return not is_in_handler and _follows_unnamed_catch(run, call)


async def has_nothing_to_refund(run: JobRun, call: Call) -> bool:
    """Return whether a payment in this step could only be a fallback."""
    claim = run.claim
    if claim.payments or not _follows_unnamed_catch(run, call):
        return False
    return not await payments_in(await read_history(run), claim.rows, claim.record, None)


def end(run: JobRun) -> NoReturn:
    """End the function as cancelled. Threads may call this."""
    run.ending = run.ending or Tidied()
    raise Suspended


def doubts(run: JobRun) -> list[str]:
    """Return a doubt if a handler has paid, and the function has then not ended with the cancel."""
    if run.claim.is_typed or is_cancel(run.error):
        return []
    calls = (each for each in run.calls.journal.errors.calls if each.name in run.claim.payments)
    paid = next((each.name for each in calls if _follows_unnamed_catch(run, each)), None)
    return [] if paid is None else [f"`except Exception` has caught the cancel, and has paid in {paid!r:.80}"]
