"""Keeps a message of the wrong type from killing a job of `send_or_add`. A dead job refuses all messages.

Such a message fails each try, because a newer worker may know its type. The last try *sets it aside*: it
moves it to another topic, where it stays unread, and opens its wait again. The job then runs again at once.
"""

from __future__ import annotations

from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.failures import Failure
from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import has_keys, scan
from raftstate.models.base.tuples import unpack
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.queue import inbox
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.stored.rows import log
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stored.wait_record import SET_ASIDE, Requeued, WaitRecord
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.models.queue.timeline.history import History
from raftstate.protocol.operations import Put


async def set_aside_if_fatal(run: JobRun, name: str, failure: Failure) -> bool:
    """In the last try, set a wait's message aside and suspend the function.

    In an earlier try, return whether the last one would do so. The caller then fails the try.
    """
    claim = run.claim
    with run.calling():
        if not await has_keys(claim.rows.store, *below(claim.keys.next_data())):
            return False
        await claim.write(Put(claim.keys.named(StepRow.REFUSED, name, claim.token), b""))
        is_unused = not await _has_gone_past(claim, name)
        if is_unused and await _is_last_try(claim):
            await run.require_function()
            await _set_aside(claim, name, failure)
            run.suspend(Requeued((name,)))
    return is_unused


async def _is_last_try(claim: JobClaim) -> bool:
    """Return whether a failure would kill the job. A wait that this try has ended gives the retries back."""
    job = claim.record
    waited = await claim.rows.store.get(claim.keys.of_run(StepRow.WAITED))
    has_waited = waited is not None and waited.mod_revision > claim.token
    counted_tries = 1 if has_waited else job.tries - job.excused
    return counted_tries > claim.rules.retries


async def _has_gone_past(claim: JobClaim, name: str) -> bool:
    """Return whether a call began after a wait. Then other code may have used its message.

    Runs that have refused the message don't count, because their later calls came from other tasks.
    """
    history = await History.read(claim.rows, claim.record, 0, None)
    wait = history.get(name)
    if wait is None:
        return True
    end = history.end_of(wait)
    refusals = scan(claim.rows.store, *below(claim.keys.named(StepRow.REFUSED, name)), keys_only=True)
    refusing = history.runs_of({unpack(row.key)[-1] async for row in refusals})
    # A step that ends during the read seems to have a run of its own, so this run is known by revisions.
    earlier = (call for call in history.calls.values() if call.began.run[0] < claim.token)
    return any(history.began_after(call, end) and call.began.run not in refusing for call in earlier)


async def _set_aside(claim: JobClaim, name: str, failure: Failure) -> None:
    keys = claim.keys
    get = claim.rows.store.get
    key = keys.named(StepRow.WAIT, name)
    while (row := await get(key)) is not None:
        wait = decode_row(row.value, WaitRecord, "a wait")
        message = wait.noted_value
        if message is None:
            return  # only the reply to the commit was lost
        topic = f"{wait.topic}{SET_ASIDE}"
        text = f"it stays unread on the topic {topic!r:.100}: {failure.text}"
        # Not `claim.entry`: that would note that the function has got past the wait.
        entry_key = keys.of_run("timeline", now_ms(), claim.token, next(claim.numbers))
        entry = TimelineRow("message", str(wait.topic), failure=Failure(text))
        puts = Put(key, encode_row(wait.unwoken())), Put(entry_key, encode_row(entry))
        moved = inbox.put_in_inbox(keys, await get(keys.message_count), topic, message)
        if await claim.commit(Change((unmoved(key, row),), puts) + moved):
            log.error("%s has set a message aside, and %s", claim.what, text)
            return
