"""Refuses a retry that would build on work that a handler may have undone, as by a refund.

No row says what a step does. So any step or child that has begun after a cancel or an error counts as a
handler, and it may have undone whatever came before. A wait's timeout counts as an error. These retries are
refused:

    the retry                                       is refused if
    takes back a cancel that has a handler          it keeps an earlier payment; without `from_step`, always
    takes back a cancel that has reached a child    it keeps that child, which may have undone its own work
    drops an error that has a handler               it keeps an earlier payment
    is that of a child                              a job above has handled its error or a cancel, or has
                                                    dropped it, or was told of its failure and is gone

A job without payments doesn't show which of its steps have effects. After a cancel, all of them count.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import count

from raftstate.errors import FailedPreconditionError
from raftstate.models.base.filters import ms_of
from raftstate.models.base.scan import scan
from raftstate.models.base.steps.caught import Caught
from raftstate.models.base.store import Timeout
from raftstate.models.base.tuples import Element, unpack
from raftstate.models.codec.codec import decode_row
from raftstate.models.queue.retry.plan import Drop, drop_from, joins_of
from raftstate.models.queue.stored.parents import link_in
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stored.wait_record import WaitRecord
from raftstate.models.queue.timeline.events import running_steps
from raftstate.models.queue.timeline.history import NEVER, Call, History, Moment, Written, format_names
from raftstate.models.queue.timeline.payments import payments_in

UNDONE = "undone"
"""The `field` of a refusal."""
_DONE_ANCESTORS_MAX = 10
"""From this height on, a job that is done ends the search. Jobs can start each other without end."""


def is_refusal(error: Exception) -> bool:
    """Return whether an error is the refusal of a retry."""
    return isinstance(error, FailedPreconditionError) and error.field == UNDONE


async def check_retry(
    rows: JobRows, job: JobRecord, history: History | None, drop: Drop, timeout: Timeout
) -> None:
    """Raise FailedPreconditionError if a retry may revive undone work. `history`: None if it is not read."""
    why = None
    is_cancelled = await rows.store.get(rows.keys_of(job).tidy, timeout=timeout) is not None
    # A job that has died while undoing its work goes on with that; see `Retry._requeue`.
    goes_on_undoing = is_cancelled and job.status == "dead" and not drop.has_cancel
    if drop.calls or (is_cancelled and not goes_on_undoing):
        past = _Past(rows, job, history or await History.read(rows, job, 0, timeout), timeout)
        if is_cancelled and not goes_on_undoing:
            why = await past.against_cancel(drop) or await past.against_children(drop)
        why = why or await past.against_errors(drop)
    if why is None and not goes_on_undoing:
        why = await _against_ancestors(rows, job, timeout)
    if why is not None:
        raise FailedPreconditionError(f"{rows.name_of(job.id)} can't be retried: {why}", field=UNDONE)


class _Past:
    """The history of one job. Each `against_` method returns why a retry is refused; None: it is not."""

    def __init__(self, rows: JobRows, job: JobRecord, history: History, timeout: Timeout) -> None:
        self._rows = rows
        self._job = job
        self._keys = rows.keys_of(job)
        self._history = history
        self._timeout = timeout
        self._work = [call for call in history.in_order() if _is_work(call)]

    async def cancel_handlers(self) -> list[str]:
        """Return the names of the steps and children that have followed the job's cancel."""
        if await self._rows.store.get(self._keys.of_run(StepRow.CANCELLED), timeout=self._timeout) is None:
            return []  # the timeline also has the cancels that retries have taken back
        cancel = _last_cancel(self._history)
        followers = [call.name for call in self._work if cancel is None or call.began > cancel.moment]
        return followers + await interrupted_steps(self._rows, self._job, self._history, self._timeout)

    async def against_cancel(self, drop: Drop) -> str | None:
        if not (handlers := await self.cancel_handlers()):
            return None
        earlier = [call for call in self._work if call.name not in handlers]
        payments = [call for call in await self._payments() if call.name not in handlers]
        needed = payments or earlier or self._history.in_order()[:1]
        if set(needed) <= set(drop.calls):
            return None
        return self._explain(handlers, "its cancel", needed, drop)

    async def against_children(self, drop: Drop) -> str | None:
        dropped = set(drop.calls)
        for call in self._work:
            started = call.last("child")
            if started is None or started.entry.child is None or call in dropped:
                continue
            rows = self._rows.of_queue(started.entry.child.queue)
            child = await rows.stored(started.entry.child.id, timeout=self._timeout)
            if child is not None and await _may_undo(rows, child, self._timeout):
                return (
                    f"its cancel has reached its child {call.name!r:.80}, which may undo its work or has done"
                    f" so. {self._advise([call])}"
                )
        return None

    async def against_errors(self, drop: Drop) -> str | None:
        failed = await self._failed_calls()
        for call in drop.calls:
            if call.key_name not in failed and not _has_timed_out(call.wait):
                continue
            start, end = self._time_after_error(call)
            later = (each for each in self._work if start < each.began < end)
            if handlers := [each for each in later if call not in self._history.outer_steps(each)]:
                needed = [each for each in await self._payments() if each.began < handlers[0].began]
                if not set(needed) <= set(drop.calls):
                    names = [each.name for each in handlers]
                    cause = "error" if call.key_name in failed else "timeout"
                    return self._explain(names, f"the {cause} of {call.name!r:.80}", needed, drop)
        return None

    async def _payments(self) -> list[Call]:
        return await payments_in(self._history, self._rows, self._job, self._timeout)

    async def _failed_calls(self) -> set[Element]:
        """Return the `Call.key_name` of the calls whose errors a replay would raise again."""
        parts = set[Element]()
        for kind in StepRow.ERROR, StepRow.KEPT_ERROR, StepRow.CUT:
            prefix = self._keys.of_run(kind)
            async for row in scan(self._rows.store, *below(prefix), timeout=self._timeout):
                if kind != StepRow.ERROR or not decode_row(row.value, Caught, "an error").is_cancel:
                    parts.add(unpack(row.key[len(prefix) :])[0])
        return parts

    def _time_after_error(self, call: Call) -> tuple[Moment, Moment]:
        """Return from when and until when new calls may have handled a call's error."""
        result = call.last("step")
        if result is not None and result.entry.failure is None:  # the function has called it again
            failures = (each.moment for each in call.written if each.entry.kind == "attempt")
            return min(failures, default=call.began), result.moment
        end = self._history.end_of(call)
        return (call.began if end == NEVER else end), NEVER

    def _explain(self, handlers: Collection[str], cause: str, needed: list[Call], drop: Drop) -> str:
        dropped = set(drop.calls)
        kept = format_names([call.name for call in needed if call not in dropped])
        calls = filter(None, map(self._history.get, handlers))
        failed = [call.name for call in calls if call.last("attempt") and not call.last("step")]
        caution = f" But {format_names(failed)} has only failed, so check whether it has worked." * bool(
            failed
        )
        return (
            f"it has run {format_names([*handlers])} after {cause}, which may have undone {kept}.{caution}"
            f" {self._advise(needed)}"
        )

    def _advise(self, needed: list[Call]) -> str:
        """Return what to do, with a call from which a retry drops all of these."""
        for call in needed[0], self._history.in_order()[0]:
            for name in filter(None, (call.name, call.map_name)):
                if set(needed) <= set(drop_from(self._history, name, "").calls):
                    return f"If that work is undone, repeat it: retry from the step {name!r:.200}"
        return "If that work is undone, repeat it in a new job"


