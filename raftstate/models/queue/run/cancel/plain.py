"""Keeps a plain job from swallowing its tidy cancel, which is an ordinary exception there.

So only the calls within the handler run, and the next one after it ends the job. A function that names
`JobCancelledError` knows what it has caught. But `except Exception` may be a fallback as well as a refund:

- It gets no idempotency key if the job has no step or child to undo.
- If it pays, and doesn't raise the cancel again, the job warns.
"""

from __future__ import annotations

from typing import NoReturn

from raftstate.models.queue.run.changes.unreplayed import finished_calls
from raftstate.models.queue.run.claim import Suspended
from raftstate.models.queue.run.escaping import is_cancel
from raftstate.models.queue.run.introspection import names_cancel
from raftstate.models.queue.run.journal.open_call import Call
from raftstate.models.queue.run.raised import Made
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.stored.wait_record import Tidied
from raftstate.models.queue.timeline.history import History


def _follows_cancel(run: JobRun, call: Made) -> bool:
    handlers = run.calls.handlers
    return not run.claim.is_typed and handlers.is_later(call) and not handlers.is_owed(call)


def _follows_unnamed_catch(run: JobRun, call: Made) -> bool:
    """Return whether a call's task has got the cancel, which no function on its way has named."""
    cancels = (each.error for _, each in run.calls.errors.raised if is_cancel(each.error))
    return _follows_cancel(run, call) and not any(map(names_cancel, cancels))


def has_swallowed(run: JobRun, call: Call) -> bool:
    """Return whether a new call comes after the handler of the cancel."""
    is_in_handler = call.journal.scope is not None or call.journal.errors.is_in_handler(call)
    # A pool's thread handles no error itself, though it may work for a handler.
    follows = _follows_cancel if call.is_ordered else _follows_unnamed_catch
    return not is_in_handler and follows(run, call)


async def has_nothing_to_refund(run: JobRun, call: Call) -> bool:
    """Return whether a payment in this step could only be a fallback."""
    claim = run.claim
    if claim.record.generation or not _follows_unnamed_catch(run, call):
        return False
    return not (claim.payments or finished_calls(await History.read(claim.rows, claim.record, 0, None)))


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