async def interrupted_steps(rows: JobRows, job: JobRecord, history: History, timeout: Timeout) -> list[str]:
    """Return the steps that were recorded as running after the job's cancel, and have no outcome."""
    if (cancel := _last_cancel(history)) is None:
        return []
    steps = (await running_steps(rows, job, timeout)).values()
    later = (step for step in steps if ms_of(step.since) >= cancel.time_ms)
    return list({step.name: None for step in later if not history.has_ended(step)})


def _last_cancel(history: History) -> Written | None:
    cancels = filter(None, (call.last("cancel") for call in history.calls.values()))
    return max(cancels, key=lambda each: each.moment, default=None)


def _is_work(call: Call) -> bool:
    return any(each.entry.kind in ("step", "attempt", "child") for each in call.written)


def _has_timed_out(wait: WaitRecord | None) -> bool:
    return wait is not None and wait.kind != "sleep" and bool(wait.ended_ms) and wait.value is None


async def _may_undo(rows: JobRows, child: JobRecord, timeout: Timeout) -> bool:
    """Return whether a child has a cancel still to handle, or it or a job below it has handled one."""
    if child.status == "done" or await rows.store.get(rows.keys_of(child).tidy, timeout=timeout) is None:
        return False
    if child.status != "cancelled":
        return True
    past = _Past(rows, child, await History.read(rows, child, 0, timeout), timeout)
    return bool(await past.cancel_handlers() or await past.against_children(Drop([], NEVER)))


async def _against_ancestors(rows: JobRows, job: JobRecord, timeout: Timeout) -> str | None:
    """Return why the jobs above a child forbid its retry; None: they don't."""
    for height in count():
        if (link := job.parent) is None:
            break
        reported = rows.keys_of(job).reported
        rows = rows.of_queue(link.queue)
        above = await rows.stored(link.id, timeout=timeout)
        who = f"its {'ancestor' if height else 'parent'}, {rows.name_of(link.id)},"
        keys = rows.keys_of(link)
        row = await rows.store.get(keys.named(StepRow.CHILD, link.name), timeout=timeout)
        is_linked = row is not None and link_in(row).id == job.id
        if not is_linked and await rows.store.get(keys.of_run(StepRow.LAST_RETRY), timeout=timeout):
            return f"{who} was retried from a step, and has dropped {link.name!r:.80} to start it anew"
        if above is None or above.generation != link.generation or not is_linked:
            if job.status == "done" or await rows.store.get(reported, timeout=timeout) is None:
                break
            return (
                f"{who} was told that {link.name!r:.80} had failed, and may have undone its work. That job is"
                " gone, or has begun anew. Check what is in effect, and add a new job"
            )
        if await rows.store.get(keys.tidy, timeout=timeout) is not None:
            history = await History.read(rows, above, 0, timeout)
            handlers = await _Past(rows, above, history, timeout).cancel_handlers()
            if link.name in handlers:
                break  # it undoes work itself
            if handlers:
                return f"{who} has run {format_names(handlers)} after its cancel. Retry that job from a step"
            if above.status not in ("cancelled", "done"):
                return f"{who} is being cancelled"
        if job.status != "done" and await _has_handled_error(rows, above, link.name, timeout):
            return (
                f"{who} has handled the error of {link.name!r:.80}, and may have undone its work, as by a"
                " refund. Retry that job from a step"
            )
        if above.status == "done" and height >= _DONE_ANCESTORS_MAX:
            break
        job = above
    return None


async def _has_handled_error(rows: JobRows, parent: JobRecord, name: str, timeout: Timeout) -> bool:
    """Return whether a job has gone on after the error of a child, or after waiting for it in vain."""
    keys = rows.keys_of(parent)
    names = list(filter(None, (name, name.rpartition("[")[0])))
    own = tuple(keys.named(StepRow.ERROR, each) for each in names)
    async for row in scan(rows.store, *below(keys.of_run(StepRow.ERROR)), timeout=timeout):
        caught = decode_row(row.value, Caught, "an error")
        if not caught.is_cancel and (row.key.startswith(own) or name in caught.children):
            return True
    waits = scan(rows.store, *below(keys.of_run(StepRow.WAIT)), timeout=timeout)
    joins = [decode_row(row.value, WaitRecord, "a wait") async for row in waits]
    if not any(wait.kind == "children" and _has_timed_out(wait) for wait in joins):
        return False
    history = await History.read(rows, parent, 0, timeout)
    if (child := history.get(name)) is None:
        return False
    ends = [history.end_of(join) for join in joins_of(child, history) if _has_timed_out(join.wait)]
    return any(_is_work(call) and call.began > end for end in ends for call in history.calls.values())
